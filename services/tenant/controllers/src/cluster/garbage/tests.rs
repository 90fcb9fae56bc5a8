use super::*;
use tenant_client::Propagation;

use crate::catalog::res::{NODES, PODS, SECRETS};
use crate::scene::{Scene, merged};

/// A pod that is owned by a Secret, which the world does not keep; and the reference.
fn scene() -> (Scene<GarbageCollector>, Value) {
    let mut scene = Scene::new(GarbageCollector::default());
    scene.put(SECRETS, "owner", json!({}));
    let uid = &scene.read(SECRETS, "owner")["metadata"]["uid"];
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": "owner", "uid": uid, "blockOwnerDeletion": true});
    scene.put(PODS, "p", owned(&[&owner]));
    (scene, owner)
}
fn owned(owners: &[&Value]) -> Value {
    json!({"metadata": {"ownerReferences": owners}})
}

#[test]
fn nothing_is_deleted_on_a_guess() {
    let (mut scene, owner) = scene();
    scene.refuse("get", SECRETS);
    assert_eq!(scene.round(PODS, "p"), "verify, failed 403");
    let misnamed = merged(owner.clone(), json!({"name": "other"}));
    scene.put(PODS, "a/from-afar", owned(&[&owner]));
    scene.put(PODS, "both", owned(&[&misnamed, &owner]));
    scene.put(PODS, "misnamed", owned(&[&misnamed]));
    scene.put(PODS, "unserved", owned(&[&merged(owner.clone(), json!({"kind": "Unheard"}))]));
    scene.put(NODES, "n", owned(&[&owner]));
    scene.settle();
    assert_eq!(scene.names(PODS), ["both", "p", "unserved"]);
    assert_eq!(scene.names(NODES), ["n"]);
    scene.assert_said("OwnerRefInvalidNamespace");
}

#[test]
fn an_object_that_was_released_meanwhile_stays() {
    let (mut scene, _) = scene();
    scene.remove(SECRETS, "owner");
    assert_eq!(scene.round(PODS, "p"), "verify");
    scene.edit_unseen(PODS, "p", owned(&[]));
    assert_eq!(scene.round(PODS, "p"), "delete pods p, failed 409");
    assert_eq!(scene.round(PODS, "p"), "");
}

#[test]
fn an_answer_from_before_the_owners_end_is_not_believed() {
    let (mut scene, _) = scene();
    assert_eq!(scene.round(PODS, "p"), "verify");
    scene.edit(SECRETS, "owner", json!({"metadata": {"finalizers": ["seen"]}}));
    scene.remove(SECRETS, "owner");
    scene.settle();
    assert!(scene.names(PODS).is_empty());
}

#[test]
fn an_owner_stays_until_every_dependent_is_orphaned() {
    let (mut scene, _) = scene();
    scene.delete(SECRETS, "owner", Propagation::Orphan);
    scene.refuse("patch", PODS);
    assert_eq!(scene.round(SECRETS, "owner"), "patch pods p, patch secrets owner, failed 403");
    scene.settle();
    assert_eq!((scene.names(PODS).len(), scene.names(SECRETS).len()), (1, 0));
}

#[test]
fn a_resource_that_cannot_be_listed_holds_up_orphaning_alone() {
    for (propagation, wanted) in
        [(Propagation::Foreground, "patch secrets owner"), (Propagation::Orphan, "again in 30s")]
    {
        let (mut scene, _) = scene();
        scene.delete(SECRETS, "owner", propagation);
        scene.world.retire(PODS);
        scene.advance(29);
        assert_eq!(scene.round_unseen(SECRETS, "owner"), "again in 1s");
        scene.advance(1);
        assert_eq!(scene.round_unseen(SECRETS, "owner"), wanted);
    }
}
