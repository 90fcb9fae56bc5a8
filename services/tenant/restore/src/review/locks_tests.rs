//! Each test case is a past state with a lock, and the state after each kind of plan.

use serde_json::{Value as Json, json};
use store_mvcc::EntryMap;

use super::tests::{NOW, object};
use crate::tests::{applied, cluster, describe, key};
use crate::{RestoreOptions, fork, restore, undelete};

/// Returns the states after a restore, a fork and an undelete have brought back the namespace `a`.
fn copies(objects: &[(&str, Json)]) -> [EntryMap; 3] {
    let past = cluster(objects);
    let current = EntryMap::new();
    let options = RestoreOptions::default();
    let plans = [
        restore(&current, &past, options, NOW),
        fork(&current, &past, options, NOW),
        undelete(&current, &past, &key("namespaces a"), options, NOW).unwrap(),
    ];
    plans.map(|plan| applied(EntryMap::new(), &plan.ops))
}

#[test]
fn an_unfinished_helm_operation_does_not_block_the_next_one() {
    const RELEASE: &str = "configmaps a/shop.v2";
    // The payload is `{"info":{}}`.
    let release = json!({
        "metadata": {"labels": {"owner": "helm", "status": "pending-upgrade"}},
        "data": {"release": "eyJpbmZvIjp7fX0="},
    });
    let hook = |policy: &str| json!({"metadata": {"annotations": {"helm.sh/hook": "pre-upgrade", "helm.sh/hook-delete-policy": policy}}});
    let source = [
        (RELEASE, release),
        ("jobs a/replaced", hook("before-hook-creation,hook-succeeded")),
        ("jobs a/temporary", hook("hook-succeeded")),
    ];

    for copy in copies(&source) {
        assert_eq!(object(&copy, RELEASE).label("status"), Some("failed"));
        assert_eq!(object(&copy, "jobs a/replaced").get("spec.suspend"), Some(&json!(true)));
        assert!(!copy.contains_key(&key("jobs a/temporary")));
    }
}

#[test]
fn only_a_present_leader_keeps_its_election() {
    const LOCK: &str = "configmaps a/lock";
    let led_by = |leader: &str| json!({"metadata": {"annotations": {api_copy::LEADER_ANNOTATION: leader}}});
    let past = [(LOCK, led_by("gone"))];

    for copy in copies(&past) {
        let lock = object(&copy, LOCK);
        assert_eq!((lock.name(), lock.annotation(api_copy::LEADER_ANNOTATION)), ("lock", None));
    }

    let plan =
        restore(&cluster(&[(LOCK, led_by("present"))]), &cluster(&past), RestoreOptions::default(), NOW);
    assert_eq!(describe(&plan), "");
}

#[test]
fn a_declared_lease_comes_back_unless_it_exists() {
    let record = ("_leases a/x", json!({"spec": {"leaseDurationSeconds": 15}}));
    for copy in copies(std::slice::from_ref(&record)) {
        assert_eq!(object(&copy, "leases a/x").spec(), record.1.get("spec"));
        assert!(copy.contains_key(&key("_leases a/x")));
    }

    let held = cluster(&[record.clone(), ("leases a/x", json!({"spec": {"holderIdentity": "pod"}}))]);
    assert_eq!(describe(&restore(&held, &cluster(&[record]), RestoreOptions::default(), NOW)), "");
}
