//! The memory of the cell: each cluster's budget, the cell's total, and the reactions when either runs out.
//!
//! Four times a second, `maintenance::memory` samples all accounts, calls [`plan`] and sets the clusters' limits. A cluster that
//! approaches its limit loses its caches and then its history ([`evict`]). Above the limit, its controllers are
//! stopped ([`run_within_limit`]). [`MemoryMonitor::culprit`] names a cluster that keeps growing in spite of that.
//!
//! Not here: measuring (`base-memory`), refusing writes (`tenant-registry`) and requests (`tenant-apiserver`), and
//! quarantine (`containment`).

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use api_machinery::{Document, Gvr};
use base_admin::MetricSet;
use base_backoff::ExponentialBackoff;
use base_clock::rfc3339;
use base_fair_cpu::TenantShare;
use base_ids::ClusterId;
use base_memory::MemoryAccount;
use parking_lot::Mutex;
use serde_json::json;
use store_mvcc::{KeySpace, KeySpaceLimits};
use store_raft::ShareProvider;
use tenant_apiserver::ControlPlane;
use tenant_client::{CreateOptions, UserInfo};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::process::{counters, resources};

/// Memory per stored byte that a default budget allows for: the object, its parsed header, the controllers' state
/// and room for requests.
const BUDGET_PER_QUOTA_BYTE: u64 = 2;
const DEFAULT_BUDGET_BYTES: u64 = BUDGET_PER_QUOTA_BYTE * KeySpaceLimits::DEFAULT.quota_bytes;

/// Minimum interval between searches for a culprit, each of which reads all open clusters' accounts.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum interval between evictions of one cluster's caches. A cluster may stay under pressure because of its
/// stored objects, and must not rebuild its caches all the time.
const CACHE_EVICTION_INTERVAL: Duration = Duration::from_secs(30);

/// Ages above which events are evicted, tried in turn. Watches and backups normally lag by less than the last one.
const HISTORY_AGES_MS: [i64; 3] = [60_000, 10_000, 1000];

/// The part of the cell's total that clusters may fill. The rest absorbs their growth between two samples.
const TARGET_PERCENT: u64 = 85;

/// Above this part, lowering the limits has not been enough, and the kernel may kill the process at any time.
const CRITICAL_PERCENT: u64 = 90;

/// Above this part, the cell restarts without its largest cluster.
const EXHAUSTED_PERCENT: u64 = 95;

/// Load shedding never lowers a limit below this, and never blames a smaller cluster.
const SMALL_CLUSTER_BYTES: u64 = 64 << 20;

/// A cluster may exceed even a small budget by this much before it is a culprit: one large request can take that.
const MIN_RUNAWAY_BYTES: u64 = 512 << 20;

/// A removed cluster's account is forgotten below this size.
const MIN_LEFTOVER_BYTES: u64 = 256 << 10;

/// Delay before a control loop that exceeded the limit runs again. It will probably do the same again.
const RESTART_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(5), max: Duration::from_secs(300) };

/// The clusters' shares and the latest sample of their memory.
pub(crate) struct MemoryMonitor {
    default_budget_bytes: u64,
    /// True if the operator chose `default_budget_bytes`. A dedicated cell otherwise derives it from its total.
    is_budget_configured: bool,
    /// The share of every cluster on this cell. It exists before the cluster's store is loaded, and until the
    /// cluster is removed.
    shares: Mutex<BTreeMap<ClusterId, TenantShare>>,
    /// The accounts of removed clusters that still have allocations.
    removed: Mutex<Vec<MemoryAccount>>,
    sample: Mutex<MemorySample>,
}

struct MemorySample {
    clusters: Vec<Arc<ClusterMemory>>,
    total_bytes: u64,
    resident_bytes: u64,
    /// The sum over `clusters`, in which a shared schema counts once.
    accounted_bytes: u64,
    plan: MemoryPlan,
    last_scan: Option<(Instant, Suspects)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Suspects {
    /// See [`MemoryMonitor::culprit`].
    culprit: Option<ClusterId>,
    /// See [`MemoryMonitor::oom_suspect`].
    oom_suspect: Option<ClusterId>,
}

/// The cell's reaction to its memory use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MemoryPlan {
    /// No cluster's limit exceeds this, whatever its budget.
    max_limit_bytes: u64,
    refuses_wakes: bool,
}

/// The memory state of one open cluster.
pub(crate) struct ClusterMemory {
    id: ClusterId,
    pub(crate) account: MemoryAccount,
    space: Arc<KeySpace>,
    budget_bytes: AtomicU64,
    /// See [`ClusterMemory::begin_backup_read`].
    backup_reads: AtomicUsize,
    /// A store-only replica is never blamed, because it would need the same memory after a restart.
    pub(crate) is_store_only: AtomicBool,
    /// Tells the control loops to stop.
    pub(crate) over_limit: Notify,
    caches_evicted_at: Mutex<Option<Instant>>,
}

/// See [`ClusterMemory::begin_backup_read`].
pub(crate) struct BackupReadGuard<'a>(&'a ClusterMemory);

impl Drop for BackupReadGuard<'_> {
    fn drop(&mut self) {
        self.0.backup_reads.fetch_sub(1, Relaxed);
    }
}

impl ClusterMemory {
    pub(crate) fn new(id: ClusterId, share: &TenantShare, space: &Arc<KeySpace>) -> Arc<ClusterMemory> {
        Arc::new(ClusterMemory {
            id,
            account: share.memory().clone(),
            space: space.clone(),
            budget_bytes: AtomicU64::new(u64::MAX),
            backup_reads: AtomicUsize::new(0),
            is_store_only: AtomicBool::new(false),
            over_limit: Notify::new(),
            caches_evicted_at: Mutex::default(),
        })
    }

    /// Excuses the cluster's size while the guard is held. A past state may be far larger than the current one,
    /// and that is no fault.
    pub(crate) fn begin_backup_read(&self) -> BackupReadGuard<'_> {
        self.backup_reads.fetch_add(1, Relaxed);
        BackupReadGuard(self)
    }

    /// Returns true if the cluster keeps allocating although it is far over its budget. Stored objects do not
    /// count, nor do the copies of them that checkpoints and snapshots need.
    fn is_runaway(&self, allocated_bytes: u64) -> bool {
        let budget_bytes = self.budget_bytes.load(Relaxed);
        let allowed_bytes = budget_bytes.saturating_add(budget_bytes.max(MIN_RUNAWAY_BYTES));
        allocated_bytes > allowed_bytes
            && allocated_bytes - allowed_bytes > 4 * self.space.stored_bytes()
            && self.backup_reads.load(Relaxed) == 0
    }

    /// Returns true if the control loops must stop. They keep running if the stored objects explain the size, as
    /// under a lowered budget, because deleting those objects needs the controllers.
    pub(crate) fn must_stop_loops(&self) -> bool {
        let allocated_bytes = self.account.allocated_bytes();
        let limit_bytes = self.account.limit_bytes();
        allocated_bytes > limit_bytes.saturating_add(limit_bytes / 8)
            && allocated_bytes > 3 * self.space.stored_bytes() + SMALL_CLUSTER_BYTES
            && self.backup_reads.load(Relaxed) == 0
    }
}

impl MemoryMonitor {
    /// Takes `cluster_memory_bytes` and `memory_limit_bytes` of the cell's configuration.
    pub(crate) fn new(default_budget_bytes: Option<u64>, limit_bytes: Option<u64>) -> Arc<MemoryMonitor> {
        let total_bytes = resources::memory_total_bytes(limit_bytes).unwrap_or(u64::MAX);
        Arc::new(MemoryMonitor {
            default_budget_bytes: default_budget_bytes.unwrap_or(DEFAULT_BUDGET_BYTES),
            is_budget_configured: default_budget_bytes.is_some(),
            shares: Mutex::default(),
            removed: Mutex::default(),
            sample: Mutex::new(MemorySample {
                clusters: Vec::new(),
                total_bytes,
                resident_bytes: 0,
                accounted_bytes: 0,
                plan: plan(total_bytes, 0, Vec::new()),
                last_scan: None,
            }),
        })
    }

    /// Returns the cluster's share, which has its memory account. It is created on first use.
    pub(crate) fn share(&self, id: ClusterId) -> TenantShare {
        self.shares.lock().entry(id).or_insert_with(|| TenantShare::for_cluster(id)).clone()
    }

    /// Returns the share of a cluster that has a replica on this cell.
    pub(crate) fn existing_share(&self, id: ClusterId) -> Option<TenantShare> {
        self.shares.lock().get(&id).cloned()
    }

    /// Returns the number of connections that may wait to authenticate to one cluster. Their buffers count toward its
    /// budget, and take up to half a MiB each, so clients without credentials can fill a quarter of it at most.
    pub(crate) fn max_unauthenticated_connections(&self) -> usize {
        let fitting = usize::try_from(self.default_budget_bytes / (2 << 20)).unwrap_or(usize::MAX);
        fitting.clamp(8, base_preamble::MAX_UNAUTHENTICATED_PER_CLUSTER)
    }

    /// Forgets the share of a cluster that has been removed from this cell.
    pub(crate) fn remove(&self, id: ClusterId) {
        let share = self.shares.lock().remove(&id);
        self.removed.lock().extend(share.map(|share| share.memory().clone()));
    }

    /// Returns the cell's total memory at the latest sample.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.sample.lock().total_bytes
    }

    /// Returns the budget of the cluster that has `space`, before the limit of its plan.
    pub(crate) fn budget_bytes(&self, space: &KeySpace, is_dedicated: bool) -> u64 {
        let follows_total = is_dedicated && !self.is_budget_configured;
        budget_bytes(space, self.default_budget_bytes, follows_total.then(|| self.total_bytes()))
    }

    /// Sets the cluster's limit from its budget and the latest plan.
    pub(crate) fn set_budget(&self, cluster: &ClusterMemory, budget_bytes: u64) {
        let max_limit_bytes = self.sample.lock().plan.max_limit_bytes;
        cluster.budget_bytes.store(budget_bytes, Relaxed);
        cluster.account.set_limit_bytes(budget_bytes.min(max_limit_bytes));
    }

    /// Returns the memory that a cluster may use during a restore, when it holds a past state beside the current one.
    /// Each of them fits into the budget, and both must fit into the cell.
    pub(crate) fn max_restore_bytes(&self, budget_bytes: u64) -> u64 {
        budget_bytes.saturating_mul(2).min(self.sample.lock().plan.max_limit_bytes)
    }

    /// Returns true if clients and timers must not wake hibernated clusters.
    pub(crate) fn refuses_wakes(&self) -> bool {
        self.sample.lock().plan.refuses_wakes
    }

    /// Returns a cluster without which the cell must restart: one that is far over its budget, or the largest one
    /// if this process is about to exceed the cell's total. Other processes have no influence.
    ///
    /// It does no I/O and takes no lock that a cluster's work may hold for long.
    pub(crate) fn culprit(&self) -> Option<ClusterId> {
        self.suspects(Instant::now()).culprit
    }

    /// Returns the cluster to blame if the kernel kills this process now. It is `None` while that is unlikely, or if
    /// no cluster is large enough to be the cause.
    pub(crate) fn oom_suspect(&self) -> Option<ClusterId> {
        self.suspects(Instant::now()).oom_suspect
    }

    fn suspects(&self, now: Instant) -> Suspects {
        let mut sample = self.sample.lock();
        if let Some((scanned_at, suspects)) = sample.last_scan
            && now < scanned_at + SCAN_INTERVAL
        {
            return suspects;
        }

        let mut suspects = Suspects::default();
        let mut accounted_bytes = 0u64;
        let mut store_only = Vec::new();
        for cluster in &sample.clusters {
            let allocated_bytes = cluster.account.allocated_bytes();
            accounted_bytes += cluster.account.physical_bytes();
            if cluster.is_store_only.load(Relaxed) {
                store_only.push(cluster.id);
            } else if cluster.is_runaway(allocated_bytes) {
                suspects.culprit = Some(cluster.id);
            }
        }

        let resident_bytes = sample.resident_bytes + accounted_bytes.saturating_sub(sample.accounted_bytes);
        if resident_bytes > percent(sample.total_bytes, CRITICAL_PERCENT) {
            suspects.oom_suspect = self.largest_consumer(&store_only, resident_bytes, sample.total_bytes);
            if resident_bytes > percent(sample.total_bytes, EXHAUSTED_PERCENT) {
                suspects.culprit = suspects.culprit.or(suspects.oom_suspect);
            }
        }

        sample.last_scan = Some((now, suspects));
        suspects
    }

    /// Returns the largest cluster that is not `excluded`, if its size explains the cell's lack of memory.
    ///
    /// A restart without a small cluster would not help a cell that has too many of them. Nor would it help if more
    /// memory belongs to no cluster, as after a leak.
    fn largest_consumer(
        &self,
        excluded: &[ClusterId],
        resident_bytes: u64,
        total_bytes: u64,
    ) -> Option<ClusterId> {
        // Unlike the sample, the shares include the clusters that are being opened.
        let shares = self.shares.lock();
        let accounted_bytes: u64 = shares.values().map(|share| share.memory().physical_bytes()).sum();
        let unaccounted_bytes = resident_bytes.saturating_sub(accounted_bytes);
        let sizes = shares.iter().map(|(id, share)| (share.memory().allocated_bytes(), *id));
        let (bytes, id) = sizes.filter(|(_, id)| !excluded.contains(id)).max()?;
        (bytes > SMALL_CLUSTER_BYTES.max(total_bytes / 20).max(unaccounted_bytes)).then_some(id)
    }

    /// Stores a new sample and plans the limits from it.
    pub(crate) fn record(&self, clusters: Vec<Arc<ClusterMemory>>, total_bytes: u64, resident_bytes: u64) {
        let sizes: Vec<u64> = clusters.iter().map(|cluster| cluster.account.physical_bytes()).collect();
        let accounted_bytes = sizes.iter().sum();
        let plan = plan(total_bytes, resident_bytes, sizes);
        let sample =
            MemorySample { clusters, total_bytes, resident_bytes, accounted_bytes, plan, last_scan: None };
        // The previous sample may be the last owner of a key space, which is freed outside the lock.
        let previous = std::mem::replace(&mut *self.sample.lock(), sample);
        drop(previous);
    }

    /// Returns the memory that is still charged to removed clusters.
    pub(crate) fn leftover_bytes(&self) -> u64 {
        let mut removed = self.removed.lock();
        removed.retain(|account| account.allocated_bytes() >= MIN_LEFTOVER_BYTES);
        removed.iter().map(MemoryAccount::allocated_bytes).sum()
    }

    /// Adds the latest sample to `metrics`.
    pub(crate) fn collect(&self, metrics: &mut MetricSet) {
        let sample = self.sample.lock();
        let is_shed = |cluster: &&Arc<ClusterMemory>| {
            cluster.account.limit_bytes() < cluster.budget_bytes.load(Relaxed)
                && cluster.account.is_under_pressure()
        };
        let shed_clusters = sample.clusters.iter().filter(is_shed).count() as u64;

        for (suffix, help, value) in [
            ("resident_bytes", "Resident memory of the cell's process, without files", sample.resident_bytes),
            ("accounted_bytes", "Memory that is charged to open clusters", sample.accounted_bytes),
            (
                "shed_clusters",
                "Clusters that the cell's lack of memory keeps below their budget",
                shed_clusters,
            ),
            (
                "refusing_wakes",
                "1 while a lack of memory prevents wakes",
                u64::from(sample.plan.refuses_wakes),
            ),
        ] {
            metrics.gauge(&format!("roadstead_cell_memory_{suffix}"), help, value);
        }

        let sizes = sample.clusters.iter().map(|cluster| (cluster.id, cluster.account.allocated_bytes()));
        let help = "Memory of the ten open clusters that use most";
        metrics.labeled_gauge(
            "roadstead_cell_top_cluster_memory_bytes",
            help,
            "cluster",
            counters::top(sizes),
        );
    }
}

impl ShareProvider for MemoryMonitor {
    fn share(&self, tenant: ClusterId) -> TenantShare {
        MemoryMonitor::share(self, tenant)
    }
}

impl std::fmt::Debug for MemoryMonitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryMonitor").finish_non_exhaustive()
    }
}

fn budget_bytes(space: &KeySpace, default_bytes: u64, dedicated_total_bytes: Option<u64>) -> u64 {
    if let Some(bytes) = space.memory_budget_bytes().or(dedicated_total_bytes.map(|total| total / 4 * 3)) {
        return bytes;
    }
    // An operator who has raised the storage quota expects the cluster to be able to fill it.
    match space.quota().bytes {
        raised if raised > space.limits().quota_bytes => {
            default_bytes.max(raised.saturating_mul(BUDGET_PER_QUOTA_BYTE))
        }
        _ => default_bytes,
    }
}

fn percent(bytes: u64, percent: u64) -> u64 {
    bytes / 100 * percent
}

/// Returns the highest common limit at which clusters that now use `sizes` fit into the cell.
///
/// This is water filling: clusters below the limit keep what they use, and the others share the rest equally. If
/// all fit, the limit lets the largest one grow into the free memory. Resident memory that is in no account is
/// subtracted first, so errors in the accounting cannot hide from the plan.
fn plan(total_bytes: u64, resident_bytes: u64, mut sizes: Vec<u64>) -> MemoryPlan {
    let unaccounted_bytes = resident_bytes.saturating_sub(sizes.iter().sum());
    let mut remaining_bytes = percent(total_bytes, TARGET_PERCENT).saturating_sub(unaccounted_bytes);
    let mut level = remaining_bytes;
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        level = remaining_bytes / (sizes.len() - index) as u64;
        if *size >= level {
            break;
        }
        remaining_bytes -= size;
    }
    MemoryPlan {
        max_limit_bytes: level.max(SMALL_CLUSTER_BYTES),
        refuses_wakes: resident_bytes > percent(total_bytes, CRITICAL_PERCENT),
    }
}

/// Evicts a cluster's caches and then its history, until it is no longer under pressure. History of up to a
/// sixteenth of the limit stays, because clients that lose it list again, which costs more.
pub(crate) fn evict(cluster: &ClusterMemory, plane: &ControlPlane, now_ms: i64) {
    let ClusterMemory { account, space, caches_evicted_at, .. } = cluster;
    if caches_evicted_at.lock().is_none_or(|evicted_at| evicted_at.elapsed() >= CACHE_EVICTION_INTERVAL) {
        *caches_evicted_at.lock() = Some(Instant::now());
        plane.evict_caches();
    }
    for age_ms in HISTORY_AGES_MS {
        if account.is_under_pressure() && space.history_bytes() > account.limit_bytes() / 16 {
            space.evict_history(now_ms - age_ms);
        }
    }
}

/// Runs the control loop `name` until it returns. While the cluster is far over its limit, the loop is dropped with
/// all its state, reported in an Event, and started again after a backoff.
pub(crate) async fn run_within_limit<F: Future<Output = ()>>(
    cluster: Arc<ClusterMemory>,
    plane: Arc<ControlPlane>,
    name: &'static str,
    run: impl Fn() -> F,
) {
    let mut delays = RESTART_BACKOFF.delays();
    loop {
        let started = Instant::now();
        let control_loop = Box::pin(run());
        tokio::select! {
            () = control_loop => return,
            () = cluster.over_limit.notified() => {}
        }
        if started.elapsed() > RESTART_BACKOFF.max {
            delays.reset();
        }
        let delay = delays.next_delay();
        tracing::warn!(cluster = %cluster.id, name, ?delay, "stopped a control loop: the cluster is over its memory limit");
        let message = format!(
            "Stopped the {name} for {} s, because the cluster exceeded its memory limit of {} MiB. Delete or shrink \
             objects, or ask the operator to raise the memory budget.",
            delay.as_secs(),
            cluster.account.limit_bytes() >> 20
        );
        record_event(&plane, name, &message).await;
        tokio::time::sleep(delay).await;
    }
}

async fn record_event(plane: &Arc<ControlPlane>, name: &str, message: &str) {
    let now = rfc3339(plane.registry().clock().now());
    let event = json!({
        "metadata": {"generateName": format!("{name}-"), "namespace": "default"},
        "involvedObject": {"apiVersion": "v1", "kind": "Namespace", "name": "kube-system"},
        "type": "Warning", "reason": "MemoryBudgetExceeded", "message": message,
        "source": {"component": "apiserver"}, "firstTimestamp": now, "lastTimestamp": now, "count": 1,
    });
    let mut user = UserInfo::component("system:apiserver");
    user.groups.push(UserInfo::MASTERS.to_owned());
    let api = plane.client(user, plane.registry().leader_term());
    let options = CreateOptions { namespace: Some("default".to_owned()), subresource: None };
    let created =
        api.create(&Gvr::core("events"), Document::from_value(event).unwrap_or_default(), options).await;
    if let Err(error) = created {
        tracing::debug!(cluster = %plane.tenant(), error = %base_error::chain(&error), "failed to write event");
    }
}
