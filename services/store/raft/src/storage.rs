//! Implements openraft's log storage and state machine traits.
//!
//! Both are thin adapters: entries live in the cell's shared log, and the state in [`LocalReplica`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use base_ids::ClusterId;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogReader, RaftLogStorage, RaftStateMachine};
use openraft::{LogState, OptionalSend, RaftSnapshotBuilder};
use store_log::{LogChange, LogError, LogPosition, LogRecord, SyncUrgency};
use store_mvcc::{DecodeError, WireWriter};

use crate::checkpoint::{Checkpoint, SavedCheckpoint};
use crate::encryption::ReplicaCipher;
use crate::replica::LocalReplica;
use crate::runtime::release_woken_tasks;
use crate::types::{
    CommandProposal, Entry, LogId, Payload, RaftTypes, StoredMembership, Vote, log_id, position,
};
use crate::{ReadRule, codec, metadata};

/// No more entries are added to an append message once its commands reach this size. openraft limits only the
/// number of entries, and a few dozen large ones would exceed the message limit of the connection, which all
/// clusters share.
pub(crate) const MAX_APPEND_BYTES: usize = 512 << 10;

/// Applying commands of this total size takes up to about a millisecond.
const MAX_BRIEF_APPLY_BYTES: usize = 256 << 10;

/// The group's part of the shared log.
#[derive(Clone)]
pub(crate) struct LogStore {
    pub(crate) replica: Arc<LocalReplica>,
}

impl LogStore {
    fn submit(&self, change: LogChange) -> io::Result<()> {
        // Changes of a group are written in order, so no later change becomes durable before this one.
        self.replica
            .log
            .submit(self.replica.group, vec![change], SyncUrgency::Soon, |_| {})
            .map_err(LogError::into_io)
    }

    /// Returns the ID of the entry at `index`, or `None` if it is not in the log.
    pub(crate) fn log_id_at(&self, index: u64) -> Option<LogId> {
        Some(log_id(LogPosition { term: self.replica.log.term_at(self.replica.group, index)?, index }))
    }

    fn entry(
        &self,
        index: u64,
        decode: fn(Option<&ReplicaCipher>, LogRecord) -> Result<Entry, DecodeError>,
    ) -> io::Result<Option<Entry>> {
        let LocalReplica { log, group, cipher, .. } = &*self.replica;
        if let Some(mut recent) = self.replica.cached_entries(index, index + 1) {
            return Ok(recent.pop());
        }
        release_woken_tasks();
        let record = log.read(*group, index..index + 1).map_err(LogError::into_io)?.pop();
        record.map(|record| decode(cipher.as_deref(), record).map_err(io::Error::other)).transpose()
    }
}

/// Discards the log if it does not contain the entry at which the checkpoint was taken, as Raft does when it
/// installs a snapshot.
///
/// A checkpoint can reach the disk before the log that leads up to it. After a crash, that log may end early
/// or still contain entries that a new leader had replaced. Blocks.
pub(crate) fn discard_outdated_log(replica: &LocalReplica) -> Result<(), LogError> {
    let Some(SavedCheckpoint { applied, .. }) = replica.saved_checkpoint() else { return Ok(()) };
    let log = &replica.log;
    let group = replica.group;
    let logged_position =
        log.read(group, applied.index..applied.index + 1)?.pop().map(|record| record.position);
    if logged_position.or(log.state(group)?.and_then(|state| state.purged)) == Some(applied) {
        return Ok(());
    }
    log.submit(
        group,
        vec![LogChange::TruncateFrom(applied.index), LogChange::PurgeTo(applied)],
        SyncUrgency::Now,
        |_| {},
    )
}

impl RaftLogReader<RaftTypes> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let Range { start: from, end: to } = index_range(&range);
        if let Some(entries) = self.replica.cached_entries(from, to) {
            return Ok(entries);
        }
        release_woken_tasks();
        let records = self.replica.log.read(self.replica.group, from..to).map_err(LogError::into_io)?;
        let cipher = self.replica.cipher.as_deref();
        records
            .into_iter()
            .map(|record| codec::decode_record(cipher, record).map_err(io::Error::other))
            .collect()
    }

    /// Returns the entries to apply. openraft collects them all, and together they may be gigabytes. Those that are not
    /// in memory are therefore placeholders, which [`StateMachine`] reads one at a time. No client waits for them.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        futures::stream::iter(index_range(&range).map(move |index| {
            if let Some(entry) =
                self.replica.cached_entries(index, index + 1).and_then(|mut cached| cached.pop())
            {
                return Ok(entry);
            }
            let log_id = self.log_id_at(index).ok_or_else(|| missing_entry_error(index))?;
            Ok(Entry { log_id, payload: Payload::Normal(CommandProposal::in_transit(Bytes::new())) })
        }))
    }

    /// Used only by replication.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in start..end {
            let Some(entry) = self.entry(index, codec::record_in_transit)? else { break };
            if let Payload::Normal(proposal) = &entry.payload {
                bytes += codec::uncompressed_len(&proposal.encoded);
            }
            entries.push(entry);
            if bytes >= MAX_APPEND_BYTES {
                break;
            }
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.replica.vote()
    }
}

fn missing_entry_error(index: u64) -> io::Error {
    io::Error::other(format!("entry {index} is not in the log"))
}

fn index_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    from..to
}

impl RaftLogStorage<RaftTypes> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<RaftTypes>, io::Error> {
        let state =
            self.replica.log.state(self.replica.group).map_err(LogError::into_io)?.unwrap_or_default();
        let last_purged_log_id = state.purged.map(log_id);
        Ok(LogState { last_purged_log_id, last_log_id: state.last.map(log_id).or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        if !self.replica.breaks(ReadRule::PublishedTerm) {
            self.replica.publish_term(vote.leader_id.term);
        }
        let change = LogChange::Metadata { slot: metadata::VOTE, value: codec::encode_vote(vote) };
        self.replica.log.commit(self.replica.group, vec![change]).await.map_err(LogError::into_io)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // For a sole voter, the end of the log is the committed position.
        if self.replica.is_sole_voter() {
            return Ok(());
        }
        let mut writer = WireWriter::default();
        codec::write_position(&mut writer, committed.as_ref().map(position));
        self.submit(LogChange::Metadata { slot: metadata::COMMITTED, value: writer.finish().into() })
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        if self.replica.is_sole_voter() {
            return Ok(self.get_log_state().await?.last_log_id);
        }
        Ok(self.replica.saved_committed().map_err(io::Error::other)?.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<RaftTypes>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let changes = entries
            .iter()
            .map(|entry| {
                let _account = self.replica.space.memory().map(base_memory::MemoryAccount::enter);
                let cipher = self.replica.cipher.as_deref();
                LogChange::Append(codec::encode_record(cipher, position(&entry.log_id), &entry.payload))
            })
            .collect();
        self.replica.cache_recent(&entries);
        let done =
            move |result: Result<(), LogError>| callback.io_completed(result.map_err(LogError::into_io));
        self.replica
            .log
            .submit(self.replica.group, changes, SyncUrgency::Now, done)
            .map_err(LogError::into_io)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |log_id| log_id.index() + 1);
        if self.replica.applied().is_some_and(|applied| from <= applied.index) {
            return Err(io::Error::other(format!(
                "entry {from} is applied, and cannot be removed from the log"
            )));
        }
        self.replica.truncate_recent(from);
        self.submit(LogChange::TruncateFrom(from))
    }

    async fn purge(&mut self, to: LogId) -> Result<(), io::Error> {
        self.submit(LogChange::PurgeTo(position(&to)))
    }
}

/// The state machine adapter for one Raft instance.
pub(crate) struct StateMachine {
    pub(crate) replica: Arc<LocalReplica>,
    pub(crate) generation: u64,
}

/// The data of a Raft snapshot: the checkpoint on this disk, or one received from a peer.
pub(crate) enum SnapshotSource {
    Stored(Arc<LocalReplica>),
    Received(Box<Checkpoint>),
}

impl SnapshotSource {
    /// Returns the encoded checkpoint, to send it to a peer.
    pub(crate) async fn encode(self, tenant: ClusterId) -> io::Result<Bytes> {
        let share = match &self {
            SnapshotSource::Stored(replica) => replica.share.clone(),
            SnapshotSource::Received(_) => None,
        };

        // The fleet needs this copy of the whole state, so the tenant's writes must not fail for its size.
        let encode = move || -> io::Result<Bytes> {
            base_memory::unaccounted(|| Ok(self.into_checkpoint()?.encode(tenant).into()))
        };
        let job = crate::blocking::spawn_for(share.as_ref(), "sending a snapshot", encode);
        job.await.unwrap_or_else(|error| Err(io::Error::other(error)))
    }

    /// Returns the checkpoint. Blocks if it must be read from disk.
    pub(crate) fn into_checkpoint(self) -> io::Result<Checkpoint> {
        match self {
            SnapshotSource::Received(checkpoint) => Ok(*checkpoint),
            SnapshotSource::Stored(replica) => replica.read_checkpoint(),
        }
    }
}

impl RaftStateMachine<RaftTypes> for StateMachine {
    type SnapshotData = SnapshotSource;
    type SnapshotBuilder = CheckpointSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let (applied, membership) = self.replica.applied_state();
        Ok((applied.map(log_id), membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<RaftTypes>, io::Error>> + Unpin + OptionalSend,
    {
        let mut bytes = 0;
        while let Some((mut entry, responder)) = entries.try_next().await? {
            if matches!(&entry.payload, Payload::Normal(placeholder) if placeholder.encoded.is_empty()) {
                let index = entry.log_id.index();
                let log = LogStore { replica: self.replica.clone() };
                entry = log.entry(index, codec::decode_record)?.ok_or_else(|| missing_entry_error(index))?;
            }
            if let Payload::Normal(proposal) = &entry.payload {
                bytes += codec::uncompressed_len(&proposal.encoded);
            }
            if bytes > MAX_BRIEF_APPLY_BYTES {
                release_woken_tasks();
                bytes = 0;
            }

            let reply = self.replica.apply(self.generation, &entry)?;
            if let Some(responder) = responder {
                responder.send(reply);
            }
            // The instance's other tasks cannot run until this one yields.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> CheckpointSnapshotBuilder {
        CheckpointSnapshotBuilder { replica: self.replica.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<RaftTypes>,
        snapshot: SnapshotSource,
    ) -> Result<(), io::Error> {
        let generation = self.generation;
        let expected = meta.last_log_id.as_ref().map(position);
        run_job(&self.replica, "installing a snapshot", move |replica| {
            let checkpoint = snapshot.into_checkpoint()?;
            if Some(checkpoint.applied) != expected {
                return Err(io::Error::other("the snapshot does not match the announced position"));
            }
            replica.install(generation, &checkpoint)
        })
        .await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<RaftTypes, SnapshotSource>>, io::Error> {
        Ok(self.replica.saved_checkpoint().map(|saved| stored_snapshot(&self.replica, saved)))
    }
}

/// Provides openraft with the checkpoint that is on disk.
///
/// It writes one only if none exists. Members write a checkpoint before they trigger a snapshot, because a
/// failing builder (for example on a full disk) stops the whole Raft instance.
pub(crate) struct CheckpointSnapshotBuilder {
    replica: Arc<LocalReplica>,
}

impl RaftSnapshotBuilder<RaftTypes> for CheckpointSnapshotBuilder {
    type SnapshotData = SnapshotSource;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<RaftTypes, SnapshotSource>, io::Error> {
        if self.replica.saved_checkpoint().is_none() {
            save_checkpoint(&self.replica).await?;
        }
        let saved =
            self.replica.saved_checkpoint().ok_or_else(|| io::Error::other("the checkpoint is missing"))?;
        Ok(stored_snapshot(&self.replica, saved))
    }
}

fn stored_snapshot(
    replica: &Arc<LocalReplica>,
    saved: SavedCheckpoint,
) -> SnapshotOf<RaftTypes, SnapshotSource> {
    let meta = SnapshotMetaOf::<RaftTypes> {
        last_log_id: Some(log_id(saved.applied)),
        last_membership: saved.membership,
    };
    SnapshotOf::<RaftTypes, SnapshotSource> { meta, snapshot: SnapshotSource::Stored(replica.clone()) }
}

/// Wraps a checkpoint received from a peer as a snapshot.
pub(crate) fn received_snapshot(checkpoint: Checkpoint) -> SnapshotOf<RaftTypes, SnapshotSource> {
    let meta = SnapshotMetaOf::<RaftTypes> {
        last_log_id: Some(log_id(checkpoint.applied)),
        last_membership: checkpoint.membership.clone(),
    };
    SnapshotOf::<RaftTypes, SnapshotSource> { meta, snapshot: SnapshotSource::Received(Box::new(checkpoint)) }
}

/// Writes a checkpoint of the current state.
pub(crate) async fn save_checkpoint(replica: &Arc<LocalReplica>) -> io::Result<()> {
    run_job(replica, "writing a checkpoint", LocalReplica::save).await
}

/// Runs blocking work on the files of `replica`, under its tenant's share.
pub(crate) async fn run_job(
    replica: &Arc<LocalReplica>,
    activity: &str,
    work: impl FnOnce(&LocalReplica) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let owned = replica.clone();
    let job = crate::blocking::spawn_for(replica.share.as_ref(), activity, move || work(&owned));
    job.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

#[cfg(test)]
mod tests {
    use base_fair_cpu::TenantShare;
    use store_log::memory::MemoryFiles;
    use store_log::{LogConfig, LogPosition, LogRecord, WriteAheadLog};
    use store_mvcc::KeySpaceLimits;

    use super::*;
    use crate::checkpoint::CheckpointStore;
    use crate::types::Payload;

    fn replica() -> LocalReplica {
        let log =
            WriteAheadLog::open(Arc::new(MemoryFiles::new()), LogConfig { segment_bytes: 16 << 10 }).unwrap();
        let checkpoints = CheckpointStore::new(Arc::new(MemoryFiles::new()), None).unwrap();
        LocalReplica::empty(ClusterId::generate(), 1, KeySpaceLimits::default(), log, checkpoints, None)
    }

    #[test]
    fn a_log_is_kept_only_if_it_leads_up_to_the_checkpoint() {
        let checkpoint = LogPosition { term: 2, index: 2 };
        let rows: [(&[u64], bool); 4] =
            [(&[1, 1, 2, 2], true), (&[1, 1], false), (&[1, 3], false), (&[1, 1, 1, 1], false)];
        for (terms, is_kept) in rows {
            let replica = replica();
            let append = |(index, &term)| {
                LogChange::Append(LogRecord { position: LogPosition { term, index }, body: "".into() })
            };
            replica
                .log
                .submit(replica.group, (0..).zip(terms).map(append).collect(), SyncUrgency::Now, drop)
                .unwrap();
            replica.apply_initial_entry(checkpoint, Payload::Blank).unwrap();
            replica.save().unwrap();
            discard_outdated_log(&replica).unwrap();
            let state = replica.log.state(replica.group).unwrap().unwrap();
            assert_eq!(
                (state.last.is_some(), state.purged),
                (is_kept, (!is_kept).then_some(checkpoint)),
                "{terms:?}"
            );
        }
    }

    #[tokio::test]
    async fn all_work_on_a_replica_is_charged_and_succeeds_over_budget() {
        for work in ["apply", "checkpoint", "send", "install"] {
            let share = TenantShare::new();
            share.memory().set_limit_bytes(0);
            let mut replica = replica();
            replica.charge_to(Some(share.clone()));
            replica.apply_initial_entry(LogPosition { term: 1, index: 0 }, Payload::Blank).unwrap();
            replica.save().unwrap();
            let replica = Arc::new(replica);
            let mut machine = StateMachine { replica: replica.clone(), generation: 0 };

            // The kernel counts a job's CPU time in steps, so one short job may cost nothing.
            let started = std::time::Instant::now();
            while share.cpu_time().is_zero() {
                assert!(started.elapsed().as_secs() < 60, "{work} is not charged");
                let SnapshotOf::<RaftTypes, SnapshotSource> { meta, snapshot } =
                    stored_snapshot(&replica, replica.saved_checkpoint().unwrap());
                let entry =
                    Entry { log_id: log_id(LogPosition { term: 1, index: 1 }), payload: Payload::Blank };
                match work {
                    "apply" => assert!(replica.apply(0, &entry).is_ok()),
                    "checkpoint" => save_checkpoint(&replica).await.unwrap(),
                    "send" => assert!(!snapshot.encode(replica.tenant).await.unwrap().is_empty()),
                    _ => machine.install_snapshot(&meta, snapshot).await.unwrap(),
                }
            }
        }
    }

    #[test]
    fn recent_entry_cache_handles_the_gap_after_a_snapshot() {
        let entry = |index| Entry { log_id: log_id(LogPosition { term: 1, index }), payload: Payload::Blank };
        let replica = replica();
        replica.cache_recent(&[10, 11].map(entry));
        replica.cache_recent(&[13, 14].map(entry));
        assert_eq!(replica.cached_entries(13, 14).unwrap()[0].log_id.index(), 13);
    }
}
