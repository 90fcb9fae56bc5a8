use serde_json::json;

use super::*;
use crate::test_fixture::{ControllerFixture, merged};

#[test]
fn only_a_bound_claim_that_grows_waits_for_a_resizer() {
    for (size, volume, events) in [
        ("2Gi", json!({}), 1),
        ("1024Mi", json!({}), 0),
        ("2Gi", json!({"spec": {"claimRef": {"uid": "another"}}}), 0),
        ("2Gi", json!({"metadata": {"annotations": {PROVISIONED_BY: local_path::PROVISIONER}}}), 0),
    ] {
        let mut fixture = ControllerFixture::new(ExpandController);
        let claim = json!({"spec": {"volumeName": "v"}, "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
        fixture.put(res::CLAIMS, "c", claim);
        let bound = json!({"spec": {"claimRef": fixture.read(res::CLAIMS, "c")["metadata"]}});
        fixture.put(res::VOLUMES, "v", merged(bound, volume));
        fixture.reconcile_until_idle();
        fixture.edit(res::CLAIMS, "c", json!({"spec": {"resources": {"requests": {"storage": size}}}}));
        fixture.reconcile_until_idle();
        assert_eq!(
            fixture.events,
            vec!["ExternalExpanding: waiting for an external controller to expand this PVC"; events]
        );
    }
}
