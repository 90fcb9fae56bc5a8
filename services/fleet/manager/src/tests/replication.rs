//! Tests the rows of replica changes. No cell responds, so a change advances only when the test advances it.

use std::net::SocketAddr;

use base_ids::CellId;
use fleet_model::OperationKind;
use fleet_model::replication::MembershipChange;
use serde_json::json;

use super::Harness;
use crate::lifecycle::operations::new_operation;

const RESIZE: &str = "/api/v1/organizations/red/clusters/demo/resize";

pub(super) async fn allows_one_change_until_it_ends_or_is_canceled(harness: &Harness) {
    let (state, red) = (&harness.manager.state, harness.organization("red").await);
    let (db, id) = (&state.db, harness.cluster(red.id, "demo").await);
    let ann = harness.member("red", "ann@red.example", "developer").await;
    let (join, nowhere) =
        (vec![CellId::generate(), CellId::generate()], SocketAddr::from(([127, 0, 0, 1], 1)));
    for (cell, name) in join.iter().zip(["second", "third"]) {
        db.upsert_cell(*cell, &name.parse().unwrap(), nowhere, nowhere, 10).await.unwrap();
    }
    harness.send(&ann, "POST", RESIZE, Some(json!({"replicas": 4}))).await.expect_status(400);
    harness.send(&ann, "POST", RESIZE, Some(json!({"replicas": 5}))).await.expect_status(409);

    let current_placement = async || db.placement(id).await.unwrap().unwrap();
    let (mut placement, cluster) =
        (current_placement().await, db.cluster_row(id).await.unwrap().unwrap().cluster);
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
    assert_eq!(db.unsettled_placements().await.unwrap().len(), 1);

    let cancel = format!("/api/v1/organizations/red/operations/{}/cancel", operation.operation.id);
    harness.send(&ann, "POST", &cancel, None).await.expect_status(200);
    assert!(db.voters_changed(&current_placement().await).await.unwrap());
    assert!(db.finish_change(&current_placement().await, harness.now()).await.unwrap());
    let after = current_placement().await;
    assert_eq!((after.replicas.desired, &after.replicas.members, after.changing), (1, &cluster.cells, false));
    assert_eq!(db.stale_replicas(None).await.unwrap().len(), 2);

    assert!(db.record_recovery(&after, cluster.cells[0], 1, harness.now()).await.unwrap());
    assert_eq!(current_placement().await.epoch, 1);
}

pub(super) async fn long_unreachable_cell_is_evacuated(harness: &Harness) {
    let (state, red) = (&harness.manager.state, harness.organization("red").await);
    harness.cluster(red.id, "demo").await;
    crate::observe::refresh(state).await;
    let cells = state.db.cells().await.unwrap();
    for (seconds, evacuating) in [(0, false), (590, false), (20, true)] {
        harness.advance(seconds);
        let fleet_view = crate::replication::observed_cells(state, &cells);
        assert_eq!(fleet_view[&cells[0].id].evacuating, evacuating, "{seconds} s later");
    }
}
