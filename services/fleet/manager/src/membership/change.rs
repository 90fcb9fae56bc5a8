//! Takes one cluster's group from the members that it has to those that the rows name.
//!
//! The order is what keeps data and clients safe: new cells are assigned and catch up as learners; the voters change;
//! routes follow; the cells that left, which served as learners until then, delete their copies; the group forgets
//! them. Every step may be taken twice, and which one is next is read from the rows.

use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, TenantId};
use fleet_model::OperationKind;
use fleet_model::membership::{Change, plan};
use fleet_rpc::membership_client::MembershipClient;
use fleet_rpc::{ChangeMembershipRequest, GetMembershipRequest};
use tonic::transport::Channel;

use super::upkeep;
use crate::db::{CellRow, DbError, Placement};
use crate::lifecycle::driver::DriveError;
use crate::lifecycle::plan::Progress;
use crate::{State, routing};

/// Between two tries of a step: doubled from the first up to the second.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// A cell says from memory whether it leads; one that takes longer hangs, and the next is asked.
const LOOK_PATIENCE: Duration = Duration::from_secs(1);
/// For gateways to take new routes in, before the cell of an old one turns clients away.
const ROUTES_SPREAD: Duration = Duration::from_millis(500);

/// Until the change has ended, or the cluster.
pub(super) async fn run(state: &Arc<State>, cluster: TenantId) {
    let (mut pause, mut generation) = (FIRST_PAUSE, 0);
    loop {
        let outcome = match state.db.placement(cluster).await {
            Ok(Some(seen)) if seen.changing => {
                if seen.generation != generation {
                    (pause, generation) = (FIRST_PAUSE, seen.generation);
                    // Not waited for: one of its cells may be dead.
                    drop(crate::http::clusters::drive_soon(state, cluster));
                }
                step(state, &seen).await
            }
            Ok(_) => return,
            Err(error) => Err(error.into()),
        };
        state.changes.touch();
        if let Err(error) = outcome {
            tracing::info!(tenant = %cluster, error = &error as &dyn std::error::Error, "failed to change replicas; will retry");
            tokio::time::sleep(pause).await;
            pause = LONGEST_PAUSE.min(pause * 2);
        }
    }
}

async fn step(state: &State, seen: &Placement) -> Result<(), DriveError> {
    let (cluster, cells) = (seen.cluster, state.db.cells().await?);
    if seen.replicas.is_settled() {
        say(state, cluster, 80, "removing the replicas that have left").await?;
        routing::publish_one(state, cluster).await?;
        if !seen.replicas.barred.is_empty() {
            tokio::time::sleep(ROUTES_SPREAD).await;
            upkeep::remove_stale(state, Some(cluster)).await?;
        }
        // A shrink that was taken back has settled rows, though the group may have carried it out or be about to.
        if let Err(error) = set_voters(state, &cells, seen).await {
            return if replan(state, &cells, seen).await? { Ok(()) } else { Err(error) };
        }
        let (mut leader, request) = prepare(state, &cells, seen).await?;
        leader.remove_learners(request).await.map_err(DriveError::Cell)?;
        state.db.change_ended(seen, state.now()).await?;
        return Ok(());
    }
    if replan(state, &cells, seen).await? {
        return Ok(());
    }
    for cell in &seen.replicas.joining {
        let request = GetMembershipRequest { cluster_id: cluster.to_string() };
        if let Err(status) = client(state, &cells, *cell)?.get_membership(request).await {
            say(state, cluster, 20, "new replicas are catching up").await?;
            return Err(DriveError::Cell(status));
        }
    }
    say(state, cluster, 60, "changing the voters, which requires a majority of the replicas").await?;
    set_voters(state, &cells, seen).await?;
    state.db.voters_changed(seen).await?;
    Ok(())
}

/// Adds to the change where a cell that was to vote has been lost since; says whether it did.
async fn replan(state: &State, cells: &[CellRow], seen: &Placement) -> Result<bool, DbError> {
    let fleet = super::fleet(state, cells);
    let more = plan(&super::observed(state, seen, &fleet), &fleet).unwrap_or_default();
    if more == Change::default() {
        return Ok(false);
    }
    state.db.change_replicas(seen, &more, None).await.map(|_| true)
}

/// Makes those that stay the voters, and outdates every earlier request.
async fn set_voters(state: &State, cells: &[CellRow], seen: &Placement) -> Result<(), DriveError> {
    let (mut leader, request) = prepare(state, cells, seen).await?;
    leader.set_voters(request).await.map(drop).map_err(DriveError::Cell)
}

/// Finds the leader, and words a request that holds only for the membership that it has now.
async fn prepare(
    state: &State,
    cells: &[CellRow],
    seen: &Placement,
) -> Result<(MembershipClient<Channel>, ChangeMembershipRequest), DriveError> {
    let (cluster_id, staying) = (seen.cluster.to_string(), seen.replicas.staying());
    let all = [&staying[..], &seen.replicas.leaving[..]].concat();
    for cell in state.observed.by_preference(seen.cluster, &all) {
        if !state.observed.is_reachable(cell) {
            continue;
        }
        let mut client = client(state, cells, cell)?;
        let request = GetMembershipRequest { cluster_id: cluster_id.clone() };
        let Ok(Ok(found)) = tokio::time::timeout(LOOK_PATIENCE, client.get_membership(request)).await else {
            continue;
        };
        let found = found.into_inner();
        if !found.leads || found.epoch != u64::from(seen.epoch) {
            continue;
        }
        // The rows after the version: whoever acts on newer rows raises the version first, so this request is
        // refused however late it arrives.
        if state.db.placement(seen.cluster).await?.is_none_or(|now| now.generation != seen.generation) {
            return Err(DriveError::Cell(tonic::Status::aborted("the cluster was changed meanwhile")));
        }
        let cell_ids = staying.iter().map(ToString::to_string).collect();
        return Ok((client, ChangeMembershipRequest { cluster_id, version: found.version, cell_ids }));
    }
    Err(DriveError::Cell(tonic::Status::unavailable("the cluster has no leader")))
}

pub(super) fn client(
    state: &State,
    cells: &[CellRow],
    id: CellId,
) -> Result<MembershipClient<Channel>, DriveError> {
    let cell = cells.iter().find(|cell| cell.id == id).ok_or(DriveError::NoCell)?;
    Ok(MembershipClient::new(state.cells.channel(cell)?))
}

async fn say(state: &State, cluster: TenantId, percent: u8, message: &str) -> Result<(), DbError> {
    for kind in [OperationKind::ClusterResize, OperationKind::ClusterMove] {
        state.db.progress_of(cluster, kind, &Progress::running(percent, message)).await?;
    }
    Ok(())
}
