use super::*;
use crate::catalog::res::{CLAIM_TEMPLATES, PODS, RESOURCE_CLAIMS};
use crate::scene::{Scene, at};

type Claims = Scene<ResourceClaims>;

fn template() -> Value {
    json!({"spec": {"metadata": {"labels": {"a": "b"}}, "spec": {"devices": {"requests": [{"name": "r"}]}}}})
}
/// The pod `p`, which wants a claim from the template `t`.
fn templated() -> Claims {
    let mut scene = Scene::new(ResourceClaims::default());
    scene.put(
        PODS,
        "p",
        json!({"spec": {"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]}}),
    );
    scene
}
fn bound_pod() -> Value {
    json!({"spec": {"nodeName": "n", "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]}})
}
fn reservation(scene: &Claims, pod: &str) -> Value {
    json!({"resource": "pods", "name": pod, "uid": scene.read(PODS, pod)["metadata"]["uid"]})
}
/// The allocated claim `c`, and these pods, which came to their node by themselves.
fn used_by(pods: &[&str], finalizers: &[&str]) -> Claims {
    let mut scene = Scene::new(ResourceClaims::default());
    pods.iter().for_each(|name| scene.put(PODS, name, bound_pod()));
    scene.settle();
    scene.put(
        RESOURCE_CLAIMS,
        "c",
        json!({"metadata": {"finalizers": finalizers}, "status": {"allocation": {}}}),
    );
    scene.settle();
    scene
}
/// Users, whether it is allocated, finalizers; once the controller has come to rest.
fn state(scene: &mut Claims) -> (usize, bool, usize) {
    scene.settle();
    let claim = scene.world.get(RESOURCE_CLAIMS, "d", "c").unwrap();
    (list(claim, "status.reservedFor").len(), is_allocated(claim), claim.header.finalizers.len())
}

#[test]
fn a_claim_is_made_when_its_template_comes_and_lasts_as_long_as_its_pod_runs() {
    let mut scene = templated();
    scene.settle();
    assert!(
        scene.events[0]
            .starts_with("FailedResourceClaimCreation: PodResourceClaim gpu: resource claim template")
    );
    scene.put(CLAIM_TEMPLATES, "t", template());
    for _ in ["made", "made again"] {
        scene.settle();
        let [name] = &scene.names(RESOURCE_CLAIMS)[..] else { panic!("one claim") };
        let claim = scene.read(RESOURCE_CLAIMS, name);
        assert!(name.starts_with("p-gpu-") && claim["metadata"]["labels"]["a"] == "b", "{claim}");
        assert_eq!(claim["spec"], template()["spec"]["spec"]);
        let statuses = json!([{"name": "gpu", "resourceClaimName": name}]);
        assert_eq!(scene.read(PODS, "p")["status"]["resourceClaimStatuses"], statuses);
        scene.remove(RESOURCE_CLAIMS, name);
    }
    scene.settle();
    scene.edit(PODS, "p", json!({"status": {"phase": "Succeeded"}}));
    scene.settle();
    assert!(scene.names(RESOURCE_CLAIMS).is_empty());
}

#[test]
fn no_failure_or_late_watch_makes_a_second_claim() {
    let mut scene = templated();
    scene.put(CLAIM_TEMPLATES, "t", template());
    scene.refuse("create", RESOURCE_CLAIMS);
    assert_eq!(scene.round(PODS, "p"), "create resourceclaims, failed 403");
    assert_eq!(
        scene.events,
        ["FailedResourceClaimCreation: PodResourceClaim gpu: create ResourceClaim: refused"]
    );
    assert_eq!(scene.round_unseen(PODS, "p"), "create resourceclaims");
    scene.edit_unseen(PODS, "p", json!({"metadata": {"labels": {"x": "y"}}}));
    assert_eq!(scene.round(PODS, "p"), "patch pods/status p, failed 409");
    assert_eq!(scene.round_unseen(PODS, "p"), "patch pods/status p");
    assert_eq!(scene.round_unseen(PODS, "p"), "");
}

#[test]
fn devices_go_back_with_the_last_pod_if_the_scheduler_gave_them() {
    for (finalizer, in_the_end) in [(FINALIZER, (0, false, 0)), ("x.io/other", (0, true, 1))] {
        let mut scene = used_by(&["a", "b"], &[finalizer]);
        scene.edit(PODS, "a", json!({"metadata": {"deletionTimestamp": at(30)}}));
        assert_eq!(state(&mut scene), (2, true, 1), "the pod is still running");
        scene.edit(PODS, "a", json!({"status": {"phase": "Failed"}}));
        assert_eq!(state(&mut scene), (1, true, 1));
        scene.remove(PODS, "b");
        assert_eq!(state(&mut scene), in_the_end);
        scene.remove(PODS, "a");
        assert!(scene.controller.users.is_empty() && scene.controller.deallocated.is_empty());
    }
}

#[test]
fn a_claim_that_the_scheduler_has_just_handed_on_keeps_its_devices() {
    let mut scene = used_by(&["a"], &[FINALIZER]);
    scene.edit(PODS, "a", json!({"status": {"phase": "Succeeded"}}));
    scene.put_unseen(PODS, "b", bound_pod());
    let users = ["a", "b"].map(|pod| reservation(&scene, pod));
    scene.edit_unseen(RESOURCE_CLAIMS, "c", json!({"status": {"reservedFor": users}}));
    assert_eq!(scene.round_unseen(RESOURCE_CLAIMS, "c"), "patch resourceclaims/status c, failed 409");

    // The claim's watch catches up before that of pods.
    let claim = Document::from_value(scene.read(RESOURCE_CLAIMS, "c")).unwrap();
    scene.world.saw(RESOURCE_CLAIMS, &Arc::new(Object::from_document(&claim).unwrap()));
    assert_eq!(scene.round_unseen(RESOURCE_CLAIMS, "c"), "verify");
    assert_eq!(scene.round_unseen(RESOURCE_CLAIMS, "c"), "patch resourceclaims/status c, again in 1s");
    assert_eq!(state(&mut scene), (1, true, 1));
}

#[test]
fn an_unused_claim_is_left_alone_until_it_is_deleted() {
    for allocation in [json!({}), Value::Null] {
        let mut scene = Scene::new(ResourceClaims::default());
        let claim = json!({"metadata": {"finalizers": [FINALIZER, "x.io/other"]}, "status": {"allocation": allocation}});
        scene.put(RESOURCE_CLAIMS, "c", claim);
        assert_eq!(scene.round(RESOURCE_CLAIMS, "c"), "");
        scene.edit(RESOURCE_CLAIMS, "c", json!({"metadata": {"deletionTimestamp": at(0)}}));
        assert_eq!(state(&mut scene), (0, false, 1));
    }
}

#[test]
fn long_names_leave_something_of_both() {
    assert_eq!(prefix(&"p".repeat(180), &"e".repeat(60)), format!("{}-{}-", "p".repeat(42), "e".repeat(14)));
}
