//! Continuous backups: each tenant's history in an object store, from which its state at any backed-up
//! revision can be rebuilt.
//!
//! A tenant's backup is a list of *generations*. A generation is a snapshot plus the log of every later
//! change. One object per tenant, the manifest, lists the generations and is replaced by compare-and-swap.
//! That swap is the commit point of every write, and the only coordination that two replicas need. All
//! objects are encrypted with a per-tenant key (`encryption`), which comes from a [`BackupKeySource`].
//!
//! Start at [`BackupStore::flush`] (`write`), which stores the changes that a [`BackupBacklog`] has collected
//! from the applied state, and at [`BackupStore::read`] (`read`). All calls block, and the current time is an
//! argument. The object store is a directory ([`DirectoryStore`]) or a bucket ([`Bucket`]).
//!
//! The tenant's audit log (`audit`) shares the backup's key and is destroyed with it.
//!
//! Not here: tasks and timers (`cell/backup`), the Raft log, the meaning of the stored bytes, and how a
//! restore uses them (`tenant/restore`).

mod audit;
mod backlog;
mod bucket;
mod directory;
mod encryption;
mod error;
mod keys;
mod manifest;
mod object_store;
mod read;
mod record;
mod recovery;
mod write;

use std::sync::Arc;

use base_brake::{DeletionPermit, SharedBrake};
use store_raft::KeyProvider;

pub use self::object_store::{ObjectStore, PutCondition};
pub use audit::shares::{AuditLosses, AuditShares, audit_source};
pub use audit::{AUDIT_RETENTION_MS, AuditBatch, AuditCache, AuditReader, AuditSegment, gap_event};
pub use backlog::BackupBacklog;
pub use bucket::{Bucket, BucketStore};
pub use directory::DirectoryStore;
pub use error::BackupError;
pub use keys::{BackupKey, BackupKeySource, LocalKeys};
pub use manifest::{RestorePoint, RestoreWindow, RetentionPolicy, TimedRevision};
pub use read::{BackupLog, RestoredState};
pub use recovery::{MIN_REVISIONS_SKIPPED, is_from_later_recovery};

/// The backups of all tenants in one object store.
///
/// All state is in the object store, so any number of processes may use the same backups at the same time.
/// Write with [`BackupStore::flush`], list the restorable ranges with [`BackupStore::windows`], and rebuild a
/// past state with [`BackupStore::read`].
#[derive(Debug)]
pub struct BackupStore {
    objects: Arc<dyn ObjectStore>,
    keys: Arc<dyn BackupKeySource>,
    retention: RetentionPolicy,
    /// See [`BackupStore::keeping`].
    kept_generations: Vec<u64>,
    /// `None` for a handle that never prunes.
    brake: Option<SharedBrake>,
    /// See [`BackupStore::with_pruning`].
    unconfirmed_ms: Option<i64>,
}

impl BackupStore {
    /// Creates a handle without doing any I/O. `key_provider` wraps the tenants' backup keys and must be the
    /// same for all users of `objects`.
    pub fn new(
        objects: Arc<dyn ObjectStore>,
        key_provider: Arc<dyn KeyProvider>,
        retention: RetentionPolicy,
    ) -> BackupStore {
        BackupStore::with_keys(objects, Arc::new(LocalKeys(key_provider)), retention)
    }

    /// Like [`BackupStore::new`], for a process that may not have the wrapping key.
    pub fn with_keys(
        objects: Arc<dyn ObjectStore>,
        keys: Arc<dyn BackupKeySource>,
        retention: RetentionPolicy,
    ) -> BackupStore {
        BackupStore {
            objects,
            keys,
            retention,
            kept_generations: Vec::new(),
            brake: None,
            unconfirmed_ms: Some(0),
        }
    }

    /// Returns a handle that applies the retention policy while `brake` is released. Other handles keep all history.
    ///
    /// `unconfirmed_ms` is the amount by which the caller's clock may be ahead. It is `None` if no other clock has
    /// confirmed it, and then nothing expires by age.
    pub fn with_pruning(self, brake: SharedBrake, unconfirmed_ms: Option<i64>) -> BackupStore {
        BackupStore { brake: Some(brake), unconfirmed_ms, ..self }
    }

    /// Returns the time by which history may expire, or `None` if nothing may be deleted.
    fn pruning_time(&self, now_ms: i64) -> Option<(i64, DeletionPermit<'_>)> {
        let permit = self.brake.as_ref()?.deletion_permit()?;
        Some((self.unconfirmed_ms.map_or(i64::MIN, |ms| now_ms.saturating_sub(ms)), permit))
    }

    /// Returns a handle that retains at most `max_bytes` per tenant, if that is less than this one does.
    pub fn limited_to(&self, max_bytes: u64) -> BackupStore {
        let retention = RetentionPolicy { bytes: self.retention.bytes.min(max_bytes), ..self.retention };
        BackupStore { retention, ..self.keeping(&self.kept_generations) }
    }

    /// Returns a handle that does not delete `generations` when they expire, because restores still need them.
    pub fn keeping(&self, generations: &[u64]) -> BackupStore {
        let store = BackupStore::with_keys(self.objects.clone(), self.keys.clone(), self.retention);
        BackupStore {
            kept_generations: generations.to_vec(),
            brake: self.brake.clone(),
            unconfirmed_ms: self.unconfirmed_ms,
            ..store
        }
    }
}
