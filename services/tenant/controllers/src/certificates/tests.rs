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

#[test]
fn new_node_addresses_enqueue_only_unapproved_requests() {
    for (condition, expected) in [(None, 1), (Some("Denied"), 0)] {
        let mut fixture = setup(KUBELET_SERVING, condition);
        fixture.reconcile_until_idle();
        fixture.put(res::NODES, "n1", json!({"status": {"addresses": [{"address": "10.0.0.1"}]}}));
        assert_eq!(fixture.enqueued.len(), expected, "{condition:?}");
        fixture.reconcile_until_idle();
        fixture.edit(res::NODES, "n1", json!({"spec": {"unschedulable": true}}));
        assert_eq!(fixture.enqueued.len(), 0, "the addresses are unchanged");
    }
}

#[test]
fn addresses_of_other_nodes_services_and_pods_are_taken() {
    let mut fixture = ControllerFixture::new(CsrController::default());
    let node = |address: &str| json!({"status": {"addresses": [{"type": "InternalIP", "address": address}]}});
    fixture.put(res::NODES, "n1", node("10.0.0.1"));
    fixture.put(res::NODES, "n2", node("10.0.0.2"));
    fixture.put(res::SERVICE_CIDRS, "kubernetes", json!({"spec": {"cidrs": ["10.96.0.0/16"]}}));
    let status = json!({"loadBalancer": {"ingress": [{"ip": "10.0.0.4"}]}});
    fixture.put(res::SERVICES, "web", json!({"spec": {"externalIPs": ["10.0.0.3"]}, "status": status}));
    let context = serving_context(&fixture.cache, &fixture.controller, "n1").unwrap();
    for (address, expected) in [
        ("10.0.0.1", false),
        ("10.0.0.2", true),
        ("10.0.0.3", true),
        ("10.0.0.4", true),
        ("10.96.3.3", true),
        ("10.244.3.3", true),
    ] {
        let ip: IpAddr = address.parse().unwrap();
        assert_eq!(context.taken.iter().any(|range| range.contains(&ip)), expected, "{address}");
    }
    assert_eq!(context.services, [("web".to_owned(), "d".to_owned())]);
}
