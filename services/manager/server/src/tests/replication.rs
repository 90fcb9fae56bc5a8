//! Tests the rows of replica changes. No cell responds, so a change advances only when the test advances it.

use std::net::SocketAddr;

use base_ids::CellId;
use fleet_model::replication::MembershipChange;
use fleet_model::{ClusterState, OperationKind, OperationState};
use manager_db::sql;
use manager_lifecycle::operations::new_operation;
use manager_lifecycle::{observe, replication};
use manager_operations::replicas::reconcile::Reconciler;
use manager_operations::replicas::{creation, rebalance};
use serde_json::json;

use super::Harness;

scenarios!(
    allows_one_change_until_it_ends_or_is_canceled,
    long_unreachable_cell_is_evacuated,
    only_optional_moves_are_abandoned,
    clusters_that_cannot_be_placed_are_shown,
    only_a_new_cluster_fails_with_its_cell,
);

const RESIZE: &str = "/api/v1/organizations/red/clusters/demo/resize";

async fn allows_one_change_until_it_ends_or_is_canceled(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let db = &state.db;
    let id = harness.cluster(red.id, "demo").await;
    let ann = harness.member("red", "ann@red.example", "developer").await;
    let join = vec![CellId::generate(), CellId::generate()];
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    for (cell, name) in join.iter().zip(["second", "third"]) {
        db.upsert_cell(*cell, &name.parse().unwrap(), nowhere, nowhere, 10).await.unwrap();
    }
    harness.send(&ann, "POST", RESIZE, Some(json!({"replicas": 4}))).await.expect_status(400);
    harness.send(&ann, "POST", RESIZE, Some(json!({"replicas": 5}))).await.expect_status(409);

    let current_placement = async || db.placement(id).await.unwrap().unwrap();
    let mut placement = current_placement().await;
    let cluster = db.cluster_row(id).await.unwrap().unwrap().cluster;
    let mut operation = new_operation(state, red.id, OperationKind::ClusterResize, &cluster);
    (placement.replicas.desired, operation.size_before) = (3, Some(1));
    let grow = MembershipChange { join, leave: Vec::new() };
    assert!(db.change_replicas(&placement, &grow, Some(&operation)).await.unwrap());
    assert!(
        !db.change_replicas(&placement, &grow, None).await.unwrap(),
        "a change planned from stale rows is rejected"
    );
    let second = harness.send(&ann, "POST", RESIZE, Some(json!({"replicas": 1}))).await.expect_status(409);
    assert!(second.text("detail").contains("in progress"));
    assert_eq!(db.routes().await.unwrap().len(), 1, "clients are not routed to a joining replica");
    assert_eq!(db.changing_placements().await.unwrap().len(), 1);

    let cancel = format!("/api/v1/organizations/red/operations/{}/cancel", operation.operation.id);
    harness.send(&ann, "POST", &cancel, None).await.expect_status(200);
    assert!(db.voters_changed(&current_placement().await).await.unwrap());
    assert!(db.finish_change(&current_placement().await, harness.now()).await.unwrap());
    let after = current_placement().await;
    assert_eq!((after.replicas.desired, &after.replicas.members, after.changing), (1, &cluster.cells, false));
    assert_eq!(db.stale_replicas(None).await.unwrap().len(), 2);

    assert!(db.record_recovery(&after, cluster.cells[0], &[], 1, harness.now()).await.unwrap());
    assert_eq!(current_placement().await.epoch, 1);
}

async fn long_unreachable_cell_is_evacuated(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    observe::refresh(state).await;
    let cells = state.db.cells().await.unwrap();
    for (seconds, evacuating) in [(0, false), (590, false), (20, true)] {
        harness.advance(seconds);
        let fleet_view = replication::observed_cells(state, &cells);
        assert_eq!(fleet_view[&cells[0].id].is_evacuating(), evacuating, "{seconds} s later");
    }
}

async fn only_optional_moves_are_abandoned(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let db = &state.db;
    let target = CellId::generate();
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 1));
    let clusters = [
        (harness.cluster(red.id, "optional").await, true),
        (harness.cluster(red.id, "drained").await, false),
    ];
    db.upsert_cell(target, &"target".parse().unwrap(), nowhere, nowhere, 10).await.unwrap();

    for (id, is_optional) in clusters {
        let current = async || db.placement(id).await.unwrap().unwrap();
        let mut before = current().await;
        let cluster = db.cluster_row(id).await.unwrap().unwrap().cluster;
        before.rebalance_started = is_optional.then(|| harness.now());
        let change = MembershipChange { join: vec![target], leave: cluster.cells.clone() };
        let operation = new_operation(state, red.id, OperationKind::ClusterMove, &cluster);
        assert!(db.change_replicas(&before, &change, Some(&operation)).await.unwrap());

        // The second call must not reverse the reversal.
        for _ in 0..2 {
            rebalance::abandon(state, &current().await).await.unwrap();
        }

        let operation = db.operation(red.id, operation.operation.id).await.unwrap().unwrap().operation;
        let expected = if is_optional {
            (cluster.cells, OperationState::Cancelled)
        } else {
            (vec![target], OperationState::Running)
        };
        assert_eq!((current().await.replicas.staying(), operation.state), expected);
    }
}

async fn clusters_that_cannot_be_placed_are_shown(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let operator = harness.operator_token().await;
    let id = harness.cluster(red.id, "short").await;
    harness.cluster(red.id, "complete").await;
    state.db.run(sql("UPDATE clusters SET replicas = 3 WHERE id = $1").bind(id)).await.unwrap();
    observe::refresh(state).await;

    let pause = Some(json!({"paused": true}));
    harness.send(&operator, "PATCH", "/api/v1/fleet/rebalance", pause).await.expect_status(200);

    let mut status = json!(null);
    // The manager's own loop writes the status too, and may not have seen the cluster yet.
    for _ in 0..5 {
        Reconciler::default().run_round(state).await.unwrap();
        status =
            harness.send(&operator, "GET", "/api/v1/fleet/rebalance", None).await.expect_status(200).body;
        if status["waiting"] == 1 {
            break;
        }
    }
    assert_eq!((&status["paused"], &status["waiting"]), (&json!(true), &json!(1)), "{status}");
    assert!(status["blocked"][0].as_str().unwrap().starts_with("short of red"), "{status}");

    let path = "/api/v1/organizations/red/clusters/short/placement";
    let placement = harness.send(&operator, "GET", path, None).await.expect_status(200);
    assert_eq!(placement.body["cells"][0]["reason"], "the cell is unreachable");
    assert!(placement.text("blocked").contains("unreachable"), "{placement:?}");
}

async fn only_a_new_cluster_fails_with_its_cell(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let old = harness.cluster(red.id, "old").await;
    harness.advance(3600);
    let new = harness.cluster(red.id, "new").await;
    let restored = harness.cluster(red.id, "restored").await;
    let adopted = harness.cluster(red.id, "adopted").await;

    state
        .db
        .run(sql("UPDATE clusters SET assigned_generation = 1 WHERE id = $1").bind(adopted))
        .await
        .unwrap();
    state.db.run(sql("UPDATE clusters SET state = 'creating'")).await.unwrap();
    state
        .db
        .run(sql("UPDATE clusters SET recovery_generation = 1 WHERE id = $1").bind(restored))
        .await
        .unwrap();
    observe::refresh(state).await;

    let states_after = async |seconds| {
        harness.advance(seconds);
        creation::run_round(state).await.unwrap();
        let mut states = Vec::new();
        for id in [old, new, restored, adopted] {
            states.push(state.db.cluster_row(id).await.unwrap().unwrap().cluster.state);
        }
        states
    };

    assert_eq!(states_after(0).await[0], ClusterState::Creating);
    assert_eq!(
        states_after(130).await,
        [ClusterState::Creating, ClusterState::Deleting, ClusterState::Creating, ClusterState::Creating]
    );
}
