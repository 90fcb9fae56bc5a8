//! Read-only inspection of a stopped host's directory.
//!
//! It uses the same code as a normal start, on files that are opened read-only. The results, including
//! errors, are therefore the same as a start would see. All calls block.
//!
//! Not here: repair, and checking with peers whether the end of a log was committed.

use std::path::Path;
use std::sync::Arc;

use base_ids::{CellId, ClusterId};
use store_log::{FileSystem, LogPosition, LogRecord, OsFiles, WriteAheadLog};
use store_mvcc::{DecodeError, KeySpace, KeySpaceLimits, Term, WireReader};

use crate::checkpoint::CheckpointStore;
use crate::encryption::KEY_BYTES;
use crate::replica::{LocalReplica, group_of, tenant_of};
use crate::types::Payload;
use crate::{HostConfig, HostError, KeyProvider, codec};

/// A read-only view of the replicas in one directory. No host can start on the directory while this value
/// exists.
pub struct OfflineHost {
    log: WriteAheadLog,
    checkpoints: CheckpointStore,
    limits: KeySpaceLimits,
    key_provider: Option<Arc<dyn KeyProvider>>,
    _log_lock: Arc<dyn FileSystem>,
}

/// The disk usage of a replica. It can be read without any key.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaDiskUsage {
    pub log_entries: u64,
    pub log_bytes: u64,
    pub last_index: u64,
    pub checkpoint_bytes: u64,
}

/// A replica's state after applying all entries that it knows to be committed.
pub struct ReplayedReplica {
    pub space: Arc<KeySpace>,
    pub applied_term: u64,
    pub applied_index: u64,
    pub voters: Vec<CellId>,
    /// Number of data keys: 0 if the data is unencrypted, normally 1, and 2 during an unfinished rotation.
    pub data_keys: usize,
}

impl OfflineHost {
    /// Reads the log. Fails if a running host has locked the directory.
    pub fn open(directory: &Path, config: &HostConfig) -> Result<OfflineHost, HostError> {
        let log_files: Arc<dyn FileSystem> = Arc::new(OsFiles::open_read_only(&directory.join("log"))?);
        let files = Arc::new(OsFiles::open_read_only(&directory.join("checkpoints"))?);
        Ok(OfflineHost {
            log: WriteAheadLog::open_read_only(&log_files, config.log)?,
            checkpoints: CheckpointStore::new(files, config.key_provider.clone())?,
            limits: config.limits,
            key_provider: config.key_provider.clone(),
            _log_lock: log_files,
        })
    }

    /// Returns all tenants in the log, sorted.
    pub fn tenants(&self) -> Vec<ClusterId> {
        self.log.groups().into_iter().map(tenant_of).collect()
    }

    /// Returns the sizes of a tenant's log and checkpoint. Fails if its log is damaged.
    pub fn disk_usage(&self, tenant: ClusterId) -> Result<ReplicaDiskUsage, HostError> {
        let state = self.log.state(group_of(tenant))?.ok_or(HostError::Unknown(tenant))?;
        Ok(ReplicaDiskUsage {
            log_entries: state.entries,
            log_bytes: state.bytes,
            last_index: state.next_index().saturating_sub(1),
            checkpoint_bytes: self.checkpoints.size_on_disk(tenant),
        })
    }

    /// Loads the copy of a replica in `directory`, which [`crate::RaftHost::set_aside`] or [`crate::RaftHost::keep_copy`]
    /// has created. All its entries up to the first missing one count as committed.
    pub fn replay_set_aside(&self, tenant: ClusterId, directory: &Path) -> Result<KeySpace, HostError> {
        let path = directory.join(format!("{tenant}.entries"));
        let entries =
            std::fs::read(&path).map_err(|source| HostError::Io { operation: "read", path, source })?;
        let checkpoints =
            CheckpointStore::new(Arc::new(OsFiles::open_read_only(directory)?), self.key_provider.clone())?;
        let cipher = checkpoints.keys.open(tenant)?;
        let (mut next_index, space) = match checkpoints.restore(tenant, cipher.as_ref(), self.limits, None)? {
            Some((saved, space)) => (saved.applied.index + 1, space),
            None => (0, KeySpace::new(self.limits)),
        };

        let mut reader = WireReader::new(&entries);
        while reader.remaining() > 0 {
            let unreadable = |error: DecodeError| HostError::Entry {
                tenant,
                index: next_index,
                reason: error.to_string(),
            };
            let record = read_kept_record(&mut reader).map_err(unreadable)?;
            let LogPosition { term, index } = record.position;
            if index != next_index {
                continue;
            }
            if let Payload::Normal(proposal) =
                codec::decode_record(cipher.as_ref(), record).map_err(unreadable)?.payload
            {
                // The log also has the commands that were rejected.
                let _ = space.apply(Term(term), proposal.command());
            }
            next_index += 1;
        }
        Ok(space)
    }

    /// Loads a tenant's checkpoint and log into memory. Fails in the same cases as opening its group.
    pub fn replay(&self, tenant: ClusterId) -> Result<ReplayedReplica, HostError> {
        let replica =
            LocalReplica::load(tenant, self.limits, self.log.clone(), self.checkpoints.clone(), None)?;
        let (applied, membership) = replica.applied_state();
        let applied = applied.unwrap_or_default();
        Ok(ReplayedReplica {
            space: replica.space.clone(),
            applied_term: applied.term,
            applied_index: applied.index,
            voters: membership.voter_ids().filter_map(|voter| replica.cell_of(voter)).collect(),
            data_keys: replica.cipher.as_deref().map_or(0, |cipher| cipher.keys().len() / KEY_BYTES),
        })
    }
}

fn read_kept_record(reader: &mut WireReader<'_>) -> Result<LogRecord, DecodeError> {
    let position = LogPosition { term: reader.varint()?, index: reader.varint()? };
    Ok(LogRecord { position, body: reader.bytes()? })
}
