//! Each test case is a past state, a current state and the expected writes.

use std::assert_matches;

use serde_json::{Value as Json, json};
use uuid::Uuid;

use super::*;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;
const DEFAULTS: RestoreOptions = RestoreOptions {
    with_rbac: false,
    replace_lost_volumes: false,
    with_volumes: false,
    run_jobs: false,
    share_volumes: false,
    allow_outbound: false,
    allow_public_load_balancers: false,
    allow_unconfined_pods: false,
    allow_inconsistent_volumes: false,
};
const WITH_RBAC: RestoreOptions = RestoreOptions { with_rbac: true, ..DEFAULTS };

/// Builds a state with namespace `a` and the given objects. Each is keyed by `"collection name"`, from which
/// its UID is derived.
pub(crate) fn cluster(objects: &[(&str, Json)]) -> EntryMap {
    let entry = |(location, body): &(&str, Json)| {
        let key = key(location);
        let mut document = Document::from_value(body.clone()).unwrap();
        let (namespace, name) = key.name.split_once('/').unwrap_or(("", &key.name));
        document.set("metadata.namespace", namespace);
        document.set("metadata.name", name);
        document.set_default("metadata.uid", uid(location));
        if let Some((group, _)) = key.collection.split_once('/') {
            document.set_default("apiVersion", format!("{group}/v1"));
        }
        let (body, stamp) = document.to_stored();
        (key.clone(), new_entry(key, StoredValue { body, stamp: stamp.encode() }))
    };
    [("namespaces a", json!({}))].iter().chain(objects).map(entry).collect()
}

pub(crate) fn key(location: &str) -> StoreKey {
    let (collection, name) = location.split_once(' ').unwrap();
    StoreKey::new(collection, name)
}

pub(crate) fn uid(location: &str) -> String {
    Uuid::new_v5(&Uuid::nil(), location.as_bytes()).to_string()
}

pub(crate) fn owned_by(location: &str) -> Json {
    let name = location.rsplit('/').next();
    let owner =
        json!({"apiVersion": "v1", "kind": "Owner", "name": name, "uid": uid(location), "controller": true});
    json!({"metadata": {"ownerReferences": [owner]}})
}

pub(crate) fn service() -> Json {
    json!({"spec": {"type": "NodePort", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"], "ports": [{"nodePort": 30001}]}})
}

fn link_urls() -> Json {
    json!({"metadata": {"labels": {"roadstead.dev/link-urls": "a"}}})
}

pub(crate) fn describe(plan: &RestorePlan) -> String {
    let sign = |op: &WriteOp| if matches!(op, WriteOp::Put { .. }) { '+' } else { '-' };
    let ops = plan.ops.iter().map(|op| format!("{}{} {}", sign(op), op.key().collection, op.key().name));
    ops.collect::<Vec<_>>().join(", ")
}

pub(crate) fn applied(mut entries: EntryMap, ops: &[WriteOp]) -> EntryMap {
    for op in ops {
        match op {
            WriteOp::Put { key, value, .. } => {
                entries.insert(key.clone(), new_entry(key.clone(), value.clone()))
            }
            WriteOp::Delete { key, .. } => entries.remove(key),
        };
    }
    entries
}

#[test]
fn each_kind_is_restored_deleted_and_forked_by_its_rule() {
    // Columns: restored if deleted since, deleted if created since, included in a fork.
    for (location, body, expected) in [
        ("configmaps a/x", json!({}), [true, true, true]),
        ("example.com/nodes x", json!({}), [true, true, true]),
        ("secrets a/x", json!({"type": "Opaque"}), [true, true, true]),
        ("secrets a/x", json!({"type": "bootstrap.kubernetes.io/token"}), [false; 3]),
        ("secrets a/x", json!({"type": "kubernetes.io/service-account-token"}), [true, false, true]),
        ("resourceslices x", json!({}), [false; 3]),
        ("resourceslices x", json!({"metadata": {"managedFields": [{"manager": "helm"}]}}), [true; 3]),
        ("snapshot.storage.k8s.io/volumesnapshots a/x", json!({}), [true; 3]),
        (
            "snapshot.storage.k8s.io/volumesnapshots a/x",
            json!({"metadata": {"labels": {"disk.roadstead.dev/automatic-snapshot": "true"}}}),
            [false; 3],
        ),
        ("clusterrolebindings x", json!({}), [false, false, true]),
        ("certificatesigningrequests x", json!({}), [false; 3]),
        ("nodes x", json!({}), [false; 3]),
        ("_keys ca", json!({}), [false; 3]),
        ("_cloud entry/x", json!({}), [false; 3]),
        ("_quota store", json!({}), [false; 3]),
        ("_restore pending", json!({}), [false; 3]),
        ("configmaps a/kube-root-ca.crt", json!({}), [false; 3]),
        ("configmaps a/roadstead-links", link_urls(), [false; 3]),
        ("configmaps a/roadstead-links", json!({}), [true; 3]),
        ("pods a/x", json!({}), [true, true, true]),
        ("pods a/x", owned_by("replicasets a/x"), [false; 3]),
        ("validatingwebhookconfigurations x", json!({"webhooks": [{"name": "url"}]}), [true, true, false]),
        ("apiservices x", json!({"spec": {"service": {"name": "x"}}}), [true, true, false]),
    ] {
        let with = cluster(&[(location, body.clone())]);
        let without = cluster(&[]);

        let plans = [
            restore(&without, &with, DEFAULTS, NOW),
            restore(&with, &without, DEFAULTS, NOW),
            fork(&without, &with, DEFAULTS, NOW),
        ];
        assert_eq!(plans.map(|plan| !plan.ops.is_empty()), expected, "{location} {body}");
        assert_eq!(describe(&restore(&with, &with, WITH_RBAC, NOW)), "", "{location}");
    }
}

#[test]
fn a_preview_expects_the_urls_of_todays_links() {
    let container = json!({"envFrom": [{"configMapRef": {"name": "roadstead-links"}}]});
    let pod = ("pods a/x", json!({"spec": {"containers": [container]}}));
    let without = cluster(std::slice::from_ref(&pod));
    let with = cluster(&[pod, ("configmaps a/roadstead-links", link_urls())]);
    let empty = cluster(&[]);

    for (past, link_namespaces, is_missing) in [
        (&with, Some(vec!["a".to_owned()]), false),
        (&without, Some(vec!["a".to_owned()]), false),
        (&with, Some(Vec::new()), true),
        (&with, None, false),
        (&without, None, true),
    ] {
        let plan = fork(&empty, past, DEFAULTS, NOW);
        let blocked = plan.inventory(&empty, past, false, link_namespaces.as_deref()).into_blocked();
        let actual = blocked.iter().any(|workload| workload.message.contains("roadstead-links"));
        assert_eq!(actual, is_missing, "{link_namespaces:?} {blocked:?}");
    }
}

#[test]
fn token_bound_uids_are_never_restored() {
    let deleting = json!({"metadata": {"deletionTimestamp": "2020-01-01T00:00:00Z"}});
    for (location, current_body, keeps_uid) in [
        ("deployments a/x", None, true),
        ("pods a/x", None, false),
        ("secrets a/x", None, false),
        ("serviceaccounts a/x", None, false),
        ("serviceaccounts a/x", Some(json!({"metadata": {"uid": uid("made again")}})), false),
        ("serviceaccounts a/x", Some(deleting), false),
        ("serviceaccounts a/x", Some(json!({"changed": true})), true),
    ] {
        let current = cluster(current_body.map(|body| (location, body)).as_slice());
        let plan = restore(&current, &cluster(&[(location, json!({}))]), WITH_RBAC, NOW);
        let restored = parse_document(&applied(current, &plan.ops)[&key(location)]).unwrap();
        assert_eq!(restored.uid() == uid(location), keeps_uid, "{location}");
    }
}

#[test]
fn a_token_secret_comes_back_without_its_token() {
    const ACCOUNT: &str = "serviceaccounts a/ci";
    const SECRET: &str = "secrets a/ci-token-admin";
    let annotations = json!({"kubernetes.io/service-account.name": "ci", "kubernetes.io/service-account.uid": uid(ACCOUNT)});
    let secret = json!({
        "metadata": {"annotations": annotations}, "type": "kubernetes.io/service-account-token",
        "data": {"token": "b2xk"},
    });
    let past = cluster(&[(ACCOUNT, json!({})), (SECRET, secret)]);
    let current = cluster(&[]);

    for plan in [
        restore(&current, &past, DEFAULTS, NOW),
        fork(&current, &past, DEFAULTS, NOW),
        undelete(&current, &past, &key(ACCOUNT), DEFAULTS, NOW).unwrap(),
    ] {
        let secret = parse_document(&applied(current.clone(), &plan.ops)[&key(SECRET)]).unwrap();
        assert_eq!(secret.get("data"), None);
        assert_eq!(
            secret.get("metadata.annotations"),
            Some(&json!({"kubernetes.io/service-account.name": "ci"}))
        );
    }
    assert_matches!(check_undelete(&current, &past, &key(SECRET)), Err(UndeleteError::ParentMissing(_)));
}

#[test]
fn fork_drops_references_to_source_resources() {
    for (location, path, past_value, expected) in [
        ("pods a/x", "spec.nodeName", "node-1", None),
        ("pods a/x", "status.phase", "Running", Some("Pending")),
        ("pods a/x", "status.phase", "Succeeded", Some("Succeeded")),
        ("services a/x", "status.loadBalancer.ingress", "192.0.2.7", None),
        ("persistentvolumes x", "spec.persistentVolumeReclaimPolicy", "Delete", Some("Retain")),
        ("snapshot.storage.k8s.io/volumesnapshotcontents x", "spec.deletionPolicy", "Delete", Some("Retain")),
        (
            "customresourcedefinitions x",
            "spec.conversion.webhook.clientConfig.url",
            "https://example.com",
            None,
        ),
    ] {
        let mut body = Document::default();
        body.set(path, past_value);
        let plan = fork(&cluster(&[]), &cluster(&[(location, body.into_value())]), DEFAULTS, NOW);
        let forked = parse_document(&applied(EntryMap::new(), &plan.ops)[&key(location)]).unwrap();
        assert_eq!(forked.get_str(path), expected, "{location} {path}");
    }
}

#[test]
fn interrupted_restore_is_completed_by_replanning() {
    let past = cluster(&[("services a/x", service()), ("secrets a/x", json!({})), ("roles a/x", json!({}))]);
    let current =
        cluster(&[("namespaces b", json!({})), ("leases b/x", json!({})), ("roles b/x", json!({}))]);
    let plan = restore(&current, &past, DEFAULTS, NOW);
    let expected = "-leases b/x, -namespaces b, -roles b/x, +_nodeports 30001, +ipaddresses 10.96.0.9, +secrets a/x, +services a/x";
    assert_eq!((describe(&plan).as_str(), plan.rbac_withheld, plan.growth_keys), (expected, 1, 1));
    for done in 0..=plan.ops.len() {
        let rest = restore(&applied(current.clone(), &plan.ops[..done]), &past, DEFAULTS, NOW);
        assert!(
            rest.ops.iter().map(WriteOp::key).eq(plan.ops[done..].iter().map(WriteOp::key)),
            "{done}: {}",
            describe(&rest)
        );
    }
}

#[test]
fn undelete_restores_dependents_or_reports_the_reason() {
    let past = cluster(&[
        ("namespaces b", json!({})),
        ("rolebindings b/x", json!({})),
        ("deployments a/x", json!({})),
        ("replicasets a/x", owned_by("deployments a/x")),
        ("pods a/x", owned_by("replicasets a/x")),
        ("services a/x", service()),
        ("customresourcedefinitions widgets.example.com", json!({})),
        ("example.com/widgets a/x", json!({})),
        ("example.com/widgets b/x", json!({})),
    ]);
    let current = cluster(&[("ipaddresses 10.96.0.9", json!({}))]);

    for (resource, namespace, name, expected) in [
        ("ns", "", "b", "+namespaces b, +rolebindings b/x"),
        ("deployments.apps", "a", "x", "+deployments a/x, +replicasets a/x"),
        (
            "crd",
            "",
            "widgets.example.com",
            "+customresourcedefinitions widgets.example.com, +example.com/widgets a/x",
        ),
        ("namespace", "", "a", "exists, so there is no deletion to undo"),
        ("rolebinding", "b", "x", "namespaces \"b\", which is deleted as well; undo that first"),
        (
            "widgets.example.com",
            "a",
            "x",
            "\"widgets.example.com\", which is deleted as well; undo that first",
        ),
        ("rs", "a", "x", "Owner \"x\", which is deleted as well; undo that first"),
        ("pod", "a", "x", "stay deleted"),
        ("svc", "a", "x", "\"10.96.0.9\" is now held by another Service, and no other is free"),
        ("cm", "a", "x", "no deleted configmaps \"a/x\""),
        ("_keys", "", "ca", "PLURAL.GROUP"),
    ] {
        let planned = object_key(resource, Some(namespace), name).and_then(|root| {
            check_undelete(&current, &past, &root)?;
            undelete(&current, &past, &root, DEFAULTS, NOW)
        });

        match planned {
            Ok(plan) => assert_eq!(describe(&plan), expected),
            Err(error) => assert!(error.to_string().ends_with(expected), "{resource}: {error}"),
        }
    }
}

#[test]
fn volume_is_restored_after_its_claim() {
    let volume = |phase: &str| ("persistentvolumes v", json!({"status": {"phase": phase}}));
    let past = cluster(&[("persistentvolumeclaims a/c", json!({})), volume("Bound")]);
    let plan = restore(&cluster(&[volume("Released")]), &past, DEFAULTS, NOW);
    assert_eq!(describe(&plan), "+persistentvolumeclaims a/c, +persistentvolumes v");
}

#[test]
fn undelete_that_has_begun_leaves_out_a_service_for_which_no_address_is_free() {
    let past = cluster(&[("services a/x", service()), ("configmaps a/x", json!({}))]);
    let current = cluster(&[("ipaddresses 10.96.0.9", json!({}))]);
    assert_eq!(
        describe(&finish_undelete(&current, &past, &key("namespaces a"), DEFAULTS, NOW)),
        "+configmaps a/x"
    );
}

fn with_owners(uids: impl Iterator<Item = String>) -> Json {
    let reference = |uid| json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "a", "uid": uid});
    json!({"metadata": {"ownerReferences": uids.map(reference).collect::<Vec<_>>()}})
}

/// Runs `work`, which takes under a second if its cost is linear, and minutes if it is not.
fn check_is_linear<T>(work: impl FnOnce() -> T) -> T {
    let started = std::time::Instant::now();
    let output = work();
    assert!(started.elapsed().as_secs() < 30, "{:?}", started.elapsed());
    output
}

#[test]
fn undelete_does_not_parse_an_object_for_each_owner_reference() {
    let labels: serde_json::Map<_, _> = (0..20_000).map(|number| (format!("l{number}"), json!(""))).collect();
    let locations: Vec<String> = (0..10).map(|number| format!("configmaps a/{number}a")).collect();
    let labeled = |location| (location, json!({"metadata": {"labels": labels}}));
    let current = cluster(&locations.iter().map(String::as_str).map(labeled).collect::<Vec<_>>());
    let root = "configmaps a/root";
    let mut past = current.clone();
    past.extend(cluster(&[(root, with_owners((0..5000).map(|number| uid(&number.to_string()))))]));

    let checked = check_is_linear(|| check_undelete(&current, &past, &key(root)));
    assert_matches!(checked, Err(UndeleteError::ParentMissing(_)));
}

#[test]
fn undelete_does_not_read_a_long_name_for_each_owner_reference() {
    let [owner, dependent] = ["o", "d"].map(|letter| format!("clusterroles {}", letter.repeat(1 << 20)));
    let references = with_owners(std::iter::repeat_n(uid(&owner), 20_000));
    let past = cluster(&[(owner.as_str(), json!({})), (dependent.as_str(), references)]);

    let plan = check_is_linear(|| undelete(&cluster(&[]), &past, &key(&owner), DEFAULTS, NOW));
    assert_eq!(plan.unwrap().ops.len(), 2);
}

#[tokio::test]
async fn planning_stops_when_its_job_must() {
    type Planner = fn(&EntryMap) -> usize;
    let planners: [Planner; 3] = [
        |past| restore(past, past, WITH_RBAC, NOW).ops.len(),
        |past| fork(&EntryMap::new(), past, DEFAULTS, NOW).ops.len(),
        |past| finish_undelete(&EntryMap::new(), past, &key("namespaces a"), DEFAULTS, NOW).ops.len(),
    ];
    for plan in planners {
        let share = base_fair_cpu::TenantShare::new();
        let checked_share = share.clone();
        let plan_forever = move || {
            let past = cluster(&[("configmaps a/x", json!({}))]);
            while plan(&past) < usize::MAX {}
        };
        let outcome = share.run_job("planning", move || checked_share.cpu_time().is_zero(), plan_forever);
        assert_eq!(outcome.await, Err(base_fair_cpu::JobError::OverBudget));
    }
}
