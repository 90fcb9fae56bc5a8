//! The write path of a single-replica group, which bypasses Raft.
//!
//! No agreement is needed: a durable entry is committed. So while Raft is closed, commands are appended as
//! the entries that Raft would have created, and are applied in order once they are synced. A Raft instance
//! that is opened later, to admit a learner, finds the log of a restarted leader and begins a new term.
//!
//! The two paths never write at the same time. This path holds the member's `raft_lock` in shared mode. Raft
//! is opened only with that lock held exclusively, and after all entries appended here are applied.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use store_log::{LogChange, LogError, LogPosition, SyncUrgency};
use store_mvcc::{ApplyResult, WriteCommand};
use tokio::sync::{RwLockReadGuard, oneshot};

use super::{RaftMember, unavailable};
use crate::types::{CommandProposal, Entry, Payload, Vote, log_id};
use crate::{WriteError, codec};

/// Timeout for in-flight writes when Raft is about to be opened or the member closed. A full disk can block
/// them forever.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The in-flight writes that bypass Raft. This value and its task exist only while there are such writes.
pub(super) struct DirectWrites {
    /// The generation under which these writes are applied, in place of a Raft instance's. See
    /// [`crate::replica::LocalReplica::next_generation`].
    generation: u64,
    /// The position of the last appended entry.
    last: LogPosition,
    /// Entries that wait to be synced and applied, oldest first.
    waiting: VecDeque<PendingWrite>,
}

struct PendingWrite {
    entry: Entry,
    synced: oneshot::Receiver<Result<(), LogError>>,
    response: oneshot::Sender<Result<ApplyResult, WriteError>>,
}

impl RaftMember {
    /// Commits a command without Raft. Returns `None`, with no effect, if Raft is required.
    pub(crate) async fn try_write_direct(
        self: &Arc<Self>,
        command: &Arc<WriteCommand>,
        encoded: &Bytes,
    ) -> Result<Option<ApplyResult>, WriteError> {
        let Some(raft_lock) = self.lock_if_raft_closed().await else { return Ok(None) };
        if !self.disk_accepts(command) {
            return Err(WriteError::NoSpace);
        }
        let Some(response) = self.append(CommandProposal::new(command.clone(), encoded.clone()))? else {
            return Ok(None);
        };
        drop(raft_lock);
        response.await.map_err(|_| unavailable("the result of the write is unknown".to_owned()))?.map(Some)
    }

    /// Purges the entries up to `saved`, which a durable checkpoint covers, without Raft. Returns false if
    /// Raft is required.
    pub(crate) async fn try_purge_direct(&self, saved: LogPosition) -> Result<bool, WriteError> {
        let Some(_raft_lock) = self.lock_if_raft_closed().await else { return Ok(false) };
        // Hold the lock so that an older purge cannot be submitted after a newer one.
        let _lock = self.direct_writes.lock();
        let log = &self.replica.log;
        let group = self.replica.group;
        let purged = log.state(group).map_err(unavailable_error)?.and_then(|state| state.purged);
        if purged.is_none_or(|purged| purged.index < saved.index) {
            log.submit(group, vec![LogChange::PurgeTo(saved)], SyncUrgency::Soon, drop)
                .map_err(unavailable_error)?;
        }
        Ok(true)
    }

    /// Waits until all in-flight direct writes are applied. The caller holds `raft_lock` exclusively.
    pub(super) async fn drain_direct_writes(&self) -> Result<(), WriteError> {
        let Some(last) = self.direct_writes.lock().as_ref().map(|writes| writes.last) else { return Ok(()) };
        let applied = tokio::time::timeout(DRAIN_TIMEOUT, self.replica.wait_applied(last.index)).await;
        applied.map_err(|_| unavailable_error("earlier writes are not on disk yet"))?;
        self.direct_writes.lock().take();
        Ok(())
    }

    /// Returns a guard if this replica has no peers and its Raft is closed. Raft stays closed while the guard
    /// is held.
    async fn lock_if_raft_closed(&self) -> Option<RwLockReadGuard<'_, ()>> {
        if self.has_peers() {
            return None;
        }
        let raft_lock = self.raft_lock.read().await;
        (self.open_raft.read().is_none() && !self.has_peers() && !self.is_closed()).then_some(raft_lock)
    }

    /// Queues the group's next entry. Returns `None` if Raft must first resolve the state of the log.
    fn append(
        self: &Arc<Self>,
        proposal: CommandProposal,
    ) -> Result<Option<oneshot::Receiver<Result<ApplyResult, WriteError>>>, WriteError> {
        let mut slot = self.direct_writes.lock();
        let writes = match &mut *slot {
            Some(writes) => writes,
            None => {
                let Some(last) = self.appendable_log_end() else { return Ok(None) };
                let generation = self.replica.next_generation();
                tokio::spawn(self.clone().apply_direct_writes(generation));
                slot.insert(DirectWrites { generation, last, waiting: VecDeque::new() })
            }
        };

        let position = LogPosition { index: writes.last.index + 1, ..writes.last };
        let payload = Payload::Normal(proposal);
        let record = codec::encode_record(self.replica.cipher.as_deref(), position, &payload);

        let ((synced_sender, synced), (response, response_receiver)) =
            (oneshot::channel(), oneshot::channel());
        let done = move |result| drop(synced_sender.send(result));
        let log = &self.replica.log;
        let group = self.replica.group;
        log.submit(group, vec![LogChange::Append(record)], SyncUrgency::Deferred, done)
            .map_err(unavailable_error)?;
        // The other requests that arrived on the same connection share the sync.
        let log = log.clone();
        base_fair_cpu::after_batch(move || log.sync_queued());

        writes.last = position;
        writes.waiting.push_back(PendingWrite {
            entry: Entry { log_id: log_id(position), payload },
            synced,
            response,
        });
        Ok(Some(response_receiver))
    }

    /// Returns the end of the log if it is applied and this replica still leads in its term. That is not the
    /// case if Raft was closed during an abandoned write, which may have been a membership change.
    fn appendable_log_end(&self) -> Option<LogPosition> {
        let replica = &self.replica;
        let state = self.replica.log.state(self.replica.group).ok()??;
        let end = state.last.or(state.purged).filter(|end| Some(*end) == replica.applied())?;
        (replica.vote().ok()?? == Vote::new_committed(end.term, replica.id)).then_some(end)
    }

    /// Applies direct writes as they are synced. It runs as a separate task, so that entries are applied even
    /// if their callers stop waiting.
    async fn apply_direct_writes(self: Arc<Self>, generation: u64) {
        while let Some(PendingWrite { entry, synced, response }) = self.next_pending_write(generation) {
            let synced = synced.await.unwrap_or(Err(LogError::Closed)).map_err(unavailable_error);
            let outcome = synced.and_then(|()| {
                let reply = self.replica.apply(generation, &entry).map_err(unavailable_error)?;
                reply.0.ok_or_else(|| unavailable_error("the entry was applied before"))
            });
            drop(response.send(outcome));
            self.checkpoint_if_due();
        }
    }

    /// Takes the next pending write, and clears the state if there is none.
    fn next_pending_write(&self, generation: u64) -> Option<PendingWrite> {
        let mut slot = self.direct_writes.lock();
        let next = slot.as_mut().filter(|writes| writes.generation == generation)?.waiting.pop_front();
        if next.is_none() {
            *slot = None;
        }
        next
    }
}

fn unavailable_error(error: impl ToString) -> WriteError {
    unavailable(error.to_string())
}
