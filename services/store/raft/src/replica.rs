//! One group's state in this process, which exists whether or not its Raft instance is open.
//!
//! Raft instances are opened and closed (see `member`), while the key space, the applied position and the
//! newest entries stay here. Every committed entry goes through [`LocalReplica::apply`], which applies it
//! exactly once, regardless of which instance delivers it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base_fair_cpu::TenantShare;
use base_ids::{CellId, ClusterId};
use parking_lot::{Mutex, MutexGuard};
use store_log::{GroupId, LogPosition, SpaceShortageGuard, WriteAheadLog};
use store_mvcc::{ApplyError, ApplyResult, KeySpace, KeySpaceLimits, Term};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::checkpoint::{self, Checkpoint, CheckpointMode, CheckpointStore, SavedCheckpoint};
use crate::codec;
use crate::digests::{DigestSample, DigestSamples};
use crate::encryption::{self, ReplicaCipher};
use crate::types::{ApplyResponse, Entry, Payload, ReplicaId, StoredMembership, Vote, log_id, position};
use crate::{HostError, ReadRule, metadata};

/// Number of entries read per batch during replay. It only bounds memory.
const REPLAY_BATCH_ENTRIES: u64 = 16;
/// A checkpoint is due after commands of an eighth of the live data size, clamped between this and the next
/// constant. Every checkpoint lists all keys, so large groups take fewer. The upper bound keeps its output
/// within the log's reserve.
const MIN_CHECKPOINT_BYTES: u64 = 4 << 20;
const MAX_CHECKPOINT_BYTES: u64 = 12 << 20;
/// A checkpoint is also due after this many entries of any size, or one entry per four keys if that is more.
const CHECKPOINT_ENTRIES: u64 = 10_000;
const KEYS_PER_ENTRY: u64 = 4;
/// The lower entry threshold that applies once the first entry since the checkpoint is old. Each entry takes
/// 32 bytes in the log's index, so 10,000 Lease renewals would nearly double the memory of a quiet cluster.
const CHECKPOINT_ENTRIES_WHEN_OLD: u64 = 1_000;
const OLD_ENTRY_AGE: Duration = Duration::from_secs(300);
/// Delay before retrying a failed checkpoint.
const CHECKPOINT_RETRY: Duration = Duration::from_secs(10);
/// Minimum interval between checkpoints that hash all entries again. A large group writes one after every few megabytes.
const REHASH_INTERVAL: Duration = Duration::from_secs(600);

pub(crate) struct LocalReplica {
    pub(crate) tenant: ClusterId,
    pub(crate) group: GroupId,
    pub(crate) id: ReplicaId,
    pub(crate) space: Arc<KeySpace>,
    pub(crate) log: WriteAheadLog,
    pub(crate) checkpoints: CheckpointStore,
    /// `None` on a host without encryption.
    pub(crate) cipher: Option<Arc<ReplicaCipher>>,
    /// `None` on a host that does not charge its tenants.
    pub(crate) share: Option<TenantShare>,
    /// See [`crate::HostConfig::broken_read_rule`].
    pub(crate) broken_read_rule: Option<ReadRule>,
    /// The newest term in which this replica has voted or followed a leader, or is about to.
    published_term: AtomicU64,
    /// Locked while the key space changes, and by code that needs it to match `progress`. That can take seconds.
    applying: Mutex<()>,
    /// Never locked during work on the disk or the key space, because tasks that serve all clusters read it.
    progress: Mutex<ApplyProgress>,
    /// Entries that are appended but not yet applied, so that applying does not read the disk. The in-flight
    /// limit bounds their size.
    recent: Mutex<VecDeque<Entry>>,
    /// The index of the newest applied entry plus one, for tasks that wait for an entry.
    next_to_apply: watch::Sender<u64>,
    /// The results of the newest entries, recorded while a caller waits for a command forwarded to the
    /// leader.
    results: Mutex<RecentResults>,
    /// Locked while a checkpoint is written, because each tenant has one temporary file. True once this
    /// replica is closed and may no longer modify its files.
    retired: Mutex<bool>,
    /// Held while the data key is rotated.
    pub(crate) rotating: tokio::sync::Mutex<()>,
}

#[derive(Clone, Default)]
struct ApplyProgress {
    applied: Option<LogPosition>,
    digests: DigestSamples,
    rehashed_at: Option<Instant>,
    /// See [`LocalReplica::expose_commit`].
    exposed_commit: Option<LogPosition>,
    membership: StoredMembership,
    /// Incremented each time Raft is opened. A task left over from an earlier instance has an old value and
    /// cannot apply entries.
    generation: u64,
    checkpoint: Option<SavedCheckpoint>,
    entries_since_checkpoint: u64,
    /// The time at which the first entry since the checkpoint was applied.
    first_unsaved_at: Option<Instant>,
    bytes_since_checkpoint: u64,
    checkpointing: bool,
    /// The earliest time to retry after a failed checkpoint.
    retry_checkpoint_at: Option<Instant>,
    /// Held from a checkpoint that failed for lack of space until one succeeds.
    shortage: Option<SpaceShortageGuard>,
}

/// Maximum results retained for waiting callers. A follower that is further behind reports an unknown result
/// to its clients.
const MAX_RETAINED_RESULTS: usize = 8192;

#[derive(Default)]
struct RecentResults {
    waiter_count: usize,
    retained: VecDeque<(LogPosition, ApplyResult)>,
}

/// Keeps apply results from being discarded. See [`LocalReplica::retain_results`].
pub(crate) struct ResultWaiter<'a>(&'a LocalReplica);

impl Drop for ResultWaiter<'_> {
    fn drop(&mut self) {
        let mut results = self.0.results.lock();
        results.waiter_count -= 1;
        if results.waiter_count == 0 {
            results.retained = VecDeque::new();
        }
    }
}

impl ResultWaiter<'_> {
    /// Waits until the command at `target` is applied here and returns its result. Returns `None` if the
    /// result is unknown because a snapshot skipped the entry.
    pub(crate) async fn wait_for_result(&self, target: LogPosition) -> Option<ApplyResult> {
        self.0.wait_applied(target.index).await;
        let results = self.0.results.lock();
        results
            .retained
            .iter()
            .rev()
            .find(|(position, _)| *position == target)
            .map(|(_, result)| result.clone())
    }
}

impl LocalReplica {
    /// Creates a replica with no applied entries.
    pub(crate) fn empty(
        tenant: ClusterId,
        id: ReplicaId,
        limits: KeySpaceLimits,
        log: WriteAheadLog,
        checkpoints: CheckpointStore,
        cipher: Option<ReplicaCipher>,
    ) -> LocalReplica {
        LocalReplica {
            tenant,
            group: group_of(tenant),
            id,
            space: Arc::new(KeySpace::new(limits)),
            log,
            checkpoints,
            cipher: cipher.map(Arc::new),
            share: None,
            broken_read_rule: None,
            published_term: AtomicU64::new(0),
            applying: Mutex::default(),
            progress: Mutex::default(),
            recent: Mutex::default(),
            next_to_apply: watch::Sender::new(0),
            results: Mutex::default(),
            retired: Mutex::default(),
            rotating: tokio::sync::Mutex::default(),
        }
    }

    /// Charges the key space and all further work on it to `share`.
    pub(crate) fn charge_to(&mut self, share: Option<TenantShare>) {
        if let Some(share) = &share {
            self.space.set_memory(share.memory().clone());
        }
        self.share = share;
    }

    /// Loads the checkpoint and log of a group that exists on this host. Its key space is charged to `share`.
    /// Blocks.
    pub(crate) fn load(
        tenant: ClusterId,
        limits: KeySpaceLimits,
        log: WriteAheadLog,
        checkpoints: CheckpointStore,
        share: Option<TenantShare>,
    ) -> Result<LocalReplica, HostError> {
        let group = group_of(tenant);
        // Check for damage first: a damaged group may have lost its identity, and must not be reported as
        // unknown.
        log.state(group)?;

        let id = match log.metadata(group, metadata::IDENTITY) {
            Some(bytes) => metadata::decode_identity(&bytes).map_err(|error| HostError::Consensus {
                tenant,
                reason: format!("its identity is unreadable: {error}"),
            })?,
            None => return Err(HostError::Unknown(tenant)),
        };

        let cipher = checkpoints.open_cipher(tenant, &log)?;
        let mut replica = LocalReplica::empty(tenant, id, limits, log, checkpoints, cipher);

        let account = share.as_ref().map(TenantShare::memory);
        let restored = replica.checkpoints.restore(tenant, replica.cipher.as_deref(), limits, account)?;
        if let Some((saved, space)) = restored {
            replica.space = Arc::new(space);
            let progress = replica.progress.get_mut();
            if saved.bytes > checkpoint::MAX_SINGLE_FILE_BYTES && !replica.checkpoints.is_incremental(tenant)
            {
                // The next checkpoint must rewrite all of this, so schedule it early, while there is disk
                // space.
                progress.bytes_since_checkpoint = saved.bytes;
            }
            progress.applied = Some(saved.applied);
            progress.membership = saved.membership.clone();
            replica.next_to_apply.send_replace(saved.applied.index + 1);
            progress.checkpoint = Some(saved);
        }

        replica.charge_to(share);
        replica.replay()?;
        Ok(replica)
    }

    /// Applies the log entries after the checkpoint that are known to be committed.
    fn replay(&self) -> Result<(), HostError> {
        let state = self.log.state(self.group)?.unwrap_or_default();
        let mut next_index = self.applied().map_or(0, |position| position.index + 1);
        if let Some(purged) = state.purged
            && next_index <= purged.index
        {
            return Err(HostError::Entry {
                tenant: self.tenant,
                index: next_index,
                reason: format!(
                    "the log is purged up to {}, and no checkpoint covers those entries",
                    purged.index
                ),
            });
        }

        let end = state.next_index();
        // Without other members, every durable entry is committed. The membership may change during replay,
        // so check again after each membership entry.
        while next_index < end {
            let committed = if self.is_sole_voter() {
                end
            } else {
                // The first entry, the initial membership, is always committed.
                let committed_end = self.saved_committed()?.map_or(0, |position| position.index + 1);
                committed_end.max(1).min(end)
            };
            let batch_end = committed.min(next_index + REPLAY_BATCH_ENTRIES);
            if batch_end <= next_index {
                break;
            }

            for record in self.log.read(self.group, next_index..batch_end)? {
                let index = record.position.index;
                let entry = codec::decode_record(self.cipher.as_deref(), record).map_err(|error| {
                    HostError::Entry { tenant: self.tenant, index, reason: error.to_string() }
                })?;
                self.apply_locked(&self.applying.lock(), &entry);
                next_index = index + 1;
                if matches!(entry.payload, Payload::Membership(_)) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Starts a new generation, for a new Raft instance. Earlier generations can no longer apply entries.
    pub(crate) fn next_generation(&self) -> u64 {
        let _applying = self.applying.lock();
        let mut progress = self.progress.lock();
        progress.generation += 1;
        // Entries that the previous instance appended but did not apply are on disk.
        self.recent.lock().clear();
        progress.generation
    }

    /// Applies one committed entry on behalf of `generation`.
    ///
    /// It never waits for the tenant's turn, because reads and elections wait for it. The charge slows down the
    /// tenant's next requests instead.
    pub(crate) fn apply(&self, generation: u64, entry: &Entry) -> io::Result<ApplyResponse> {
        match &self.share {
            Some(share) => share.charge(|| self.apply_once(generation, entry)),
            None => self.apply_once(generation, entry),
        }
    }

    fn apply_once(&self, generation: u64, entry: &Entry) -> io::Result<ApplyResponse> {
        let applying = self.lock_for_generation(generation)?;
        let entry_position = position(&entry.log_id);
        if self.applied().is_some_and(|applied| entry_position.index <= applied.index) {
            return Ok(ApplyResponse(None));
        }
        let reply = self.apply_locked(&applying, entry);
        drop(applying);

        let mut recent = self.recent.lock();
        while recent.front().is_some_and(|first| first.log_id.index() <= entry_position.index) {
            recent.pop_front();
        }
        if recent.is_empty() {
            recent.shrink_to(64);
        }
        Ok(reply)
    }

    /// Locks `applying`. Fails if `generation` may no longer change the key space.
    fn lock_for_generation(&self, generation: u64) -> io::Result<MutexGuard<'_, ()>> {
        let applying = self.applying.try_lock().unwrap_or_else(|| {
            crate::runtime::release_woken_tasks();
            self.applying.lock()
        });
        if self.generation() != generation {
            return Err(io::Error::other("this Raft instance has been closed"));
        }
        Ok(applying)
    }

    /// Applies one of the initial entries of a new group.
    pub(crate) fn apply_initial_entry(
        &self,
        entry_position: LogPosition,
        payload: Payload,
    ) -> Result<(), ApplyError> {
        let entry = Entry { log_id: log_id(entry_position), payload };
        match self.apply_locked(&self.applying.lock(), &entry).0 {
            Some(Err(rejected)) => Err(rejected),
            _ => Ok(()),
        }
    }

    fn apply_locked(&self, _applying: &MutexGuard<'_, ()>, entry: &Entry) -> ApplyResponse {
        let entry_position = position(&entry.log_id);
        self.expose_commit(entry_position);
        let reply = match &entry.payload {
            Payload::Blank | Payload::Membership(_) => None,
            Payload::Normal(proposal) => {
                Some(self.space.apply(Term(entry_position.term), proposal.command()))
            }
        };

        let digest = self.space.digest();
        let mut progress = self.progress.lock();
        progress.digests.record(DigestSample { position: entry_position, digest });
        if let Payload::Membership(membership) = &entry.payload {
            progress.membership = StoredMembership::new(Some(log_id(entry_position)), membership.clone());
        }
        progress.applied = Some(entry_position);
        progress.entries_since_checkpoint += 1;
        progress.first_unsaved_at.get_or_insert_with(Instant::now);
        if let Payload::Normal(proposal) = &entry.payload {
            progress.bytes_since_checkpoint +=
                proposal.command().ops.iter().map(|op| op.size_bytes() as u64).sum::<u64>();
        }
        drop(progress);

        if let Some(result) = &reply {
            let mut results = self.results.lock();
            if results.waiter_count > 0 {
                if results.retained.len() == MAX_RETAINED_RESULTS {
                    results.retained.pop_front();
                }
                results.retained.push_back((entry_position, result.clone()));
            }
        }

        self.next_to_apply.send_replace(entry_position.index + 1);
        ApplyResponse(reply)
    }

    /// Starts retaining apply results. Call it before forwarding a command to the leader.
    pub(crate) fn retain_results(&self) -> ResultWaiter<'_> {
        self.results.lock().waiter_count += 1;
        ResultWaiter(self)
    }

    /// Returns a channel that changes with every applied entry.
    pub(crate) fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.next_to_apply.subscribe()
    }

    /// Waits until the entry at `index` is applied.
    pub(crate) async fn wait_applied(&self, index: u64) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.next_to_apply.subscribe().wait_for(|reached| *reached > index).await;
    }

    /// Returns the cell of `replica` according to the applied membership.
    pub(crate) fn cell_of(&self, replica: ReplicaId) -> Option<CellId> {
        self.progress.lock().membership.membership().get_node(&replica).map(|location| location.cell)
    }

    /// Returns the other voters and their cells.
    pub(crate) fn other_voters(&self) -> Vec<(ReplicaId, CellId)> {
        let progress = self.progress.lock();
        let membership = progress.membership.membership();
        let voters = membership.voter_ids().filter(|voter| *voter != self.id);
        voters.filter_map(|voter| Some((voter, membership.get_node(&voter)?.cell))).collect()
    }

    pub(crate) fn generation(&self) -> u64 {
        self.progress.lock().generation
    }

    pub(crate) fn applied(&self) -> Option<LogPosition> {
        self.progress.lock().applied
    }

    /// Returns the digests of recent states. It does not wait for an entry that is being applied.
    pub(crate) fn digest_samples(&self) -> DigestSamples {
        // Loading a checkpoint and recomputing the digest record no sample.
        if let Some(_applying) = self.applying.try_lock()
            && let Some(position) = self.applied()
        {
            let digest = self.space.digest();
            self.progress.lock().digests.record(DigestSample { position, digest });
        }
        self.progress.lock().digests.clone()
    }

    /// Returns true if no log can have both the entry at `other` and the entries that are applied here. Reads no file.
    pub(crate) fn contradicts(&self, other: LogPosition) -> bool {
        let Some(applied) = self.applied() else { return false };
        match other.index.cmp(&applied.index) {
            std::cmp::Ordering::Greater => other.term < applied.term,
            std::cmp::Ordering::Equal => other.term != applied.term,
            std::cmp::Ordering::Less => {
                other.term > applied.term
                    || self.applied_term_at(other.index).is_some_and(|term| term != other.term)
            }
        }
    }

    /// Returns the term of the entry at `index`, if it is applied and still in the log.
    pub(crate) fn applied_term_at(&self, index: u64) -> Option<u64> {
        let applied = self.applied().filter(|applied| index <= applied.index)?;
        // Just after a snapshot, the log may still have entries that were never committed.
        self.log.term_at(self.group, applied.index).filter(|term| *term == applied.term)?;
        self.log.term_at(self.group, index)
    }

    /// Records that clients may see the committed entry at `commit` from now on. Call it before the entry is applied
    /// here, and before a follower is told to apply it.
    pub(crate) fn expose_commit(&self, commit: LogPosition) {
        let mut progress = self.progress.lock();
        progress.exposed_commit = progress.exposed_commit.max(Some(commit));
    }

    /// Returns the newest position that this replica has let any client see, here or on a follower.
    pub(crate) fn exposed_commit(&self) -> Option<LogPosition> {
        let progress = self.progress.lock();
        progress.applied.max(progress.exposed_commit)
    }

    pub(crate) fn applied_state(&self) -> (Option<LogPosition>, StoredMembership) {
        let progress = self.progress.lock();
        (progress.applied, progress.membership.clone())
    }

    /// Calls `read` with the applied membership.
    pub(crate) fn with_membership<T>(&self, read: impl FnOnce(&StoredMembership) -> T) -> T {
        read(&self.progress.lock().membership)
    }

    /// Returns true if this replica is the only member. A learner counts as a member: the next entry may
    /// promote it, and is not committed just by being durable here.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.with_membership(|stored| stored.membership().nodes().map(|(id, _)| *id).eq([self.id]))
    }

    pub(crate) fn vote(&self) -> io::Result<Option<Vote>> {
        let Some(bytes) = self.log.metadata(self.group, metadata::VOTE) else { return Ok(None) };
        codec::decode_vote(&bytes).map(Some).map_err(io::Error::other)
    }

    /// Makes `term` visible to leaders that confirm a read. Call it before the vote is stored or sent.
    pub(crate) fn publish_term(&self, term: u64) {
        self.published_term.fetch_max(term, Ordering::SeqCst);
    }

    pub(crate) fn published_term(&self) -> u64 {
        self.published_term.load(Ordering::SeqCst)
    }

    pub(crate) fn breaks(&self, rule: ReadRule) -> bool {
        self.broken_read_rule == Some(rule)
    }

    /// Returns the committed position that was stored before the last restart.
    pub(crate) fn saved_committed(&self) -> Result<Option<LogPosition>, HostError> {
        let Some(bytes) = self.log.metadata(self.group, metadata::COMMITTED) else { return Ok(None) };
        codec::read_position(&mut store_mvcc::WireReader::new(&bytes)).map_err(|error| HostError::Consensus {
            tenant: self.tenant,
            reason: format!("the committed position is unreadable: {error}"),
        })
    }

    /// Returns the maximum size of an encoded command in bytes.
    pub(crate) fn max_command_bytes(&self) -> usize {
        self.log.max_record_bytes() - encryption::OVERHEAD - 1
    }

    pub(crate) fn cache_recent(&self, entries: &[Entry]) {
        let mut recent = self.recent.lock();
        // A snapshot left a gap. Clear the cache, because entries are looked up by their offset from the
        // first.
        if recent
            .back()
            .zip(entries.first())
            .is_some_and(|(last, next)| last.log_id.index() + 1 != next.log_id.index())
        {
            recent.clear();
        }
        recent.extend(entries.iter().cloned());
    }

    pub(crate) fn truncate_recent(&self, index: u64) {
        self.recent.lock().retain(|entry| entry.log_id.index() < index);
    }

    /// Returns the entries with indexes in `from..to` if all of them are cached in memory.
    pub(crate) fn cached_entries(&self, from: u64, to: u64) -> Option<Vec<Entry>> {
        let recent = self.recent.lock();
        let first = recent.front()?.log_id.index();
        let skip = usize::try_from(from.checked_sub(first)?).ok()?;
        let count = usize::try_from(to.checked_sub(from)?).ok()?;
        (skip + count <= recent.len()).then(|| recent.iter().skip(skip).take(count).cloned().collect())
    }

    /// Returns true if enough was written since the last checkpoint. It returns true only once until
    /// [`LocalReplica::save`] has been attempted. Always false on a full disk, where the host schedules
    /// checkpoints (`host::maintenance`).
    pub(crate) fn checkpoint_is_due(&self) -> bool {
        let usage = self.space.usage();
        let mut progress = self.progress.lock();
        let byte_threshold = (usage.bytes / 8).clamp(MIN_CHECKPOINT_BYTES, MAX_CHECKPOINT_BYTES);
        let is_old = progress.first_unsaved_at.is_some_and(|instant| instant.elapsed() >= OLD_ENTRY_AGE);
        let min_entries = if is_old { CHECKPOINT_ENTRIES_WHEN_OLD } else { CHECKPOINT_ENTRIES };
        let entry_threshold = min_entries.max(usage.keys / KEYS_PER_ENTRY);
        let due = (progress.bytes_since_checkpoint >= byte_threshold
            || progress.entries_since_checkpoint >= entry_threshold)
            && self.log.is_accepting();
        if !due
            || progress.checkpointing
            || progress.retry_checkpoint_at.is_some_and(|instant| Instant::now() < instant)
        {
            return false;
        }
        progress.checkpointing = true;
        true
    }

    /// Returns true if the last checkpoint failed for lack of space. The log rejects writes until one
    /// succeeds.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.progress.lock().shortage.is_some()
    }

    /// Returns an approximate upper bound on the bytes that the next checkpoint must write.
    pub(crate) fn unsaved_bytes(&self) -> u64 {
        self.progress.lock().bytes_since_checkpoint
    }

    pub(crate) fn saved_checkpoint(&self) -> Option<SavedCheckpoint> {
        self.progress.lock().checkpoint.clone()
    }

    /// Writes the current state into a checkpoint, which is durable on return. Blocks.
    pub(crate) fn save(&self) -> io::Result<()> {
        self.save_as(CheckpointMode::Incremental)
    }

    /// Reads the checkpoint from disk. If it is unreadable, rewrites it from memory first. Blocks.
    pub(crate) fn read_checkpoint(&self) -> io::Result<Checkpoint> {
        let read = || {
            let loaded =
                self.with_files_locked(|| self.checkpoints.load(self.tenant, self.cipher.as_deref()));
            loaded.map_err(io::Error::other)?.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
        };
        read().or_else(|error| {
            self.save_as(CheckpointMode::Rewrite)?;
            tracing::warn!(
                cluster = %self.tenant,
                error = %base_error::chain(&error),
                "failed to read the checkpoint; rewrote it from memory"
            );
            read()
        })
    }

    /// Runs `work` with exclusive access to the replica's files. Fails if the replica is closed. Blocks.
    pub(crate) fn with_files_locked<T>(
        &self,
        work: impl FnOnce() -> Result<T, HostError>,
    ) -> Result<T, HostError> {
        let retired = self.retired.lock();
        if *retired { Err(HostError::Closed) } else { work() }
    }

    /// Like [`LocalReplica::save`], reusing the last checkpoint according to `mode`.
    pub(crate) fn save_as(&self, mode: CheckpointMode) -> io::Result<()> {
        let retired = self.retired.lock();
        if *retired {
            return Err(io::Error::other("the replica is closed"));
        }

        if self.progress.lock().rehashed_at.is_none_or(|at| at.elapsed() >= REHASH_INTERVAL) {
            self.space.recompute_digest();
            self.progress.lock().rehashed_at = Some(Instant::now());
        }

        let captured = {
            // Hold the lock so that the image and the position are consistent. Capturing is cheap.
            let _applying = self.applying.lock();
            let image = self.space.image();
            let progress = self.progress.lock();
            (
                progress.applied,
                progress.membership.clone(),
                image,
                progress.entries_since_checkpoint,
                progress.bytes_since_checkpoint,
            )
        };
        let (Some(applied), membership, mut image, entries, bytes) = captured else {
            return Err(io::Error::other("nothing is applied yet"));
        };

        let disk_is_full = matches!(mode, CheckpointMode::Compact { .. });
        if disk_is_full {
            image.drop_history();
        }
        let save = || {
            self.checkpoints.save_image(
                self.cipher.as_deref(),
                self.tenant,
                applied,
                &membership,
                &image,
                mode,
            )
        };
        let saved =
            save().or_else(|error| if disk_is_full { self.log.with_reserve(save) } else { Err(error) });

        let mut progress = self.progress.lock();
        progress.checkpointing = false;
        let image_bytes = match saved {
            Ok(bytes) => bytes,
            Err(error) => {
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
                    progress.shortage = Some(self.log.report_space_shortage());
                }
                progress.retry_checkpoint_at = Some(Instant::now() + CHECKPOINT_RETRY);
                return Err(error);
            }
        };

        progress.retry_checkpoint_at = None;
        progress.shortage = None;
        progress.entries_since_checkpoint = progress.entries_since_checkpoint.saturating_sub(entries);
        progress.first_unsaved_at = None;
        progress.bytes_since_checkpoint = progress.bytes_since_checkpoint.saturating_sub(bytes);
        progress.checkpoint = Some(SavedCheckpoint { applied, membership, bytes: image_bytes });
        Ok(())
    }

    /// Waits for a running checkpoint and prevents later ones. Blocks.
    pub(crate) fn retire(&self) {
        *self.retired.lock() = true;
        self.progress.lock().shortage = None;
    }

    /// Replaces the state with a peer's checkpoint, which is durable on return. Blocks.
    pub(crate) fn install(&self, generation: u64, checkpoint: &Checkpoint) -> io::Result<()> {
        let retired = self.retired.lock();
        if *retired {
            return Err(io::Error::other("the replica is closed"));
        }
        let _applying = self.lock_for_generation(generation)?;

        let save = || self.checkpoints.save(self.cipher.as_deref(), self.tenant, checkpoint);
        save().or_else(
            |error| if self.log.is_accepting() { Err(error) } else { self.log.with_reserve(save) },
        )?;

        self.space.install(&checkpoint.image).map_err(io::Error::other)?;
        let bytes = self.checkpoints.size_on_disk(self.tenant);

        let mut progress = self.progress.lock();
        progress.applied = Some(checkpoint.applied);
        progress.digests = DigestSamples::default();
        progress.membership = checkpoint.membership.clone();
        progress.checkpoint = Some(SavedCheckpoint {
            applied: checkpoint.applied,
            membership: checkpoint.membership.clone(),
            bytes,
        });
        progress.entries_since_checkpoint = 0;
        progress.first_unsaved_at = None;
        // The installed checkpoint is a single file, which the next checkpoint cannot reuse.
        progress.bytes_since_checkpoint = checkpoint.image.len() as u64;
        self.next_to_apply.send_replace(checkpoint.applied.index + 1);
        Ok(())
    }
}

pub(crate) fn group_of(tenant: ClusterId) -> GroupId {
    GroupId(*tenant.as_uuid().as_bytes())
}

pub(crate) fn tenant_of(group: GroupId) -> ClusterId {
    ClusterId::from_uuid(uuid::Uuid::from_bytes(group.0))
}
