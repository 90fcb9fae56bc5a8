//! Compares the database with the clusters that the cells hold, and repairs whichever side is behind.
//!
//! Every assignment carries a signed descriptor of the cluster's rows ([`attach_descriptor`]), which the cell stores.
//! A descriptor that the database has no record of is from before a restore, and replaces the rows. That is checked
//! when a manager starts, when a cell connects or refuses an assignment, and before a destructive step
//! ([`check_step`]). Assignments that a cell has lost are sent again. Clusters without a valid descriptor are
//! reported and never changed.
//!
//! Not here: how rows are rebuilt (`manager-db`), and how a cell applies an assignment (`cell-server`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use base_ids::{CellId, ClusterId, Slug};
use fleet_pki::FleetKey;
use fleet_rpc::{Assignment, HeldDescriptor, ListDescriptorsRequest, ReportRequest};
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, StreamExt};
use manager_core::error::ManagerError;
use manager_db::{Adoption, CellRow, ClusterDescriptor, ClusterRow, DbError};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tonic::{Code, Status};

use crate::LifecycleState;
use crate::driver::{self, DriveError};
use crate::freshness::{self, Freshness};
use crate::observe::CellEvent;
use crate::plan::ClusterStep;

/// Limits on assignments that are resent concurrently, and in total during registration. The driver handles
/// the rest.
const MAX_CONCURRENT_RESENDS: usize = 8;
const MAX_IMMEDIATE_RESENDS: usize = 200;

/// Cells that are compared at the same time. It leaves half of the database connections to requests.
const MAX_CONCURRENT_CELLS: usize = 4;

/// Descriptors per call. One has about 2 KB, and up to 100 KB with the most pools and revocations.
const DESCRIPTORS_PER_CALL: usize = 50;

/// Time limits for listing descriptors, which a cell does from memory: in the background, where a request or the
/// manager's start waits, and for a cell that was unreachable a moment ago.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const WAITING_LIST_TIMEOUT: Duration = Duration::from_millis(2500);
const UNREACHABLE_LIST_TIMEOUT: Duration = Duration::from_millis(200);

/// Total time that one comparison waits for descriptors. A manager's start and the end of a restore wait for all cells,
/// and a hostile one can claim any number of clusters.
const MAX_COMPARISON_WAIT: Duration = Duration::from_secs(20);

/// Delay before a failed comparison is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

const SIGNING_PURPOSE: &str = "cluster-descriptor";

/// A cluster that one of its cells cannot serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnservedCluster {
    pub cluster: ClusterId,
    pub organization: Slug,
    pub name: Slug,
    /// The cell's error message, which names the file and the remedy.
    pub reason: String,
}

/// Descriptors are signed so that a compromised cell cannot rewrite the rows, and so that the clusters of another
/// fleet are not adopted.
fn signing_key(key: &FleetKey) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &key.derive(SIGNING_PURPOSE))
}

fn verify(key: &FleetKey, held: &HeldDescriptor) -> Option<ClusterDescriptor> {
    // The database recognizes a sent descriptor by this text. Another spelling would pass for the sign of a restore.
    let signature = hex::decode(&held.signature).ok().filter(|bytes| hex::encode(bytes) == held.signature)?;
    let has_signed = |derived: [u8; 32]| {
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &derived), held.json.as_bytes(), &signature).is_ok()
    };
    let is_signed = key.derive_all(SIGNING_PURPOSE).into_iter().any(has_signed);
    is_signed.then(|| serde_json::from_str(&held.json).ok()).flatten()
}

/// Adds the cluster's descriptor to an assignment, and records that it is about to be sent. Returns the descriptor's
/// generation.
pub async fn attach_descriptor(
    state: &LifecycleState,
    id: ClusterId,
    assignment: &mut Assignment,
) -> Result<i64, DriveError> {
    let mut snapshot = state.db.descriptor(id).await?.ok_or(DriveError::NoCell)?;
    // This cannot fail, because all map keys are strings.
    let json = serde_json::to_string(&snapshot.descriptor).unwrap_or_default();
    let signature = hex::encode(hmac::sign(&signing_key(&state.config.fleet_key), json.as_bytes()));
    if !snapshot.unconfirmed_signatures.contains(&signature) {
        state.db.record_sent_descriptor(id, &signature, snapshot.descriptor.generation()).await?;
        snapshot.unconfirmed_signatures.push(signature.clone());
    }
    assignment.descriptor_json = json;
    assignment.descriptor_signature = signature;
    assignment.confirmed_generation = snapshot.confirmed_generation;
    assignment.unconfirmed_signatures = snapshot.unconfirmed_signatures;
    Ok(snapshot.descriptor.generation())
}

/// Reacts to a cell's refusal of an assignment: adopts the cell's newer state, or records why a recovery has failed.
/// The caller retries the assignment in either case.
pub(crate) async fn handle_refusal(
    state: &LifecycleState,
    cell: &CellRow,
    assignment: &Assignment,
    status: &Status,
) {
    let Ok(id) = assignment.cluster_id.parse::<ClusterId>() else { return };
    let outcome = if fleet_rpc::is_unknown_assignment(status) {
        adopt_if_newer(state, cell, id).await.map(drop)
    } else if assignment.recover_from_backup && matches!(status.code(), Code::OutOfRange | Code::Aborted) {
        state.db.set_recovery_error(id, status.message()).await.map_err(DriveError::from)
    } else {
        Ok(())
    };
    if let Err(error) = outcome {
        tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to handle a refused assignment");
    }
}

/// Checks that `row` is not from a restored database, before a step that cells cannot refuse. Returns true if the row
/// must be read again.
///
/// # Errors
/// Fails if the step must wait until the journal in the bucket has been read.
pub fn check_step<'a>(
    state: &'a LifecycleState,
    row: &'a ClusterRow,
    step: ClusterStep,
) -> BoxFuture<'a, Result<bool, DriveError>> {
    Box::pin(async move {
        let is_creation = step == ClusterStep::Assign && row.assigned_generation == 0;
        if !is_creation && !matches!(step, ClusterStep::Retain | ClusterStep::Drain | ClusterStep::Remove) {
            return Ok(false);
        }
        if wait_until_current(state).await? {
            return Ok(true);
        }
        // The cluster may have been purged or recovered since, on cells that know nothing about it any more.
        let is_purge = matches!(step, ClusterStep::Drain | ClusterStep::Remove);
        if (is_creation || is_purge) && !freshness::is_verified(state, row.cluster.created_at) {
            return Err(DriveError::Backup {
                message: "the backup store is unavailable".to_owned(),
                transient: true,
            });
        }
        if is_creation {
            return Ok(false);
        }
        if is_purge && crate::manual_changes::cancel_unrequested_purge(state, row.cluster.id).await? {
            return Ok(true);
        }

        let mut cells = state.db.cells().await?;
        cells.retain(|cell| row.cluster.cells.contains(&cell.id));
        let adoptions = join_all(cells.iter().map(|cell| adopt_if_newer(state, cell, row.cluster.id))).await;
        Ok(adoptions.into_iter().collect::<Result<Vec<bool>, _>>()?.contains(&true))
    })
}

/// Adopts a cell's descriptor of one cluster if the database does not know it. Returns true if it did, and false also
/// if the cell is unreachable.
/// An unreachable cell is not waited for, because it must not keep a deleted cluster's machines running.
///
/// # Errors
/// Fails if a reachable cell does not respond in time, because it may hold newer state and accept the next call.
pub fn adopt_if_newer<'a>(
    state: &'a LifecycleState,
    cell: &'a CellRow,
    id: ClusterId,
) -> BoxFuture<'a, Result<bool, DriveError>> {
    Box::pin(async move {
        // The journal comes first, because it says more than a descriptor about why access was revoked.
        wait_until_current(state).await?;
        let timeout =
            if state.observed.can_write(cell.id) { WAITING_LIST_TIMEOUT } else { UNREACHABLE_LIST_TIMEOUT };
        let held = match list_descriptors(state, cell, vec![id.to_string()], timeout).await {
            Ok(held) => held,
            Err(DriveError::Cell(status))
                if status.code() == Code::DeadlineExceeded && state.observed.can_write(cell.id) =>
            {
                return Err(DriveError::Cell(status));
            }
            Err(_) => return Ok(false),
        };
        let Some(held) = held.first() else { return Ok(false) };
        Ok(adopt(state, cell, held).await? == Some(Adoption::Adopted))
    })
}

/// Returns true if the database has just been brought up to date after a restore.
async fn wait_until_current(state: &LifecycleState) -> Result<bool, DbError> {
    match freshness::wait_until_current(state).await? {
        Freshness::Outdated => Err(DbError::Restoring),
        freshness => Ok(freshness == Freshness::CaughtUp),
    }
}

async fn list_descriptors(
    state: &LifecycleState,
    cell: &CellRow,
    cluster_ids: Vec<String>,
    timeout: Duration,
) -> Result<Vec<HeldDescriptor>, DriveError> {
    let mut client = state.cells.client(cell)?;
    let response =
        tokio::time::timeout(timeout, client.list_descriptors(ListDescriptorsRequest { cluster_ids })).await;
    let response =
        response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the cell did not list its descriptors")));
    Ok(response.map_err(DriveError::Cell)?.into_inner().descriptors)
}

/// Returns `None` if this fleet has not signed the descriptor, if a dedicated cell presents that of a cluster that was
/// not assigned to it, or if a shared cell presents that of another shard's cluster.
async fn adopt(
    state: &LifecycleState,
    cell: &CellRow,
    held: &HeldDescriptor,
) -> Result<Option<Adoption>, DbError> {
    let Some(descriptor) = verify(&state.config.fleet_key, held) else { return Ok(None) };
    if !descriptor.has_replica_on(cell.id) && (cell.dedicated || !descriptor.involves_shard(&cell.shard)) {
        return Ok(None);
    }
    let is_first = !freshness::has_noticed_restore(state);
    let adoption =
        state.db.adopt_from_cell(cell.id, &descriptor, &held.signature, is_first, state.now()).await?;
    if adoption == Adoption::Adopted {
        freshness::set_noticed_restore(state);
        tracing::warn!(cluster = held.cluster_id, cell = %cell.name, "adopted newer state of the cluster from its cell");
        state.changes.notify();
    }
    Ok(Some(adoption))
}

/// The clusters in which a cell differs from the database.
#[derive(Default)]
pub struct Differences {
    lost: Vec<ClusterId>,
    /// Their assignments are from a release without descriptors.
    undescribed: Vec<ClusterId>,
    /// The cell holds a replica that the cluster does not list, and that nothing will delete before a purge.
    pub unlisted: Vec<ClusterId>,
}

/// Adopts everything in a cell's `inventory` that is newer than the rows. If nothing is, this costs one query.
async fn compare(
    state: &LifecycleState,
    cell: &CellRow,
    inventory: Vec<HeldDescriptor>,
) -> Result<Differences, DriveError> {
    let mut expected: HashMap<ClusterId, i64> =
        state.db.confirmed_generations(cell.id).await?.into_iter().collect();

    let mut differences = Differences::default();
    let mut suspects = Vec::new();
    let mut unrecognized = HashSet::new();
    for held in inventory {
        let Ok(id) = held.cluster_id.parse::<ClusterId>() else { continue };
        match (expected.remove(&id), held.signature.is_empty()) {
            (Some(_), true) => differences.undescribed.push(id),
            (None, true) => drop(unrecognized.insert(held.cluster_id)),
            (Some(confirmed), false) if held.generation <= confirmed => {}
            (_, false) => suspects.push(held.cluster_id),
        }
    }

    let mut time_left = MAX_COMPARISON_WAIT;
    let mut checked_signatures: HashSet<String> = HashSet::new();
    for ids in suspects.chunks(DESCRIPTORS_PER_CALL) {
        let started = tokio::time::Instant::now();
        let listed = list_descriptors(state, cell, ids.to_vec(), LIST_TIMEOUT.min(time_left)).await?;
        time_left = time_left.saturating_sub(started.elapsed());

        for held in listed.into_iter().take(ids.len()) {
            let Ok(id) = held.cluster_id.parse::<ClusterId>() else { continue };
            if checked_signatures.contains(&held.signature) {
                continue;
            }
            let adoption = adopt(state, cell, &held).await?;
            if adoption.is_some() {
                checked_signatures.insert(held.signature.clone());
            }

            match adoption {
                None => drop(unrecognized.insert(held.cluster_id)),
                Some(Adoption::Known) if is_unlisted(state, cell.id, id, held.generation).await? => {
                    differences.unlisted.push(id);
                }
                Some(_) => {}
            }
        }
    }

    if !unrecognized.is_empty() {
        for stale in state.db.stale_replicas(None).await?.into_iter().filter(|stale| stale.cell == cell.id) {
            unrecognized.remove(&stale.cluster.to_string());
        }
    }

    if !unrecognized.is_empty() {
        tracing::error!(
            cell = %cell.name,
            unknown_clusters = unrecognized.len(),
            "the cell holds clusters that {} does not know and that have no descriptor signed with this fleet key; \
             they are left as they are",
            state.config.database
        );
    }

    differences.lost = expected.into_keys().collect();
    Ok(differences)
}

/// Returns true if a cell's replica at `generation` is neither part of its cluster nor about to be deleted.
async fn is_unlisted(
    state: &LifecycleState,
    cell: CellId,
    id: ClusterId,
    generation: i64,
) -> Result<bool, DbError> {
    if state.db.cluster_row(id).await?.is_none_or(|row| row.cluster.cells.contains(&cell)) {
        return Ok(false);
    }
    let stale = state.db.stale_replicas(Some(id)).await?;
    Ok(!stale.iter().any(|stale| stale.cell == cell && stale.generation >= generation))
}

/// Adopts the newer state on every cell that responds. The others are compared when they connect.
pub fn adopt_from_all_cells(state: &LifecycleState) -> BoxFuture<'_, Result<(), DbError>> {
    Box::pin(async move {
        let cells = state.db.cells().await?;
        // All at once, so that any number of unreachable cells costs one timeout.
        let inventories = join_all(
            cells.iter().map(|cell| list_descriptors(state, cell, Vec::new(), WAITING_LIST_TIMEOUT)),
        )
        .await;
        let inventories: Vec<(CellRow, Vec<HeldDescriptor>)> = cells
            .into_iter()
            .zip(inventories)
            .filter_map(|(cell, inventory)| Some((cell, inventory.ok()?)))
            .collect();
        stream::iter(inventories)
            .for_each_concurrent(MAX_CONCURRENT_CELLS, |(cell, inventory)| async move {
                if let Err(error) = compare(state, &cell, inventory).await {
                    log_failure(&cell.name, &error);
                }
            })
            .await;
        Ok(())
    })
}

fn log_failure(cell: &Slug, error: &DriveError) {
    tracing::warn!(%cell, error = %base_error::chain(error), "failed to compare the cell with the database; will retry");
}

/// Brings one cell and the database in line. Returns how they differed.
pub fn reconcile<'a>(
    state: &'a LifecycleState,
    cell: &'a CellRow,
) -> BoxFuture<'a, Result<Differences, DriveError>> {
    Box::pin(async move {
        wait_until_current(state).await?;
        let inventory = list_descriptors(state, cell, Vec::new(), LIST_TIMEOUT).await?;
        let differences = compare(state, cell, inventory).await?;
        for id in &differences.unlisted {
            // If the restored rows have overtaken this replica, it has writes that the listed ones lack.
            tracing::warn!(
                cluster = %id,
                cell = %cell.name,
                "the cell holds a replica that the cluster does not list; it may have newer data, and is kept until the \
                 cluster is purged"
            );
        }
        // Clusters that were never confirmed are left to the driver, which may create them.
        for id in differences.lost.iter().chain(&differences.undescribed) {
            state.db.request_reassignment(*id).await?;
        }
        state.changes.notify();
        Ok(differences)
    })
}

/// Reconciles each cell that connects. Returns when the manager stops.
pub(crate) async fn run(state: Arc<LifecycleState>, mut events: broadcast::Receiver<CellEvent>) {
    let mut pending: HashSet<CellId> = HashSet::new();
    loop {
        let event = tokio::select! {
            event = events.recv() => Some(event),
            () = tokio::time::sleep(RETRY_INTERVAL), if !pending.is_empty() => None,
        };
        match event {
            Some(Ok(CellEvent::Connected(cell))) => drop(pending.insert(cell)),
            Some(Ok(CellEvent::Disconnected(cell))) => drop(pending.remove(&cell)),
            Some(Err(RecvError::Lagged(_))) => pending.extend(state.observed.connected()),
            Some(Err(RecvError::Closed)) => return,
            None => {}
        }
        if events.is_empty()
            && !pending.is_empty()
            && let Ok(mut cells) = state.db.cells().await
        {
            cells.retain(|cell| pending.contains(&cell.id));
            let attempts = stream::iter(cells).map(|cell| reconcile_or_log(&state, cell));
            let failed: Vec<Option<CellId>> = attempts.buffer_unordered(MAX_CONCURRENT_CELLS).collect().await;
            pending = failed.into_iter().flatten().collect();
        }
    }
}

/// Returns the cell if it must be tried again.
async fn reconcile_or_log(state: &LifecycleState, cell: CellRow) -> Option<CellId> {
    let error = reconcile(state, &cell).await.err()?;
    log_failure(&cell.name, &error);
    Some(cell.id)
}

/// Reconciles a cell that has started, and returns the clusters that it cannot serve. A failure to reconcile is only
/// logged, because it is repeated when the cell connects.
pub fn resync<'a>(
    state: &'a Arc<LifecycleState>,
    id: CellId,
    name: &'a Slug,
) -> BoxFuture<'a, Result<Vec<UnservedCluster>, ManagerError>> {
    Box::pin(async move {
        let Some(cell) = state.db.cell(id).await? else { return Ok(Vec::new()) };
        match reconcile(state, &cell).await {
            Ok(differences) => resend_assignments(state, &differences.lost).await,
            Err(DriveError::Cell(_)) => return Ok(Vec::new()),
            Err(error) => log_failure(name, &error),
        }

        // The cell's adopted clusters should be routed by the time it reports that it is ready.
        crate::routing::publish(state).await?;

        let Ok(report) = state.cells.client(&cell)?.report(ReportRequest::default()).await else {
            return Ok(Vec::new());
        };

        let mut unserved = Vec::new();
        for report in report.into_inner().clusters.into_iter().filter(|report| !report.problem.is_empty()) {
            let Ok(cluster) = report.cluster_id.parse::<ClusterId>() else { continue };
            let Some(row) = state.db.cluster_row(cluster).await? else { continue };
            if row.cluster.cells.contains(&id) {
                // A cell reports one entry per problem, and the last one names the first thing to fix.
                unserved.retain(|entry: &UnservedCluster| entry.cluster != cluster);
                let organization = row.cluster.organization;
                let name = row.cluster.name;
                unserved.push(UnservedCluster { cluster, organization, name, reason: report.problem });
            }
        }

        unserved.sort_by_key(|entry| entry.cluster);
        Ok(unserved)
    })
}

async fn resend_assignments(state: &LifecycleState, lost: &[ClusterId]) {
    stream::iter(lost.iter().take(MAX_IMMEDIATE_RESENDS).copied())
        .for_each_concurrent(MAX_CONCURRENT_RESENDS, |id| async move {
            if let Err(error) = driver::drive(state, id).await {
                tracing::warn!(
                    cluster = %id,
                    error = %base_error::chain(&error),
                    "failed to reconcile cluster; will retry"
                );
            }
        })
        .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_fleets_unchanged_descriptors_are_accepted() {
        let key = FleetKey::generate();
        let json = r#"{"cluster":{"generation":7}}"#;
        let signature = hex::encode(hmac::sign(&signing_key(&key), json.as_bytes()));
        let held = HeldDescriptor { json: json.to_owned(), signature, ..HeldDescriptor::default() };
        assert_eq!(verify(&key, &held).unwrap().generation(), 7);
        assert!(verify(&FleetKey::generate(), &held).is_none());
        assert!(verify(&key, &HeldDescriptor { json: json.replace('7', "8"), ..held.clone() }).is_none());
        let signature = held.signature.to_uppercase();
        assert!(verify(&key, &HeldDescriptor { signature, ..held.clone() }).is_none());
        assert!(verify(&key, &HeldDescriptor { signature: String::new(), ..held }).is_none());
    }
}
