//! The state that all tasks of a cell share, and the questions that it answers without changing a replica.
//!
//! Not here: the operations that open, close and remove replicas (`lifecycle`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base_backoff::ExponentialBackoff;
use base_clock::SharedClock;
use base_ids::{CellId, ClusterId};
use base_net::eviction::EvictingPool;
use base_net::tasks::TaskGroup;
use base_opaque::{Opaque, deref_to_fields};
use cell_backup::{BackupService, HistoryConflict};
use fleet_model::fleet::FleetSettings;
use fleet_model::safeguards::EnforcedSafeguards;
use fleet_model::shard::ShardName;
use fleet_rpc::ClusterFault;
use store_raft::{KeyProvider, RaftHost};
use tenant_outbound::EgressDialer;
use tokio::sync::{Mutex, Notify};
use tonic::Status;

use crate::assignments::{self, AssignedReplica, AssignmentStore};
use crate::cloud::providers::CloudProviders;
use crate::cluster::frontend::ClusterFrontend;
use crate::cluster::hosted::HostedCluster;
use crate::cluster::usage::UsageGuard;
use crate::config::ActivityConfig;
use crate::dedicated::Occupancy;
use crate::holds::{self, Allowed, Hold, Holds};
use crate::limits::MAX_CONCURRENT_OPENS;
use crate::peers::PeerNetwork;
use crate::process::connections::ClientConnections;
use crate::process::counters::CellMetrics;
use crate::process::faults::FaultRecords;
use crate::process::memory::MemoryMonitor;
use crate::process::names::ClusterDomain;
use crate::process::stagger::StartStagger;
use crate::replicas::damaged::DamagedFrontends;
use crate::replicas::hibernated::{HibernatedCluster, WakeLimits};
use crate::replicas::map::ReplicaMap;
use crate::replicas::serving::ServingReport;

/// The message for clients of a store-only replica.
pub(crate) const QUARANTINE_MESSAGE: &str =
    "the cluster is quarantined and is being moved to a process of its own; its data is safe";

/// Time for which a dedicated cell holds back the control loops after a fault. The API is served meanwhile, so the
/// tenant can delete an object that crashes a controller.
const CRASH_LOOP_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(1), max: Duration::from_secs(60) };

/// Faults within this period count toward the backoff. It covers ten restarts at the maximum backoff.
const CRASH_LOOP_WINDOW_MS: i64 = 10 * 60 * 1000;

/// State shared by all tasks of a cell.
pub(crate) struct CellState(pub(crate) Opaque<CellFields>);

deref_to_fields!(CellState => CellFields);

/// The fields of [`CellState`].
pub(crate) struct CellFields {
    pub(crate) id: CellId,
    /// True if this cell has enrolled as a dedicated cell, which hosts one cluster at a time.
    pub(crate) dedicated: bool,
    pub(crate) shard: ShardName,
    pub(crate) occupancy: Arc<Occupancy>,
    pub(crate) host: Arc<RaftHost>,
    /// Directory of the write-ahead log and the checkpoints.
    pub(crate) store: PathBuf,
    pub(crate) memory_limit_bytes: Option<u64>,
    pub(crate) memory: Arc<MemoryMonitor>,
    pub(crate) peers: Arc<PeerNetwork>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) clock: SharedClock,
    pub(crate) assignment_store: AssignmentStore,
    pub(crate) replicas: ReplicaMap,
    /// The latest report of `maintenance::serving`. The pointer changes only if the value does.
    pub(crate) serving: parking_lot::Mutex<Arc<ServingReport>>,
    /// The clusters whose new access rules have not been queued for their other replicas yet.
    pub(crate) changed_access: parking_lot::Mutex<BTreeSet<ClusterId>>,
    pub(crate) access_changed: Notify,
    pub(crate) faults: FaultRecords,
    pub(crate) clouds: Arc<CloudProviders>,
    pub(crate) egress: Arc<EgressDialer>,
    pub(crate) stagger: Arc<StartStagger>,
    pub(crate) key_provider: Arc<dyn KeyProvider>,
    pub(crate) activity: ActivityConfig,
    pub(crate) wake_limits: WakeLimits,
    pub(crate) damaged: DamagedFrontends,
    pub(crate) holds: Arc<Holds>,
    /// The replicas that this process has created, or has compared with their backups.
    pub(crate) checked_histories: parking_lot::Mutex<BTreeSet<ClusterId>>,
    pub(crate) identity: base_mtls::TlsIdentity,
    pub(crate) fleet_settings: tokio::sync::watch::Receiver<FleetSettings>,
    /// The time at which the cell began to connect to its peers.
    pub(crate) started_at: tokio::time::Instant,
    pub(crate) metrics: Arc<CellMetrics>,
    pub(crate) clients: ClientConnections,
    pub(crate) domain: ClusterDomain,
    /// Per-cluster locks that serialize operations on a cluster. [`CellState::prune_cluster_locks`] removes
    /// unused entries.
    pub(crate) cluster_locks: parking_lot::Mutex<HashMap<ClusterId, Arc<Mutex<()>>>>,
    pub(crate) tasks: TaskGroup,
}

/// See [`CellState::set_aside_directory`].
pub(crate) fn set_aside_directory(store: &Path, id: ClusterId) -> PathBuf {
    store.join("damaged").join(id.to_string())
}

impl CellState {
    /// Every request calls this. For a replica without holds, it costs one lookup.
    pub(crate) fn allowed(&self, id: ClusterId) -> Allowed {
        let holds = self.holds.of(id);
        if holds.is_empty() { Allowed::ALL } else { holds::allowed(&holds, self.enforced_safeguards()) }
    }

    /// Returns true if this cell must not run the cluster's requests and control loops.
    pub(crate) fn is_quarantined(&self, id: ClusterId) -> bool {
        !self.allowed(id).run
    }

    /// Returns the replica's conflict with its backup, if that keeps it out of its group.
    pub(crate) fn excluding_conflict(&self, id: ClusterId) -> Option<HistoryConflict> {
        self.holds
            .conflict(id)
            .filter(|conflict| Hold::History(*conflict).excludes(self.enforced_safeguards()))
    }

    /// Returns the faults because of which this cell refuses clusters.
    pub(crate) fn reported_faults(&self) -> BTreeMap<ClusterId, ClusterFault> {
        let records = self.faults.list().into_iter().filter(|_| !self.dedicated);
        records.map(|record| (record.cluster, record.fault)).collect()
    }

    /// Returns the time for which a cluster that opens now must not run its control loops.
    pub(crate) fn crash_loop_backoff(&self) -> Duration {
        if !self.dedicated {
            return Duration::ZERO;
        }
        let since_ms = self.clock.now().as_millisecond() - CRASH_LOOP_WINDOW_MS;
        let recent = self.faults.list().iter().filter(|record| record.fault.unix_ms > since_ms).count();
        CRASH_LOOP_BACKOFF.after(u32::try_from(recent).unwrap_or(u32::MAX))
    }

    /// Registers another cell's address for Raft traffic and blocks tenant egress to it.
    pub(crate) fn register_peer(&self, replica: &AssignedReplica) {
        self.peers.register(replica.cell, &replica.name, replica.address);
        self.egress.refuse(replica.address.ip());
    }

    pub(crate) fn enforced_safeguards(&self) -> EnforcedSafeguards {
        self.fleet_settings.borrow().safeguards.enforced()
    }

    pub(crate) fn serving_report(&self) -> Arc<ServingReport> {
        self.serving.lock().clone()
    }

    /// Runs a manager's request that needs the disk. It fails with `Unavailable` as soon as the disk is stalled, and
    /// does not start if it already is.
    pub(crate) async fn unless_stalled<T>(
        &self,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut disk_stalled = self.host.disk_stalled();
        let stalled = async { disk_stalled.wait_for(|is_stalled| *is_stalled).await.is_ok() };
        tokio::select! {
            biased;
            true = stalled => Err(Status::unavailable("the cell's disk does not respond")),
            outcome = request => outcome,
        }
    }

    /// Returns the cluster if it is open. [`CellState::get_or_wake`] also handles hibernated clusters.
    pub(crate) fn cluster(&self, id: ClusterId) -> Option<Arc<HostedCluster>> {
        self.replicas.state(id).open().cloned()
    }

    pub(crate) fn cluster_lock(&self, id: ClusterId) -> Arc<Mutex<()>> {
        self.cluster_locks.lock().entry(id).or_default().clone()
    }

    /// Frees the lock entries left behind by deleted or hibernated clusters.
    pub(crate) fn prune_cluster_locks(&self) {
        let mut locks = self.cluster_locks.lock();
        locks.retain(|_, cluster_lock| Arc::strong_count(cluster_lock) > 1);
        locks.shrink_to(MAX_CONCURRENT_OPENS);
    }

    pub(crate) fn hibernated_cluster(&self, id: ClusterId) -> Option<Arc<HibernatedCluster>> {
        self.replicas.state(id).hibernated().cloned()
    }

    pub(crate) fn is_hibernated(&self, id: ClusterId) -> bool {
        self.hibernated_cluster(id).is_some()
    }

    /// Returns true if this cell has no readable copy of the cluster and cannot get one from a peer.
    pub(crate) fn has_lost_data(&self, id: ClusterId) -> bool {
        self.replicas.state(id).damage().is_some_and(|status| status.code() == tonic::Code::DataLoss)
    }

    /// Returns the directory that keeps the files of the cluster's damaged replicas after a rebuild.
    pub(crate) fn set_aside_directory(&self, id: ClusterId) -> PathBuf {
        set_aside_directory(&self.store, id)
    }

    /// Returns the frontend of a cluster that is open or hibernated.
    pub(crate) fn frontend(&self, id: ClusterId) -> Option<ClusterFrontend> {
        match self.cluster(id) {
            Some(hosted) => Some(hosted.frontend.clone()),
            None => self.hibernated_cluster(id).map(|hibernated_cluster| hibernated_cluster.frontend.clone()),
        }
    }

    /// Returns the frontend for a cluster that is being opened: the one that it has, or a new one. An open cluster is
    /// reopened when its quarantine begins or ends.
    pub(crate) fn frontend_for(&self, id: ClusterId) -> ClusterFrontend {
        self.frontend(id).unwrap_or_else(|| ClusterFrontend {
            share: self.memory.share(id),
            stop: self.clients.cluster_stop_token(),
            policy: Arc::default(),
            rejected_joins: Arc::default(),
            unauthenticated: EvictingPool::new(self.memory.max_unauthenticated_connections()),
        })
    }

    /// Returns the cluster if it is open, with a guard that keeps it open.
    pub(crate) fn enter(&self, id: ClusterId) -> Option<(Arc<HostedCluster>, UsageGuard)> {
        let hosted = self.cluster(id)?;
        let usage_guard = hosted.keep_awake()?;
        Some((hosted, usage_guard))
    }

    /// Returns the cluster's configured budget. Its limit is lower while the cell sheds load.
    pub(crate) fn memory_budget_bytes(&self, hosted: &HostedCluster) -> u64 {
        self.memory
            .budget_bytes(hosted.group().space(), self.dedicated)
            .min(assignments::mib_to_bytes(hosted.limits().memory_mib))
    }

    /// Sets the cluster's limit from its budget and the latest plan.
    pub(crate) fn update_memory_limit(&self, hosted: &HostedCluster) {
        let budget_bytes = self.memory_budget_bytes(hosted);
        self.memory.set_budget(&hosted.memory, budget_bytes);
        hosted.backup.set_max_restore_bytes(self.memory.max_restore_bytes(budget_bytes));
    }
}
