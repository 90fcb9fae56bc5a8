//! One group's state in this process, kept whether or not its Raft is open.
//!
//! openraft's instance comes and goes (see `member`); the key space, what was applied to it, and the newest
//! entries stay here. Everything that moves the state forward goes through [`Replica::apply`], which takes
//! an entry exactly once, whichever instance brings it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, TenantId};
use parking_lot::Mutex;
use store_log::{GroupId, Log, Position, Shortage};
use store_mvcc::{Limits, Outcome, Rejected, Space, Term};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::checkpoint::{self, Checkpoint, Checkpoints, Mode};
use crate::codec;
use crate::seal::{self, Seal};
use crate::types::{Entry, Payload, ReplicaId, Reply, StoredMembership, Vote, log_id, position};
use crate::{HostError, note};

/// Entries replayed at once; bounds memory, nothing else.
const REPLAY_ENTRIES: u64 = 16;
/// Bytes of commands that may gather before a checkpoint is due: an eighth of the live data, within these bounds.
/// Every checkpoint lists all keys, so large groups take fewer; and what it writes has to fit into the log's reserve.
const CHECKPOINT_BYTES: u64 = 4 << 20;
const CHECKPOINT_BYTES_AT_MOST: u64 = 12 << 20;
/// The same in entries, however short they are: this many, or one for every four keys that there are.
const CHECKPOINT_ENTRIES: u64 = 10_000;
const KEYS_PER_ENTRY: u64 = 4;
/// Fewer entries do once the first of them is so old. Each has 32 bytes in the log's index, so that 10,000 Lease
/// renewals would nearly double what a quiet cluster costs.
const CHECKPOINT_ENTRIES_WHEN_OLD: u64 = 1_000;
const OLD: Duration = Duration::from_secs(300);
/// Between two tries when the disk does not take one.
const CHECKPOINT_RETRY: Duration = Duration::from_secs(10);

pub(crate) struct Replica {
    pub(crate) tenant: TenantId,
    pub(crate) group: GroupId,
    pub(crate) id: ReplicaId,
    pub(crate) space: Arc<Space>,
    pub(crate) log: Log,
    pub(crate) checkpoints: Checkpoints,
    /// `None` on a host that seals nothing.
    pub(crate) seal: Option<Seal>,
    progress: Mutex<Progress>,
    /// Entries appended and not yet applied, so that applying does not read the disk. Bounded by what may
    /// be in flight at once.
    recent: Mutex<VecDeque<Entry>>,
    /// Index of the newest entry applied, and one more; for those who wait for it.
    reached: watch::Sender<u64>,
    /// What came of the newest entries, while somebody waits for a command that was sent to the leader.
    outcomes: Mutex<Outcomes>,
    /// Held while a checkpoint is written: there is one unfinished file per tenant. True once this replica
    /// is closed, and what is on disk no longer its to change.
    retired: Mutex<bool>,
    /// Held while the data key is rotated.
    pub(crate) rotating: tokio::sync::Mutex<()>,
}

#[derive(Clone, Default)]
struct Progress {
    applied: Option<Position>,
    membership: StoredMembership,
    /// Counts openings of Raft. A task left over from an earlier one is told apart and applies nothing.
    generation: u64,
    checkpoint: Option<Saved>,
    entries_since: u64,
    /// When the first of those was applied.
    first_since: Option<Instant>,
    bytes_since: u64,
    checkpointing: bool,
    /// After a failure: when to try again.
    not_before: Option<Instant>,
    /// From a checkpoint that found no room until one does.
    shortage: Option<Shortage>,
}

/// Outcomes kept for those who wait; a follower that is so far behind tells its clients that it cannot say.
const OUTCOMES: usize = 8192;

#[derive(Default)]
struct Outcomes {
    waiting: usize,
    kept: VecDeque<(Position, Outcome)>,
}

/// Keeps outcomes from being thrown away; see [`Replica::expect`].
pub(crate) struct Expecting<'a>(&'a Replica);

impl Drop for Expecting<'_> {
    fn drop(&mut self) {
        let mut outcomes = self.0.outcomes.lock();
        outcomes.waiting -= 1;
        if outcomes.waiting == 0 {
            outcomes.kept = VecDeque::new();
        }
    }
}

impl Expecting<'_> {
    /// What came of the command at `at`, once it is applied here. `None` when that cannot be said: the state
    /// came past it in a snapshot.
    pub(crate) async fn outcome(&self, at: Position) -> Option<Outcome> {
        self.0.reaches(at.index).await;
        let outcomes = self.0.outcomes.lock();
        outcomes.kept.iter().rev().find(|(position, _)| *position == at).map(|(_, outcome)| outcome.clone())
    }
}

/// What is remembered of the checkpoint on disk.
#[derive(Clone)]
pub(crate) struct Saved {
    pub(crate) applied: Position,
    pub(crate) membership: StoredMembership,
    pub(crate) bytes: u64,
}

impl Replica {
    /// A replica with nothing applied.
    pub(crate) fn empty(
        tenant: TenantId,
        id: ReplicaId,
        limits: Limits,
        log: Log,
        checkpoints: Checkpoints,
        seal: Option<Seal>,
    ) -> Replica {
        Replica {
            tenant,
            group: group_of(tenant),
            id,
            space: Arc::new(Space::new(limits)),
            log,
            checkpoints,
            seal,
            progress: Mutex::default(),
            recent: Mutex::default(),
            reached: watch::Sender::new(0),
            outcomes: Mutex::default(),
            retired: Mutex::default(),
            rotating: tokio::sync::Mutex::default(),
        }
    }

    /// Reads checkpoint and log of a group that exists here. Blocks.
    pub(crate) fn load(
        tenant: TenantId,
        limits: Limits,
        log: Log,
        checkpoints: Checkpoints,
    ) -> Result<Replica, HostError> {
        let group = group_of(tenant);
        // First: a damaged group may have lost its identity, and is not unknown for that.
        log.state(group)?;
        let id = match log.note(group, note::IDENTITY) {
            Some(bytes) => note::decode_identity(&bytes).map_err(|error| HostError::Consensus {
                tenant,
                reason: format!("its identity is unreadable: {error}"),
            })?,
            None => return Err(HostError::Unknown(tenant)),
        };
        let seal = checkpoints.open_seal(tenant, &log)?;
        let mut replica = Replica::empty(tenant, id, limits, log, checkpoints, seal);
        if let Some(checkpoint) = replica.checkpoints.load(tenant, replica.seal.as_ref())? {
            let path = std::path::PathBuf::from(format!("{tenant}.checkpoint"));
            let space = Space::restore(limits, &checkpoint.image)
                .map_err(|source| HostError::Checkpoint { path, source })?;
            replica.space = Arc::new(space);
            let saved = Saved {
                applied: checkpoint.applied,
                membership: checkpoint.membership.clone(),
                bytes: replica.checkpoints.bytes(tenant),
            };
            let progress = replica.progress.get_mut();
            if saved.bytes > checkpoint::WHOLE_UP_TO && !replica.checkpoints.is_incremental(tenant) {
                // The next checkpoint has all of that to write, and had better do so while there is room.
                progress.bytes_since = saved.bytes;
            }
            progress.applied = Some(checkpoint.applied);
            progress.membership = checkpoint.membership;
            progress.checkpoint = Some(saved);
            replica.reached.send_replace(checkpoint.applied.index + 1);
        }
        replica.replay()?;
        Ok(replica)
    }

    /// Applies what the log holds beyond the checkpoint, as far as it is known to be committed.
    fn replay(&self) -> Result<(), HostError> {
        let state = self.log.state(self.group)?.unwrap_or_default();
        let mut next = self.applied().map_or(0, |position| position.index + 1);
        if let Some(purged) = state.purged
            && next <= purged.index
        {
            return Err(HostError::Entry {
                tenant: self.tenant,
                index: next,
                reason: format!(
                    "it is purged up to {}, and no checkpoint covers those entries",
                    purged.index
                ),
            });
        }
        let end = state.next_index();
        // A majority of one: with no other voter, what is durable is committed. The membership may change
        // on the way, so it is asked again after every entry that changes it.
        while next < end {
            let committed = if self.is_sole_voter() {
                end
            } else {
                // The very first entry is the membership the group was made with, by its only voter.
                let known = self.saved_committed()?.map_or(0, |position| position.index + 1);
                known.max(1).min(end)
            };
            let to = committed.min(next + REPLAY_ENTRIES);
            if to <= next {
                break;
            }
            for record in self.log.read(self.group, next..to)? {
                let index = record.position.index;
                let entry = codec::decode_record(self.seal.as_ref(), record).map_err(|error| {
                    HostError::Entry { tenant: self.tenant, index, reason: error.to_string() }
                })?;
                self.take(&mut self.progress.lock(), &entry);
                next = index + 1;
                if matches!(entry.payload, Payload::Membership(_)) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Begins a new opening of Raft; earlier ones can apply nothing from now on.
    pub(crate) fn next_generation(&self) -> u64 {
        let mut progress = self.progress.lock();
        progress.generation += 1;
        // Entries the last opening appended but did not apply are on the disk.
        self.recent.lock().clear();
        progress.generation
    }

    /// Applies one committed entry on behalf of opening `generation`.
    pub(crate) fn apply(&self, generation: u64, entry: &Entry) -> io::Result<Reply> {
        let mut progress = self.progress.lock();
        if progress.generation != generation {
            return Err(io::Error::other("this Raft instance has been closed"));
        }
        let at = position(&entry.log_id);
        if progress.applied.is_some_and(|applied| at.index <= applied.index) {
            return Ok(Reply(None));
        }
        let reply = self.take(&mut progress, entry);
        drop(progress);
        let mut recent = self.recent.lock();
        while recent.front().is_some_and(|first| first.log_id.index() <= at.index) {
            recent.pop_front();
        }
        if recent.is_empty() {
            recent.shrink_to(64);
        }
        Ok(reply)
    }

    /// Applies one of the first entries of a group that is being made.
    pub(crate) fn seed(&self, at: Position, payload: Payload) -> Result<(), Rejected> {
        let entry = Entry { log_id: log_id(at), payload };
        match self.take(&mut self.progress.lock(), &entry).0 {
            Some(Err(rejected)) => Err(rejected),
            _ => Ok(()),
        }
    }

    fn take(&self, progress: &mut Progress, entry: &Entry) -> Reply {
        let at = position(&entry.log_id);
        let reply = match &entry.payload {
            Payload::Blank => None,
            Payload::Normal(proposal) => Some(self.space.apply(Term(at.term), proposal.command())),
            Payload::Membership(membership) => {
                progress.membership = StoredMembership::new(Some(log_id(at)), membership.clone());
                None
            }
        };
        progress.applied = Some(at);
        progress.entries_since += 1;
        progress.first_since.get_or_insert_with(Instant::now);
        if let Payload::Normal(proposal) = &entry.payload {
            progress.bytes_since += proposal.command().ops.iter().map(|op| op.weight() as u64).sum::<u64>();
        }
        if let Some(outcome) = &reply {
            let mut outcomes = self.outcomes.lock();
            if outcomes.waiting > 0 {
                if outcomes.kept.len() == OUTCOMES {
                    outcomes.kept.pop_front();
                }
                outcomes.kept.push_back((at, outcome.clone()));
            }
        }
        self.reached.send_replace(at.index + 1);
        Reply(reply)
    }

    /// Called before a command is sent to the leader, so that what comes of it here is kept.
    pub(crate) fn expect(&self) -> Expecting<'_> {
        self.outcomes.lock().waiting += 1;
        Expecting(self)
    }

    /// Changes with every entry that is applied.
    pub(crate) fn applications(&self) -> watch::Receiver<u64> {
        self.reached.subscribe()
    }

    /// Waits until the entry at `index` is applied.
    pub(crate) async fn reaches(&self, index: u64) {
        // The sender lives as long as this does.
        let _ = self.reached.subscribe().wait_for(|reached| *reached > index).await;
    }

    /// Where `replica` sits, by the newest membership applied.
    pub(crate) fn seat(&self, replica: ReplicaId) -> Option<CellId> {
        self.progress.lock().membership.membership().get_node(&replica).map(|seat| seat.cell)
    }

    /// The other voters and where they sit.
    pub(crate) fn peers(&self) -> Vec<(ReplicaId, CellId)> {
        let progress = self.progress.lock();
        let membership = progress.membership.membership();
        let voters = membership.voter_ids().filter(|voter| *voter != self.id);
        voters.filter_map(|voter| Some((voter, membership.get_node(&voter)?.cell))).collect()
    }

    pub(crate) fn generation(&self) -> u64 {
        self.progress.lock().generation
    }

    pub(crate) fn applied(&self) -> Option<Position> {
        self.progress.lock().applied
    }

    pub(crate) fn applied_state(&self) -> (Option<Position>, StoredMembership) {
        let progress = self.progress.lock();
        (progress.applied, progress.membership.clone())
    }

    /// Looks at the newest membership applied.
    pub(crate) fn with_membership<T>(&self, look: impl FnOnce(&StoredMembership) -> T) -> T {
        look(&self.progress.lock().membership)
    }

    /// Whether this replica is the whole group. With a learner it is not: the next entry may make that a voter, and
    /// is not committed by being durable here.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.with_membership(|stored| stored.membership().nodes().map(|(id, _)| *id).eq([self.id]))
    }

    pub(crate) fn vote(&self) -> io::Result<Option<Vote>> {
        let Some(bytes) = self.log.note(self.group, note::VOTE) else { return Ok(None) };
        codec::decode_vote(&bytes).map(Some).map_err(io::Error::other)
    }

    /// The position that an earlier life knew to be committed.
    pub(crate) fn saved_committed(&self) -> Result<Option<Position>, HostError> {
        let Some(bytes) = self.log.note(self.group, note::COMMITTED) else { return Ok(None) };
        codec::read_position(&mut store_mvcc::Reader::new(&bytes)).map_err(|error| HostError::Consensus {
            tenant: self.tenant,
            reason: format!("the committed position is unreadable: {error}"),
        })
    }

    /// Bytes that an encoded command may have at most.
    pub(crate) fn command_limit(&self) -> usize {
        self.log.record_limit() - seal::OVERHEAD - 1
    }

    pub(crate) fn remember(&self, entries: &[Entry]) {
        let mut recent = self.recent.lock();
        // A snapshot has come in between, and entries are found by their distance from the first.
        if recent
            .back()
            .zip(entries.first())
            .is_some_and(|(last, next)| last.log_id.index() + 1 != next.log_id.index())
        {
            recent.clear();
        }
        recent.extend(entries.iter().cloned());
    }

    pub(crate) fn forget_from(&self, index: u64) {
        self.recent.lock().retain(|entry| entry.log_id.index() < index);
    }

    /// The entries with indexes in `from..to`, if the newest ones kept in memory are enough for that.
    pub(crate) fn recent(&self, from: u64, to: u64) -> Option<Vec<Entry>> {
        let recent = self.recent.lock();
        let first = recent.front()?.log_id.index();
        let skip = usize::try_from(from.checked_sub(first)?).ok()?;
        let count = usize::try_from(to.checked_sub(from)?).ok()?;
        (skip + count <= recent.len()).then(|| recent.iter().skip(skip).take(count).cloned().collect())
    }

    /// Whether enough has been written since the last checkpoint; says yes once, until [`Replica::save`]
    /// has been tried. Never on a full disk, where the host decides whose turn it is (`host::upkeep`).
    pub(crate) fn checkpoint_is_due(&self) -> bool {
        let mut progress = self.progress.lock();
        let usage = self.space.usage();
        let enough = (usage.bytes / 8).clamp(CHECKPOINT_BYTES, CHECKPOINT_BYTES_AT_MOST);
        let is_old = progress.first_since.is_some_and(|at| at.elapsed() >= OLD);
        let least = if is_old { CHECKPOINT_ENTRIES_WHEN_OLD } else { CHECKPOINT_ENTRIES };
        let many = least.max(usage.keys / KEYS_PER_ENTRY);
        let due = (progress.bytes_since >= enough || progress.entries_since >= many) && self.log.accepting();
        if !due || progress.checkpointing || progress.not_before.is_some_and(|at| Instant::now() < at) {
            return false;
        }
        progress.checkpointing = true;
        true
    }

    /// Whether the last checkpoint found no room, so that the log refuses writes until one does.
    pub(crate) fn waits_for_room(&self) -> bool {
        self.progress.lock().shortage.is_some()
    }

    /// Bytes that the next checkpoint has to write at most, about.
    pub(crate) fn unsaved_bytes(&self) -> u64 {
        self.progress.lock().bytes_since
    }

    pub(crate) fn saved_checkpoint(&self) -> Option<Saved> {
        self.progress.lock().checkpoint.clone()
    }

    /// Writes the state as it is now into a checkpoint. Blocks; durable when it returns.
    pub(crate) fn save(&self) -> io::Result<()> {
        self.save_as(Mode::Incremental)
    }

    /// The checkpoint on the disk; one that has become unreadable is written anew from memory. Blocks.
    pub(crate) fn read_checkpoint(&self) -> io::Result<Checkpoint> {
        let read = || {
            let loaded = self.on_disk(|| self.checkpoints.load(self.tenant, self.seal.as_ref()));
            loaded.map_err(io::Error::other)?.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
        };
        read().or_else(|error| {
            self.save_as(Mode::Rewrite)?;
            tracing::warn!(tenant = %self.tenant, %error, "failed to read the checkpoint; rewrote it from memory");
            read()
        })
    }

    /// Runs `work` on the replica's files while nobody else does, unless they are no longer its own. Blocks.
    pub(crate) fn on_disk<T>(&self, work: impl FnOnce() -> Result<T, HostError>) -> Result<T, HostError> {
        let retired = self.retired.lock();
        if *retired { Err(HostError::Closed) } else { work() }
    }

    /// [`Replica::save`], taking over from the last checkpoint as `mode` says.
    pub(crate) fn save_as(&self, mode: Mode) -> io::Result<()> {
        let retired = self.retired.lock();
        if *retired {
            return Err(io::Error::other("the replica is closed"));
        }
        let captured = {
            // Held over both, so that image and position belong together. Capturing is cheap.
            let progress = self.progress.lock();
            let (applied, image) = (progress.applied, self.space.image());
            (applied, progress.membership.clone(), image, progress.entries_since, progress.bytes_since)
        };
        let (Some(applied), membership, mut image, entries, bytes) = captured else {
            return Err(io::Error::other("nothing is applied yet"));
        };
        let disk_is_full = matches!(mode, Mode::Compact { .. });
        if disk_is_full {
            image.forget_history();
        }
        let save = || {
            self.checkpoints.save_image(self.seal.as_ref(), self.tenant, applied, &membership, &image, mode)
        };
        let saved =
            save().or_else(|error| if disk_is_full { self.log.with_reserve(save) } else { Err(error) });
        let mut progress = self.progress.lock();
        progress.checkpointing = false;
        let image_bytes = match saved {
            Ok(bytes) => bytes,
            Err(error) => {
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
                    progress.shortage = Some(self.log.report_shortage());
                }
                progress.not_before = Some(Instant::now() + CHECKPOINT_RETRY);
                return Err(error);
            }
        };
        progress.not_before = None;
        progress.shortage = None;
        progress.entries_since = progress.entries_since.saturating_sub(entries);
        progress.first_since = None;
        progress.bytes_since = progress.bytes_since.saturating_sub(bytes);
        progress.checkpoint = Some(Saved { applied, membership, bytes: image_bytes });
        Ok(())
    }

    /// Waits for a checkpoint that is being written, and lets no other begin. Blocks.
    pub(crate) fn retire(&self) {
        *self.retired.lock() = true;
        self.progress.lock().shortage = None;
    }

    /// Replaces the state by a peer's. Blocks; durable when it returns.
    pub(crate) fn install(&self, generation: u64, checkpoint: &Checkpoint) -> io::Result<()> {
        let retired = self.retired.lock();
        if *retired {
            return Err(io::Error::other("the replica is closed"));
        }
        let mut progress = self.progress.lock();
        if progress.generation != generation {
            return Err(io::Error::other("this Raft instance has been closed"));
        }
        let save = || self.checkpoints.save(self.seal.as_ref(), self.tenant, checkpoint);
        save()
            .or_else(|error| if self.log.accepting() { Err(error) } else { self.log.with_reserve(save) })?;
        self.space.install(&checkpoint.image).map_err(io::Error::other)?;
        progress.applied = Some(checkpoint.applied);
        progress.membership = checkpoint.membership.clone();
        progress.checkpoint = Some(Saved {
            applied: checkpoint.applied,
            membership: checkpoint.membership.clone(),
            bytes: self.checkpoints.bytes(self.tenant),
        });
        progress.entries_since = 0;
        progress.first_since = None;
        // It is one file, which the next checkpoint cannot build on.
        progress.bytes_since = checkpoint.image.len() as u64;
        self.reached.send_replace(checkpoint.applied.index + 1);
        Ok(())
    }
}

pub(crate) fn group_of(tenant: TenantId) -> GroupId {
    GroupId(*tenant.as_uuid().as_bytes())
}

pub(crate) fn tenant_of(group: GroupId) -> TenantId {
    TenantId::from_uuid(uuid::Uuid::from_bytes(group.0))
}
