//! A replica that is the whole group writes without Raft.
//!
//! There is nothing to agree on: what is durable is committed. So while Raft is closed, commands go into the log as the
//! entries that Raft would have made of them, and are applied in order once they are synced. A Raft that is opened
//! later, to admit a learner or rotate a key, finds the log of a leader that was restarted.
//!
//! The two never write at the same time: whoever changes the log here is inside the member's door, and Raft is opened
//! only with the door to itself and all that was appended here applied.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use store_log::{Change, LogError, Position, Urgency};
use store_mvcc::{Command, Outcome};
use tokio::sync::{RwLockReadGuard, oneshot};

use super::{Member, unavailable};
use crate::types::{Entry, Payload, Proposal, Vote, log_id};
use crate::{WriteError, codec};

/// For the writes under way, when Raft is to be opened or the member closed. A full disk may hold them up for ever.
const END_PATIENCE: Duration = Duration::from_secs(5);

/// Writes that are under way. There is none, and no task, while all are answered.
pub(super) struct Run {
    /// Stands in for an opening of Raft; see [`crate::replica::Replica::next_generation`].
    generation: u64,
    /// Where the log ends.
    last: Position,
    /// Oldest first.
    waiting: VecDeque<Appended>,
}

struct Appended {
    entry: Entry,
    synced: oneshot::Receiver<Result<(), LogError>>,
    answer: oneshot::Sender<Result<Outcome, WriteError>>,
}

impl Member {
    /// Takes a command if that needs no Raft; `None` if it does, and then nothing has happened.
    pub(crate) async fn take_alone(
        self: &Arc<Self>,
        command: &Arc<Command>,
        encoded: &Bytes,
    ) -> Result<Option<Outcome>, WriteError> {
        let Some(door) = self.without_raft().await else { return Ok(None) };
        if !self.disk_takes(command) {
            return Err(WriteError::NoSpace);
        }
        let Some(answer) = self.append(Proposal::new(command.clone(), encoded.clone()))? else {
            return Ok(None);
        };
        drop(door);
        answer.await.map_err(|_| unavailable("the result of the write is unknown".to_owned()))?.map(Some)
    }

    /// Drops the entries up to `saved`, which a durable checkpoint has, if that needs no Raft; says whether so.
    pub(crate) async fn purge_alone(&self, saved: Position) -> Result<bool, WriteError> {
        let Some(_door) = self.without_raft().await else { return Ok(false) };
        // Or of two purges the older could come last.
        let _run = self.run.lock();
        let (log, group) = (&self.replica.log, self.replica.group);
        let purged = log.state(group).map_err(failed)?.and_then(|state| state.purged);
        if purged.is_none_or(|purged| purged.index < saved.index) {
            log.submit(group, vec![Change::PurgeTo(saved)], Urgency::Soon, drop).map_err(failed)?;
        }
        Ok(true)
    }

    /// Waits until the writes under way are applied. The caller has the door to itself.
    pub(super) async fn end_run(&self) -> Result<(), WriteError> {
        let Some(last) = self.run.lock().as_ref().map(|run| run.last) else { return Ok(()) };
        let applied = tokio::time::timeout(END_PATIENCE, self.replica.reaches(last.index)).await;
        applied.map_err(|_| failed("earlier writes are not on disk yet"))?;
        self.run.lock().take();
        Ok(())
    }

    /// If this replica is alone and its Raft closed; it stays so while the answer is held.
    async fn without_raft(&self) -> Option<RwLockReadGuard<'_, ()>> {
        if self.has_peers() {
            return None;
        }
        let door = self.door.read().await;
        (self.open.read().is_none() && !self.has_peers() && !self.is_closed()).then_some(door)
    }

    /// Queues the group's next entry; `None` where Raft has to put the log in order first.
    fn append(
        self: &Arc<Self>,
        proposal: Proposal,
    ) -> Result<Option<oneshot::Receiver<Result<Outcome, WriteError>>>, WriteError> {
        let mut slot = self.run.lock();
        let run = match &mut *slot {
            Some(run) => run,
            None => {
                let Some(last) = self.own_end() else { return Ok(None) };
                let generation = self.replica.next_generation();
                tokio::spawn(self.clone().apply_run(generation));
                slot.insert(Run { generation, last, waiting: VecDeque::new() })
            }
        };
        let (at, payload) = (Position { index: run.last.index + 1, ..run.last }, Payload::Normal(proposal));
        let record = codec::encode_record(self.replica.seal.as_ref(), at, &payload);
        let ((tell, synced), (answer, answered)) = (oneshot::channel(), oneshot::channel());
        let done = move |result| drop(tell.send(result));
        let (log, group) = (&self.replica.log, self.replica.group);
        log.submit(group, vec![Change::Append(record)], Urgency::Now, done).map_err(failed)?;
        run.last = at;
        run.waiting.push_back(Appended { entry: Entry { log_id: log_id(at), payload }, synced, answer });
        Ok(Some(answered))
    }

    /// The end of the log, if it is applied and of a term in which this replica leads still. It is not after a Raft
    /// that was closed over a write that nobody waited for, which may have been a change of members.
    fn own_end(&self) -> Option<Position> {
        let (replica, state) = (&self.replica, self.replica.log.state(self.replica.group).ok()??);
        let end = state.last.or(state.purged).filter(|end| Some(*end) == replica.applied())?;
        (replica.vote().ok()?? == Vote::new_committed(end.term, replica.id)).then_some(end)
    }

    /// On a task of its own: what is in the log is applied whether or not its writer still waits.
    async fn apply_run(self: Arc<Self>, generation: u64) {
        while let Some(Appended { entry, synced, answer }) = self.next_of_run(generation) {
            let synced = synced.await.unwrap_or(Err(LogError::Closed)).map_err(failed);
            let outcome = synced.and_then(|()| {
                let reply = self.replica.apply(generation, &entry).map_err(failed)?;
                reply.0.ok_or_else(|| failed("the entry was applied before"))
            });
            drop(answer.send(outcome));
            self.checkpoint_if_due();
        }
    }

    /// Ends the run with its last entry.
    fn next_of_run(&self, generation: u64) -> Option<Appended> {
        let mut slot = self.run.lock();
        let next = slot.as_mut().filter(|run| run.generation == generation)?.waiting.pop_front();
        if next.is_none() {
            *slot = None;
        }
        next
    }
}

fn failed(error: impl ToString) -> WriteError {
    unavailable(error.to_string())
}
