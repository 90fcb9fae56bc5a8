//! Queues the audit events of this cell's replicas, and appends them to the clusters' logs in the backup store.
//!
//! A request only adds a line to a bounded [`AuditQueue`]. One timer for the whole cell (`run`) flushes the queues.
//! A queue outlives its open cluster, so hibernation loses nothing. `queries` reads the logs for the manager.
//!
//! Not here: the events (`tenant-apiserver`), the hash chain (`store-backup`) and tenants' sinks (the manager).

pub(crate) mod attribution;
pub mod queries;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base_admin::MetricSet;
use base_ids::{CellId, ClusterId};
use base_net::limiter::KeyedLimiter;
use base_net::tasks::TaskGroup;
use fleet_model::audit_policy::{
    AuditLevel, AuditPolicy, AuditSettings, AuditStage, AuditedRequest, AuditedResource, DEFAULT_AUDIT_POLICY,
};
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use store_backup::{AuditBatch, AuditKeyCache, BackupError, BackupStore};
use tenant_apiserver::{AuditBackend, AuditScope, RequestInfo};
use tenant_client::UserInfo;
use tokio::time::{Instant, timeout};

use crate::{BackupService, MAX_FLUSH_ATTEMPTS, POLL_INTERVAL, RestoreError};

/// Time that an event waits so that later ones can share its flush. A crash loses the events of this time.
const FLUSH_DELAY: Duration = Duration::from_secs(2);
/// Queued bytes that trigger an immediate flush, and the most that one append takes.
const FLUSH_THRESHOLD_BYTES: usize = 512 << 10;
const MAX_BATCH_BYTES: usize = 2 << 20;
/// Size of a full queue: over a second of the highest write rate, or about 15,000 events during an outage.
const MAX_QUEUE_BYTES: usize = 8 << 20;
/// While all queues together exceed the first size, each is full at the second.
const MAX_CELL_QUEUE_BYTES: usize = 256 << 20;
const MIN_QUEUE_BYTES: usize = 64 << 10;
/// Events of unauthenticated clients per window. Without a limit, anyone could displace a cluster's real events.
const MAX_ANONYMOUS_BYTES: usize = 8 << 10;
const ANONYMOUS_WINDOW: Duration = Duration::from_secs(60);
/// Time that a closing replica, a stopping cell or a search waits for a flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which the empty queue of a closed cluster is kept, so that the manager sees its last version.
const QUEUE_RETENTION: Duration = Duration::from_secs(600);
/// Threads for appends and for reads. They are separate from those of backups, which are more urgent.
const MAX_CONCURRENT_APPENDS: usize = 16;
const MAX_CONCURRENT_READS: usize = 8;

/// Holds the cell's epoch between a clean stop and the next start.
const EPOCH_FILE: &str = "audit-epoch";

static DEFAULT_POLICY: LazyLock<Arc<AuditPolicy>> =
    LazyLock::new(|| Arc::new(AuditPolicy::parse(DEFAULT_AUDIT_POLICY).unwrap_or_default()));

/// The audit state of a cell.
pub struct AuditService {
    queues: Mutex<HashMap<ClusterId, Arc<AuditQueue>>>,
    totals: Arc<AuditTotals>,
    appends: KeyedLimiter<Option<ClusterId>>,
    reads: KeyedLimiter<Option<ClusterId>>,
    writer: u64,
    /// Changes after every stop that may have lost events. The next append to each log then records a gap.
    epoch: u64,
    epoch_file: PathBuf,
}

#[derive(Default)]
struct AuditTotals {
    events: AtomicU64,
    dropped: AtomicU64,
    is_memory_short: AtomicBool,
}

/// The policy and the unstored events of one replica.
pub struct AuditQueue {
    /// The parsed policy, and the text of the setting.
    policy: RwLock<(Arc<AuditPolicy>, Option<String>)>,
    /// The plan's limit on the cluster's backup, of which the log may take a part.
    max_backup_bytes: AtomicU64,
    state: Mutex<QueueState>,
    flush_lock: tokio::sync::Mutex<()>,
    key: Arc<AuditKeyCache>,
    totals: Arc<AuditTotals>,
}

#[derive(Default)]
struct QueueState {
    /// Events stay here until they are stored, so a failed or canceled flush loses none.
    lines: String,
    dropped: u64,
    pending_since: Option<Instant>,
    flushed_at: Option<Instant>,
    /// A random number that changes with every append.
    version: u64,
    anonymous_window: Option<(Instant, usize)>,
    is_busy: bool,
    is_failing: bool,
}

impl QueueState {
    fn is_empty(&self) -> bool {
        self.lines.is_empty() && self.dropped == 0
    }

    /// Adds an event. Returns false if the queue is full.
    fn push(&mut self, event: &str, is_authenticated: bool, max_bytes: usize, now: Instant) -> bool {
        if !is_authenticated {
            let window = self.anonymous_window.filter(|(start, _)| now < *start + ANONYMOUS_WINDOW);
            let (start, bytes) = window.unwrap_or((now, 0));
            if bytes + event.len() > MAX_ANONYMOUS_BYTES {
                return true;
            }
            self.anonymous_window = Some((start, bytes + event.len()));
        }
        self.pending_since.get_or_insert(now);
        if self.lines.len() >= max_bytes {
            self.dropped += 1;
            return false;
        }
        self.lines.extend([event, "\n"]);
        true
    }
}

impl AuditQueue {
    pub fn configure(&self, settings: &AuditSettings, max_backup_bytes: u64) {
        self.max_backup_bytes.store(max_backup_bytes, Relaxed);
        if self.policy.read().1 != settings.policy {
            // The manager has validated the text. One from a newer release must not turn auditing off.
            let parsed = settings.policy.as_deref().and_then(|text| AuditPolicy::parse(text).ok());
            *self.policy.write() =
                (parsed.map_or_else(|| DEFAULT_POLICY.clone(), Arc::new), settings.policy.clone());
        }
    }
}

impl AuditBackend for AuditQueue {
    fn scope(&self, user: &UserInfo, info: &RequestInfo) -> Option<AuditScope> {
        use AuditStage::{Panic, RequestReceived, ResponseComplete, ResponseStarted};
        let resource = info.resource.as_ref().map(|target| AuditedResource {
            group: &target.group,
            resource: &target.resource,
            subresource: &target.subresource,
            namespace: &target.namespace,
            name: &target.name,
        });
        let request = AuditedRequest {
            user: &user.name,
            groups: &user.groups,
            verb: &info.verb,
            path: &info.path,
            resource,
        };
        let policy = self.policy.read();
        let rule = policy.0.rule_for(&request)?;
        Some(AuditScope {
            request_object: rule.level >= AuditLevel::Request,
            response_object: rule.level == AuditLevel::RequestResponse,
            omit_managed_fields: rule.omit_managed_fields == Some(true),
            omitted_stages: [RequestReceived, ResponseStarted, ResponseComplete, Panic]
                .map(|stage| rule.omit_stages.contains(&stage)),
        })
    }

    fn write(&self, event: &str, is_authenticated: bool) {
        let max_bytes =
            if self.totals.is_memory_short.load(Relaxed) { MIN_QUEUE_BYTES } else { MAX_QUEUE_BYTES };
        self.totals.events.fetch_add(1, Relaxed);
        if !self.state.lock().push(event, is_authenticated, max_bytes, Instant::now()) {
            self.totals.dropped.fetch_add(1, Relaxed);
        }
    }
}

impl AuditService {
    pub(crate) fn new(data_dir: &Path, cell: CellId) -> AuditService {
        let epoch_file = data_dir.join(EPOCH_FILE);
        let saved = std::fs::read_to_string(&epoch_file).ok().and_then(|text| text.parse().ok());
        AuditService {
            queues: Mutex::default(),
            totals: Arc::default(),
            appends: KeyedLimiter::new(1).with_total(MAX_CONCURRENT_APPENDS),
            reads: KeyedLimiter::new(2).with_total(MAX_CONCURRENT_READS),
            writer: cell.as_uuid().as_u64_pair().1,
            epoch: saved.filter(|_| std::fs::remove_file(&epoch_file).is_ok()).unwrap_or_else(rand::random),
            epoch_file,
        }
    }

    /// Returns the cluster's queue, which is created with the default policy if there is none.
    pub fn queue(&self, id: ClusterId) -> Arc<AuditQueue> {
        let new_queue = || {
            Arc::new(AuditQueue {
                policy: RwLock::new((DEFAULT_POLICY.clone(), None)),
                max_backup_bytes: AtomicU64::new(u64::MAX),
                state: Mutex::default(),
                flush_lock: tokio::sync::Mutex::default(),
                key: Arc::default(),
                totals: self.totals.clone(),
            })
        };
        self.queues.lock().entry(id).or_insert_with(new_queue).clone()
    }

    fn existing_queue(&self, id: ClusterId) -> Option<Arc<AuditQueue>> {
        self.queues.lock().get(&id).cloned()
    }

    pub fn add_metrics(&self, metrics: &mut MetricSet) {
        let events = self.totals.events.load(Relaxed);
        let dropped = self.totals.dropped.load(Relaxed);
        metrics.counter(
            "roadstead_cell_audit_dropped_events",
            "Audit events that did not fit into their queue",
            dropped,
        );
        metrics.counter("roadstead_cell_audit_events", "Audit events of all clusters", events);
    }
}

impl BackupService {
    /// Stores the events that are queued now.
    async fn flush_audit(&self, id: ClusterId, queue: &AuditQueue) -> Result<(), RestoreError> {
        let _guard = queue.flush_lock.lock().await;
        let mut remaining_bytes = queue.state.lock().lines.len();
        let mut conflicts = 0;
        loop {
            let (lines, dropped) = {
                let state = queue.state.lock();
                if state.is_empty() {
                    return Ok(());
                }
                let rest = state.lines.as_bytes().get(MAX_BATCH_BYTES..).unwrap_or_default();
                let line_end = rest.iter().position(|byte| *byte == b'\n');
                let length = line_end.map_or(state.lines.len(), |at| MAX_BATCH_BYTES + at + 1);
                (state.lines[..length].to_owned(), state.dropped)
            };

            let length = lines.len();
            let key = queue.key.clone();
            let now_ms = self.clock.now().as_millisecond();
            let writer = self.audit.writer;
            let epoch = self.audit.epoch;
            let max_bytes = queue.max_backup_bytes.load(Relaxed);
            let append = move |store: &BackupStore| {
                store.limited_to(max_bytes).append_audit(
                    id,
                    &key,
                    AuditBatch { lines: &lines, dropped, writer, epoch },
                    now_ms,
                )
            };

            match self.run_blocking(&self.audit.appends, Some(id), append).await {
                // A fleet without backups has no audit logs.
                Ok(()) | Err(RestoreError::Disabled) => {}
                Err(RestoreError::Backup(BackupError::Conflict)) if conflicts < MAX_FLUSH_ATTEMPTS => {
                    conflicts += 1;
                    let delay = POLL_INTERVAL.mul_f64(rand::random::<f64>());
                    tokio::time::sleep(delay).await;
                    continue;
                }
                Err(error) => return Err(error),
            }

            self.next_prune_ms.lock().remove(&id);
            let mut state = queue.state.lock();
            state.lines = state.lines.split_off(length);
            state.dropped -= dropped;
            (state.version, state.flushed_at) = (rand::random(), Some(Instant::now()));

            remaining_bytes = remaining_bytes.saturating_sub(length);
            if remaining_bytes == 0 {
                return Ok(());
            }
        }
    }

    /// Flushes and forgets the queue of a replica that has left this cell.
    pub fn remove_audit_queue(&self, id: ClusterId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(queue) = self.audit.queues.lock().remove(&id) else { return };
            if !matches!(timeout(FLUSH_TIMEOUT, self.flush_audit(id, &queue)).await, Ok(Ok(()))) {
                tracing::info!(tenant = %id, "failed to store the last audit events of a removed replica");
            }
        })
    }

    /// Flushes all queues of a stopping cell, after its clusters have stopped.
    pub fn close_audit(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let queues = self.audit.queues.lock().clone();
            let flushes =
                futures::future::join_all(queues.iter().map(|(id, queue)| self.flush_audit(*id, queue)));
            if timeout(FLUSH_TIMEOUT, flushes).await.is_ok_and(|results| results.iter().all(Result::is_ok)) {
                // Without the file, the next start only records gaps that may not exist.
                let _ = tokio::fs::write(&self.audit.epoch_file, self.audit.epoch.to_string()).await;
            } else {
                tracing::warn!("failed to store the last audit events before stopping");
            }
        })
    }
}

/// Starts the flushes that are due, and drops unused queues. Never returns.
pub(crate) async fn run(backups: Arc<BackupService>, tasks: TaskGroup) {
    let audit = &backups.audit;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        let now = Instant::now();
        let mut total_bytes = 0;
        let mut due = Vec::new();
        audit.queues.lock().retain(|id, queue| {
            let mut state = queue.state.lock();
            total_bytes += state.lines.len();
            let is_urgent = !state.is_failing && state.lines.len() >= FLUSH_THRESHOLD_BYTES;
            if !state.is_busy
                && (is_urgent || state.pending_since.is_some_and(|since| now >= since + FLUSH_DELAY))
            {
                (state.is_busy, state.pending_since) = (true, None);
                due.push((*id, queue.clone()));
            }
            Arc::strong_count(queue) > 1
                || !state.is_empty()
                || state.flushed_at.is_some_and(|at| now < at + QUEUE_RETENTION)
        });

        audit.totals.is_memory_short.store(total_bytes > MAX_CELL_QUEUE_BYTES, Relaxed);
        for (id, queue) in due {
            tasks.spawn(flush_due(backups.clone(), id, queue));
        }
    }
}

async fn flush_due(backups: Arc<BackupService>, id: ClusterId, queue: Arc<AuditQueue>) {
    let outcome = backups.flush_audit(id, &queue).await;
    let mut state = queue.state.lock();
    // A conflict is normal until a new cluster has its first backup.
    let failure = outcome.err().filter(|error| !matches!(error, RestoreError::Backup(BackupError::Conflict)));
    if let Some(error) = failure.as_ref().filter(|_| !state.is_failing) {
        tracing::warn!(tenant = %id, error = %base_error::chain(error), "failed to store audit events; retrying");
    }
    (state.is_busy, state.is_failing) = (false, failure.is_some());
    state.pending_since = (!state.is_empty()).then(Instant::now);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_counts_its_losses_and_anonymous_clients_cannot_fill_it() {
        let mut state = QueueState::default();
        let now = Instant::now();
        let event = "x".repeat(MAX_ANONYMOUS_BYTES);
        for (is_authenticated, now, expected) in [
            (false, now, (1, 0)),
            (false, now, (1, 0)),
            (false, now + ANONYMOUS_WINDOW, (2, 0)),
            (true, now, (3, 0)),
            (true, now, (3, 1)),
        ] {
            state.push(&event, is_authenticated, 3 * event.len(), now);
            assert_eq!((state.lines.lines().count(), state.dropped), expected);
        }
    }
}
