//! The core types of the store: keys, entries, commands and their results.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::{EntryHash, EntryMark, MemoSlot};

/// A version of one tenant's key space. The first mutation has revision 1, and each later one adds 1. The API
/// server exposes it as `resourceVersion`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A Raft term. This crate uses it only for fencing: rejecting writes from a controller that has lost
/// leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

/// The key of an entry: `/registry/<collection>/<name>`.
///
/// `collection` is the unit of listing and watching (`pods`, `stable.example.com/crontabs`). `name` is the
/// rest (`<namespace>/<name>` or `<name>`). Collections that start with `_` are internal and cannot be
/// addressed through the API.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreKey {
    pub collection: Arc<str>,
    pub name: Arc<str>,
}

impl StoreKey {
    pub fn new(collection: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> StoreKey {
        StoreKey { collection: collection.into(), name: name.into() }
    }
}
impl fmt::Display for StoreKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/registry/{}/{}", self.collection, self.name)
    }
}
impl fmt::Debug for StoreKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The value stored under a key: a body and a small stamp.
///
/// An object that every tenant has (such as default RBAC) has an identical body everywhere; the parts that
/// differ (UID, creation time) are in the stamp. Bodies written with `shared` ([`WriteOp::Put`]) are held
/// once per process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredValue {
    pub body: Bytes,
    pub stamp: Bytes,
}

impl StoredValue {
    pub fn len(&self) -> usize {
        self.body.len() + self.stamp.len()
    }
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Copies stamp and body into one allocation of exactly their size. The source buffer may have spare
    /// capacity or be a slice of a larger one, and values are long-lived.
    pub(crate) fn copy_compact(stamp: &[u8], body: &[u8]) -> StoredValue {
        let mut buffer = Vec::with_capacity(stamp.len() + body.len());
        buffer.extend_from_slice(stamp);
        buffer.extend_from_slice(body);
        let mut body = Bytes::from(buffer);
        let stamp = body.split_to(stamp.len());
        StoredValue { body, stamp }
    }
}

/// A stored value with its key and revisions. It is immutable, and shared by snapshots, event rings and
/// watchers.
#[derive(Debug)]
pub struct StoredEntry {
    pub key: StoreKey,
    pub value: StoredValue,
    pub created: Revision,
    pub modified: Revision,
    /// Time, in milliseconds since the Unix epoch, after which the leader deletes this entry. This crate
    /// never deletes it automatically.
    pub expires_at_ms: Option<i64>,
    /// True if the body is interned, so that it is held once per process. See [`WriteOp::Put`].
    pub shared: bool,
    /// Used by the API layer to cache the parsed header on first use.
    pub memo: MemoSlot,
    /// Used by the API layer to cache a 64-bit summary of the labels.
    pub mark: EntryMark,
    /// Used by the API layer to cache the hash of one field, such as the node of a pod.
    pub field_hash: EntryHash,
}

/// The state that a key must have for a mutation to apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPrecondition {
    Any,
    Absent,
    /// The entry exists and was last modified at this revision.
    At(Revision),
}

/// One mutation. Each gets its own revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOp {
    Put {
        key: StoreKey,
        value: StoredValue,
        expect: KeyPrecondition,
        expires_at_ms: Option<i64>,
        shared: bool,
    },
    /// Deletes a key. If the key is absent and `expect` is [`KeyPrecondition::Any`], this is a no-op that
    /// uses no revision.
    Delete { key: StoreKey, expect: KeyPrecondition },
}

impl WriteOp {
    pub fn key(&self) -> &StoreKey {
        match self {
            WriteOp::Put { key, .. } | WriteOp::Delete { key, .. } => key,
        }
    }
}

/// An atomic transaction: either all `ops` are applied, in order, or none. One command is one Raft log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteCommand {
    pub ops: Vec<WriteOp>,
    /// Set by controllers that run on the leader. The command is rejected if it is applied in any other term
    /// (see fencing in `docs/architecture.md`).
    pub fence: Option<Term>,
    /// The proposer's wall clock, in milliseconds since the Unix epoch. The key space uses it only to
    /// timestamp and age events.
    pub at_ms: i64,
    /// True if the command updates an entry that is being deleted. A full disk or quota should then accept it
    /// like a delete.
    pub leads_to_delete: bool,
}

/// The result of one operation.
#[derive(Clone, Debug)]
pub struct AppliedOp {
    pub revision: Revision,
    pub entry: Option<Arc<StoredEntry>>,
    pub previous: Option<Arc<StoredEntry>>,
}

/// The reason why a command was rejected without any effect.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ApplyError {
    /// A precondition failed. `found` is the current entry, so that the caller need not read it again.
    #[error("precondition failed for {key}")]
    Conflict { op: usize, key: StoreKey, found: Option<Arc<StoredEntry>> },
    #[error("written in term {written:?}, applied in {now:?}")]
    Fenced { written: Term, now: Term },
    #[error("the key space holds {used} bytes, its quota is {quota}; deletes still work")]
    OverQuota { used: u64, quota: u64 },
    #[error("the key space holds {used} keys, its quota is {quota}; deletes still work")]
    OverKeyQuota { used: u64, quota: u64 },
}

pub type ApplyResult = Result<Vec<AppliedOp>, ApplyError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Put,
    Delete,
}

/// One mutation, as delivered to watchers.
#[derive(Debug)]
pub struct StoreEvent {
    pub kind: EventKind,
    pub revision: Revision,
    pub at_ms: i64,
    /// For a put, the new entry. For a delete, the deleted entry.
    pub entry: Arc<StoredEntry>,
    /// The entry that a put replaced. `None` for a creation and for a deletion (see `entry`).
    pub previous: Option<Arc<StoredEntry>>,
    /// Used by the API layer to cache encoded frames, which all watchers share.
    pub memo: MemoSlot,
}

/// The reason why a read or watch at a revision failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("revision {requested} is compacted, oldest is {oldest}")]
    Compacted { requested: Revision, oldest: Revision },
    #[error("revision {requested} is ahead of {current}")]
    Future { requested: Revision, current: Revision },
    #[error("the key space was closed")]
    Closed,
}
