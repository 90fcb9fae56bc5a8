//! Tests the enrollment of pods, and the replacement of a pod's member after the loss of its volume.
//!
//! Not here: the review of real tokens, which the tests of the Helm chart cover.

use std::sync::Arc;

use base_ids::CellId;
use fleet_member::Member;
use fleet_model::fleet::FleetRole;
use fleet_model::replication::CellState;
use futures::future::BoxFuture;
use manager_core::config::ManagerConfig;
use manager_core::pods::{PodGrant, PodTokenError, PodVerifier};
use manager_lifecycle::feed_reader;

use super::Harness;
use super::members::{Machine, assert_refused, enrolled};
use super::recovery::Site;

scenarios!(with_site: a_pod_enrolls_only_as_itself, a_lost_volume_gives_a_new_member, an_edge_pod_enrolls_like_a_gateway);

/// Takes a pod's name, such as `cell-0`, as that pod's token.
struct NamesAsTokens;

impl PodVerifier for NamesAsTokens {
    fn verify<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<PodGrant, PodTokenError>> {
        let role = token.split('-').next().and_then(FleetRole::parse);
        let grant = role.map(|role| PodGrant {
            role,
            name: token.parse().unwrap(),
            zone: "of-the-node".to_owned(),
            shard: Default::default(),
            pod: token.to_owned(),
        });
        Box::pin(async { grant.ok_or(PodTokenError::Refused("not a pod of the fleet".to_owned())) })
    }
}

async fn start(site: &mut Site) -> Harness {
    let config =
        ManagerConfig { pod_verifier: Some(Arc::new(NamesAsTokens)), ..Harness::config(site.database()) };
    Box::pin(Harness::start_with(config)).await
}

/// Returns an empty volume that claims to be the member `name`, with the token of `pod`.
async fn volume(harness: &Harness, pod: &str, role: FleetRole, name: &str) -> Machine {
    let mut machine = Machine::new(harness, role, name).await;
    machine.options.token = pod.to_owned();
    machine
}

async fn run_pod(harness: &Harness, role: FleetRole, name: &str) -> Member {
    let machine = volume(harness, name, role, name).await;
    let member = machine.join().await.unwrap();
    machine.heartbeat(&member).await;
    member
}

async fn a_pod_enrolls_only_as_itself(site: &mut Site) {
    let harness = start(site).await;
    Machine::running(&harness, FleetRole::Gateway, "gateway-9").await;

    for (pod, role, name, expected) in [
        ("stranger", FleetRole::Cell, "cell-0", "not a pod of the fleet"),
        ("cell-0", FleetRole::Cell, "cell-1", "may enroll only as the cell cell-0"),
        ("cell-0", FleetRole::Gateway, "cell-0", "may enroll only as the cell cell-0"),
        // That member has joined from a machine, so it is not this pod's predecessor.
        ("gateway-9", FleetRole::Gateway, "gateway-9", "another gateway is named"),
    ] {
        assert_refused(volume(&harness, pod, role, name).await.join().await, expected);
    }
    assert_eq!(enrolled(&harness).await.len(), 1);

    assert_eq!(run_pod(&harness, FleetRole::Cell, "cell-0").await.zone(), "of-the-node");
    harness.stop().await;
}

async fn a_lost_volume_gives_a_new_member(site: &mut Site) {
    let harness = start(site).await;
    let state = &harness.manager.state;
    let old_gateway = run_pod(&harness, FleetRole::Gateway, "gateway-0").await.id();
    let old_member = run_pod(&harness, FleetRole::Cell, "cell-0").await.id();
    let old_cell = CellId::from_uuid(*old_member.as_uuid());
    harness.cluster(harness.organization("red").await.id, "only-here").await;
    feed_reader::catch_up(state).await.unwrap();
    state.observed.lost(old_cell).await;

    let new_gateway = run_pod(&harness, FleetRole::Gateway, "gateway-0").await.id();
    let new_member = run_pod(&harness, FleetRole::Cell, "cell-0").await.id();
    assert!(new_gateway != old_gateway && new_member != old_member);

    // The old cell has the last replica of a cluster, so it stays.
    let mut members: Vec<_> = enrolled(&harness).await.iter().map(|member| member.id).collect();
    let mut expected = vec![new_gateway, new_member, old_member];
    members.sort();
    expected.sort();
    assert_eq!(members, expected);

    let old = state.db.cell(old_cell).await.unwrap().unwrap();
    assert!(old.state == CellState::Lost && old.name.as_str().starts_with("replaced-"), "{old:?}");
    assert_eq!(state.db.placements_on(old_cell).await.unwrap().len(), 1);
    harness.stop().await;
}

async fn an_edge_pod_enrolls_like_a_gateway(site: &mut Site) {
    let harness = start(site).await;
    for (pod, role, name, expected) in [
        ("stranger", FleetRole::Edge, "edge-0", "not a pod of the fleet"),
        ("edge-0", FleetRole::Edge, "edge-1", "may enroll only as the edge edge-0"),
        ("edge-0", FleetRole::Gateway, "edge-0", "may enroll only as the edge edge-0"),
        ("gateway-0", FleetRole::Edge, "gateway-0", "may enroll only as the gateway gateway-0"),
    ] {
        assert_refused(volume(&harness, pod, role, name).await.join().await, expected);
    }

    let old_edge = run_pod(&harness, FleetRole::Edge, "edge-0").await.id();
    let new_edge = run_pod(&harness, FleetRole::Edge, "edge-0").await;
    assert_ne!(new_edge.id(), old_edge);
    assert_eq!(new_edge.zone(), "of-the-node");
    let members: Vec<_> = enrolled(&harness).await.iter().map(|member| member.id).collect();
    assert_eq!(members, [new_edge.id()]);
    harness.stop().await;
}
