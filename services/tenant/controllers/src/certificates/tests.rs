use super::*;
use crate::catalog::res::SIGNING_REQUESTS as REQUESTS;
use crate::test_fixture::{ControllerFixture, timestamp_at};

fn setup(signer: &str, condition: Option<&str>) -> ControllerFixture<CsrController> {
    let mut fixture = ControllerFixture::new(CsrController::default());
    let conditions = Vec::from_iter(
        condition.map(|kind| json!({"type": kind, "status": "True", "lastUpdateTime": timestamp_at(0)})),
    );
    fixture.put(REQUESTS, "r", json!({"spec": {"signerName": signer}, "status": {"conditions": conditions}}));
    fixture
}

#[test]
fn requests_are_kept_for_an_hour_or_a_day() {
    for (condition, hours) in [(None, 24), (Some("Approved"), 24), (Some("Denied"), 1), (Some("Failed"), 1)] {
        let mut fixture = setup("example.com/slow", condition);
        fixture.advance(hours * 3600 - 1);
        assert_eq!(fixture.reconcile(REQUESTS, "r"), "again in 1s", "{condition:?}");
        fixture.advance(1);
        assert_eq!(fixture.reconcile(REQUESTS, "r"), "delete certificatesigningrequests r");
    }
}

#[test]
fn invalid_approved_request_is_marked_failed() {
    let mut fixture = setup(KUBELET_SERVING, Some("Approved"));
    fixture.assert_written_once(REQUESTS, "r", (REQUESTS, "r"), "update certificatesigningrequests/status r");
    assert!(fixture.condition_of(REQUESTS, "r", "Failed").starts_with("True SignerValidationFailure"));
}
