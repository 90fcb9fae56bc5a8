use super::*;
use tenant_client::PropagationPolicy;

use crate::catalog::res::{NODES, PODS, SECRETS};
use crate::test_fixture::{ControllerFixture, merged};

/// Creates a pod that is owned by a Secret that is not cached. Also returns the owner reference.
fn setup() -> (ControllerFixture<GarbageCollector>, Value) {
    let mut fixture = ControllerFixture::new(GarbageCollector::default());
    fixture.put(SECRETS, "owner", json!({}));
    let uid = &fixture.read(SECRETS, "owner")["metadata"]["uid"];
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": "owner", "uid": uid, "blockOwnerDeletion": true});
    fixture.put(PODS, "p", owned(&[&owner]));
    (fixture, owner)
}
fn owned(owners: &[&Value]) -> Value {
    json!({"metadata": {"ownerReferences": owners}})
}

#[test]
fn deletes_only_when_owner_is_confirmed_absent() {
    let (mut fixture, owner) = setup();
    fixture.reject_next("get", SECRETS);
    assert_eq!(fixture.reconcile(PODS, "p"), "verify, failed 403");
    let misnamed = merged(owner.clone(), json!({"name": "other"}));
    fixture.put(PODS, "a/from-afar", owned(&[&owner]));
    fixture.put(PODS, "both", owned(&[&misnamed, &owner]));
    fixture.put(PODS, "misnamed", owned(&[&misnamed]));
    fixture.put(PODS, "unserved", owned(&[&merged(owner.clone(), json!({"kind": "Unheard"}))]));
    fixture.put(NODES, "n", owned(&[&owner]));
    fixture.reconcile_until_idle();
    assert_eq!(fixture.names(PODS), ["both", "p", "unserved"]);
    assert_eq!(fixture.names(NODES), ["n"]);
    fixture.assert_event("OwnerRefInvalidNamespace: ownerRef [v1/Secret, namespace: , name: owner");
    fixture.assert_event("OwnerRefInvalidNamespace: ownerRef [v1/Secret, namespace: a, name: owner");
    assert!(!fixture.events.iter().any(|event| event.contains("name: other")));
}

#[test]
fn keeps_object_that_was_orphaned_concurrently() {
    let (mut fixture, _) = setup();
    fixture.remove(SECRETS, "owner");
    assert_eq!(fixture.reconcile(PODS, "p"), "verify");
    fixture.edit_without_sync(PODS, "p", owned(&[]));
    assert_eq!(fixture.reconcile(PODS, "p"), "search, delete pods p, failed 409");
    assert_eq!(fixture.reconcile(PODS, "p"), "");
}

#[test]
fn does_not_search_for_an_owner_whose_deletion_it_has_seen() {
    let mut fixture = ControllerFixture::new(GarbageCollector::default());
    fixture.put(PODS, "owner", json!({}));
    fixture.put(PODS, "p", owned(&[&fixture.owner_references(PODS, "owner")[0]]));
    fixture.remove(PODS, "owner");

    assert_eq!(fixture.reconcile(PODS, "p"), "verify");
    assert_eq!(fixture.reconcile(PODS, "p"), "delete pods p");
    assert!(fixture.controller.lost_an_owner.is_empty());
}

#[test]
fn discards_lookup_result_from_before_owner_deletion() {
    let (mut fixture, _) = setup();
    assert_eq!(fixture.reconcile(PODS, "p"), "verify");
    fixture.edit(SECRETS, "owner", json!({"metadata": {"finalizers": ["seen"]}}));
    fixture.remove(SECRETS, "owner");
    fixture.reconcile_until_idle();
    assert!(fixture.names(PODS).is_empty());
}

#[test]
fn an_owner_stays_until_every_dependent_is_orphaned() {
    let (mut fixture, _) = setup();
    fixture.delete(SECRETS, "owner", PropagationPolicy::Orphan);
    fixture.reject_next("patch", PODS);
    assert_eq!(fixture.reconcile(SECRETS, "owner"), "patch pods p, patch secrets owner, failed 403");
    fixture.reconcile_until_idle();
    assert_eq!((fixture.names(PODS).len(), fixture.names(SECRETS).len()), (1, 0));
}

#[test]
fn unlistable_resource_blocks_only_orphan_deletion() {
    for (propagation, expected) in
        [(PropagationPolicy::Foreground, "patch secrets owner"), (PropagationPolicy::Orphan, "again in 30s")]
    {
        let (mut fixture, _) = setup();
        fixture.delete(SECRETS, "owner", propagation);
        fixture.cache.remove_resource(PODS);
        fixture.advance(29);
        assert_eq!(fixture.reconcile_without_sync(SECRETS, "owner"), "again in 1s");
        fixture.advance(1);
        assert_eq!(fixture.reconcile_without_sync(SECRETS, "owner"), expected);
    }
}

#[test]
fn foreground_deletion_unblocks_only_the_dependent_in_a_cycle() {
    for (is_cycle_blocking, expected) in [(true, "patch secrets b"), (false, "")] {
        let mut fixture = ControllerFixture::new(GarbageCollector::default());
        let owners = [("a", "c"), ("b", "a"), ("c", "b"), ("outside", "a")];
        for (name, _) in owners {
            fixture.put(SECRETS, name, json!({}));
        }
        for (name, owner) in owners {
            let uid = &fixture.read(SECRETS, owner)["metadata"]["uid"];
            let mut reference = json!({"apiVersion": "v1", "kind": "Secret", "name": owner, "uid": uid});
            reference["blockOwnerDeletion"] = json!(is_cycle_blocking || name != "c");
            fixture.edit(SECRETS, name, owned(&[&reference]));
        }
        for (name, _) in owners {
            fixture.delete(SECRETS, name, PropagationPolicy::Foreground);
        }
        assert_eq!(fixture.reconcile(SECRETS, "a"), expected);
    }
}
