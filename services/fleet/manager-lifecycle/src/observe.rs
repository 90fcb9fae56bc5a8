//! Tracks which cells are reachable, their memory and disk, and the status of their replicas. This is soft state
//! that every manager rebuilds.
//!
//! Each cell streams a snapshot and then its changes, with a heartbeat every second. Changes reorder the routes of
//! the affected clusters, so that gateways try the leader first, and guide the placement of new clusters. Any
//! replica serves any request, and gateways detect failed cells themselves. Start reading at `follow_cell`.
//!
//! Not here: the contents of reports about node pools (`reports`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_manager_db::CellRow;
use fleet_model::fleet::CellResources;
use fleet_model::{ActivityState, Cluster, ClusterState};
use fleet_rpc::replica_health::Condition;
use fleet_rpc::{ClusterFault, HealthUpdate, WatchHealthRequest};
use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tonic::Status;

use crate::driver::DATA_LOST;
use crate::{LifecycleState, routing};

/// A cell that sends nothing for this long is unreachable. Its next heartbeat is then 1.5 s late.
const HEALTH_TIMEOUT: Duration = Duration::from_millis(2500);

/// Bounds of the interval between attempts to reach a cell. The minimum applies while callers wait for the cell.
const MIN_RECONNECT_INTERVAL: Duration = Duration::from_millis(50);
const MAX_RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// Time that a caller waits for a new attempt to reach an unreachable cell. A cell that has just restarted
/// responds well within it.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Time in which a dedicated cell stops after its replica was deleted. It waits half a second before it does.
const RESTART_TIMEOUT: Duration = Duration::from_millis(1500);

/// Events that a subscriber may fall behind by: every cell of a large fleet, lost and found.
const EVENT_CAPACITY: usize = 4096;

/// A change in a cell's reachability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CellEvent {
    /// Also sent on first contact, and for every reachable cell after the database was restored.
    Connected(CellId),
    Disconnected(CellId),
}

#[derive(Debug)]
pub struct ObservedFleet {
    snapshot: RwLock<FleetSnapshot>,
    /// The registered cells.
    links: watch::Sender<HashMap<CellId, Arc<CellLink>>>,
    events: broadcast::Sender<CellEvent>,
}

/// The manager's connection to one cell.
#[derive(Debug)]
struct CellLink {
    row: Mutex<CellRow>,
    /// Notified after each message, and after each failed attempt to connect.
    contact: watch::Sender<()>,
    /// Notified when the node pools of a cluster on this cell change.
    pools_changed: watch::Sender<()>,
    reconnect_now: Notify,
}

#[derive(Debug, Default)]
struct FleetSnapshot {
    /// `None` for an unreachable cell. A cell is missing until the first attempt to reach it has ended.
    cells: HashMap<CellId, Option<CellStatus>>,
    /// The cells that claim to lead each cluster, with their terms. A deposed leader may not know it yet.
    leader_claims: HashMap<ClusterId, Vec<(u64, CellId)>>,
}

#[derive(Debug, Default)]
struct CellStatus {
    full: bool,
    resources: Option<CellResources>,
    /// The replicas whose status is not the default.
    replicas: HashMap<ClusterId, ReplicaStatus>,
    /// The clusters that this cell refuses to serve.
    faults: HashMap<ClusterId, ClusterFault>,
}

/// The fields of `ReplicaHealth`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ReplicaStatus {
    condition: Condition,
    leader_term: u64,
    pools_digest: u64,
    usage_digest: u64,
}

/// The reason why a replica is not serving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaOutage {
    Unreachable,
    NoKey,
    Damaged,
}

impl FleetSnapshot {
    fn cell(&self, cell: CellId) -> Option<&CellStatus> {
        self.cells.get(&cell)?.as_ref()
    }

    fn is_reachable(&self, cell: CellId) -> bool {
        self.cells.get(&cell).is_none_or(Option::is_some)
    }

    /// Returns `None` if the cell has not reported or is unreachable.
    fn condition(&self, cluster: ClusterId, cell: CellId) -> Option<Condition> {
        Some(self.cell(cell)?.replicas.get(&cluster).map_or(Condition::Active, |replica| replica.condition))
    }

    fn leader(&self, cluster: ClusterId) -> Option<CellId> {
        self.leader_claims.get(&cluster)?.iter().max().map(|(_, cell)| *cell)
    }

    /// Records that `cell` leads `cluster` in `term`, or does not lead it if `term` is 0.
    fn set_claim(&mut self, cluster: ClusterId, cell: CellId, term: u64) {
        let mut claims = self.leader_claims.remove(&cluster).unwrap_or_default();
        claims.retain(|(_, claimant)| *claimant != cell);
        claims.extend((term > 0).then_some((term, cell)));
        if !claims.is_empty() {
            claims.shrink_to_fit();
            self.leader_claims.insert(cluster, claims);
        }
    }

    /// Applies a message from a cell. Returns the clusters that it names.
    fn apply(&mut self, cell: CellId, update: &HealthUpdate) -> Vec<ClusterId> {
        let mut status = self.cells.remove(&cell).flatten().unwrap_or_default();
        status.full = update.full;
        status.resources = update.resources.as_ref().map(|resources| CellResources {
            memory_total_bytes: resources.memory_total_bytes,
            memory_free_bytes: resources.memory_free_bytes,
            disk_total_bytes: resources.disk_total_bytes,
            disk_free_bytes: resources.disk_free_bytes,
        });

        let mut changed = Vec::new();
        for health in &update.replicas {
            let Ok(cluster) = uuid::Uuid::from_slice(&health.cluster_id).map(ClusterId::from_uuid) else {
                continue;
            };
            let replica = ReplicaStatus {
                condition: health.condition(),
                leader_term: health.leader_term,
                pools_digest: health.pools_digest,
                usage_digest: health.usage_digest,
            };

            match replica == ReplicaStatus::default() {
                true => status.replicas.remove(&cluster),
                false => status.replicas.insert(cluster, replica),
            };
            match &health.fault {
                Some(fault) => status.faults.insert(cluster, fault.clone()),
                None => status.faults.remove(&cluster),
            };
            self.set_claim(cluster, cell, replica.leader_term);
            changed.push(cluster);
        }

        self.cells.insert(cell, Some(status));
        changed
    }

    /// Marks a cell as unreachable and forgets its reports.
    fn disconnect(&mut self, cell: CellId) {
        for cluster in self.cells.insert(cell, None).flatten().unwrap_or_default().replicas.into_keys() {
            self.set_claim(cluster, cell, 0);
        }
    }
}

impl Default for ObservedFleet {
    fn default() -> ObservedFleet {
        ObservedFleet {
            snapshot: RwLock::default(),
            links: watch::Sender::default(),
            events: broadcast::Sender::new(EVENT_CAPACITY),
        }
    }
}

impl ObservedFleet {
    /// A cell counts as reachable until the first attempt to reach it has failed.
    pub fn is_reachable(&self, cell: CellId) -> bool {
        self.snapshot.read().is_reachable(cell)
    }

    /// Returns the cells that are streaming their health to this manager.
    pub fn connected(&self) -> Vec<CellId> {
        self.snapshot.read().cells.iter().filter(|(_, status)| status.is_some()).map(|(id, _)| *id).collect()
    }

    /// Returns the number of [`ObservedFleet::connected`] cells.
    pub fn connected_cells(&self) -> u32 {
        u32::try_from(self.connected().len()).unwrap_or(u32::MAX)
    }

    /// Returns future events. Cells that are already [`ObservedFleet::connected`] are not announced again.
    pub fn subscribe(&self) -> broadcast::Receiver<CellEvent> {
        self.events.subscribe()
    }

    /// Returns the memory and disk of a reachable cell.
    pub fn resources(&self, cell: CellId) -> Option<CellResources> {
        self.snapshot.read().cell(cell)?.resources
    }

    pub fn is_dedicated(&self, cell: CellId) -> bool {
        self.link(cell).is_some_and(|link| link.row.lock().dedicated)
    }

    /// Returns the faults that reachable cells report.
    pub fn faults(&self) -> Vec<(CellId, ClusterId, ClusterFault)> {
        let snapshot = self.snapshot.read();
        let mut faults = Vec::new();
        for (cell, status) in &snapshot.cells {
            let reported = status.iter().flat_map(|status| &status.faults);
            faults.extend(reported.map(|(cluster, fault)| (*cell, *cluster, fault.clone())));
        }
        faults
    }

    /// Call this after a cell has deleted a replica, and before recording that. A dedicated cell now restarts, and
    /// must not count as free because of a report from before.
    pub(crate) async fn await_restart(&self, cell: &CellRow) {
        if cell.dedicated {
            let _ = tokio::time::timeout(RESTART_TIMEOUT, self.lost(cell.id)).await;
        }
    }

    pub fn is_full(&self, cell: CellId) -> bool {
        self.snapshot.read().cell(cell).is_some_and(|status| status.full)
    }

    pub fn outage(&self, cluster: ClusterId, cell: CellId) -> Option<ReplicaOutage> {
        let snapshot = self.snapshot.read();
        if !snapshot.is_reachable(cell) {
            return Some(ReplicaOutage::Unreachable);
        }
        match snapshot.condition(cluster, cell)? {
            Condition::Damaged => Some(ReplicaOutage::Damaged),
            Condition::AwaitingKey => Some(ReplicaOutage::NoKey),
            Condition::Active | Condition::Idle | Condition::Hibernated => None,
        }
    }

    /// Returns true if [`ObservedFleet::outage`] reports a problem for any replica on the cell.
    pub fn has_outage(&self, cell: CellId) -> bool {
        let snapshot = self.snapshot.read();
        let mut replicas = snapshot.cell(cell).into_iter().flat_map(|status| status.replicas.values());
        !snapshot.is_reachable(cell)
            || replicas
                .any(|replica| matches!(replica.condition, Condition::Damaged | Condition::AwaitingKey))
    }

    /// Returns the reason why a ready cluster cannot serve. The message is safe to show to the tenant.
    pub fn unavailable_reason(&self, cluster: &Cluster) -> Option<&'static str> {
        let outages: Vec<ReplicaOutage> =
            cluster.cells.iter().filter_map(|cell| self.outage(cluster.id, *cell)).collect();
        let all_down = outages.len() == cluster.cells.len();
        // During a change, only the Raft group knows the current voters.
        let no_quorum = cluster.operation.is_none() && outages.len() * 2 >= cluster.cells.len();
        if cluster.state != ClusterState::Ready {
            None
        } else if cluster.quarantine.is_some() && !cluster.cells.iter().any(|cell| self.is_dedicated(*cell)) {
            Some("the cluster is quarantined, and waits for a dedicated cell")
        } else if !(all_down || no_quorum) {
            None
        } else if outages.contains(&ReplicaOutage::NoKey) {
            Some("the cluster's encryption key is not available")
        } else if !all_down {
            Some("the cluster has no quorum: most of its replicas are unreachable or damaged")
        } else if outages.contains(&ReplicaOutage::Unreachable) {
            Some("no cell that has the cluster's data is reachable")
        } else {
            Some(DATA_LOST)
        }
    }

    pub fn leader(&self, cluster: ClusterId) -> Option<CellId> {
        self.snapshot.read().leader(cluster)
    }

    /// Returns the number of multi-replica clusters that the cell leads.
    pub fn leaders_on(&self, cell: CellId) -> u32 {
        let snapshot = self.snapshot.read();
        let replicas = snapshot.cell(cell).into_iter().flat_map(|status| &status.replicas);
        let led =
            replicas.filter(|(id, replica)| replica.leader_term > 0 && snapshot.leader(**id) == Some(cell));
        u32::try_from(led.count()).unwrap_or(u32::MAX)
    }

    /// Returns `cells` in the order to try them: the leader, then reachable cells, then the rest.
    pub fn by_preference(&self, cluster: ClusterId, cells: &[CellId]) -> Vec<CellId> {
        let snapshot = self.snapshot.read();
        let leader = snapshot.leader(cluster);
        let mut cells = cells.to_vec();
        cells.sort_by_key(|cell| (!snapshot.is_reachable(*cell), Some(*cell) != leader));
        cells
    }

    fn activity(&self, cluster: &Cluster) -> ActivityState {
        let snapshot = self.snapshot.read();
        let conditions = cluster.cells.iter().filter_map(|cell| snapshot.condition(cluster.id, *cell));
        let states = conditions.map(|condition| match condition {
            Condition::Hibernated => ActivityState::Hibernated,
            Condition::Idle => ActivityState::Idle,
            Condition::Active | Condition::Damaged | Condition::AwaitingKey => ActivityState::Active,
        });
        // Only a leader becomes idle, and replicas hibernate one at a time. Mixed states therefore count as idle.
        states.reduce(|a, b| if a == b { a } else { ActivityState::Idle }).unwrap_or_default()
    }

    /// Returns the cluster's activity state, or `None` if none of its cells is reporting.
    pub fn reported_activity(&self, cluster: &Cluster) -> Option<ActivityState> {
        let is_reported = cluster.cells.iter().any(|cell| self.snapshot.read().cell(*cell).is_some());
        is_reported.then(|| self.activity(cluster))
    }

    /// Returns a value that changes with the billable resources that the cluster's leader reports.
    pub fn usage_digest(&self, cluster: &Cluster) -> u64 {
        let snapshot = self.snapshot.read();
        let replicas =
            cluster.cells.iter().filter_map(|cell| snapshot.cell(*cell)?.replicas.get(&cluster.id));
        replicas.map(|replica| replica.usage_digest).fold(0, u64::wrapping_add)
    }

    /// Returns the digest of the node pool report of each cluster that `cell` leads and that has pools.
    pub(crate) fn pool_digests(&self, cell: CellId) -> HashMap<ClusterId, u64> {
        let snapshot = self.snapshot.read();
        let replicas = snapshot.cell(cell).into_iter().flat_map(|status| &status.replicas);
        replicas.map(|(id, replica)| (*id, replica.pools_digest)).filter(|(_, digest)| *digest != 0).collect()
    }

    /// Subscribes to changes of [`ObservedFleet::pool_digests`]. Returns `None` for an unknown cell.
    pub(crate) fn subscribe_to_pools(&self, cell: CellId) -> Option<watch::Receiver<()>> {
        Some(self.link(cell)?.pools_changed.subscribe())
    }

    /// Like `ObservedFleet::is_reachable`, but first gives an unreachable cell `PROBE_TIMEOUT` to return.
    pub async fn probe(&self, cell: CellId) -> bool {
        if !self.is_reachable(cell) {
            self.next_contact(cell).await;
        }
        self.is_reachable(cell)
    }

    /// Resolves when the cell is unreachable.
    pub async fn lost(&self, cell: CellId) {
        if let Some(mut contact) = self.link(cell).map(|link| link.contact.subscribe())
            && contact.wait_for(|()| !self.is_reachable(cell)).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// Waits for the cell's next message, or for a failed attempt to reach it.
    async fn next_contact(&self, cell: CellId) {
        let Some(link) = self.link(cell) else { return };
        let mut contact = link.contact.subscribe();
        link.reconnect_now.notify_one();
        let timeout = if self.is_reachable(cell) { HEALTH_TIMEOUT } else { PROBE_TIMEOUT };
        let _ = tokio::time::timeout(timeout, contact.changed()).await;
    }

    fn link(&self, cell: CellId) -> Option<Arc<CellLink>> {
        self.links.borrow().get(&cell).cloned()
    }
}

/// Adds its endpoint, and the availability and activity state reported by the cells, to `cluster`.
pub fn with_status(state: &LifecycleState, mut cluster: Cluster) -> Cluster {
    cluster.unavailable = state.observed.unavailable_reason(&cluster).map(str::to_owned);
    if cluster.hibernation.is_none() {
        cluster.activity = state.observed.activity(&cluster);
    }
    crate::names::with_endpoint(state, cluster)
}

/// Sets the cells to follow. Only the change feed calls this, so that older rows never replace newer ones.
pub(crate) fn set_cells(state: &LifecycleState, rows: Vec<CellRow>) {
    rows.iter().for_each(|row| state.egress.refuse(row.rpc_address.ip()));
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
        let Err(status) = receive_health(&state, &link, &cell, &mut connected).await;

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
            routing::reorder_cell(&state, cell.id);
            let _ = state.observed.events.send(CellEvent::Disconnected(cell.id));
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

/// Applies one health stream until it fails. Sets `connected` once the snapshot has arrived.
async fn receive_health(
    state: &LifecycleState,
    link: &CellLink,
    cell: &CellRow,
    connected: &mut bool,
) -> Result<std::convert::Infallible, Status> {
    let timed_out = |_| Status::deadline_exceeded(format!("no response within {HEALTH_TIMEOUT:?}"));
    let mut client = state.cells.client(cell).map_err(|error| Status::unavailable(error.to_string()))?;
    let response = tokio::time::timeout(HEALTH_TIMEOUT, client.watch_health(WatchHealthRequest {})).await;
    let mut updates = response.map_err(timed_out)??.into_inner();

    let mut own_clusters = Vec::new();
    loop {
        let update = tokio::time::timeout(HEALTH_TIMEOUT, updates.message()).await.map_err(timed_out)??;
        let mut update = update.ok_or_else(|| Status::unavailable("the cell is stopping"))?;
        if cell.dedicated {
            drop_foreign_replicas(state, cell.id, &mut own_clusters, &mut update).await;
        }

        let changed = state.observed.snapshot.write().apply(cell.id, &update);
        crate::meter_queue::notify(state, &changed);
        if !cell.dedicated && update.replicas.iter().any(|replica| replica.fault.is_some()) {
            state.replication.wake_isolation.notify_one();
        }

        if let Some(providers) = update.providers {
            state.providers.update(cell.id, providers.reports);
            let types = state.providers.machine_types(|id| !state.observed.is_dedicated(id));
            state.db.set_machine_types(types);
        }
        if update.replicas.iter().any(|replica| replica.pools_digest != 0) {
            link.pools_changed.send_replace(());
        }

        if std::mem::replace(connected, true) {
            routing::reorder(state, changed);
        } else {
            routing::reorder_cell(state, cell.id);
            state.queue.retry_cell(cell.id);
            let _ = state.observed.events.send(CellEvent::Connected(cell.id));
        }
        link.contact.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use fleet_rpc::ReplicaHealth;

    use super::*;

    fn leading(cluster: ClusterId, leader_term: u64) -> HealthUpdate {
        let cluster_id = cluster.as_uuid().as_bytes().to_vec().into();
        let replica = ReplicaHealth { cluster_id, leader_term, ..ReplicaHealth::default() };
        HealthUpdate { replicas: vec![replica], ..HealthUpdate::default() }
    }

    #[test]
    fn the_newest_leader_comes_first_and_the_dead_last() {
        let cells: Vec<CellId> = (0..3).map(|_| CellId::generate()).collect();
        let led = ClusterId::generate();
        let other = ClusterId::generate();
        let observed = ObservedFleet::default();
        assert_eq!(observed.by_preference(led, &cells), cells, "nothing known: replica numbers decide");
        observed.snapshot.write().apply(cells[2], &leading(led, 7));
        assert_eq!(observed.by_preference(led, &cells), [cells[2], cells[0], cells[1]]);
        assert_eq!(observed.by_preference(other, &cells), cells);

        observed.snapshot.write().apply(cells[1], &leading(led, 8));
        observed.snapshot.write().disconnect(cells[0]);
        assert_eq!(observed.by_preference(led, &cells), [cells[1], cells[2], cells[0]]);
        assert_eq!(observed.by_preference(other, &cells), [cells[1], cells[2], cells[0]]);
        assert_eq!((observed.leaders_on(cells[1]), observed.leaders_on(cells[2])), (1, 0));

        observed.snapshot.write().apply(cells[2], &leading(led, 0));
        observed.snapshot.write().disconnect(cells[1]);
        assert_eq!(observed.leader(led), None);
        assert!(observed.snapshot.read().leader_claims.is_empty());
    }

    #[test]
    fn a_cell_is_full_until_it_reports_otherwise() {
        let cell = CellId::generate();
        let observed = ObservedFleet::default();
        for full in [true, false] {
            observed.snapshot.write().apply(cell, &HealthUpdate { full, ..HealthUpdate::default() });
            assert_eq!(observed.is_full(cell), full);
        }
    }
}
