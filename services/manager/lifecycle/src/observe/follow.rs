//! Receives the health stream of every registered cell, and announces the changes. Start reading at `follow_cell`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_rpc::{HealthUpdate, WatchHealthRequest};
use futures::future::{BoxFuture, join_all};
use manager_db::CellRow;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tonic::Status;

use super::{CellEvent, CellLink, HEALTH_TIMEOUT, MAX_RECONNECT_INTERVAL, MIN_RECONNECT_INTERVAL};
use crate::health::member_id;
use crate::{LifecycleState, routing};

/// Bounds of the pause between two messages of one cell. The maximum keeps the reports fresh on an overloaded manager.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(1);
const MAX_UPDATE_PAUSE: Duration = Duration::from_millis(500);

/// Sets the cells to follow. Only the change feed calls this, so that older rows never replace newer ones.
pub(crate) fn set_cells(state: &LifecycleState, rows: Vec<CellRow>) {
    // A cell could advertise the address of another tenant's webhook or identity provider. A changed address is
    // therefore refused only once the cell has responded there.
    for row in rows.iter().filter(|row| state.observed.link(row.id).is_none()) {
        state.egress.refuse(row.rpc_address.ip());
    }

    state.observed.links.send_modify(|links| {
        let mut previous = std::mem::take(links);
        for row in rows {
            let link = previous.remove(&row.id).unwrap_or_else(|| {
                Arc::new(CellLink {
                    row: Mutex::new(row.clone()),
                    contact: watch::Sender::new(()),
                    pools_changed: watch::Sender::new(()),
                    reconnect_now: Notify::new(),
                })
            });
            let id = row.id;
            *link.row.lock() = row;
            links.insert(id, link);
        }
    });
}

/// Sets the cells that another manager or a peer reaches, each with true if its disk is stalled.
pub(crate) fn set_reached_by_others(state: &LifecycleState, reached: HashMap<CellId, bool>) {
    let mut snapshot = state.observed.snapshot.write();
    let previous = std::mem::replace(&mut snapshot.reached_by_others, reached);
    let mut changed: Vec<CellId> = snapshot.cells.keys().copied().collect();
    changed.retain(|cell| {
        !snapshot.is_reachable(*cell) && previous.get(cell) != snapshot.reached_by_others.get(cell)
    });
    drop(snapshot);

    for cell in changed {
        announce_disconnected(state, cell);
    }
}

fn announce_disconnected(state: &LifecycleState, cell: CellId) {
    routing::reorder_cell(state, cell);
    let _ = state.observed.events.send(CellEvent::Disconnected(cell));
}

/// Sends [`CellEvent::Connected`] again for every connected cell, so that subscribers compare it with the rows.
pub(crate) fn announce_connected_cells(state: &LifecycleState) {
    for cell in state.observed.connected() {
        let _ = state.observed.events.send(CellEvent::Connected(cell));
    }
}

/// Waits for a new report from every cell, usually for less than a second. Call this before rejecting a request
/// for lack of cells: a restarted cell may be reachable by now.
pub fn refresh(state: &LifecycleState) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        if let Err(error) = crate::feed_reader::catch_up(state).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to list cells");
        }
        let cells: Vec<CellId> = state.observed.links.borrow().keys().copied().collect();
        join_all(cells.into_iter().map(|cell| state.observed.next_contact(cell))).await;
    })
}

/// Follows the health of every registered cell. Never returns.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    let mut links = state.observed.links.subscribe();
    let mut tasks = JoinSet::new();
    let mut followed = HashMap::<CellId, (Arc<CellLink>, AbortHandle)>::new();

    loop {
        let desired = links.borrow_and_update().clone();
        followed.retain(|id, (link, task)| {
            let is_registered = desired.get(id).is_some_and(|current| Arc::ptr_eq(current, link));
            if !is_registered {
                task.abort();
                state.observed.snapshot.write().disconnect(*id);
                state.providers.forget(*id);
                state.activity_defaults.forget(*id);
                state.cells.invalidate(*id);
                let _ = state.observed.events.send(CellEvent::Disconnected(*id));
            }
            is_registered
        });

        for (id, link) in desired {
            followed
                .entry(id)
                .or_insert_with(|| (link.clone(), tasks.spawn(follow_cell(state.clone(), link))));
        }

        while tasks.try_join_next().is_some() {}
        if links.changed().await.is_err() {
            return;
        }
    }
}

/// Receives one cell's health, and reconnects whenever the stream fails. Never returns.
async fn follow_cell(state: Arc<LifecycleState>, link: Arc<CellLink>) {
    let mut in_outage = false;
    loop {
        let started = Instant::now();
        let cell = link.row.lock().clone();
        let mut connected = false;
        let status = loop {
            if let Err(status) = receive_health(&state, &link, &cell, &mut connected).await {
                break status;
            }
        };

        // A new connection finds a returning cell sooner than the retransmissions of the old one.
        state.cells.invalidate(cell.id);
        if connected || !in_outage {
            let chain = base_error::chain(&status).to_string();
            match connected && !state.tasks.stopping().is_cancelled() {
                true => tracing::warn!(cell = %cell.name, error = %chain, "cell is unreachable"),
                false => {
                    tracing::info!(cell = %cell.name, error = %chain, "failed to connect to cell; will retry")
                }
            }
            in_outage = true;
            state.observed.snapshot.write().disconnect(cell.id);
            announce_disconnected(&state, cell.id);
        }

        link.contact.send_replace(());
        tokio::time::sleep_until(started + MIN_RECONNECT_INTERVAL).await;
        let _ =
            tokio::time::timeout_at(started + MAX_RECONNECT_INTERVAL, link.reconnect_now.notified()).await;
    }
}

/// Removes what a dedicated cell says about clusters that were not placed on it, because its tenant may have taken it
/// over. `own_clusters` caches the clusters that were placed on it during this stream.
pub async fn drop_foreign_replicas(
    state: &LifecycleState,
    cell: CellId,
    own_clusters: &mut Vec<ClusterId>,
    update: &mut HealthUpdate,
) {
    let is_among = |clusters: &[ClusterId], health: &fleet_rpc::ReplicaHealth| {
        clusters.iter().any(|id| id.as_uuid().as_bytes()[..] == health.cluster_id[..])
    };
    if !update.replicas.iter().all(|health| is_among(own_clusters, health)) {
        match state.db.clusters_on_cell(cell).await {
            Ok(placed) if placed.is_empty() => {}
            Ok(placed) => *own_clusters = placed,
            Err(error) => {
                tracing::warn!(%cell, error = %base_error::chain(&error), "failed to check a cell's health report");
            }
        }
        update.replicas.retain(|health| is_among(own_clusters, health));
    }
}

/// Applies one health stream until it fails, or until its connection is too old. Sets `connected` once the snapshot
/// has arrived.
async fn receive_health(
    state: &LifecycleState,
    link: &CellLink,
    cell: &CellRow,
    connected: &mut bool,
) -> Result<(), Status> {
    let timed_out = |_| Status::deadline_exceeded(format!("no response within {HEALTH_TIMEOUT:?}"));
    let channel = state.cells.channel(cell).map_err(|error| Status::unavailable(error.to_string()))?;
    let mut client = channel.clone().into_client();
    let response = tokio::time::timeout(HEALTH_TIMEOUT, client.watch_health(WatchHealthRequest {})).await;
    let mut updates = response.map_err(timed_out)??.into_inner();
    state.egress.refuse(cell.rpc_address.ip());

    let mut own_clusters = Vec::new();
    let mut is_stalled = false;
    let mut has_snapshot = false;
    while !channel.is_too_old() {
        let update = tokio::time::timeout(HEALTH_TIMEOUT, updates.message()).await.map_err(timed_out)??;
        let mut update = update.ok_or_else(|| Status::unavailable("the cell is stopping"))?;
        if cell.dedicated {
            drop_foreign_replicas(state, cell.id, &mut own_clusters, &mut update).await;
        }

        if let Some(time) = update.clock_ms.and_then(|ms| base_clock::Timestamp::from_millisecond(ms).ok()) {
            state.time.record_cell(member_id(cell.id), time);
        }

        let started = Instant::now();
        let entries = update.replicas.len() + update.links.len();
        let is_snapshot = !std::mem::replace(&mut has_snapshot, true);
        let was_busy = state.observed.is_host_busy(cell.id);
        let changed = match is_snapshot {
            true => state.observed.snapshot.write().replace(cell.id, &update),
            false => state.observed.snapshot.write().apply(cell.id, &update),
        };
        crate::meter_queue::notify_reported(state, cell.id, &changed);
        if !cell.dedicated && update.replicas.iter().any(|replica| replica.fault.is_some()) {
            state.replication.wake_isolation.notify_one();
        }

        if let Some(defaults) = update.activity {
            state.activity_defaults.update(cell.id, defaults);
        }
        if let Some(providers) = update.providers {
            state.providers.update(cell.id, providers.reports);
            state.db.set_machine_types(crate::reports::offered_machine_types(state));
        }
        if update.replicas.iter().any(|replica| replica.pools_digest != 0) {
            link.pools_changed.send_replace(());
        }

        *connected = true;
        let was_stalled = std::mem::replace(&mut is_stalled, update.disk_stalled_ms > 0);
        if is_snapshot || (was_stalled && !is_stalled) {
            routing::reorder_cell(state, cell.id);
            state.queue.retry_cell(cell.id);
            let _ = state.observed.events.send(CellEvent::Connected(cell.id));
        } else if is_stalled && !was_stalled {
            tracing::warn!(cell = %cell.name, "the cell's disk is stalled");
            announce_disconnected(state, cell.id);
        } else if state.observed.is_host_busy(cell.id) != was_busy {
            routing::reorder_cell(state, cell.id);
        } else {
            routing::reorder(state, changed);
        }
        link.contact.send_replace(());

        tokio::time::sleep(pause_after_update(entries, started.elapsed())).await;
    }
    Ok(())
}

/// Returns the time to wait before a cell's next message is read, which is four times the work that the last one
/// caused. The time to decode it is estimated from its `entries`, so long strings and unknown fields do not count.
fn pause_after_update(entries: usize, apply_time: Duration) -> Duration {
    let decode_time = Duration::from_nanos(250) * u32::try_from(entries).unwrap_or(u32::MAX);
    (4 * (decode_time + apply_time)).clamp(MIN_UPDATE_INTERVAL, MAX_UPDATE_PAUSE)
}
