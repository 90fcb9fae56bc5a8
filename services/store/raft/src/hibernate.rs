//! Groups that are closed until somebody needs them, and the header that stands in for each meanwhile.
//!
//! A header is a note in the shared log: it costs no file and no sync of its own, is found at start without opening
//! the group, and goes when the group does. It names the entry at which the group's log ended, and counts only while
//! that is so. Losing one costs an opening of the group and nothing else.
//!
//! Not here: what a header says, and when a group hibernates (the cell).

use base_ids::TenantId;
use openraft::async_runtime::WatchReceiver;
use store_log::{Change, Position, Urgency};
use store_mvcc::{DecodeError, Reader, Writer};

use crate::replica::group_of;
use crate::seal::Piece;
use crate::{Host, HostError, note};

const FORMAT: u8 = 1;

/// A header as it is in the log.
struct Stored<'a> {
    end: Position,
    summary: &'a [u8],
    sealed: &'a [u8],
}

impl Host {
    /// Whether the tenant has a replica here, open or not.
    pub fn has(&self, tenant: TenantId) -> bool {
        // What is damaged may be the identity itself.
        self.log.note(group_of(tenant), note::IDENTITY).is_some() || self.log.state(group_of(tenant)).is_err()
    }

    /// Whether an open group has nothing under way: its whole log is applied and, if it leads, with every other
    /// replica. Never on a full disk, which has no room for a header.
    pub async fn is_settled(&self, tenant: TenantId) -> bool {
        let Some(member) = self.opened(tenant) else { return false };
        let end = self.end_of(tenant);
        if !self.log.accepting() || member.replica.applied() != end {
            return false;
        }
        if !member.has_peers() {
            return true;
        }
        let Ok(using) = member.open().await else { return false };
        let metrics = using.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut matched = metrics.replication.iter().flat_map(|replicas| replicas.values());
        matched.all(|matched| matched.as_ref().map(|id| id.index()) == end.map(|end| end.index))
    }

    /// Closes the group, lets go of all it has in memory, and leaves a header: `summary` in the clear, `secret`
    /// sealed with the tenant's data key. A leader hands over to nobody, which would only keep the others awake.
    ///
    /// The group is closed whatever the answer; an error means that there is no header.
    pub async fn hibernate(&self, tenant: TenantId, summary: &[u8], secret: &[u8]) -> Result<(), HostError> {
        let member = self.opened(tenant).ok_or(HostError::Unknown(tenant))?;
        member.close_silently().await;
        let end = self.end_of(tenant).ok_or(HostError::Unknown(tenant))?;
        let mut sealed = secret.to_vec();
        if let Some(seal) = &member.replica.seal {
            seal.seal(Piece::Header(end), 0, &mut sealed);
        }
        let value = Stored { end, summary, sealed: &sealed }.encode().into();
        let change = Change::Note { slot: note::HEADER, value };
        // Nobody waits for the disk: a group whose header a crash has taken is opened at start.
        let queued = self.log.submit(group_of(tenant), vec![change], Urgency::Now, |_| {});
        self.forget_closed(tenant);
        Ok(queued?)
    }

    /// The clear part of the tenant's header; `None` unless it hibernates. Reads no file.
    pub fn header_summary(&self, tenant: TenantId) -> Option<Vec<u8>> {
        self.with_header(tenant, |stored| stored.summary.to_vec())
    }

    /// The sealed part; `None` also when it was altered, or its key is not to be had.
    pub async fn header_secret(&self, tenant: TenantId) -> Option<Vec<u8>> {
        let (end, mut sealed) = self.with_header(tenant, |stored| (stored.end, stored.sealed.to_vec()))?;
        let (checkpoints, log) = (self.checkpoints.clone(), self.log.clone());
        let seal = crate::blocking::spawn(move || checkpoints.open_seal(tenant, &log));
        match seal.await.ok()?.ok()? {
            Some(seal) => seal.unseal(Piece::Header(end), &mut sealed).map(|secret| secret.to_vec()),
            None => Some(sealed),
        }
    }

    /// Takes the header away at once. The future, which may be dropped, ends when that is durable or never will be.
    pub fn remove_header(&self, tenant: TenantId) -> tokio::sync::oneshot::Receiver<()> {
        let (done, durable) = tokio::sync::oneshot::channel();
        if self.log.note(group_of(tenant), note::HEADER).is_some() {
            let change = Change::Note { slot: note::HEADER, value: bytes::Bytes::new() };
            // A log that takes nothing any more ends the process.
            let _ = self.log.submit(group_of(tenant), vec![change], Urgency::Now, |_| drop(done));
        }
        durable
    }

    fn with_header<T>(&self, tenant: TenantId, read: impl FnOnce(Stored<'_>) -> T) -> Option<T> {
        let bytes = self.log.note(group_of(tenant), note::HEADER)?;
        let stored = Stored::decode(&bytes).ok()?;
        (self.end_of(tenant) == Some(stored.end)).then(|| read(stored))
    }

    fn end_of(&self, tenant: TenantId) -> Option<Position> {
        let state = self.log.state(group_of(tenant)).ok()??;
        state.last.or(state.purged)
    }
}

impl Stored<'_> {
    fn encode(&self) -> Vec<u8> {
        let mut to = Writer::with_capacity(self.summary.len() + self.sealed.len() + 32);
        to.byte(FORMAT);
        to.number(self.end.term);
        to.number(self.end.index);
        to.bytes(self.summary);
        to.bytes(self.sealed);
        to.finish()
    }

    fn decode(bytes: &[u8]) -> Result<Stored<'_>, DecodeError> {
        let mut from = Reader::new(bytes);
        from.version(FORMAT)?;
        let end = Position { term: from.number()?, index: from.number()? };
        let stored = Stored { end, summary: from.slice()?, sealed: from.slice()? };
        from.end()?;
        Ok(stored)
    }
}
