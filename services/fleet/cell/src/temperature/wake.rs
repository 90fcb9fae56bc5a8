//! The clusters that hibernate on this cell, and what wakes them: a client, an order, a peer, a timer.
//!
//! A cluster changes between open and hibernated under its order lock, and is put into the one map before it is taken
//! out of the other.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use base_ids::{CellId, TenantId};
use base_turns::Lane;
use bytes::Bytes;
use fleet_rpc::ClusterReport;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tenant_apiserver::Header;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{AHEAD_MS, Front, InUse};
use crate::hosted::Hosted;
use crate::{Assignment, HostError, OPENING_AT_ONCE, Shared};

/// Between two looks for timers that are due.
const TIMER_ROUND: Duration = Duration::from_secs(1);
/// Between two tries to wake a cluster for its timer.
const TIMER_RETRY_MS: i64 = 30_000;
/// Wakes for timers that may be in the queue, so that a client never waits behind a thousand CronJobs of midnight.
const TIMERS_AT_ONCE: usize = OPENING_AT_ONCE / 2;
/// How long an unsealed header is kept: whoever keeps knocking costs the provider's KMS one call in this time.
const HEADER_KEPT: Duration = Duration::from_secs(60);
/// How long a peer's message waits for a wake. It holds a place on a connection that all clusters share, and its
/// sender tries again.
const PEER_PATIENCE: Duration = Duration::from_secs(1);

/// All hibernated clusters of a cell.
pub(crate) struct Sleepers {
    /// A tree, which gives its memory back as it empties.
    all: RwLock<BTreeMap<TenantId, Arc<Sleeper>>>,
    /// Wakes take their turns in the order in which they came.
    queue: Semaphore,
    /// Headers being unsealed: apart from the wakes, since strangers can cause these.
    unsealing: Semaphore,
}

/// What is in memory of a hibernated cluster.
pub(crate) struct Sleeper {
    pub(super) front: Front,
    summary: Summary,
    wake_at_ms: AtomicI64,
    loaded: Mutex<Option<Arc<Loaded>>>,
}

/// The part of a header that is not sealed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Summary {
    /// Since 1970.
    pub(super) due_ms: i64,
    pub(super) revision: u64,
    pub(super) bytes: u64,
    pub(super) keys: u64,
}

/// A header that is ready for use.
pub(super) struct Loaded {
    pub(super) header: Header,
    pub(super) tls: Arc<rustls::ServerConfig>,
    at: Instant,
}

pub(super) enum Found {
    Open(Arc<Hosted>),
    Hibernated(Arc<Sleeper>),
}

impl Sleepers {
    pub(crate) fn new() -> Sleepers {
        let (queue, unsealing) = (Semaphore::new(OPENING_AT_ONCE), Semaphore::new(OPENING_AT_ONCE));
        Sleepers { all: RwLock::default(), queue, unsealing }
    }

    pub(super) fn insert(&self, id: TenantId, front: Front, summary: Summary) {
        let wake_at_ms = AtomicI64::new(summary.due_ms.saturating_sub(AHEAD_MS));
        self.all
            .write()
            .insert(id, Arc::new(Sleeper { front, summary, wake_at_ms, loaded: Mutex::default() }));
    }

    /// The cluster leaves this cell: its connections end, and nothing wakes it any more.
    pub(crate) fn remove(&self, id: TenantId) {
        if let Some(sleeper) = self.all.write().remove(&id) {
            sleeper.front.stop.cancel();
        }
    }

    pub(crate) fn ids(&self) -> Vec<TenantId> {
        self.all.read().keys().copied().collect()
    }
}

impl Shared {
    /// The cluster, woken if it hibernates; `None` when it is not served here. It stays open for a second at least,
    /// longer with [`Hosted::keep_awake`]. One that a person hibernated is opened too, but neither serves nor leads.
    pub(crate) async fn awake(self: &Arc<Self>, id: TenantId) -> Result<Option<Arc<Hosted>>, HostError> {
        Ok(self.wake_and_enter(id).await?.map(|(hosted, _)| hosted))
    }

    /// The same for whoever holds the cluster's order lock.
    pub(crate) async fn awake_in_order(&self, id: TenantId) -> Result<Option<Arc<Hosted>>, HostError> {
        match (self.find(id), self.assignments.get(id)) {
            (Some(Found::Open(hosted)), _) => Ok(Some(hosted)),
            (Some(Found::Hibernated(_)), Some(assignment)) => {
                let _turn = self.sleepers.queue.acquire().await;
                let opened = self.open(Assignment { founding: false, ..assignment }).await;
                if let Err(error) = &opened {
                    tracing::error!(tenant = %id, error = error as &dyn std::error::Error, "failed to wake cluster");
                }
                // From here on it is like one that was found damaged at start.
                if self.damaged.read().contains_key(&id) {
                    self.sleepers.remove(id);
                }
                opened.map(Some)
            }
            _ => Ok(None),
        }
    }

    pub(crate) fn is_hibernated(&self, id: TenantId) -> bool {
        matches!(self.find(id), Some(Found::Hibernated(_)))
    }

    /// At start: takes the cluster up as hibernated if it has a header.
    pub(crate) fn resume_hibernation(&self, assignment: &Assignment) {
        let id = assignment.cluster;
        let summary = self.host.header_summary(id).and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let Some(summary) = summary else { return };
        assignment.replicas.iter().for_each(|replica| self.introduce(replica));
        self.sleepers.insert(id, self.front(id), summary);
    }

    /// For a cluster that is being opened: the one it had while it hibernated, or a new one.
    pub(crate) fn front(&self, id: TenantId) -> Front {
        match self.sleepers.all.read().get(&id) {
            Some(sleeper) => sleeper.front.clone(),
            None => Front { lane: Lane::new(), stop: self.tasks.stopping().child_token() },
        }
    }

    /// The cluster is open and among the others, whoever opened it.
    pub(crate) fn woken(&self, id: TenantId) {
        let was_hibernated = self.sleepers.all.write().remove(&id).is_some();
        // After a wake that failed, only its header is left.
        if was_hibernated || self.host.header_summary(id).is_some() {
            tracing::debug!(tenant = %id, "woken");
            drop(self.host.remove_header(id));
        }
    }

    /// Takes an assignment that a hibernated cluster need not be woken for, and answers with the cluster's CA; `None`
    /// for any other. Somebody's leaving is told to all clusters of their organisation at once.
    pub(crate) async fn assign_hibernated(
        &self,
        assignment: &Assignment,
    ) -> Result<Option<String>, HostError> {
        let id = assignment.cluster;
        let Some(Found::Hibernated(sleeper)) = self.find(id) else { return Ok(None) };
        let Some(loaded) = self.header(id, &sleeper).await else { return Ok(None) };
        let order = self.order(id);
        let _order = order.lock().await;
        let Some(known) = self.assignments.get(id).filter(|_| self.is_hibernated(id)) else {
            return Ok(None);
        };
        if assignment.generation > known.generation {
            if needs_wake(known, assignment) {
                return Ok(None);
            }
            self.assignments.put(assignment).await?;
        }
        Ok(Some(loaded.header.ca_pem().to_owned()))
    }

    /// Answers another cell's message for a cluster, which is woken if that cell has a replica of it.
    pub(crate) async fn receive(self: &Arc<Self>, id: TenantId, from: CellId, message: &[u8]) -> Bytes {
        let is_peer = |assignment: Assignment| assignment.replicas.iter().any(|replica| replica.cell == from);
        let _in_use = match self.enter(id) {
            None if self.assignments.get(id).is_some_and(is_peer) => {
                let woken = tokio::time::timeout(PEER_PATIENCE, self.wake_and_enter(id)).await;
                // The store says that it is closed.
                woken.ok().and_then(Result::ok).flatten()
            }
            entered => entered,
        };
        self.host.receive(id, from, message).await
    }

    /// Their ids as `Health` has them.
    pub(crate) fn dozing_and_hibernated(&self) -> (Bytes, Bytes) {
        let dozes = |hosted: &Arc<Hosted>| hosted.dozing.lock().map(|_| hosted.id());
        let mut dozing: Vec<TenantId> = self.clusters.read().values().filter_map(dozes).collect();
        dozing.sort_unstable();
        let packed = |ids: Vec<TenantId>| ids.iter().flat_map(|id| *id.as_uuid().as_bytes()).collect();
        (packed(dozing), packed(self.sleepers.ids()))
    }

    /// What the manager hears of hibernated clusters, as of when they were closed; of all if `only` is empty.
    pub(crate) fn hibernated_reports(&self, only: &HashSet<String>) -> Vec<ClusterReport> {
        let report = |id| {
            let Found::Hibernated(sleeper) = self.find(id)? else { return None };
            Some(ClusterReport {
                cluster_id: id.to_string(),
                revision: sleeper.summary.revision,
                store_bytes: sleeper.summary.bytes,
                store_keys: sleeper.summary.keys,
                generation: self.assignments.get(id)?.generation,
                ..ClusterReport::default()
            })
        };
        let named = only.iter().filter_map(|id| id.parse().ok());
        let asked = if only.is_empty() { self.sleepers.ids() } else { named.collect() };
        asked.into_iter().filter(|id| !self.damaged.read().contains_key(id)).filter_map(report).collect()
    }

    pub(super) fn find(&self, id: TenantId) -> Option<Found> {
        let open = || self.cluster(id).map(Found::Open);
        let hibernated = || self.sleepers.all.read().get(&id).cloned().map(Found::Hibernated);
        // It may have been woken between the first two looks.
        open().or_else(hibernated).or_else(open)
    }

    /// The cluster if it is open, which it then stays.
    pub(super) fn enter(&self, id: TenantId) -> Option<(Arc<Hosted>, InUse)> {
        let hosted = self.cluster(id)?;
        let in_use = hosted.keep_awake()?;
        Some((hosted, in_use))
    }

    pub(super) async fn wake_and_enter(
        self: &Arc<Self>,
        id: TenantId,
    ) -> Result<Option<(Arc<Hosted>, InUse)>, HostError> {
        let entered = self.enter(id);
        // One that is only being made holds its order lock until its peers have been heard.
        if entered.is_some() || self.find(id).is_none() {
            return Ok(entered);
        }
        let shared = self.clone();
        // To its end, whether or not whoever asked still waits.
        let waking = tokio::spawn(async move {
            let order = shared.order(id);
            let _order = order.lock().await;
            shared.awake_in_order(id).await.map(|_| shared.enter(id))
        });
        waking.await.map_err(|_| store_raft::HostError::Closed)?
    }

    /// `None` when it cannot be read, or the cluster hibernates no more.
    pub(super) async fn header(&self, id: TenantId, sleeper: &Sleeper) -> Option<Arc<Loaded>> {
        let at_hand = || sleeper.loaded.lock().clone();
        if let Some(loaded) = at_hand() {
            return Some(loaded);
        }
        // The data key is not to be read while the cluster is being removed.
        let order = self.order(id);
        let _order = order.lock().await;
        if at_hand().is_none() {
            let _turn = self.sleepers.unsealing.acquire().await;
            let header: Header = serde_json::from_slice(&self.host.header_secret(id).await?).ok()?;
            let loaded = Loaded { tls: header.tls_config().ok()?, header, at: Instant::now() };
            *sleeper.loaded.lock() = Some(Arc::new(loaded));
        }
        at_hand()
    }
}

/// Whether anything differs but what a header is not made from and no loop acts on.
fn needs_wake(known: Assignment, new: &Assignment) -> bool {
    let harmless = Assignment {
        name: new.name.clone(),
        generation: new.generation,
        revocations: new.revocations.clone(),
        founding: new.founding,
        hibernated: new.hibernated.clone().or(known.hibernated.clone()),
        ..known
    };
    harmless != *new
}

/// Wakes clusters whose controllers have something to do, for ever. One timer for the cell.
pub(crate) async fn run_timers(shared: Arc<Shared>) {
    let places = Arc::new(Semaphore::new(TIMERS_AT_ONCE));
    loop {
        tokio::time::sleep(TIMER_ROUND).await;
        let now_ms = shared.clock.now().as_millisecond();
        let mut due = Vec::new();
        for (id, sleeper) in shared.sleepers.all.read().iter() {
            sleeper.loaded.lock().take_if(|loaded| loaded.at.elapsed() > HEADER_KEPT);
            if sleeper.wake_at_ms.load(Ordering::Relaxed) <= now_ms {
                sleeper.wake_at_ms.store(now_ms + TIMER_RETRY_MS, Ordering::Relaxed);
                due.push(*id);
            }
        }
        for id in due {
            let (place, cell) = (places.clone().acquire_owned().await, shared.clone());
            shared.tasks.spawn(async move {
                // A failure is logged where it happens.
                let _ = cell.awake(id).await;
                drop(place);
            });
        }
    }
}
