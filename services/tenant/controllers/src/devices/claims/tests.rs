use super::*;
use crate::catalog::res::{CLAIM_TEMPLATES, PODS, RESOURCE_CLAIMS};
use crate::test_fixture::{ControllerFixture, timestamp_at};

type ClaimFixture = ControllerFixture<ResourceClaimController>;

fn template() -> Value {
    json!({"spec": {"metadata": {"labels": {"a": "b"}}, "spec": {"devices": {"requests": [{"name": "r"}]}}}})
}
/// Creates the pod `p`, which needs a claim from the template `t`.
fn templated() -> ClaimFixture {
    let mut fixture = ControllerFixture::new(ResourceClaimController::default());
    fixture.put(
        PODS,
        "p",
        json!({"spec": {"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]}}),
    );
    fixture
}
fn bound_pod() -> Value {
    json!({"spec": {"nodeName": "n", "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]}})
}
fn reservation(fixture: &ClaimFixture, pod: &str) -> Value {
    json!({"resource": "pods", "name": pod, "uid": fixture.read(PODS, pod)["metadata"]["uid"]})
}
/// Creates the allocated claim `c` and the given pods, which are bound without a scheduler.
fn used_by(pods: &[&str], finalizers: &[&str]) -> ClaimFixture {
    let mut fixture = ControllerFixture::new(ResourceClaimController::default());
    pods.iter().for_each(|name| fixture.put(PODS, name, bound_pod()));
    fixture.reconcile_until_idle();
    fixture.put(
        RESOURCE_CLAIMS,
        "c",
        json!({"metadata": {"finalizers": finalizers}, "status": {"allocation": {}}}),
    );
    fixture.reconcile_until_idle();
    fixture
}
/// Reconciles until stable, and returns the claim's (reservation count, is allocated, finalizer count).
fn state(fixture: &mut ClaimFixture) -> (usize, bool, usize) {
    fixture.reconcile_until_idle();
    let claim = fixture.cache.get(RESOURCE_CLAIMS, "d", "c").unwrap();
    (array_field(claim, "status.reservedFor").len(), is_allocated(claim), claim.header.finalizers.len())
}

#[test]
fn creates_claim_from_template_and_deletes_it_when_pod_finishes() {
    let mut fixture = templated();
    fixture.reconcile_until_idle();
    assert!(
        fixture.events[0]
            .starts_with("FailedResourceClaimCreation: PodResourceClaim gpu: resource claim template")
    );
    fixture.put(CLAIM_TEMPLATES, "t", template());
    for _ in ["made", "made again"] {
        fixture.reconcile_until_idle();
        let [name] = &fixture.names(RESOURCE_CLAIMS)[..] else { panic!("one claim") };
        let claim = fixture.read(RESOURCE_CLAIMS, name);
        assert!(name.starts_with("p-gpu-") && claim["metadata"]["labels"]["a"] == "b", "{claim}");
        assert_eq!(claim["spec"], template()["spec"]["spec"]);
        let statuses = json!([{"name": "gpu", "resourceClaimName": name}]);
        assert_eq!(fixture.read(PODS, "p")["status"]["resourceClaimStatuses"], statuses);
        fixture.remove(RESOURCE_CLAIMS, name);
    }
    fixture.reconcile_until_idle();
    fixture.edit(PODS, "p", json!({"status": {"phase": "Succeeded"}}));
    fixture.reconcile_until_idle();
    assert!(fixture.names(RESOURCE_CLAIMS).is_empty());
}

#[test]
fn failure_or_watch_lag_does_not_duplicate_claim() {
    let mut fixture = templated();
    fixture.put(CLAIM_TEMPLATES, "t", template());
    fixture.reject_next("create", RESOURCE_CLAIMS);
    assert_eq!(fixture.reconcile(PODS, "p"), "create resourceclaims, failed 403");
    assert_eq!(
        fixture.events,
        ["FailedResourceClaimCreation: PodResourceClaim gpu: create ResourceClaim: refused"]
    );
    assert_eq!(fixture.reconcile_without_sync(PODS, "p"), "create resourceclaims");
    fixture.edit_without_sync(PODS, "p", json!({"metadata": {"labels": {"x": "y"}}}));
    assert_eq!(fixture.reconcile(PODS, "p"), "patch pods/status p, failed 409");
    assert_eq!(fixture.reconcile_without_sync(PODS, "p"), "patch pods/status p");
    assert_eq!(fixture.reconcile_without_sync(PODS, "p"), "");
}

#[test]
fn deallocates_scheduler_allocation_after_last_pod() {
    for (finalizer, in_the_end) in [(FINALIZER, (0, false, 0)), ("x.io/other", (0, true, 1))] {
        let mut fixture = used_by(&["a", "b"], &[finalizer]);
        fixture.edit(PODS, "a", json!({"metadata": {"deletionTimestamp": timestamp_at(30)}}));
        assert_eq!(state(&mut fixture), (2, true, 1), "the pod is still running");
        fixture.edit(PODS, "a", json!({"status": {"phase": "Failed"}}));
        assert_eq!(state(&mut fixture), (1, true, 1));
        fixture.remove(PODS, "b");
        assert_eq!(state(&mut fixture), in_the_end);
        fixture.remove(PODS, "a");
        assert!(fixture.controller.users.is_empty() && fixture.controller.deallocated.is_empty());
    }
}

#[test]
fn keeps_allocation_that_scheduler_reserved_concurrently() {
    let mut fixture = used_by(&["a"], &[FINALIZER]);
    fixture.edit(PODS, "a", json!({"status": {"phase": "Succeeded"}}));
    fixture.put_without_sync(PODS, "b", bound_pod());
    let users = ["a", "b"].map(|pod| reservation(&fixture, pod));
    fixture.edit_without_sync(RESOURCE_CLAIMS, "c", json!({"status": {"reservedFor": users}}));
    assert_eq!(
        fixture.reconcile_without_sync(RESOURCE_CLAIMS, "c"),
        "patch resourceclaims/status c, failed 409"
    );

    // The claim watch catches up before the pod watch.
    let claim = Document::from_value(fixture.read(RESOURCE_CLAIMS, "c")).unwrap();
    fixture.cache.observe(RESOURCE_CLAIMS, &Arc::new(Object::from_document(&claim).unwrap()));
    assert_eq!(fixture.reconcile_without_sync(RESOURCE_CLAIMS, "c"), "verify");
    assert_eq!(
        fixture.reconcile_without_sync(RESOURCE_CLAIMS, "c"),
        "patch resourceclaims/status c, again in 1s"
    );
    assert_eq!(state(&mut fixture), (1, true, 1));
}

#[test]
fn an_unused_claim_is_left_alone_until_it_is_deleted() {
    for allocation in [json!({}), Value::Null] {
        let mut fixture = ControllerFixture::new(ResourceClaimController::default());
        let claim = json!({"metadata": {"finalizers": [FINALIZER, "x.io/other"]}, "status": {"allocation": allocation}});
        fixture.put(RESOURCE_CLAIMS, "c", claim);
        assert_eq!(fixture.reconcile(RESOURCE_CLAIMS, "c"), "");
        fixture.edit(RESOURCE_CLAIMS, "c", json!({"metadata": {"deletionTimestamp": timestamp_at(0)}}));
        assert_eq!(state(&mut fixture), (0, false, 1));
    }
}

#[test]
fn long_name_prefix_keeps_part_of_pod_and_entry() {
    assert_eq!(
        generate_name_prefix(&"p".repeat(180), &"e".repeat(60)),
        format!("{}-{}-", "p".repeat(42), "e".repeat(14))
    );
}

#[test]
fn releases_the_claim_for_extended_resources_when_pod_finishes() {
    let mut fixture = ControllerFixture::new(ResourceClaimController::default());
    let status = json!({"extendedResourceClaimStatus": {"resourceClaimName": "c"}});
    fixture.put(PODS, "p", json!({"spec": {"nodeName": "n"}, "status": status}));
    let status = json!({"allocation": {}, "reservedFor": [reservation(&fixture, "p")]});
    fixture.put(RESOURCE_CLAIMS, "c", json!({"metadata": {"finalizers": [FINALIZER]}, "status": status}));
    assert_eq!(state(&mut fixture), (1, true, 1));
    fixture.edit(PODS, "p", json!({"status": {"phase": "Succeeded"}}));
    assert_eq!(state(&mut fixture), (0, false, 0));
}
