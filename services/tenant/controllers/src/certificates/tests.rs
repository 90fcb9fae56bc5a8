use super::*;
use crate::catalog::res::SIGNING_REQUESTS as REQUESTS;
use crate::scene::{Scene, at};

fn scene(signer: &str, condition: Option<&str>) -> Scene<Certificates> {
    let mut scene = Scene::new(Certificates::default());
    let conditions = Vec::from_iter(
        condition.map(|kind| json!({"type": kind, "status": "True", "lastUpdateTime": at(0)})),
    );
    scene.put(REQUESTS, "r", json!({"spec": {"signerName": signer}, "status": {"conditions": conditions}}));
    scene
}

#[test]
fn requests_are_kept_for_an_hour_or_a_day() {
    for (condition, hours) in [(None, 24), (Some("Approved"), 24), (Some("Denied"), 1), (Some("Failed"), 1)] {
        let mut scene = scene("example.com/slow", condition);
        scene.advance(hours * 3600 - 1);
        assert_eq!(scene.round(REQUESTS, "r"), "again in 1s", "{condition:?}");
        scene.advance(1);
        assert_eq!(scene.round(REQUESTS, "r"), "delete certificatesigningrequests r");
    }
}

#[test]
fn an_approved_request_that_is_unfit_fails() {
    let mut scene = scene(KUBELET_SERVING, Some("Approved"));
    scene.assert_written_once(REQUESTS, "r", (REQUESTS, "r"), "update certificatesigningrequests/status r");
    assert!(scene.condition_of(REQUESTS, "r", "Failed").starts_with("True SignerValidationFailure"));
}
