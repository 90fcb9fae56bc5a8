//! Tests of the changes that raise or lower the limits of organizations.

use base_brake::TestBrake;
use base_ids::ClusterId;
use fleet_model::ClusterDirectives;
use fleet_model::plan::ClusterLimits;
use manager_billing::BillingState;
use manager_billing::plans::lowering;
use manager_lifecycle::driver::prepare_assignment;
use serde_json::json;

use super::{Harness, TestCredentials};

scenarios!(more_clusters_lower_no_share, lowering_needs_a_confirmation_and_spares_the_history);

const SIGN_UP: &str = "/api/v1/fleet/plans/sign-up";
const SUBSCRIPTION: &str = "/api/v1/organizations/red/subscription";

/// Returns an operator, and a cluster of the organization `red`, which has the plan `sign-up`.
async fn subscriber(harness: &Harness) -> (TestCredentials, ClusterId) {
    let operator = harness.operator_token().await;
    let red = harness.organization("red").await;
    harness.send(&operator, "PATCH", SUBSCRIPTION, Some(json!({"plan": "sign-up"}))).await.expect_status(200);
    (operator, harness.cluster(red.id, "demo").await)
}

async fn assigned_limits(harness: &Harness, id: ClusterId) -> ClusterLimits {
    let state = &harness.manager.state;
    let row = state.db.cluster_row(id).await.unwrap().unwrap();
    let (_, assignment) = prepare_assignment(state, &row).await.unwrap();
    ClusterDirectives::from_json(&assignment.directives_json).unwrap().limits
}

async fn more_clusters_lower_no_share(harness: &Harness) {
    let (operator, id) = subscriber(harness).await;
    let before = assigned_limits(harness, id).await;

    let first = json!({"name": "sign-up", "limits": {"clusters": 5}});
    harness.send(&operator, "POST", "/api/v1/fleet/plans", Some(first)).await.expect_status(201);
    assert_eq!(assigned_limits(harness, id).await, before);

    let plan = harness.send(&operator, "PATCH", SIGN_UP, Some(json!({"limits": {"clusters": 10}}))).await;
    assert_eq!(plan.expect_status(200).body["limits"]["storage_mib"], 1280);
    assert_eq!(assigned_limits(harness, id).await, before);
}

async fn lowering_needs_a_confirmation_and_spares_the_history(harness: &Harness) {
    let (operator, id) = subscriber(harness).await;
    let before = assigned_limits(harness, id).await;
    let tiny = json!({"name": "tiny", "limits": {"clusters": 1, "backup_mib": 8}});
    harness.send(&operator, "POST", "/api/v1/fleet/plans", Some(tiny)).await.expect_status(201);

    let smaller = json!({"limits": {"storage_mib": 30, "backup_mib": 300}});
    for (path, patch, expected) in [
        (SIGN_UP, json!({"limits": {"clusters": 0}}), "above the limit clusters with 1"),
        (
            SIGN_UP,
            json!({"limits": {"clusters": 10, "storage_mib": 384}}),
            "storage_mib falls from 128 to 38",
        ),
        (SIGN_UP, smaller.clone(), "backup_mib falls from 1024 to 100"),
        (SUBSCRIPTION, json!({"plan": "tiny"}), "backup_mib falls from 1024 to 8"),
    ] {
        let refused = harness.send(&operator, "PATCH", path, Some(patch)).await.expect_status(409);
        let detail = refused.text("detail");
        assert!(refused.text("type").ends_with("confirmation-required"), "{refused:?}");
        assert!(detail.contains(expected) && detail.contains("This hits red (clusters: 1"), "{detail}");
        assert_eq!(assigned_limits(harness, id).await, before);
    }

    let confirmed = async |path: &str, patch| {
        harness
            .send(&operator, "PATCH", &format!("{path}?confirm=true"), Some(patch))
            .await
            .expect_status(200);
    };
    let billing = BillingState::new(harness.manager.state.lifecycle.clone());
    let backup_after = async |days: u64| {
        harness.advance(days * 86_400);
        lowering::end_former_backup_shares(&billing, harness.now(), &TestBrake::permit()).await.unwrap();
        assigned_limits(harness, id).await.backup_mib
    };
    confirmed(SIGN_UP, smaller).await;
    assert_eq!(assigned_limits(harness, id).await.storage_mib, Some(10));
    assert_eq!(backup_after(6).await, Some(1024));
    confirmed(SUBSCRIPTION, json!({"plan": "tiny"})).await;
    assert_eq!(backup_after(1).await, Some(100));
    assert_eq!(backup_after(6).await, Some(8));
}
