//! The log and the state machine, as openraft wants to see them.
//!
//! Both are thin: entries live in the cell's shared log, state in [`Replica`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogReader, RaftLogStorage, RaftStateMachine};
use openraft::{LogState, OptionalSend, RaftSnapshotBuilder};
use store_log::{Change, LogError, Record, Urgency};
use store_mvcc::{DecodeError, Writer};

use crate::checkpoint::Checkpoint;
use crate::replica::{Replica, Saved};
use crate::seal::Seal;
use crate::types::{Entry, LogId, Payload, StoredMembership, Types, Vote, log_id, position};
use crate::{codec, note};

/// A message to a peer takes no further entry once its commands have so many bytes. openraft bounds only their
/// number, and a few dozen large ones would be more than a connection takes, which all clusters share.
const APPEND_BYTES: usize = 512 << 10;

/// The group's part of the shared log.
#[derive(Clone)]
pub(crate) struct LogStore {
    pub(crate) replica: Arc<Replica>,
}

impl LogStore {
    fn submit(&self, change: Change) -> io::Result<()> {
        // The order within a group is kept, so whatever depends on this is durable no earlier.
        self.replica
            .log
            .submit(self.replica.group, vec![change], Urgency::Soon, |_| {})
            .map_err(LogError::into_io)
    }

    fn entry(
        &self,
        index: u64,
        decode: fn(Option<&Seal>, Record) -> Result<Entry, DecodeError>,
    ) -> io::Result<Option<Entry>> {
        let Replica { log, group, seal, .. } = &*self.replica;
        if let Some(mut recent) = self.replica.recent(index, index + 1) {
            return Ok(recent.pop());
        }
        let record = log.read(*group, index..index + 1).map_err(LogError::into_io)?.pop();
        record.map(|record| decode(seal.as_ref(), record).map_err(io::Error::other)).transpose()
    }
}

/// Discards a log that does not hold the entry at which the checkpoint was taken, as Raft does with a snapshot.
///
/// A checkpoint can reach the disk before the log that leads up to it. After a crash that log ends early, or still
/// has entries that a new leader had replaced. Blocks.
pub(crate) fn discard_outdated_log(replica: &Replica) -> Result<(), LogError> {
    let Some(Saved { applied, .. }) = replica.saved_checkpoint() else { return Ok(()) };
    let (log, group) = (&replica.log, replica.group);
    let found = log.read(group, applied.index..applied.index + 1)?.pop().map(|record| record.position);
    if found.or(log.state(group)?.and_then(|state| state.purged)) == Some(applied) {
        return Ok(());
    }
    log.submit(
        group,
        vec![Change::TruncateFrom(applied.index), Change::PurgeTo(applied)],
        Urgency::Now,
        |_| {},
    )
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let Range { start: from, end: to } = indexes(&range);
        if let Some(entries) = self.replica.recent(from, to) {
            return Ok(entries);
        }
        let records = self.replica.log.read(self.replica.group, from..to).map_err(LogError::into_io)?;
        let seal = self.replica.seal.as_ref();
        records
            .into_iter()
            .map(|record| codec::decode_record(seal, record).map_err(io::Error::other))
            .collect()
    }

    /// What is to be applied, one by one: all of it at once may be gigabytes.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        futures::stream::iter(indexes(&range).map(move |index| {
            let missing = || io::Error::other(format!("entry {index} is not in the log"));
            self.entry(index, codec::decode_record)?.ok_or_else(missing)
        }))
    }

    /// Replication alone reads through this.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for index in start..end {
            let Some(entry) = self.entry(index, codec::record_in_transit)? else { break };
            if let Payload::Normal(proposal) = &entry.payload {
                bytes += codec::plain_bytes(&proposal.encoded);
            }
            entries.push(entry);
            if bytes >= APPEND_BYTES {
                break;
            }
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        self.replica.vote()
    }
}

fn indexes(range: &impl RangeBounds<u64>) -> Range<u64> {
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

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state =
            self.replica.log.state(self.replica.group).map_err(LogError::into_io)?.unwrap_or_default();
        let last_purged_log_id = state.purged.map(log_id);
        Ok(LogState { last_purged_log_id, last_log_id: state.last.map(log_id).or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let change = Change::Note { slot: note::VOTE, value: codec::encode_vote(vote) };
        self.replica.log.commit(self.replica.group, vec![change]).await.map_err(LogError::into_io)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // With no other voter the end of the log says the same.
        if self.replica.is_sole_voter() {
            return Ok(());
        }
        let mut to = Writer::default();
        codec::write_position(&mut to, committed.as_ref().map(position));
        self.submit(Change::Note { slot: note::COMMITTED, value: to.finish().into() })
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        if self.replica.is_sole_voter() {
            return Ok(self.get_log_state().await?.last_log_id);
        }
        Ok(self.replica.saved_committed().map_err(io::Error::other)?.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let changes = entries
            .iter()
            .map(|entry| {
                let seal = self.replica.seal.as_ref();
                Change::Append(codec::encode_record(seal, position(&entry.log_id), &entry.payload))
            })
            .collect();
        self.replica.remember(&entries);
        let done =
            move |result: Result<(), LogError>| callback.io_completed(result.map_err(LogError::into_io));
        self.replica.log.submit(self.replica.group, changes, Urgency::Now, done).map_err(LogError::into_io)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |log_id| log_id.index() + 1);
        self.replica.forget_from(from);
        self.submit(Change::TruncateFrom(from))
    }

    async fn purge(&mut self, to: LogId) -> Result<(), io::Error> {
        self.submit(Change::PurgeTo(position(&to)))
    }
}

/// The key space, during one opening of Raft.
pub(crate) struct Machine {
    pub(crate) replica: Arc<Replica>,
    pub(crate) generation: u64,
}

/// What a snapshot is sent as: the checkpoint on this disk, or one that a peer has sent.
pub(crate) enum Parcel {
    Stored(Arc<Replica>),
    Received(Box<Checkpoint>),
}

impl Parcel {
    /// The checkpoint itself. Blocks when it has to be read.
    pub(crate) fn open(self) -> io::Result<Checkpoint> {
        match self {
            Parcel::Received(checkpoint) => Ok(*checkpoint),
            Parcel::Stored(replica) => replica.read_checkpoint(),
        }
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Parcel;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let (applied, membership) = self.replica.applied_state();
        Ok((applied.map(log_id), membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let reply = self.replica.apply(self.generation, &entry)?;
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { replica: self.replica.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: Parcel,
    ) -> Result<(), io::Error> {
        let replica = self.replica.clone();
        let generation = self.generation;
        let expected = meta.last_log_id.as_ref().map(position);
        blocking(move || {
            let checkpoint = snapshot.open()?;
            if Some(checkpoint.applied) != expected {
                return Err(io::Error::other("the snapshot does not match the announced position"));
            }
            replica.install(generation, &checkpoint)
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<Types, Parcel>>, io::Error> {
        Ok(self.replica.saved_checkpoint().map(|saved| stored(&self.replica, saved)))
    }
}

/// Hands openraft the checkpoint that is on disk.
///
/// It writes none, if it can help it: members write checkpoints before they tell openraft of them, since a
/// builder that fails, for want of disk say, ends the whole group.
pub(crate) struct Builder {
    replica: Arc<Replica>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Parcel;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Types, Parcel>, io::Error> {
        if self.replica.saved_checkpoint().is_none() {
            save(&self.replica).await?;
        }
        let saved =
            self.replica.saved_checkpoint().ok_or_else(|| io::Error::other("the checkpoint is missing"))?;
        Ok(stored(&self.replica, saved))
    }
}

fn stored(replica: &Arc<Replica>, saved: Saved) -> SnapshotOf<Types, Parcel> {
    let meta = SnapshotMetaOf::<Types> {
        last_log_id: Some(log_id(saved.applied)),
        last_membership: saved.membership,
    };
    SnapshotOf::<Types, Parcel> { meta, snapshot: Parcel::Stored(replica.clone()) }
}

/// The snapshot that a peer has sent.
pub(crate) fn received(checkpoint: Checkpoint) -> SnapshotOf<Types, Parcel> {
    let meta = SnapshotMetaOf::<Types> {
        last_log_id: Some(log_id(checkpoint.applied)),
        last_membership: checkpoint.membership.clone(),
    };
    SnapshotOf::<Types, Parcel> { meta, snapshot: Parcel::Received(Box::new(checkpoint)) }
}

/// Writes a checkpoint of the state as it is now.
pub(crate) async fn save(replica: &Arc<Replica>) -> io::Result<()> {
    let replica = replica.clone();
    blocking(move || replica.save()).await
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    crate::blocking::spawn(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

#[cfg(test)]
mod tests {
    use base_ids::TenantId;
    use store_log::memory::MemoryFiles;
    use store_log::{Log, LogConfig, Position, Record};
    use store_mvcc::Limits;

    use super::*;
    use crate::checkpoint::Checkpoints;
    use crate::types::Payload;

    fn replica() -> Replica {
        let log = Log::open(Arc::new(MemoryFiles::new()), LogConfig { segment_bytes: 16 << 10 }).unwrap();
        let checkpoints = Checkpoints::new(Arc::new(MemoryFiles::new()), None).unwrap();
        Replica::empty(TenantId::generate(), 1, Limits::default(), log, checkpoints, None)
    }

    #[test]
    fn a_log_is_kept_only_if_it_leads_up_to_the_checkpoint() {
        let checkpoint = Position { term: 2, index: 2 };
        let rows: [(&[u64], bool); 4] =
            [(&[1, 1, 2, 2], true), (&[1, 1], false), (&[1, 3], false), (&[1, 1, 1, 1], false)];
        for (terms, kept) in rows {
            let replica = replica();
            let append = |(index, &term)| {
                Change::Append(Record { position: Position { term, index }, body: "".into() })
            };
            replica
                .log
                .submit(replica.group, (0..).zip(terms).map(append).collect(), Urgency::Now, drop)
                .unwrap();
            replica.seed(checkpoint, Payload::Blank).unwrap();
            replica.save().unwrap();
            discard_outdated_log(&replica).unwrap();
            let state = replica.log.state(replica.group).unwrap().unwrap();
            assert_eq!(
                (state.last.is_some(), state.purged),
                (kept, (!kept).then_some(checkpoint)),
                "{terms:?}"
            );
        }
    }

    #[test]
    fn entries_after_a_snapshot_are_not_taken_for_one_another() {
        let entry = |index| Entry { log_id: log_id(Position { term: 1, index }), payload: Payload::Blank };
        let replica = replica();
        replica.remember(&[10, 11].map(entry));
        replica.remember(&[13, 14].map(entry));
        assert_eq!(replica.recent(13, 14).unwrap()[0].log_id.index(), 13);
    }
}
