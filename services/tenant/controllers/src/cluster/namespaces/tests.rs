use super::*;
use tenant_client::Propagation;

use crate::catalog::res::{NAMESPACES, PODS, SECRETS};
use crate::scene::Scene;

fn scene() -> Scene<Namespaces> {
    let mut scene = Scene::new(Namespaces::default());
    scene.put(NAMESPACES, "d", json!({"spec": {"finalizers": [FINALIZER]}}));
    scene.delete(NAMESPACES, "d", Propagation::Background);
    scene.put_unseen(SECRETS, "s", json!({}));
    scene
}

#[test]
fn pods_go_first_and_all_else_after_the_last() {
    let (mut scene, events) = (scene(), Gvr::core("events"));
    scene.api.put(&events, json!({"metadata": {"namespace": "d", "name": "e"}}));
    scene.put(PODS, "p", json!({"spec": {"nodeName": "n"}}));
    scene.settle();
    let wanted = "True SomeResourcesRemain: Some resources are remaining: pods. has 1 resource instances";
    assert_eq!(scene.condition_of(NAMESPACES, "d", "NamespaceContentRemaining"), wanted);
    assert!(scene.read(SECRETS, "s").is_object());
    scene.remove(PODS, "p");
    scene.settle();
    assert!(
        scene.names(NAMESPACES).is_empty()
            && scene.read(SECRETS, "s").is_null()
            && scene.api.all(&events).is_empty()
    );
}

#[test]
fn a_namespace_stays_through_a_refusal_and_a_conflict() {
    let mut scene = scene();
    let third =
        |scene: &mut Scene<Namespaces>| [(); 3].map(|()| scene.round_unseen(NAMESPACES, "d"))[2].clone();
    scene.refuse("delete", SECRETS);
    assert_eq!(third(&mut scene), "update namespaces/status d, again in 5s");
    assert!(
        scene
            .condition_of(NAMESPACES, "d", "NamespaceDeletionContentFailure")
            .ends_with("1 remaining: refused")
    );
    scene.edit_unseen(NAMESPACES, "d", json!({}));
    assert_eq!(third(&mut scene), "update namespaces/finalize d, failed 409");
    scene.settle();
    assert!(scene.names(NAMESPACES).is_empty());
}
