//! Makes cells agree with the rows.
//!
//! A level-triggered loop: it looks at every cluster that is not where it should be and takes the one step
//! that [`plan::next`] names. A request handler has its own cluster driven through the same [`drive`] at
//! once, so that creation is quick; after a crash of either side the loop finishes what is left.
//!
//! Every step may be taken twice. The order of a deletion is what makes it so: what was drained is written
//! down before the store that knew it goes, and the receipt in the transaction that forgets the cluster.

use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::{CellId, TenantId};
use fleet_model::{ClusterState, OperationKind, ReceiptResource};
use fleet_rpc::{Assignment, DrainClusterRequest, DrainClusterResponse, Revocation};
use futures::stream::{self, StreamExt};
use tonic::Code;

use super::archive;
use super::plan::{self, ClusterRow, Progress, Step};
use super::receipts;
use crate::db::{DbError, RevocationRow};
use crate::http::clusters::begin;
use crate::membership::upkeep;
use crate::observe::{self, Outage};
use crate::{State, replicas, routing};

/// The loop looks this often when nothing is under way and nobody nudged it.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// And this often while somebody waits for an operation.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);

/// Clusters looked at per round, and at the same time: enough to catch up after an outage, without
/// flooding a cell that has just come back.
const ROUND_SIZE: i64 = 1000;
const CONCURRENCY: usize = 8;

/// Deletions of one organisation that are begun at once. Each wakes its cluster, and nobody waits for the answer before
/// asking for the next: a thousand together took a cell's processors until writes timed out.
pub(crate) const DELETIONS_AT_ONCE: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum DriveError {
    #[error("database access failed")]
    Db(#[from] DbError),
    #[error("the cluster's cell is not registered")]
    NoCell,
    #[error("the cell's address is invalid")]
    Channel(#[from] tonic::transport::Error),
    #[error("the cell returned an error: {}", .0.message())]
    Cell(tonic::Status),
    /// Said by a cell, in words that are fit for the tenant.
    #[error("{why}")]
    Archive { why: String, transient: bool },
    #[error("failed to create the receipt")]
    Receipt(#[from] receipts::ReceiptError),
}

pub(crate) async fn run(state: Arc<State>) {
    loop {
        let busy = match round(&state).await {
            Ok(busy) => busy,
            Err(error) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "failed to list unfinished clusters"
                );
                false
            }
        };
        let interval = if busy { BUSY_INTERVAL } else { ROUND_INTERVAL };
        let _ = tokio::time::timeout(interval, state.nudge.notified()).await;
    }
}

/// Whether somebody waits for what it worked on.
async fn round(state: &Arc<State>) -> Result<bool, DbError> {
    let clusters = state.db.unfinished_clusters(ROUND_SIZE).await?;
    stream::iter(clusters)
        .for_each_concurrent(CONCURRENCY, |id| {
            let state = state.clone();
            async move {
                if let Err(error) = drive(&state, id).await {
                    tracing::warn!(tenant = %id, error = &error as &dyn std::error::Error, "failed to reconcile cluster; will retry");
                }
            }
        })
        .await;
    state.db.any_operation_runs().await
}

/// Takes steps until there is none to take or one has to be waited for. May be repeated at will.
pub(crate) async fn drive(state: &State, id: TenantId) -> Result<(), DriveError> {
    state.turns.take(id, steps(state, id)).await
}

async fn steps(state: &State, id: TenantId) -> Result<(), DriveError> {
    loop {
        let Some(row) = state.db.cluster_row(id).await? else { return Ok(()) };
        let done = match plan::next(&row) {
            Step::Nothing => return Ok(()),
            Step::Assign => assign(state, &row).await,
            Step::Drain => drain(state, &row).await,
            Step::Remove => remove(state, &row).await,
        };
        state.changes.touch();
        match done {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            // A fork that can never be filled. It has served nobody, so nothing is lost with it.
            Err(DriveError::Archive { why, transient: false })
                if row.cluster.state == ClusterState::Creating =>
            {
                let deletion = begin(state, row.organization_id, OperationKind::ClusterDelete, &row.cluster);
                state.db.fail_creation(&deletion, &why, state.now()).await?;
            }
            Err(error) => {
                note(state, &row, &error).await?;
                return Err(error);
            }
        }
    }
}

async fn assign(state: &State, row: &ClusterRow) -> Result<bool, DriveError> {
    let cluster = &row.cluster;
    let pools = state.db.wanted_pools(cluster.id).await?;
    // After the row: whatever this generation is about is in them.
    let revocations = state.db.revocations(row.organization_id).await?;
    let revocation = |one: RevocationRow| Revocation { user: one.user, before_unix_ms: one.before_ms };
    let assignment = Assignment {
        cluster_id: cluster.id.to_string(),
        name: cluster.name.to_string(),
        organization: cluster.organization.to_string(),
        kubernetes_version: cluster.kubernetes_version.clone(),
        dual_stack: cluster.dual_stack,
        server_name: cluster.server_name.clone(),
        gateway_addresses: state.config.gateway_addresses.iter().map(ToString::to_string).collect(),
        provider: cluster.provider.clone(),
        node_pools: pools,
        revocations: revocations.into_iter().map(revocation).collect(),
        hibernated: cluster.hibernation.clone().map(|hibernation| hibernation.reason),
        generation: row.generation,
        ..Assignment::default()
    };
    // Until all cells have confirmed it once, each of them may make what it does not have.
    replicas::assign(state, cluster, assignment, row.assigned_generation == 0).await?;
    if row.assigned_generation == 0 {
        archive::fill(state, cluster).await?;
    }
    // Not ready any more if somebody deleted it meanwhile; the next step then drains it.
    if state.db.assigned(cluster.id, row.generation, state.now()).await? {
        routing::publish_one(state, row.cluster.id).await?;
    }
    Ok(true)
}

async fn drain(state: &State, row: &ClusterRow) -> Result<bool, DriveError> {
    let id = row.cluster.id;
    // Clients are turned away first, so that nobody writes to what is being removed.
    routing::publish_one(state, row.cluster.id).await?;
    let lost = upkeep::lost(state, &state.db.cells().await?);
    if row.cluster.cells.iter().all(|cell| lost.contains(cell)) {
        // Its ledger is lost with them. It stays undrained, and the receipt says so.
        return remove(state, row).await;
    }
    let answer = replicas::ask(state, &row.cluster, |mut cell| async move {
        cell.drain_cluster(DrainClusterRequest { cluster_id: id.to_string() }).await
    })
    .await;
    let drained = match answer {
        Ok(answer) => answer,
        // Its cells never all confirmed it, and those asked do not have it: nothing was made. One that is
        // away is asked last, so its silence would be what is seen here.
        Err(DriveError::Cell(status)) if status.code() == Code::NotFound && row.assigned_generation == 0 => {
            DrainClusterResponse::default()
        }
        Err(_) if is_beyond_repair(state, row, &lost).await => {
            // In the rows first: a cell that has deleted its copy no longer says that it was damaged.
            for cell in &row.cluster.cells {
                state.db.write_off(id, *cell).await?;
            }
            return Ok(true);
        }
        Err(error) => return Err(error),
    };
    if drained.left > 0 {
        let what = if drained.left == 1 { "resource" } else { "resources" };
        let mut message = format!("{} {what} left at the cloud provider", drained.left);
        if !drained.message.is_empty() {
            message += &format!(": {}", drained.message);
        }
        state.db.progress_of(id, OperationKind::ClusterDelete, &Progress::running(20, message)).await?;
        return Ok(false);
    }
    let resources: Vec<ReceiptResource> = drained.resources.into_iter().map(resource).collect();
    state.db.set_drained(id, &resources).await?;
    let progress = Progress::running(60, "removing the cluster's data");
    state.db.progress_of(id, OperationKind::ClusterDelete, &progress).await?;
    Ok(true)
}

/// Whether every replica is damaged or on a `lost` cell. A missing key, or a cell that is only away, may come back.
async fn is_beyond_repair(state: &State, row: &ClusterRow, lost: &[CellId]) -> bool {
    let is_gone = |cell: &CellId| match state.observed.outage(row.cluster.id, *cell) {
        Some(Outage::Damaged) => true,
        Some(Outage::Away) => lost.contains(cell),
        Some(Outage::NoKey) | None => false,
    };
    if !row.cluster.cells.iter().all(is_gone) {
        return false;
    }
    // What was known is a second old.
    observe::look(state).await;
    row.cluster.cells.iter().all(is_gone)
}

fn resource(made: fleet_rpc::CloudResource) -> ReceiptResource {
    let at = |unix_ms| Timestamp::from_millisecond(unix_ms).unwrap_or(Timestamp::UNIX_EPOCH);
    ReceiptResource {
        kind: made.kind,
        id: made.id,
        name: made.name,
        provider: made.provider,
        created_at: at(made.created_unix_ms),
        deleted_at: at(made.deleted_unix_ms),
    }
}

async fn remove(state: &State, row: &ClusterRow) -> Result<bool, DriveError> {
    let cluster = &row.cluster;
    if upkeep::before_removal(state, cluster).await? {
        return Ok(true);
    }
    if !cluster.cells.is_empty() {
        replicas::remove(state, cluster).await?;
    }
    let was_archived = archive::destroy(state, cluster).await?;
    let now = state.now();
    let mut resources = row.drained.clone().unwrap_or_default();
    // Each cell's copy of its data is a resource as well, and it is gone since just now.
    for cell in &cluster.cells {
        resources.push(ReceiptResource {
            kind: "replica".to_owned(),
            id: cell.to_string(),
            name: String::new(),
            provider: String::new(),
            created_at: cluster.created_at,
            deleted_at: now,
        });
    }
    resources.extend(was_archived.then(|| ReceiptResource {
        kind: "archive".to_owned(),
        id: cluster.id.to_string(),
        name: String::new(),
        provider: String::new(),
        created_at: cluster.created_at,
        deleted_at: now,
    }));
    let receipt = state.receipts.sign(cluster, resources, unconfirmed(state, row).await?, now)?;
    state.db.finish_cluster(row, &receipt).await?;
    routing::publish_one(state, row.cluster.id).await?;
    Ok(true)
}

/// What a deletion has had to leave out, for its receipt.
async fn unconfirmed(state: &State, row: &ClusterRow) -> Result<Vec<String>, DbError> {
    let copies = state.db.stale_replicas(Some(row.cluster.id)).await?.into_iter();
    let copies = copies.map(|copy| {
        format!("the replica on the lost cell {} is deleted only if that cell returns", copy.cell)
    });
    let cloud = "any machines and load balancers of this cluster remain at the cloud provider";
    Ok(copies.chain(row.drained.is_none().then(|| cloud.to_owned())).collect())
}

/// Says on the running operation why it does not get on.
async fn note(state: &State, row: &ClusterRow, error: &DriveError) -> Result<(), DbError> {
    let (kind, percent) = match row.cluster.state {
        ClusterState::Creating => (OperationKind::ClusterCreate, 10),
        ClusterState::Deleting => (OperationKind::ClusterDelete, 20),
        ClusterState::Ready => return Ok(()),
    };
    // What the tenant may know: that it is tried again, not the fleet's addresses and errors.
    let message = match error {
        DriveError::Cell(status) if status.code() == Code::DataLoss => {
            "a replica's data is damaged; trying again"
        }
        DriveError::Cell(status) if status.metadata().contains_key(fleet_rpc::KEY_UNAVAILABLE) => {
            "the cluster's encryption key is not available; trying again"
        }
        DriveError::Cell(status) if status.code() == Code::ResourceExhausted => {
            "the disk of the cluster's cell is full; trying again"
        }
        DriveError::Archive { why, .. } => why,
        DriveError::Db(_) | DriveError::Receipt(_) => {
            "the manager's database is not responding; trying again"
        }
        _ => "the cluster's cell is not responding; trying again",
    };
    state.db.progress_of(row.cluster.id, kind, &Progress::running(percent, message)).await
}
