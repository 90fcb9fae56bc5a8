//! Wakes hibernated clusters for a client, a manager request, a peer or a timer.
//!
//! A cluster moves between open and hibernated in one step (`replicas`), under its cluster lock.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use bytes::Bytes;
use tenant_apiserver::HibernationStub;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::assignments::ClusterAssignment;
use crate::cluster::hosted::HostedCluster;
use crate::cluster::usage::UsageGuard;
use crate::error::ReplicaError;
use crate::limits::MAX_CONCURRENT_OPENS;
use crate::replicas::hibernated::{HibernatedCluster, LoadedStub};
use crate::replicas::state::ReplicaEvent;
use crate::state::CellState;

/// Interval between checks for due timers.
const TIMER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Delay between attempts to wake a cluster for its timer.
const TIMER_RETRY_MS: i64 = 30_000;

/// Maximum number of timer wakes in the wake queue, so that a client never waits behind a thousand CronJobs
/// that are due at midnight.
const MAX_CONCURRENT_TIMER_WAKES: usize = MAX_CONCURRENT_OPENS / 2;

/// Time that a decrypted stub stays cached. Repeated connection attempts cause at most one KMS call in this
/// period.
const STUB_CACHE_TTL: Duration = Duration::from_secs(60);

/// Time that a peer's message waits for a wake. It occupies a slot on a connection that all clusters share,
/// and its sender retries.
const PEER_WAKE_TIMEOUT: Duration = Duration::from_secs(1);

impl CellState {
    /// Returns the cluster, waking it if it is hibernated, or `None` if this cell does not serve it. It stays
    /// open for at least a second, or longer with [`HostedCluster::keep_awake`]. A manually hibernated
    /// cluster is opened too, but it neither serves clients nor runs controllers.
    pub(crate) async fn get_or_wake(
        self: &Arc<Self>,
        id: ClusterId,
    ) -> Result<Option<Arc<HostedCluster>>, ReplicaError> {
        Ok(self.wake_and_enter(id).await?.map(|(hosted, _)| hosted))
    }

    /// Like `get_or_wake`, for a caller that holds the cluster lock.
    pub(crate) async fn get_or_wake_locked(
        &self,
        id: ClusterId,
    ) -> Result<Option<Arc<HostedCluster>>, ReplicaError> {
        let Some(assignment) = self.replicas.assignment(id).filter(|_| self.is_hibernated(id)) else {
            return Ok(self.cluster(id));
        };
        let _permit = self.wake_limits.queue.acquire().await;
        let opened = self.open(ClusterAssignment { may_create: false, ..assignment }).await;
        if let Err(error) = &opened {
            tracing::error!(cluster = %id, error = %base_error::chain(error), "failed to wake cluster");
            self.replicas.apply(id, ReplicaEvent::WakeFailed);
        }
        opened.map(Some)
    }

    /// Registers the cluster as hibernated if it has a stub. Called at startup.
    pub(crate) fn resume_hibernation(&self, assignment: &ClusterAssignment) {
        let id = assignment.cluster;
        let summary = self.host.stub_summary(id).and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let Some(summary) = summary else { return };
        self.replicas
            .apply(id, ReplicaEvent::Hibernated(HibernatedCluster::new(self.frontend_for(id), summary)));
    }

    /// Stores an assignment without waking a hibernated cluster, and returns the cluster's CA certificate.
    /// Returns `None` if the cluster is not hibernated, its stub is unreadable, or the change requires a
    /// wake.
    ///
    /// Avoiding the wake matters because removing a member from an organization updates all of its clusters
    /// at once.
    pub(crate) async fn assign_hibernated(
        &self,
        assignment: &ClusterAssignment,
    ) -> Result<Option<String>, ReplicaError> {
        let id = assignment.cluster;
        let Some(hibernated_cluster) = self.hibernated_cluster(id) else { return Ok(None) };
        let Some(loaded) = self.load_stub(id, &hibernated_cluster).await else { return Ok(None) };
        let cluster_lock = self.cluster_lock(id);
        let _guard = cluster_lock.lock().await;
        let Some(current) = self.replicas.assignment(id).filter(|_| self.is_hibernated(id)) else {
            return Ok(None);
        };
        if assignment.generation > current.generation {
            if needs_wake(current, assignment) {
                return Ok(None);
            }
            self.store_assignment(assignment).await?;
        }
        Ok(Some(loaded.stub.ca_pem().to_owned()))
    }

    /// Handles a Raft message from another cell. Wakes the cluster if that cell has a replica of it.
    pub(crate) async fn receive_raft_message(
        self: &Arc<Self>,
        id: ClusterId,
        from: CellId,
        message: &[u8],
    ) -> Bytes {
        if store_raft::RaftHost::is_comparison(message) {
            return self.host.receive(id, from, message).await;
        }

        let is_peer =
            |assignment: ClusterAssignment| assignment.replicas.iter().any(|replica| replica.cell == from);
        let _in_use = match self.enter(id) {
            None if store_raft::RaftHost::is_epoch_check(message) => None,
            None if self.replicas.assignment(id).is_some_and(is_peer) => {
                let woken = tokio::time::timeout(PEER_WAKE_TIMEOUT, self.wake_and_enter(id)).await;
                // If the wake fails, the store responds that the group is closed.
                woken.ok().and_then(Result::ok).flatten()
            }
            entered => entered,
        };
        self.host.receive(id, from, message).await
    }

    pub(crate) async fn wake_and_enter(
        self: &Arc<Self>,
        id: ClusterId,
    ) -> Result<Option<(Arc<HostedCluster>, UsageGuard)>, ReplicaError> {
        let entered = self.enter(id);
        // Do not wait for a cluster that is still being created: it holds its lock until its peers respond.
        if entered.is_some() || !self.replicas.state(id).accepts_requests() {
            return Ok(entered);
        }
        let shared = self.clone();
        // Run in a separate task, so that the wake completes even if the caller is canceled.
        let waking = tokio::spawn(base_telemetry::in_cluster(id, async move {
            let cluster_lock = shared.cluster_lock(id);
            let _guard = cluster_lock.lock().await;
            shared.get_or_wake_locked(id).await.map(|_| shared.enter(id))
        }));
        let _span = base_telemetry::TraceSpan::step("wake cluster");
        waking.await.map_err(|_| store_raft::HostError::Closed)?
    }

    /// Returns the decrypted stub, or `None` if it is unreadable or the cluster is no longer hibernated.
    pub(crate) async fn load_stub(
        &self,
        id: ClusterId,
        hibernated_cluster: &HibernatedCluster,
    ) -> Option<Arc<LoadedStub>> {
        let cached = || hibernated_cluster.loaded.lock().clone();
        if let Some(loaded) = cached() {
            return Some(loaded);
        }
        // The data key must not be read while the cluster is being removed.
        let cluster_lock = self.cluster_lock(id);
        let _guard = cluster_lock.lock().await;
        if cached().is_none() {
            let _permit = self.wake_limits.decryptions.acquire().await;
            let secret = self.host.stub_secret(id).await?;
            let parse = async {
                let stub: HibernationStub = serde_json::from_slice(&secret).ok()?;
                Some(LoadedStub { tls: stub.tls_config().ok()?, stub, loaded_at: Instant::now() })
            };
            let loaded = hibernated_cluster.frontend.run("loading the hibernation stub", parse).await?;
            *hibernated_cluster.loaded.lock() = Some(Arc::new(loaded));
        }
        cached()
    }
}

/// Returns true if the assignments differ in a field that the stub contains or that a control loop acts on.
fn needs_wake(mut current: ClusterAssignment, new: &ClusterAssignment) -> bool {
    // Only running cloud controllers act on these.
    current.directives.cloud = new.directives.cloud.clone();
    let with_harmless_changes = ClusterAssignment {
        name: new.name.clone(),
        generation: new.generation,
        revocations: new.revocations.clone(),
        descriptor: new.descriptor.clone(),
        may_create: new.may_create,
        recover_from_backup: new.recover_from_backup,
        hibernated: new.hibernated.clone().or(current.hibernated.clone()),
        ..current
    };
    with_harmless_changes != *new
}

/// Wakes clusters whose controllers have a due timer. One task serves the whole cell. Never returns.
pub(crate) async fn run_timers(shared: Arc<CellState>) {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_TIMER_WAKES));
    loop {
        base_ticks::tick(TIMER_CHECK_INTERVAL).await;
        let now_ms = shared.clock.now().as_millisecond();
        let refuses_wakes = shared.memory.refuses_wakes();

        // Expired stubs are collected, so that they are freed outside the map's lock.
        let mut expired = Vec::new();
        let due = shared.replicas.select(|id, replica| {
            let cluster = replica.state.hibernated()?;
            expired
                .extend(cluster.loaded.lock().take_if(|loaded| loaded.loaded_at.elapsed() > STUB_CACHE_TTL));
            if refuses_wakes || cluster.wake_at_ms.load(Ordering::Relaxed) > now_ms {
                return None;
            }
            cluster.wake_at_ms.store(now_ms + TIMER_RETRY_MS, Ordering::Relaxed);
            Some(id)
        });
        drop(expired);

        for id in due {
            let permit = permits.clone().acquire_owned().await;
            let cell = shared.clone();
            shared.tasks.spawn(async move {
                // `get_or_wake` logs its own failures.
                let _ = cell.get_or_wake(id).await;
                drop(permit);
            });
        }
    }
}
