//! The default RBAC policy: the roles and bindings that every Kubernetes cluster has.
//!
//! The tables reproduce upstream's bootstrap policy for 1.37 with default feature gates, in a compact
//! notation. `cluster` has the roles for users, nodes and components, `controllers` has one role and
//! binding per controller, and `namespaced` has the namespaced objects. `joining` has the objects that
//! kubeadm would add so that nodes can join. [`default_objects`] converts the tables to documents with the
//! same bytes in every cluster, so that the store holds them once per process. [`reconcile_object`] updates
//! the objects that a cluster got from an earlier version.
//!
//! The aggregated roles (`admin`, `edit`, `view`) are created with their rules filled in. A cluster is
//! therefore usable before its aggregation controller first runs, and that controller has nothing to change.
//!
//! Upstream: `plugin/pkg/auth/authorizer/rbac/bootstrappolicy`.

mod cluster;
mod controllers;
mod joining;
mod namespaced;
mod reconciliation;

use std::sync::LazyLock;

use api_machinery::{Document, Gvr};
use serde_json::{Map, Value, json};

pub use reconciliation::{RbacReconciliation, is_reconciled, reconcile_object};

use crate::rbac::PolicyRule;

/// A rule in table notation: space-separated lists, with `core` for the core group.
#[derive(Debug, Clone, Copy)]
struct RuleRow {
    verbs: &'static str,
    groups: &'static str,
    resources: &'static str,
    names: &'static str,
    urls: &'static str,
}

const READ: &str = "get list watch";
const WRITE: &str = "create delete deletecollection patch update";
const READ_WRITE: &str = "create delete deletecollection get list patch update watch";
const READ_UPDATE: &str = "get list patch update watch";

/// Allows `verbs` on `resources` in `groups`.
const fn allow(verbs: &'static str, groups: &'static str, resources: &'static str) -> RuleRow {
    RuleRow { verbs, groups, resources, names: "", urls: "" }
}
/// Like [`allow`], but only for objects with these names.
const fn allow_named(
    verbs: &'static str,
    groups: &'static str,
    resources: &'static str,
    names: &'static str,
) -> RuleRow {
    RuleRow { verbs, groups, resources, names, urls: "" }
}
/// Allows `get` on non-resource URLs.
const fn allow_urls(urls: &'static str) -> RuleRow {
    RuleRow { verbs: "get", groups: "", resources: "", names: "", urls }
}
/// Allows recording Events in both API groups.
const EVENTS: RuleRow = allow("create patch update", "core events.k8s.io", "events");

#[derive(Debug, Clone, Copy)]
struct RoleRow {
    name: &'static str,
    /// The role that aggregates these rules: `admin`, `edit`, `view` or empty.
    aggregate_to: &'static str,
    rules: &'static [RuleRow],
}

const fn role(name: &'static str, rules: &'static [RuleRow]) -> RoleRow {
    RoleRow { name, aggregate_to: "", rules }
}

#[derive(Debug, Clone, Copy)]
struct BindingRow {
    name: &'static str,
    /// `ClusterRole/x` or `Role/x`.
    role: &'static str,
    /// `User:x`, `Group:x`, `ServiceAccount:namespace:x`, separated by spaces.
    subjects: &'static str,
}

const fn bind(name: &'static str, role: &'static str, subjects: &'static str) -> BindingRow {
    BindingRow { name, role, subjects }
}

struct PolicyTable {
    namespace: &'static str,
    roles: &'static [RoleRow],
    bindings: &'static [BindingRow],
    update_policy: UpdatePolicy,
}

/// How a default object is updated in existing clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UpdatePolicy {
    /// An upstream default. Missing entries are added, and the cluster owner's additions are kept.
    AddMissing,
    /// An object for Roadstead's own components. It is set to exactly the default, because any excess came
    /// from an earlier version.
    Overwrite,
    /// Never updated, because the cluster owner may have removed a permission on purpose.
    CreateOnly,
}

const GROUP: &str = "rbac.authorization.k8s.io";
/// The label that marks upstream's default objects.
const BOOTSTRAPPING: &str = "kubernetes.io/bootstrapping";
/// `true` on objects that are reconciled. The cluster owner can set it to `false` to keep an object
/// unchanged.
const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// Returns all default RBAC objects with their resources, in a valid creation order.
///
/// They have no `uid`, `creationTimestamp` or `resourceVersion`; the caller sets those.
pub fn default_objects() -> &'static [(Gvr, Document)] {
    &DEFAULTS
}

/// Returns the rules of `system:node`, which apply to every node.
pub(crate) fn node_rules() -> Vec<PolicyRule> {
    let rows =
        cluster::ROLES.iter().find(|role| role.name == "system:node").map_or(&[][..], |role| role.rules);
    rows.iter().map(RuleRow::policy_rule).collect()
}

static DEFAULTS: LazyLock<Vec<(Gvr, Document)>> = LazyLock::new(|| {
    let gvr = |resource| Gvr::new(GROUP, "v1", resource);
    let mut objects = Vec::new();
    for (name, aggregate_to, rules) in aggregated_roles() {
        objects.push((gvr("clusterroles"), aggregated_role_document(name, aggregate_to, &rules)));
    }
    let tables = [
        &cluster::TABLE,
        &namespaced::SYSTEM,
        &namespaced::PUBLIC,
        &joining::CLUSTER,
        &joining::SYSTEM,
        &joining::PUBLIC,
        &joining::ROADSTEAD_CLUSTER,
        &joining::ROADSTEAD_SYSTEM,
        &joining::ROADSTEAD_PUBLIC,
    ];
    for table in tables {
        let scoped = !table.namespace.is_empty();
        let (roles, bindings) =
            if scoped { ("roles", "rolebindings") } else { ("clusterroles", "clusterrolebindings") };
        for row in table.roles {
            objects.push((gvr(roles), role_document(row, table)));
        }
        for row in table.bindings {
            objects.push((gvr(bindings), binding_document(row.name, row.role, row.subjects, table)));
        }
    }
    for row in controllers::ROLES {
        objects.push((gvr("clusterroles"), role_document(row, &cluster::TABLE)));
        let account = row.name.trim_start_matches("system:controller:");
        let subject = format!("ServiceAccount:kube-system:{account}");
        let role = format!("ClusterRole/{}", row.name);
        objects
            .push((gvr("clusterrolebindings"), binding_document(row.name, &role, &subject, &cluster::TABLE)));
    }
    objects
});

/// Returns each aggregated role's name, the role that aggregates it in turn, and its rules. The rules are in
/// the order that the aggregation controller uses (by role name).
fn aggregated_roles() -> [(&'static str, &'static str, Vec<PolicyRule>); 3] {
    let rules = |aggregate_to: &str| -> Vec<PolicyRule> {
        let rows = cluster::ROLES
            .iter()
            .filter(|role| role.aggregate_to == aggregate_to)
            .flat_map(|role| role.rules);
        rows.map(RuleRow::policy_rule).collect()
    };
    let view = rules("view");
    let mut edit = rules("edit");
    extend_unique(&mut edit, &view);
    let mut admin = edit.clone();
    extend_unique(&mut admin, &rules("admin"));
    [("view", "edit", view), ("edit", "admin", edit), ("admin", "", admin)]
}

fn extend_unique(rules: &mut Vec<PolicyRule>, additional: &[PolicyRule]) {
    for rule in additional {
        if !rules.contains(rule) {
            rules.push(rule.clone());
        }
    }
}

fn aggregated_role_document(name: &str, aggregate_to: &str, rules: &[PolicyRule]) -> Document {
    let selector = json!([{"matchLabels": {format!("{GROUP}/aggregate-to-{name}"): "true"}}]);
    let mut document = document("ClusterRole", metadata(name, "", aggregate_to, UpdatePolicy::AddMissing));
    document.set("aggregationRule", json!({"clusterRoleSelectors": selector}));
    document.set("rules", rules_value(rules));
    document
}

fn role_document(row: &RoleRow, table: &PolicyTable) -> Document {
    let kind = if table.namespace.is_empty() { "ClusterRole" } else { "Role" };
    let mut document =
        document(kind, metadata(row.name, table.namespace, row.aggregate_to, table.update_policy));
    let rules: Vec<PolicyRule> = row.rules.iter().map(RuleRow::policy_rule).collect();
    document.set("rules", rules_value(&rules));
    document
}

fn binding_document(name: &str, role: &str, subjects: &str, table: &PolicyTable) -> Document {
    let kind = if table.namespace.is_empty() { "ClusterRoleBinding" } else { "RoleBinding" };
    let (role_kind, role_name) = role.split_once('/').unwrap_or(("ClusterRole", role));
    let mut document = document(kind, metadata(name, table.namespace, "", table.update_policy));
    document.set("roleRef", json!({"apiGroup": GROUP, "kind": role_kind, "name": role_name}));
    let subjects: Vec<Value> = subjects
        .split_whitespace()
        .filter_map(|subject| {
            let (kind, name) = subject.split_once(':')?;
            Some(match (kind, name.split_once(':')) {
                ("ServiceAccount", Some((namespace, name))) => {
                    json!({"kind": kind, "name": name, "namespace": namespace})
                }
                _ => json!({"apiGroup": GROUP, "kind": kind, "name": name}),
            })
        })
        .collect();
    if !subjects.is_empty() {
        document.set("subjects", subjects);
    }
    document
}

fn document(kind: &str, metadata: Map<String, Value>) -> Document {
    let mut document = Document::default();
    document.set("apiVersion", format!("{GROUP}/v1"));
    document.set("kind", kind);
    document.set("metadata", metadata);
    document
}

fn metadata(
    name: &str,
    namespace: &str,
    aggregate_to: &str,
    update_policy: UpdatePolicy,
) -> Map<String, Value> {
    let mut metadata = Map::new();
    metadata.insert("name".to_owned(), name.into());
    if !namespace.is_empty() {
        metadata.insert("namespace".to_owned(), namespace.into());
    }
    if update_policy == UpdatePolicy::AddMissing {
        let mut labels = json!({BOOTSTRAPPING: "rbac-defaults"});
        if !aggregate_to.is_empty() {
            labels[format!("{GROUP}/aggregate-to-{aggregate_to}")] = "true".into();
        }
        metadata.insert("labels".to_owned(), labels);
    }
    if update_policy != UpdatePolicy::CreateOnly {
        metadata.insert("annotations".to_owned(), json!({AUTO_UPDATE: "true"}));
    }
    metadata
}

fn rules_value(rules: &[PolicyRule]) -> Value {
    // Serializing lists of strings cannot fail.
    serde_json::to_value(rules).unwrap_or_default()
}

impl RuleRow {
    fn policy_rule(&self) -> PolicyRule {
        let split = |text: &str| -> Vec<String> {
            text.split_whitespace()
                .map(|word| if word == "core" { String::new() } else { word.to_owned() })
                .collect()
        };
        PolicyRule {
            verbs: split(self.verbs),
            api_groups: split(self.groups),
            resources: split(self.resources),
            resource_names: split(self.names),
            non_resource_urls: split(self.urls),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn default_objects_are_complete_and_unique() {
        let objects = default_objects();
        let mut seen = BTreeSet::new();
        for (gvr, document) in objects {
            let key = (gvr.resource.to_string(), document.namespace().to_owned(), document.name().to_owned());
            assert!(seen.insert(key.clone()), "{key:?} twice");
            if let Some(rules) = document.get("rules") {
                for rule in rules.as_array().unwrap() {
                    let rule: PolicyRule = serde_json::from_value(rule.clone()).unwrap();
                    assert!(!rule.verbs.is_empty(), "{key:?}");
                    assert_eq!(rule.resources.is_empty(), !rule.non_resource_urls.is_empty(), "{key:?}");
                    assert_eq!(rule.resources.is_empty(), rule.api_groups.is_empty(), "{key:?}");
                }
            }
        }
        // Every binding refers to a default role.
        for (gvr, document) in objects.iter().filter(|(gvr, _)| gvr.resource.ends_with("bindings")) {
            let (resource, namespace) = match document.get_str("roleRef.kind").unwrap() {
                "ClusterRole" => ("clusterroles", ""),
                _ => ("roles", document.namespace()),
            };
            let name = document.get_str("roleRef.name").unwrap();
            let expected = (resource.to_owned(), namespace.to_owned(), name.to_owned());
            assert!(seen.contains(&expected), "{} {} refers to {expected:?}", gvr.resource, document.name());
        }
    }

    #[test]
    fn aggregated_roles_hold_the_rules_of_their_parts() {
        let objects = default_objects();
        let rules = |name: &str| -> Vec<PolicyRule> {
            let (_, document) = objects
                .iter()
                .find(|(_, document)| document.name() == name && document.kind() == "ClusterRole")
                .unwrap();
            serde_json::from_value(document.get("rules").unwrap().clone()).unwrap()
        };
        for (parent, part) in [
            ("admin", "edit"),
            ("edit", "view"),
            ("admin", "system:aggregate-to-admin"),
            ("edit", "system:aggregate-to-edit"),
            ("view", "system:aggregate-to-view"),
        ] {
            let parent_rules = rules(parent);
            assert!(rules(part).iter().all(|rule| parent_rules.contains(rule)), "{parent} ⊇ {part}");
        }
    }
}
