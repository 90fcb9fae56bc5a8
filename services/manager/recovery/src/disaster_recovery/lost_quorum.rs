//! Continues the clusters whose majority was on lost cells, each from its most advanced surviving replica.
//!
//! [`preview`] finds the clusters and their survivors. [`recover`] examines each cluster again in the same way, refuses
//! it if the result differs, tells the survivor to force a new Raft group, and records that.
//!
//! The preview names a revision and not a log position, because a leader without a quorum keeps appending entries that
//! never commit. A majority that is damaged on running cells is left alone, because the damage may be a passing I/O
//! error.
//!
//! Not here: adding new replicas (`replicas`), and deleting the old ones (`maintenance` in `manager-lifecycle`).

use std::collections::BTreeMap;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId, OperationId};
use fleet_model::recovery::{
    ClusterWithoutQuorum, QuorumRecoveryFailure, QuorumRecoveryPlan, QuorumRecoveryResult, SurvivingReplica,
};
use fleet_model::replication::ClusterReplicas;
use fleet_model::stops::Stop;
use fleet_rpc::{
    BackupPoint, ForceNewGroupRequest, InspectReplicaRequest, InspectReplicaResponse,
    ListRestorePointsRequest,
};
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use manager_db::{CellRow, DbError, ReplicaPlacement};
use manager_lifecycle::LifecycleState;
use manager_lifecycle::observe::ReplicaOutage;
use manager_lifecycle::replication::maintenance;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{histories, recovery_client};

/// Maximum number of clusters in a preview. Each costs a call per survivor and two reads from the bucket.
const MAX_LISTED_CLUSTERS: usize = 1000;
const MAX_CONCURRENT_INSPECTIONS: usize = 32;
/// Time that a preview spends on backups. A recovery does not need them, so it must not wait for a failing bucket.
const BACKUP_LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);

/// The fleet's cells, and those among them that are marked as lost and are unreachable.
pub(super) struct FleetCells {
    all: Vec<CellRow>,
    lost: Vec<CellId>,
}

impl FleetCells {
    pub(super) async fn read(state: &LifecycleState) -> Result<FleetCells, DbError> {
        let all = state.db.cells().await?;
        Ok(FleetCells { lost: maintenance::stopped_lost_cells(state, &all).await, all })
    }

    /// Returns the cells of a cluster's replicas that are not lost.
    fn remaining(&self, replicas: &ClusterReplicas) -> Vec<&CellRow> {
        let cells = all_cells(replicas);
        self.all.iter().filter(|cell| cells.contains(&cell.id) && !self.lost.contains(&cell.id)).collect()
    }
}

/// A remaining replica, as its cell has described it.
pub(super) struct InspectedReplica<'a> {
    pub(super) cell: &'a CellRow,
    pub(super) report: InspectReplicaResponse,
}

impl InspectedReplica<'_> {
    fn describe(&self, placement: &ReplicaPlacement) -> SurvivingReplica {
        SurvivingReplica {
            cluster: placement.cluster,
            epoch: placement.epoch,
            cell: self.cell.name.clone(),
            revision: self.report.revision,
        }
    }
}

/// The reason why a cluster was not recovered.
pub(super) enum RecoverError {
    /// No replica has changed.
    Refused(String),
    /// The survivor may have forced a new group, or may still do so.
    Uncertain(String),
}

fn all_cells(replicas: &ClusterReplicas) -> Vec<CellId> {
    [&replicas.members[..], &replicas.joining[..], &replicas.leaving[..]].concat()
}

/// Returns true if half or more of the voters are on `lost` cells. During a change, the group may need the voters from
/// before it, those from after it, or both. The survivor refuses if its group has a quorum all the same.
fn has_lost_majority(replicas: &ClusterReplicas, lost: &[CellId]) -> bool {
    let before = [&replicas.members[..], &replicas.leaving[..]].concat();
    [before, replicas.staying()].iter().any(|voters| {
        !voters.is_empty() && voters.iter().filter(|cell| lost.contains(cell)).count() * 2 >= voters.len()
    })
}

/// Chooses the replica with the most up-to-date log, as a Raft election does. It has every committed entry that any of
/// the others has.
fn most_advanced(replicas: Vec<InspectedReplica<'_>>) -> Option<InspectedReplica<'_>> {
    let with_data = replicas.into_iter().filter(|replica| replica.report.has_data);
    with_data.max_by_key(|replica| (replica.report.last_term, replica.report.last_index, replica.cell.id))
}

/// Returns the clusters that can be rebuilt ([`Stop::ReplicasLost`]) or recovered from a survivor ([`Stop::QuorumLost`]),
/// without the deleted ones. It calls no cell, and reads only the clusters of cells that are lost or report an outage.
pub fn find_stops<'a>(
    state: &'a LifecycleState,
    all: &'a [CellRow],
) -> BoxFuture<'a, Result<BTreeMap<ClusterId, Stop>, DbError>> {
    Box::pin(async move {
        let observed = &state.observed;
        let mut lost = maintenance::lost_cells(state, all);
        lost.retain(|cell| observed.is_down(*cell));
        let cells = FleetCells { all: all.to_vec(), lost };

        let mut stops = BTreeMap::new();
        for cell in all {
            let has_outage = observed.is_reachable(cell.id) && observed.has_outage(cell.id);
            if has_outage || cells.lost.contains(&cell.id) {
                let not_deleted = state.db.replica_sets_with(cell.id).await?;
                for placement in state.db.placements_on(cell.id).await? {
                    if not_deleted.contains_key(&placement.cluster) {
                        stops
                            .extend(stop_of(state, &cells, &placement).map(|stop| (placement.cluster, stop)));
                    }
                }
            }
        }
        Ok(stops)
    })
}

fn stop_of(state: &LifecycleState, cells: &FleetCells, placement: &ReplicaPlacement) -> Option<Stop> {
    let remaining = cells.remaining(&placement.replicas);
    let outage = |cell: &CellRow| state.observed.outage(placement.cluster, cell.id);
    if remaining
        .iter()
        .any(|cell| !state.observed.can_write(cell.id) || outage(cell) == Some(ReplicaOutage::NoKey))
    {
        return None;
    }
    if remaining.iter().all(|cell| outage(cell) == Some(ReplicaOutage::Damaged)) {
        return Some(Stop::ReplicasLost);
    }
    has_lost_majority(&placement.replicas, &cells.lost).then_some(Stop::QuorumLost)
}

/// Lists the clusters that have lost their majority, and how each would be recovered. It changes and wakes nothing.
pub fn preview(state: &LifecycleState) -> BoxFuture<'_, Result<QuorumRecoveryPlan, DbError>> {
    Box::pin(async move {
        let cells = &FleetCells::read(state).await?;
        let mut affected = BTreeMap::new();
        for cell in &cells.lost {
            let placements = state.db.placements_on(*cell).await?.into_iter();
            let placements =
                placements.filter(|placement| has_lost_majority(&placement.replicas, &cells.lost));
            affected.extend(placements.map(|placement| (placement.cluster, placement)));
        }

        // Clusters that cannot be recovered must not push the others off the list.
        let mut placements: Vec<ReplicaPlacement> = affected.into_values().collect();
        placements.sort_by_cached_key(|placement| {
            let remaining = cells.remaining(&placement.replicas);
            let has_outage = |cell: &&CellRow| !state.observed.can_write(cell.id);
            remaining.is_empty() || remaining.iter().any(has_outage)
        });
        let unlisted = placements.len().saturating_sub(MAX_LISTED_CLUSTERS) as u64;
        placements.truncate(MAX_LISTED_CLUSTERS);

        let deadline = Instant::now() + BACKUP_LOOKUP_TIMEOUT;
        let described = stream::iter(placements).map(|placement| describe(state, cells, placement, deadline));
        let described: Vec<_> = described.buffered(MAX_CONCURRENT_INSPECTIONS).try_collect().await?;

        let lost_cells = cells.all.iter().filter(|cell| cells.lost.contains(&cell.id));
        Ok(QuorumRecoveryPlan {
            lost_cells: lost_cells.map(|cell| cell.name.clone()).collect(),
            clusters: described.into_iter().flatten().collect(),
            unlisted,
        })
    })
}

/// Returns `None` if the cluster no longer exists, or is deleted and has no survivor.
async fn describe(
    state: &LifecycleState,
    cells: &FleetCells,
    placement: ReplicaPlacement,
    backup_deadline: Instant,
) -> Result<Option<ClusterWithoutQuorum>, DbError> {
    let id = placement.cluster;
    let Some(row) = state.db.cluster_row(id).await? else { return Ok(None) };
    let survivor = find_survivor(state, cells, &placement).await;
    if survivor.is_err() && row.cluster.retention.is_some() {
        return Ok(None);
    }

    let mut backup = None;
    if let Ok(survivor) = &survivor {
        let lookup = last_backup_point(state, survivor.cell, id);
        backup = tokio::time::timeout_at(backup_deadline, lookup).await.ok().flatten();
    }

    let replicas = all_cells(&placement.replicas);
    Ok(Some(ClusterWithoutQuorum {
        id,
        organization: row.cluster.organization,
        name: row.cluster.name,
        replicas: u32::try_from(replicas.len()).unwrap_or(u32::MAX),
        lost_replicas: replicas.iter().map(|cell| u32::from(cells.lost.contains(cell))).sum(),
        survivor: survivor.as_ref().ok().map(|survivor| survivor.describe(&placement)),
        obstacle: survivor.err(),
        backup_revision: backup.as_ref().map(|point| point.revision),
        backup_at: backup.and_then(|point| Timestamp::from_millisecond(point.unix_ms).ok()),
    }))
}

async fn last_backup_point(state: &LifecycleState, cell: &CellRow, id: ClusterId) -> Option<BackupPoint> {
    let request = ListRestorePointsRequest { cluster_id: id.to_string() };
    let response = state.cells.client(cell).ok()?.list_restore_points(request).await.ok()?;
    response.into_inner().windows.pop()?.last
}

/// Asks every cell that is not lost about its replica. One that cannot tell may have the newest writes, so it prevents
/// the recovery. The error is a message for the operator.
pub(super) async fn inspect<'a>(
    state: &LifecycleState,
    cells: &'a FleetCells,
    placement: &ReplicaPlacement,
) -> Result<Vec<InspectedReplica<'a>>, String> {
    let mut replicas = Vec::new();
    for cell in cells.remaining(&placement.replicas) {
        let request = InspectReplicaRequest { cluster_id: placement.cluster.to_string() };
        let response = async { recovery_client(state, cell)?.inspect_replica(request).await }.await;
        let report = response.map_err(|status| describe_status(cell, &status))?.into_inner();
        replicas.push(InspectedReplica { cell, report });
    }
    Ok(replicas)
}

async fn find_survivor<'a>(
    state: &LifecycleState,
    cells: &'a FleetCells,
    placement: &ReplicaPlacement,
) -> Result<InspectedReplica<'a>, String> {
    let replicas = inspect(state, cells, placement).await?;
    // The longest log would end the tie, and no copy of the other state would be kept.
    if replicas.iter().filter(|replica| replica.report.is_tied).count() > 1 {
        return Err(
            "its remaining replicas differ; choose one with `roadstead fleet cluster choose-replica`"
                .to_owned(),
        );
    }

    most_advanced(replicas).ok_or_else(|| {
        "no readable replica is left; restore it from its backup with `roadstead fleet cluster rebuild`"
            .to_owned()
    })
}

pub(super) fn describe_status(cell: &CellRow, status: &Status) -> String {
    format!("cell {}: {}", cell.name, status.message())
}

/// Continues each cluster from the survivor that a [`preview`] has named. A repeated request changes nothing.
pub fn recover<'a>(
    state: &'a LifecycleState,
    survivors: &'a [SurvivingReplica],
) -> BoxFuture<'a, Result<QuorumRecoveryResult, DbError>> {
    Box::pin(async move {
        let cells = FleetCells::read(state).await?;
        let mut attempts = Vec::new();
        for expected in survivors {
            attempts.push(with_lock(
                state,
                expected.cluster,
                Box::pin(recover_cluster(state, &cells, expected)),
            ));
        }

        let mut failures = Vec::new();
        for (expected, outcome) in survivors.iter().zip(join_all(attempts).await) {
            if let Err(RecoverError::Refused(reason) | RecoverError::Uncertain(reason)) = outcome {
                failures.push(QuorumRecoveryFailure { cluster: expected.cluster, reason });
            }
        }
        Ok(QuorumRecoveryResult { failures })
    })
}

/// Runs `recovery` under a lock in the database, so that two requests cannot force new groups on two replicas of one
/// cluster.
pub(super) async fn with_lock(
    state: &LifecycleState,
    cluster: ClusterId,
    recovery: BoxFuture<'_, Result<(), RecoverError>>,
) -> Result<(), RecoverError> {
    let lock = maintenance::recovery_lock(cluster);
    let holder = OperationId::generate().to_string();
    let is_locked = state.db.try_lock_resource(&lock, &holder, state.now()).await;
    if !is_locked.map_err(|error| RecoverError::Refused(error.to_string()))? {
        let reason = "another attempt to recover the cluster may be running; try again in a minute";
        return Err(RecoverError::Refused(reason.to_owned()));
    }

    // While a request to the survivor may still take effect, the lock is left to expire. So is one that cannot be
    // released.
    let outcome = recovery.await;
    if !matches!(outcome, Err(RecoverError::Uncertain(_))) {
        let _ = state.db.unlock_resource(&lock, &holder).await;
    }
    outcome
}

async fn recover_cluster(
    state: &LifecycleState,
    cells: &FleetCells,
    expected: &SurvivingReplica,
) -> Result<(), RecoverError> {
    let id = expected.cluster;
    let changed =
        || RecoverError::Refused("the cluster or its cells have changed since the preview".to_owned());
    let placement = state.db.placement(id).await.map_err(|error| RecoverError::Refused(error.to_string()))?;
    let placement = placement.ok_or_else(changed)?;
    if placement.epoch != expected.epoch || !has_lost_majority(&placement.replicas, &cells.lost) {
        return Err(changed());
    }

    // If an interrupted attempt has forced the group already, its revision moves on, and only the record is missing.
    let survivor = find_survivor(state, cells, &placement).await.map_err(RecoverError::Refused)?;
    let is_forced = survivor.report.recovered_epoch > placement.epoch;
    if !is_forced && survivor.describe(&placement) != *expected {
        return Err(changed());
    }

    let request = ForceNewGroupRequest {
        cluster_id: id.to_string(),
        epoch: placement.epoch,
        generation: placement.generation,
        revision: expected.revision,
        ends_tie: false,
    };
    continue_from(state, cells, id, survivor.cell, Vec::new(), request).await
}

/// Forces a new group on `cell`, records it, and publishes the notices for the other replicas.
pub(super) async fn continue_from(
    state: &LifecycleState,
    cells: &FleetCells,
    id: ClusterId,
    cell: &CellRow,
    rejoining: Vec<CellId>,
    request: ForceNewGroupRequest,
) -> Result<(), RecoverError> {
    let response = async { recovery_client(state, cell)?.force_new_group(request).await }.await;
    let response = response.map_err(|status| match status.code() {
        Code::FailedPrecondition => RecoverError::Refused(describe_status(cell, &status)),
        _ => RecoverError::Uncertain(describe_status(cell, &status)),
    })?;

    match maintenance::record_recovery(state, id, cell.id, rejoining, response.into_inner().epoch).await {
        Ok(true) => {
            histories::publish_now(state, &cells.all, id).await;
            Ok(())
        }
        Ok(false) => Err(RecoverError::Uncertain("the cluster was changed during its recovery".to_owned())),
        Err(error) => Err(RecoverError::Uncertain(format!("failed to record the recovery: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lost_cells_count_against_the_majority() {
        let cells: Vec<CellId> = (0..5).map(|_| CellId::generate()).collect();
        let pick =
            |numbers: &str| numbers.bytes().map(|digit| cells[usize::from(digit - b'0')]).collect::<Vec<_>>();
        for (case, members, joining, leaving, lost, expected) in [
            ("nothing is lost", "012", "", "", "", false),
            ("one of three", "012", "", "", "04", false),
            ("two of three", "012", "", "", "01", true),
            ("two of five", "01234", "", "", "01", false),
            ("one of two", "01", "", "", "0", true),
            ("the only replica", "0", "", "", "0", true),
            ("a second cell during a replacement", "12", "3", "0", "01", true),
            ("the source and the target of a move", "12", "3", "0", "03", false),
            ("the new voters of a resize", "0", "12", "", "12", true),
        ] {
            let replicas = ClusterReplicas {
                members: pick(members),
                joining: pick(joining),
                leaving: pick(leaving),
                ..ClusterReplicas::default()
            };
            assert_eq!(has_lost_majority(&replicas, &pick(lost)), expected, "{case}");
        }
    }
}
