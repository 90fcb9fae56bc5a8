use api_machinery::{Document, Gvr};
use serde_json::{Value, json};
use store_mvcc::{KeyPrecondition, KeySpaceLimits, StoreKey, Term, WriteCommand, WriteOp};

use super::*;

/// Stores an object under the key that the registry would use.
pub(crate) fn put(key_space: &KeySpace, collection: &str, object: Value) {
    let document = Document::from_value(object).unwrap();
    let (body, stamp) = document.to_stored();
    let name = match document.namespace() {
        "" => document.name().to_owned(),
        namespace => format!("{namespace}/{}", document.name()),
    };
    let value = store_mvcc::StoredValue { body, stamp: stamp.encode() };
    let op = WriteOp::Put {
        key: StoreKey::new(collection, name),
        value,
        expect: KeyPrecondition::Any,
        expires_at_ms: None,
        shared: true,
    };
    key_space.apply(Term(1), &WriteCommand { ops: vec![op], ..WriteCommand::default() }).unwrap();
}

fn role(namespace: &str, name: &str, rules: Value) -> Value {
    json!({"metadata": {"name": name, "namespace": namespace}, "rules": rules})
}

fn binding(namespace: &str, name: &str, role: (&str, &str), subjects: Value) -> Value {
    json!({"metadata": {"name": name, "namespace": namespace},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": role.0, "name": role.1}, "subjects": subjects})
}

fn cluster() -> Arc<KeySpace> {
    let key_space = Arc::new(KeySpace::new(KeySpaceLimits::default()));
    let readers = json!([{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods", "pods/log"]}]);
    put(&key_space, "clusterroles", role("", "reader", readers));
    put(
        &key_space,
        "clusterroles",
        role("", "scaler", json!([{"verbs": ["update"], "apiGroups": ["*"], "resources": ["*/scale"]}])),
    );
    put(
        &key_space,
        "clusterroles",
        role("", "probes", json!([{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/logs/*"]}])),
    );
    put(
        &key_space,
        "clusterroles",
        role(
            "",
            "everything",
            json!([
        {"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}, {"verbs": ["*"], "nonResourceURLs": ["*"]}]),
        ),
    );
    put(
        &key_space,
        "roles",
        role(
            "blue",
            "one-secret",
            json!([
        {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["tls"]}]),
        ),
    );

    let user = |name: &str| json!([{"kind": "User", "name": name}]);
    put(
        &key_space,
        "clusterrolebindings",
        binding("", "ops", ("ClusterRole", "reader"), json!([{"kind": "Group", "name": "ops"}])),
    );
    put(&key_space, "clusterrolebindings", binding("", "scale", ("ClusterRole", "scaler"), user("ann")));
    put(&key_space, "clusterrolebindings", binding("", "probe", ("ClusterRole", "probes"), user("ann")));
    put(&key_space, "clusterrolebindings", binding("", "root", ("ClusterRole", "everything"), user("root")));
    put(&key_space, "clusterrolebindings", binding("", "gone", ("ClusterRole", "missing"), user("bob")));
    put(
        &key_space,
        "rolebindings",
        binding("blue", "tls", ("Role", "one-secret"), json!([{"kind": "ServiceAccount", "name": "web"}])),
    );
    put(&key_space, "rolebindings", binding("blue", "read", ("ClusterRole", "reader"), user("ann")));

    key_space
}

fn user(name: &str, groups: &[&str]) -> UserInfo {
    UserInfo {
        name: name.to_owned(),
        groups: groups.iter().map(|&group| group.to_owned()).collect(),
        ..UserInfo::default()
    }
}

/// Builds request attributes. `resource` has the form `resource[/subresource][.group]`, or is a non-resource
/// URL if it starts with `/`.
fn access(verb: &str, resource: &str, namespace: &str, name: &str) -> RequestAttributes {
    let target = if resource.starts_with('/') {
        AuthorizationTarget::Path(resource.to_owned())
    } else {
        let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        AuthorizationTarget::Resource {
            group: group.to_owned(),
            version: "v1".to_owned(),
            resource: resource.to_owned(),
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    };
    RequestAttributes { verb: verb.to_owned(), target, ..RequestAttributes::default() }
}

#[test]
fn bindings_grant_the_rules_of_their_roles() {
    let rbac = RbacAuthorizer::new(cluster());
    let ops = user("olga", &["ops"]);
    let ann = user("ann", &[]);
    let web = UserInfo::service_account("blue", "web");
    let red = UserInfo::service_account("red", "web");

    let by_ops = "RBAC: allowed by ClusterRoleBinding \"ops\" of ClusterRole \"reader\" to Group \"ops\"";
    let by_tls =
        "RBAC: allowed by RoleBinding \"tls/blue\" of Role \"one-secret\" to ServiceAccount \"web/blue\"";
    let by_read = "RBAC: allowed by RoleBinding \"read/blue\" of ClusterRole \"reader\" to User \"ann\"";
    let by_scale = "RBAC: allowed by ClusterRoleBinding \"scale\" of ClusterRole \"scaler\" to User \"ann\"";
    let by_probe = "RBAC: allowed by ClusterRoleBinding \"probe\" of ClusterRole \"probes\" to User \"ann\"";

    for (caller, request, expected) in [
        (&ops, access("get", "pods", "blue", "a"), by_ops),
        (&ops, access("list", "pods", "", ""), by_ops),
        (&ops, access("get", "pods/log", "blue", "a"), by_ops),
        (&ops, access("get", "pods/exec", "blue", "a"), ""),
        (&ops, access("watch", "pods", "blue", ""), ""),
        (&ops, access("get", "pods.metrics.k8s.io", "blue", "a"), ""),
        (&ann, access("get", "pods", "blue", "a"), by_read),
        (&ann, access("get", "pods", "red", "a"), ""),
        (&ann, access("list", "pods", "", ""), ""),
        (&ann, access("update", "deployments/scale.apps", "red", "a"), by_scale),
        (&ann, access("update", "deployments.apps", "red", "a"), ""),
        (&ann, access("get", "/healthz", "", ""), by_probe),
        (&ann, access("get", "/healthz/ping", "", ""), ""),
        (&ann, access("get", "/logs/x", "", ""), by_probe),
        (&web, access("get", "secrets", "blue", "tls"), by_tls),
        (&web, access("get", "secrets", "blue", "other"), ""),
        (&web, access("list", "secrets", "blue", ""), ""),
        (&red, access("get", "secrets", "blue", "tls"), ""),
    ] {
        let reason = match rbac.authorize(caller, &request) {
            AuthorizationDecision::Allow { reason }
            | AuthorizationDecision::NoOpinion { reason }
            | AuthorizationDecision::Deny { reason } => reason,
        };
        assert_eq!(reason, expected, "{} {request:?}", caller.name);
    }

    let decision = rbac.authorize(&user("bob", &[]), &access("get", "pods", "blue", "a"));
    let reason = "RBAC: clusterrole.rbac.authorization.k8s.io \"missing\" not found".to_owned();
    assert_eq!(decision, AuthorizationDecision::NoOpinion { reason });
}

#[test]
fn policy_changes_apply_immediately_and_other_writes_do_not_reindex() {
    let key_space = cluster();
    let rbac = RbacAuthorizer::new(key_space.clone());
    let carl = user("carl", &[]);
    let read = access("get", "pods", "red", "a");
    assert!(!rbac.authorize(&carl, &read).is_allowed());
    let before = rbac.index();
    put(&key_space, "configmaps", json!({"metadata": {"name": "x", "namespace": "blue"}}));
    assert!(Arc::ptr_eq(&before, &rbac.index()), "a ConfigMap changes no policy");
    put(
        &key_space,
        "clusterrolebindings",
        binding("", "carl", ("ClusterRole", "reader"), json!([{"kind": "User", "name": "carl"}])),
    );
    assert!(rbac.authorize(&carl, &read).is_allowed());
    let delete =
        WriteOp::Delete { key: StoreKey::new("clusterrolebindings", "carl"), expect: KeyPrecondition::Any };
    key_space.apply(Term(1), &WriteCommand { ops: vec![delete], ..WriteCommand::default() }).unwrap();
    assert!(!rbac.authorize(&carl, &read).is_allowed());
}

#[test]
fn clusters_with_the_same_policy_share_its_index() {
    let first = cluster();
    let second = cluster();
    let other = cluster();
    put(&other, "clusterroles", role("", "reader", json!([])));
    let [first, second, other] =
        [first, second, other].map(|key_space| RbacAuthorizer::new(key_space).index());
    assert!(Arc::ptr_eq(&first, &second));
    assert!(!Arc::ptr_eq(&first, &other));
}

#[test]
fn users_cannot_grant_permissions_they_do_not_hold() {
    let rbac = RbacAuthorizer::new(cluster());
    let role_of = |rules: Value| Document::from_value(role("blue", "new", rules)).unwrap();
    let roles = Gvr::new(GROUP, "v1", "roles");
    let pods = |verb: &str| json!([{"verbs": [verb], "apiGroups": [""], "resources": ["pods"]}]);
    let root = user("root", &[]);
    let ann = user("ann", &[]);
    let masters = user("x", &[UserInfo::MASTERS]);
    for (row, caller, rules, is_ok) in [
        ("held", &ann, pods("get"), true),
        ("nothing", &ann, json!([]), true),
        ("not held", &ann, pods("delete"), false),
        (
            "a wildcard isn't held by holding some of it",
            &ann,
            json!([{"verbs": ["get"], "apiGroups": ["*"], "resources": ["pods"]}]),
            false,
        ),
        ("everything", &root, pods("delete"), true),
        ("masters", &masters, pods("delete"), true),
    ] {
        let result = rbac.check_role_write(&rbac, caller, &roles, None, &role_of(rules));
        assert_eq!(result.is_ok(), is_ok, "{row}: {result:?}");
    }
    let error = rbac.check_role_write(&rbac, &ann, &roles, None, &role_of(pods("delete"))).unwrap_err();
    assert_eq!(
        error.message,
        "roles.rbac.authorization.k8s.io \"new\" is forbidden: user \"ann\" (groups=[]) is attempting to grant RBAC permissions not currently held:\n{APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"delete\"]}"
    );

    let bindings = Gvr::new(GROUP, "v1", "rolebindings");
    let subjects = json!([{"kind": "User", "name": "bob"}]);
    for (row, caller, role_ref, code) in [
        ("held", &ann, ("ClusterRole", "reader"), None),
        ("not held", &ann, ("ClusterRole", "everything"), Some(403)),
        ("no such role", &ann, ("Role", "nowhere"), Some(404)),
        ("may bind", &root, ("ClusterRole", "everything"), None),
    ] {
        let new = Document::from_value(binding("blue", "new", role_ref, subjects.clone())).unwrap();
        let result = rbac.check_binding_write(&rbac, caller, &bindings, None, &new);
        assert_eq!(result.err().map(|status| status.code), code, "{row}");
    }
}

const GROUP: &str = "rbac.authorization.k8s.io";

/// An admission lookup for a cluster with no objects.
struct EmptyLookup(RbacAuthorizer);

#[async_trait::async_trait]
impl tenant_admission::ClusterLookup for EmptyLookup {
    fn get(&self, _: &Gvr, _: Option<&str>, _: &str) -> Option<Arc<api_machinery::Object>> {
        None
    }
    fn list(&self, _: &Gvr, _: Option<&str>) -> Vec<Arc<api_machinery::Object>> {
        Vec::new()
    }
    fn authorizer(&self) -> &dyn Authorizer {
        &self.0
    }
    fn now(&self) -> jiff::Timestamp {
        jiff::Timestamp::UNIX_EPOCH
    }
    fn authorizer_handle(&self) -> tenant_client::SharedAuthorizer {
        unreachable!("nothing is evaluated here")
    }
    fn merge(&self, _: &Gvr, live: &Document, _: &Document) -> Result<Document, String> {
        Ok(live.clone())
    }
    async fn patch_as_server(
        &self,
        _: &Gvr,
        _: &str,
        _: serde_json::Value,
    ) -> Result<(), api_machinery::Status> {
        unreachable!("no webhook is called here")
    }
    fn resource_of(&self, _: &api_machinery::Gvk) -> Option<(Gvr, bool)> {
        None
    }
    fn equivalents(&self, _: &Gvr) -> Vec<(Gvr, api_machinery::Gvk)> {
        Vec::new()
    }
    async fn to_version(
        &self,
        document: Document,
        _: &api_machinery::Gvk,
    ) -> Result<Document, api_machinery::Status> {
        Ok(document)
    }
    fn normalize(&self, _: &Gvr, _: &mut Document) -> Result<(), api_machinery::Status> {
        Ok(())
    }
}

#[tokio::test]
async fn admission_rejects_privilege_escalation() {
    use tenant_admission::{
        AdmissionAttributes, AdmissionOperation, AdmissionOptions, AdmissionPlugin, AuditAnnotations,
        ReinvocationContext, WarningRecorder,
    };

    let key_space = cluster();
    let plugin = RbacEscalationCheck::new(Arc::new(crate::ClusterAuthorizer::new(key_space.clone())));
    let lookup = EmptyLookup(RbacAuthorizer::new(key_space));

    let everything = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]);
    let role = Document::from_value(role("blue", "new", everything)).unwrap();
    let role_binding =
        binding("blue", "new", ("ClusterRole", "everything"), json!([{"kind": "User", "name": "ann"}]));
    let role_binding = Document::from_value(role_binding).unwrap();
    let ann = user("ann", &[]);
    let masters = user("x", &[UserInfo::MASTERS]);

    for (row, operation, resource, caller, object, old, is_rejected) in [
        ("a role", AdmissionOperation::Create, "roles", &ann, &role, None, true),
        ("a cluster role", AdmissionOperation::Update, "clusterroles", &ann, &role, None, true),
        ("a binding", AdmissionOperation::Create, "rolebindings", &ann, &role_binding, None, true),
        (
            "a cluster binding",
            AdmissionOperation::Create,
            "clusterrolebindings",
            &ann,
            &role_binding,
            None,
            true,
        ),
        ("only finalizers", AdmissionOperation::Update, "roles", &ann, &role, Some(&role), false),
        ("by a master", AdmissionOperation::Create, "rolebindings", &masters, &role_binding, None, false),
        ("deleting", AdmissionOperation::Delete, "roles", &ann, &role, Some(&role), false),
        ("something else", AdmissionOperation::Create, "things", &ann, &role, None, false),
    ] {
        let gvr = Gvr { group: GROUP.into(), version: "v1".into(), resource: resource.into() };
        let gvk = api_machinery::Gvk::new(GROUP, "v1", "Any");
        let attributes = AdmissionAttributes {
            request_name: "",
            operation,
            gvr: &gvr,
            gvk: &gvk,
            namespace: "blue",
            name: "new",
            subresource: "",
            user: caller,
            dry_run: false,
            options: AdmissionOptions::default(),
            internal: false,
            warnings: &WarningRecorder::default(),
            annotations: &AuditAnnotations::default(),
            lookup: &lookup,
            reinvocation: ReinvocationContext::default(),
        };

        let result = plugin.validate(&attributes, Some(object), old).await;
        assert_eq!(result.is_err(), is_rejected, "{row}");
    }
}

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{prefix}{n}")).collect()
}

fn pod_rule(verbs: Vec<String>) -> Value {
    json!({"verbs": verbs, "apiGroups": [""], "resources": ["pods"]})
}

/// Creates a role in the namespace `blue`, and binds it to the user `eve` `count` times.
fn bind_to_eve(key_space: &KeySpace, name: &str, rules: Value, count: usize) {
    put(key_space, "roles", role("blue", name, rules));
    for binding_name in numbered(&format!("{name}-"), count) {
        let subjects = json!([{"kind": "User", "name": "eve"}]);
        put(key_space, "rolebindings", binding("blue", &binding_name, ("Role", name), subjects));
    }
}

#[test]
fn escalation_check_has_bounded_cost() {
    let many_verbs = json!([pod_rule(numbered("v", 120_000))]);
    let long_verb =
        json!([{"verbs": ["v".repeat(1 << 20)], "apiGroups": [""], "resources": numbered("r", 8000)}]);
    let per_group =
        |group: String| json!({"verbs": ["get", "list"], "apiGroups": [group], "resources": ["a", "b"]});
    let many_groups: Value = numbered("g", 1000).into_iter().map(per_group).collect();
    for (row, held, requested, is_ok) in [
        ("many verbs", many_verbs.clone(), many_verbs, false),
        ("a long verb in many combinations", json!([]), long_verb, false),
        ("a large real role", many_groups.clone(), many_groups, true),
    ] {
        let key_space = cluster();
        bind_to_eve(&key_space, "held", held, 100);
        let rbac = RbacAuthorizer::new(key_space);
        let new = Document::from_value(role("blue", "new", requested)).unwrap();
        match rbac.check_role_write(&rbac, &user("eve", &[]), &Gvr::new(GROUP, "v1", "roles"), None, &new) {
            Ok(()) => assert!(is_ok, "{row}"),
            Err(status) => assert!(!is_ok && status.message.contains("cannot be compared"), "{row}"),
        }
    }
}

#[test]
fn rules_review_has_bounded_size() {
    for (roles, verbs, bindings, listed, is_incomplete) in
        [(1, 2, 3, 3, false), (1, 120_000, 400, 1, false), (2, 120_000, 1, 1, true)]
    {
        let key_space = cluster();
        for name in numbered("role", roles) {
            bind_to_eve(&key_space, &name, json!([pod_rule(numbered("v", verbs))]), bindings);
        }
        let request = Document::from_value(json!({"spec": {"namespace": "blue"}})).unwrap();
        let rbac = RbacAuthorizer::new(key_space);
        let review = crate::review::self_subject_rules(&rbac, &user("eve", &[]), request).unwrap();
        assert_eq!(review.get_array("status.resourceRules").len(), listed);
        assert_eq!(review.get("status.incomplete"), Some(&json!(is_incomplete)));
    }
}

/// Comparing every group with every subject, once per matching group, would take days.
#[test]
fn many_groups_and_subjects_take_linear_time() {
    let key_space = cluster();
    let names = numbered("other", 15_000).into_iter().chain(numbered("own", 15_000));
    let subjects: Value = names.map(|name| json!({"kind": "Group", "name": name})).collect();
    put(&key_space, "clusterrolebindings", binding("", "wide", ("ClusterRole", "reader"), subjects));
    let rbac = RbacAuthorizer::new(key_space);
    let eve = UserInfo { groups: numbered("own", 50_000), ..user("eve", &[]) };
    assert!(rbac.authorize(&eve, &access("get", "pods", "blue", "a")).is_allowed());
    assert!(!rbac.authorize(&eve, &access("delete", "pods", "blue", "a")).is_allowed());
}
