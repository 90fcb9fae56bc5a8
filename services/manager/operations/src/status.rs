//! Collects the health of the fleet, for `GET /api/v1/fleet/status` and for the manager's metrics.
//!
//! Not here: the thresholds (`fleet_model::status`), and the metric names (`metrics`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base_ids::{CellId, ClusterId, Slug};
use fleet_model::Cluster;
use fleet_model::health::{EdgeFault, EdgeFaultKind};
use fleet_model::safeguards::{FindingRemedy, Safeguard, SafeguardFinding, SafeguardStatus};
use fleet_model::status::{
    CellStats, CellStatus, ClusterCounts, ClusterLoad, FleetProblem, FleetStatus, HeavyCluster,
};
use fleet_model::stops::Stop;
use fleet_rpc::GetStatsRequest;
use futures::future::{BoxFuture, join_all};
use manager_core::fleet_key::{KeyRotation, ROTATION_NAME, RotationStep};
use manager_db::{CellRow, DbError, DocumentOwner};
use manager_lifecycle::backup_store::store_check;
use manager_lifecycle::edges::{self, EdgeProblem};
use manager_lifecycle::health;
use manager_lifecycle::observe::{self, ReplicaOutage};
use manager_recovery::backup_verification;
use manager_recovery::disaster_recovery::lost_quorum;

use crate::{OperationsState, members, replicas};

/// A cell that responds more slowly is shown without its measurements.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of unavailable clusters, and of findings per cell, that are named. More would not help to find the cause.
const MAX_EXAMPLES: usize = 20;

/// Returns the fleet's status with the measurements of every cell and the list of problems.
pub async fn with_cell_stats(state: &OperationsState) -> Result<FleetStatus, DbError> {
    let cells = state.db.cells().await?;
    let mut status = without_cell_stats(state, &cells).await?;
    let stats = join_all(cells.iter().map(|cell| fetch_stats(state, cell))).await;
    status.heaviest_clusters = heaviest_clusters(state, &stats).await?;
    status.cells.iter_mut().zip(stats).for_each(|(cell, stats)| cell.stats = stats);
    collect_cell_findings(state, &cells, &mut status).await?;
    status.problems = loss_problems(state, &cells, &status).await?;
    status.problems.extend(status.find_problems(state.now()));
    Ok(status)
}

/// Returns the part of the status that the manager knows without calling any cell.
pub fn without_cell_stats<'a>(
    state: &'a OperationsState,
    cells: &'a [CellRow],
) -> BoxFuture<'a, Result<FleetStatus, DbError>> {
    Box::pin(async move {
        let settings = state.settings();
        let mut members = members::list(state).await?;
        for member in &mut members {
            member.online &= !health::is_silent(state, member);
        }

        // Before the first backup, count from the start of the oldest running member.
        let last_backup = manager_recovery::last_backup_at(state).await?;
        let since = last_backup.or(members.iter().map(|member| member.started_at).min());
        let backup_age =
            since.map_or(0, |since| state.now().duration_since(since).as_secs().max(0).unsigned_abs());
        let cell_status = |cell: &CellRow| CellStatus {
            name: cell.name.clone(),
            zone: cell.zone.clone(),
            reachable: !state.observed.is_down(cell.id),
            stats: None,
        };
        let mut findings = members::disks::findings(state, &members).await?;
        findings.extend(missing_database_file(state));
        findings.extend(state.ownership.findings());
        findings.extend(crate::clocks::findings(state, &members));

        Ok(FleetStatus {
            problems: Vec::new(),
            format: settings.format,
            reports: health::reports(state, &members, cells),
            link_origin: settings.link_origin().map(ToString::to_string),
            edge_faults: edge_faults(state).await?,
            safeguards: Safeguard::ALL
                .map(|name| SafeguardStatus { name, mode: settings.safeguard_mode(name) })
                .into(),
            is_drill: settings.is_drill,
            brake: settings.safeguards.brake.clone(),
            findings,
            probes: state.outages.probe_status(),
            members,
            cells: cells.iter().map(cell_status).collect(),
            clusters: count_clusters(state, cells).await?,
            isolation: replicas::isolation::status(state, cells).await?,
            backup_store: store_check::status(state),
            manager_backup_age_seconds: settings.backup.is_some().then_some(backup_age),
            backup_verification_failures: backup_verification::summary(state).await?.failed,
            heaviest_clusters: Vec::new(),
        })
    })
}

async fn edge_faults(state: &OperationsState) -> Result<Vec<EdgeFault>, DbError> {
    let mut faults = Vec::new();
    for (edge, problem) in edges::problems(state).await? {
        let kind = match problem {
            EdgeProblem::NotFollowing => EdgeFaultKind::NotFollowing,
            EdgeProblem::CertificateInvalid(_) => EdgeFaultKind::CertificateInvalid,
            EdgeProblem::CertificateExpiring(_) => EdgeFaultKind::CertificateExpiring,
        };
        faults.push(EdgeFault { name: edge.name, kind, message: problem.to_string() });
    }
    Ok(faults)
}

/// The progress of the changes that an operator starts and that the managers finish in the background.
#[derive(Debug, Clone, Copy)]
pub struct MaintenanceProgress {
    /// Clusters that have not finished moving to their organization's shard.
    pub moving_clusters: usize,
    /// Those of them whose last step has failed.
    pub stuck_clusters: usize,
    pub is_rotating_fleet_key: bool,
}

/// Returns the progress of the moves between shards and of the fleet key's rotation. It reads only the database.
pub fn maintenance_progress(state: &OperationsState) -> BoxFuture<'_, Result<MaintenanceProgress, DbError>> {
    Box::pin(async move {
        let moving = state.db.moving_clusters(None).await?;
        let rotation = state.db.document::<KeyRotation>(DocumentOwner::Fleet, ROTATION_NAME).await?;
        Ok(MaintenanceProgress {
            moving_clusters: moving.len(),
            stuck_clusters: moving.iter().filter(|cluster| cluster.problem.is_some()).count(),
            is_rotating_fleet_key: rotation.is_some_and(|row| row.value.step != RotationStep::Done),
        })
    })
}

/// Combines the rankings of the cells, and adds the clusters' names.
async fn heaviest_clusters(
    state: &OperationsState,
    stats: &[Option<CellStats>],
) -> Result<Vec<HeavyCluster>, DbError> {
    let loads =
        ClusterLoad::heaviest(stats.iter().flatten().flat_map(|cell| &cell.heaviest_clusters).copied());
    let ids = loads.iter().map(|load| load.id).collect();
    let rows = state.db.cluster_rows(&ids).await?;
    let with_name = |load: ClusterLoad| {
        let cluster = &rows.iter().find(|row| row.cluster.id == load.id)?.cluster;
        Some(HeavyCluster { organization: cluster.organization.clone(), name: cluster.name.clone(), load })
    };
    Ok(loads.into_iter().filter_map(with_name).collect())
}

fn missing_database_file(state: &OperationsState) -> Option<SafeguardFinding> {
    let name = &state.config.name;
    state.database_file.as_ref()?.is_gone().then(|| SafeguardFinding {
        safeguard: Safeguard::MemberIdentity,
        member: Some(name.clone()),
        cluster: None,
        remedy: Default::default(),
        message: format!(
            "manager {name}: its database file was deleted or replaced while it runs; run `roadstead fleet backup` \
             before you stop it"
        ),
    })
}

/// Moves the cells' findings into the fleet's list, starts each message with the names of its cluster and cell, and
/// completes the remedies. `cells` has the order of the cells in `status`.
async fn collect_cell_findings(
    state: &OperationsState,
    cells: &[CellRow],
    status: &mut FleetStatus,
) -> Result<(), DbError> {
    let mut tied_cells: BTreeMap<Option<ClusterId>, BTreeSet<String>> = BTreeMap::new();
    for (index, cell) in cells.iter().enumerate() {
        let stats = status.cells[index].stats.as_mut();
        let Some(stats) = stats.filter(|stats| !stats.findings.is_empty()) else { continue };
        let mut findings = std::mem::take(&mut stats.findings);
        findings.truncate(MAX_EXAMPLES);
        let ids = findings.iter().filter_map(|finding| finding.cluster).collect();
        let rows = state.db.cluster_rows(&ids).await?;

        for mut finding in findings {
            // A cell that was taken over must not choose the operator's command or its arguments.
            let reported = std::mem::take(&mut finding.remedy);
            finding.member = Some(cell.name.clone());
            finding.message = format!("cell {}: {}", cell.name, finding.message);
            if let Some(row) = rows.iter().find(|row| finding.cluster == Some(row.cluster.id)) {
                let cluster = &row.cluster;
                let (remedy, note) = replica_remedy(state, cluster, cell.id, &reported).await?;
                finding.remedy = remedy;
                finding.message =
                    format!("cluster {}/{} on {}{note}", cluster.organization, cluster.name, finding.message);
            }

            if finding.remedy.stop == Some(Stop::ReplicasTied) {
                tied_cells.entry(finding.cluster).or_default().insert(cell.name.to_string());
            }
            status.findings.push(finding);
        }
    }

    for finding in
        status.findings.iter_mut().filter(|finding| finding.remedy.stop == Some(Stop::ReplicasTied))
    {
        finding.remedy.cells = tied_cells[&finding.cluster].iter().cloned().collect();
    }
    Ok(())
}

/// Returns the remedy for a finding of `cell` about its replica of `cluster`, and an addition to the message. The
/// remedy has a command only if that would reach the replica.
async fn replica_remedy(
    state: &OperationsState,
    cluster: &Cluster,
    cell: CellId,
    reported: &FindingRemedy,
) -> Result<(FindingRemedy, &'static str), DbError> {
    let is_listed = cluster.cells.contains(&cell);
    let is_deleted = cluster.retention.is_some();
    let (stop, note) = match reported.stop {
        Some(Stop::ReplicaSetAside) => {
            let stale = state.db.stale_replicas(Some(cluster.id)).await?;
            let is_reached = is_listed || stale.iter().any(|replica| replica.cell == cell);
            (reported.stop.filter(|_| is_reached), "")
        }
        Some(Stop::ReplicaReplaced) if !is_listed => (None, "; the manager deletes the replica by itself"),
        Some(Stop::ReplicasTied | Stop::BehindBackup | Stop::BackupConflict | Stop::ReplicaReplaced)
            if is_listed =>
        {
            if is_deleted {
                (None, "; the cluster is deleted, so recover it first")
            } else {
                (reported.stop, "")
            }
        }
        _ => (None, ""),
    };

    // Another cluster may have taken the name of a deleted one.
    let name = if is_deleted { cluster.id.to_string() } else { cluster.name.to_string() };
    let arguments = [("CLUSTER", name.as_str()), ("ORG", cluster.organization.as_str())];
    let mut remedy = stop.map(|stop| FindingRemedy::new(stop, &arguments)).unwrap_or_default();
    remedy.can_accept_state = reported.can_accept_state && is_listed && !is_deleted;
    remedy.cluster_name = Some(name);
    remedy.organization = Some(cluster.organization.to_string());
    Ok((remedy, note))
}

/// Returns the problems of the clusters that have lost all of their replicas, or their majority.
async fn loss_problems(
    state: &OperationsState,
    cells: &[CellRow],
    status: &FleetStatus,
) -> Result<Vec<FleetProblem>, DbError> {
    // These findings say more, and their command also serves if the cluster's other cells are lost.
    let mut stops = lost_quorum::find_stops(state, cells).await?;
    for finding in &status.findings {
        if let Some(id) = finding.cluster
            && matches!(
                finding.remedy.stop,
                Some(Stop::ReplicasTied | Stop::BehindBackup | Stop::ReplicaReplaced)
            )
        {
            stops.remove(&id);
        }
    }
    let with_stop = |stop: Stop| -> BTreeSet<ClusterId> {
        stops.iter().filter(|(_, found)| **found == stop).map(|(id, _)| *id).collect()
    };
    let without_replicas = with_stop(Stop::ReplicasLost);
    let without_quorum = with_stop(Stop::QuorumLost);

    let mut problems = Vec::new();
    if status.backup_store.is_some() {
        for (organization, name) in example_names(state, without_replicas).await? {
            let message =
                format!("all replicas of cluster {organization}/{name} are damaged or on lost cells");
            let arguments = [("CLUSTER", name.as_str()), ("ORG", organization.as_str())];
            problems
                .extend(FleetProblem::of_stop(FindingRemedy::new(Stop::ReplicasLost, &arguments), message));
        }
    }

    let count = without_quorum.len();
    if count > 0 {
        let examples = qualified_names(example_names(state, without_quorum).await?).join(", ");
        let message = format!("clusters whose majority is on lost cells: {count} ({examples})");
        problems.extend(FleetProblem::of_stop(FindingRemedy::new(Stop::QuorumLost, &[]), message));
    }
    Ok(problems)
}

/// Returns the organizations and names of the first [`MAX_EXAMPLES`] clusters, sorted.
async fn example_names(
    state: &OperationsState,
    ids: BTreeSet<ClusterId>,
) -> Result<BTreeSet<(Slug, Slug)>, DbError> {
    if ids.is_empty() {
        return Ok(BTreeSet::new());
    }
    let examples: BTreeSet<ClusterId> = ids.into_iter().take(MAX_EXAMPLES).collect();
    let rows = state.db.cluster_rows(&examples).await?;
    Ok(rows.into_iter().map(|row| (row.cluster.organization, row.cluster.name)).collect())
}

fn qualified_names(names: BTreeSet<(Slug, Slug)>) -> Vec<String> {
    names.into_iter().map(|(organization, name)| format!("{organization}/{name}")).collect()
}

async fn fetch_stats(state: &OperationsState, cell: &CellRow) -> Option<CellStats> {
    let mut client = state.cells.client(cell).ok().filter(|_| state.observed.is_reachable(cell.id))?;
    let response =
        tokio::time::timeout(STATS_TIMEOUT, client.get_stats(GetStatsRequest {})).await.ok()?.ok()?;
    let mut stats: CellStats = manager_lifecycle::cell_calls::parse_json(&response.into_inner().json).ok()?;
    // A cell that was taken over could blame any cluster.
    stats.heaviest_clusters.retain(|load| state.routes.cells(load.id).contains(&cell.id));
    Some(stats)
}

/// Counts the clusters. A cluster is degraded if it serves, but one of its replicas is missing or has an outage.
async fn count_clusters(state: &OperationsState, cells: &[CellRow]) -> Result<ClusterCounts, DbError> {
    let mut counts = ClusterCounts { by_state: state.db.cluster_counts().await?, ..ClusterCounts::default() };
    // A cluster that waits to be restored from its backup serves nothing, and may have no cells to check.
    let mut unavailable: BTreeSet<ClusterId> = state.db.recovering_cluster_ids().await?.into_iter().collect();
    unavailable.extend(state.outages.current());
    let mut degraded: BTreeSet<ClusterId> =
        state.db.cluster_ids_lacking_replicas().await?.into_iter().collect();

    let mut affected: BTreeMap<ClusterId, Vec<CellId>> = BTreeMap::new();
    for cell in cells.iter().filter(|cell| state.observed.has_outage(cell.id)) {
        affected.extend(state.db.replica_sets_with(cell.id).await?);
    }
    for (cluster, replicas) in affected {
        // An election on a busy machine makes replicas report an obstacle for a moment.
        let outage = |cell: &CellId| {
            let outage = state.observed.outage(cluster, *cell)?;
            (outage != ReplicaOutage::NotServing || state.health.has_lasting_obstacles(*cell))
                .then_some(outage)
        };
        let outages: Vec<ReplicaOutage> = replicas.iter().filter_map(outage).collect();
        if observe::is_unavailable(&outages, replicas.len()) {
            unavailable.insert(cluster);
        } else if !outages.is_empty() {
            degraded.insert(cluster);
        }
    }

    counts.degraded = degraded.difference(&unavailable).count() as u64;
    counts.unavailable = unavailable.len() as u64;
    counts.unavailable_examples = qualified_names(example_names(state, unavailable).await?);
    Ok(counts)
}
