//! Starts and stops a cell: builds its state, binds its ports and spawns its background loops.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_admin::AdminServer;
use base_clock::SharedClock;
use base_net::tasks::TaskGroup;
use base_opaque::Opaque;
use cell_backup::{BackupOptions, BackupService};
use fleet_member::FleetLink;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use store_raft::{HostConfig, KeyProvider, RaftHost};
use tenant_outbound::EgressDialer;
use tokio::net::TcpListener;

use crate::assignments::AssignmentStore;
use crate::clients::accept;
use crate::cloud::providers::{CloudProviders, ProviderConfig};
use crate::cluster::hosted::HostedCluster;
use crate::config::CellConfig;
use crate::containment::notice;
use crate::containment::watchdog::Watchdog;
use crate::dedicated::{self, Occupancy};
use crate::error::CellError;
use crate::lifecycle::backups::BackupReplicas;
use crate::lifecycle::{divergence, hibernate, history, holds, keys, repair, wake};
use crate::limits::STOP_TIMEOUT;
use crate::maintenance::rollout::RolloutCheck;
use crate::maintenance::{leadership, metrics, serving, share_access, store};
use crate::migrate;
use crate::peers::PeerNetwork;
use crate::process::connections::ClientConnections;
use crate::process::counters::CellMetrics;
use crate::process::faults::FaultRecords;
use crate::process::memory::MemoryMonitor;
use crate::process::names::ClusterDomain;
use crate::replicas::hibernated::WakeLimits;
use crate::replicas::map::ReplicaMap;
use crate::rpc::server;
use crate::state::{CellFields, CellState};

/// Maximum number of clusters stopped concurrently. It is high because each leader waits up to a second for a
/// successor, which may be stopping too.
const MAX_CONCURRENT_STOPS: usize = 128;

/// Time for the response to the removal to reach the manager. If it is lost, the manager repeats the request.
const EXIT_DELAY: Duration = Duration::from_millis(500);

/// A handle to a running cell. Clones refer to the same cell.
///
/// `rpc_address` and `api_address` are the addresses that were actually bound. Call [`Cell::stop`] to shut
/// down cleanly, and watch [`Cell::failed`] for fatal disk errors.
#[derive(Clone)]
pub struct Cell {
    shared: Arc<CellState>,
    rollout: Arc<RolloutCheck>,
    _watchdog: Option<Arc<Watchdog>>,
    pub rpc_address: SocketAddr,
    pub api_address: SocketAddr,
}

impl Cell {
    /// Starts a cell and spawns its background loops on `tasks`. `link` provides its certificate and the fleet's
    /// settings.
    ///
    /// When this returns, both listeners are bound and every assigned cluster is open or hibernated. A
    /// cluster that fails to open is logged and retried when the manager requests it; it does not fail the
    /// start.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid, the key-encryption key, the store or the assignments
    /// cannot be loaded, or an address cannot be bound.
    pub fn start(
        config: CellConfig,
        link: FleetLink,
        clock: SharedClock,
        tasks: &TaskGroup,
    ) -> BoxFuture<'_, Result<Cell, CellError>> {
        Box::pin(Cell::start_cell(config, link, clock, tasks))
    }

    async fn start_cell(
        config: CellConfig,
        link: FleetLink,
        clock: SharedClock,
        tasks: &TaskGroup,
    ) -> Result<Cell, CellError> {
        base_telemetry::set_cluster_source(base_fair_cpu::current_cluster);
        ProviderConfig::check_all(&config.providers).map_err(CellError::Providers)?;
        migrate::run(&config.data_dir, link.settings.borrow().format)?;
        dedicated::wipe_if_vacated(&config.data_dir)
            .map_err(|source| CellError::Wipe { path: config.data_dir.clone(), source })?;
        tasks.spawn(migrate::record(config.data_dir.clone(), link.settings.clone()));
        let store_dir = config.data_dir.join("store");
        let assignment_store = AssignmentStore::open(&config.data_dir.join("assignments"))?;
        let replicas = ReplicaMap::default();
        assignment_store.load()?.into_iter().for_each(|assignment| replicas.set_assignment(assignment));
        let occupant = link.is_dedicated().then(|| replicas.assignments().pop()).flatten();
        let occupant = occupant.map(|assignment| assignment.cluster);
        let occupancy = Arc::new(Occupancy::new(&config.data_dir, occupant));
        let peers = PeerNetwork::new(config.id, link.clone(), tasks);
        let mut host_config = HostConfig::new(config.id);
        host_config.transport = Some(peers.clone());
        let memory = MemoryMonitor::new(config.cluster_memory_bytes, config.memory_limit_bytes);
        host_config.shares = Some(memory.clone());
        let key_provider = crate::key_provider::load_or_create_key_provider(&config)?;
        host_config.key_provider = Some(key_provider.clone());
        let host = RaftHost::open(&store_dir, host_config)
            .await
            .map_err(|source| CellError::Store { path: store_dir.clone(), source })?;
        let faults = FaultRecords::open(&config.data_dir)
            .map_err(|source| CellError::FaultRecords { path: config.data_dir.clone(), source })?;
        let clouds = Arc::new(CloudProviders::new(&config.providers, link.clone()));
        let backups = backup_service(&config, &link, &peers, &key_provider, &replicas, &memory, &clock)?;
        let shared = Arc::new(CellState(Opaque::new(CellFields {
            id: config.id,
            dedicated: link.is_dedicated(),
            shard: link.shard.clone(),
            host,
            store: store_dir,
            memory_limit_bytes: config.memory_limit_bytes,
            memory,
            peers,
            backups,
            occupancy,
            clock,
            assignment_store,
            replicas,
            serving: parking_lot::Mutex::default(),
            changed_access: parking_lot::Mutex::default(),
            access_changed: tokio::sync::Notify::new(),
            faults,
            clouds: clouds.clone(),
            egress: EgressDialer::new(&config.egress)?,
            stagger: Arc::default(),
            activity: config.activity,
            wake_limits: WakeLimits::new(),
            damaged: Default::default(),
            holds: Arc::default(),
            checked_histories: parking_lot::Mutex::default(),
            identity: link.identity.clone(),
            fleet_settings: link.settings.clone(),
            started_at: tokio::time::Instant::now(),
            metrics: Arc::new(CellMetrics::new()),
            clients: ClientConnections::new(config.max_connections, tasks),
            domain: ClusterDomain::new(link.settings.clone()),
            key_provider,
            cluster_locks: parking_lot::Mutex::default(),
            tasks: tasks.clone(),
        })));
        // These come before any cluster opens, because opening one may repeat its fault.
        shared.recover_faults().await;
        holds::load(&shared).await;
        let watchdog = config.stall_timeout.map(|timeout| Watchdog::start(shared.clone(), timeout));
        let watchdog = watchdog.transpose().map_err(CellError::Watchdog)?.map(Arc::new);
        shared.remove_canary().await;
        let bind = |address: SocketAddr| {
            let bound = match base_net::listener::bind(address) {
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse && config.any_port_if_taken => {
                    base_net::listener::bind(SocketAddr::new(address.ip(), 0))
                }
                bound => bound,
            };
            bound.map_err(|cause| CellError::Listen { address, cause })
        };
        let rpc = bind(config.rpc_listen)?;
        let api = bind(config.api_listen)?;
        let address_of = |listener: &TcpListener, address: SocketAddr| {
            listener.local_addr().map_err(|cause| CellError::Listen { address, cause })
        };
        let rpc_address = address_of(&rpc, config.rpc_listen)?;
        let api_address = address_of(&api, config.api_listen)?;
        if config.any_port_if_taken {
            shared.peers.set_local_address(rpc_address);
        }
        for assignment in &shared.replicas.assignments() {
            assignment.replicas.iter().for_each(|replica| shared.register_peer(replica));
            shared.resume_hibernation(assignment);
        }
        divergence::apply_mode(&shared);
        shared.backups.follow_settings(tasks);
        // Start the gRPC server first: the replicas of a cluster need each other in order to open.
        server::serve(rpc, &link.identity, shared.clone(), tasks);
        tasks.spawn(notice::repeat(shared.clone()));
        tasks.spawn(serving::run(shared.clone()));
        tasks.spawn(share_access::run(shared.clone()));
        tasks.spawn(crate::maintenance::memory::run(shared.clone()));
        shared.clone().open_all().await;
        tasks.spawn(accept::run(api, shared.clone()));
        tasks.spawn(store::sweep_expired(shared.clone()));
        tasks.spawn(store::compress_history(shared.clone()));
        tasks.spawn(metrics::sample(shared.clone()));
        tasks.spawn(keys::retry_missing_keys(shared.clone()));
        tasks.spawn(cell_backup::run(
            shared.backups.clone(),
            Arc::new(BackupReplicas(shared.clone())),
            tasks.clone(),
        ));
        tasks.spawn(repair::repair(shared.clone()));
        tasks.spawn(divergence::run(shared.clone()));
        tasks.spawn(history::poll_notices(shared.clone()));
        tasks.spawn(leadership::run(shared.clone()));
        tasks.spawn(store::compress_unused(shared.clone()));
        tasks.spawn(store::compress_unused_crds(shared.clone()));
        tasks.spawn(hibernate::run(shared.clone()));
        tasks.spawn(wake::run_timers(shared.clone()));
        tasks.spawn(clouds.clone().follow_settings());
        tasks.spawn(clouds.refresh_descriptions());
        let rollout = Arc::new(RolloutCheck::new(shared.clone(), link.awaited_replicas.clone()));
        Ok(Cell { shared, rollout, _watchdog: watchdog, rpc_address, api_address })
    }

    /// Resolves with an error message when the disk of the write-ahead log fails.
    ///
    /// No later write is acknowledged, and a failed fsync is never retried (`docs/internals/store.md`), so the
    /// process must exit. It recovers by scanning the log at its next start.
    pub async fn failed(&self) -> String {
        let mut failure = self.shared.host.failure();
        match failure.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(failure)) => failure.to_string(),
            _ => std::future::pending().await,
        }
    }

    /// Lets running requests finish, flushes pending backups, stops every cluster cleanly and closes the store.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.shared.clients.drain().await;
            let replicas = &self.shared.replicas;
            let clusters: Vec<_> =
                replicas.ids_where(|_| true).into_iter().filter_map(|id| replicas.close(id)).collect();
            let flushes =
                clusters.iter().map(|hosted| self.shared.backups.flush_before_closing(hosted.as_ref()));
            futures::future::join_all(flushes).await;
            let stop = async |hosted: &Arc<HostedCluster>| {
                let was_leader = hosted.group().leader_term().is_some();
                hosted.stop(STOP_TIMEOUT).await;
                was_leader.then(|| hosted.clone())
            };
            let stops: Vec<_> = clusters.iter().map(stop).collect();
            let led: Vec<_> = stream::iter(stops).buffer_unordered(MAX_CONCURRENT_STOPS).collect().await;
            let flushes =
                led.iter().flatten().map(|hosted| self.shared.backups.flush_after_closing(hosted.as_ref()));
            futures::future::join_all(flushes).await;
            drop((led, clusters));

            self.shared.backups.close_audit().await;
            self.shared.host.close().await;
        })
    }

    /// Resolves when the cluster of a dedicated cell has left. The process must then stop the cell and exit, because
    /// it accepts no other cluster. Never resolves for a shared cell.
    pub async fn vacated(&self) {
        self.shared.occupancy.vacated.cancelled().await;
        tokio::time::sleep(EXIT_DELAY).await;
    }

    /// Adds the cell's metrics to `admin`.
    ///
    /// The cell is not ready while its disk is stalled. A rollout must also wait until its replicas have caught up.
    pub fn register_metrics(&self, admin: &AdminServer) {
        let cell = self.shared.clone();
        admin.add_collector(move || std::future::ready(metrics::collect(&cell)));

        let peers = self.shared.peers.clone();
        admin.add_readiness_check(move || {
            let is_stalled = peers.own_health().disk_stalled;
            std::future::ready(if is_stalled { Err("the disk does not respond".to_owned()) } else { Ok(()) })
        });

        let rollout = self.rollout.clone();
        admin.add_rollout_check(move || {
            let rollout = rollout.clone();
            async move { rollout.run().await }
        });
    }
}

fn backup_service(
    config: &CellConfig,
    link: &FleetLink,
    peers: &Arc<PeerNetwork>,
    key_provider: &Arc<dyn KeyProvider>,
    replicas: &ReplicaMap,
    memory: &Arc<MemoryMonitor>,
    clock: &SharedClock,
) -> Result<Arc<BackupService>, CellError> {
    // A dedicated cell never gets the key of all backups.
    let key_file = config.backup.as_ref().and_then(|backup| backup.key.as_deref());
    let local_key = key_file
        .filter(|_| !link.is_dedicated())
        .map(|file| crate::key_provider::load_key_provider(file, config.kms_plugin.as_deref()))
        .transpose()?;

    let memory = memory.clone();
    let assignments = replicas.assignments();
    let backups = BackupService::new(BackupOptions {
        cell: config.id,
        data_dir: config.data_dir.clone(),
        link: link.clone(),
        clock: clock.clone(),
        shares: Box::new(move |id| memory.existing_share(id)),
        peers: peers.clone(),
        key_encryption_key: key_provider.clone(),
        hosted: assignments.iter().map(|assignment| assignment.cluster).collect(),
        local: config.backup.clone(),
        local_key,
    });
    for assignment in &assignments {
        backups.set_backup_shard(assignment.cluster, &assignment.directives.backup_shard);
    }
    Ok(backups)
}
