//! A stopped host's directory, read without changing a byte of it.
//!
//! The same code reads as at a start, on files that are opened for reading only; so what is shown is what a start
//! would find, errors included. Everything blocks.
//!
//! Not here: repair, and asking peers whether the end of a log was committed.

use std::path::Path;
use std::sync::Arc;

use base_ids::{CellId, TenantId};
use store_log::{Files, Log, OsFiles};
use store_mvcc::{Limits, Space};

use crate::checkpoint::Checkpoints;
use crate::replica::{Replica, group_of, tenant_of};
use crate::seal::KEY_BYTES;
use crate::{HostConfig, HostError};

/// The replicas in one directory. No host can start on it while this lives.
pub struct Offline {
    log: Log,
    checkpoints: Checkpoints,
    /// The same without a vault, for replicas from before there were keys, which a start would give one.
    unsealed: Checkpoints,
    limits: Limits,
    _locked: Arc<dyn Files>,
}

/// What a replica takes on the disk; known without any key.
#[derive(Clone, Copy, Debug)]
pub struct OnDisk {
    pub log_entries: u64,
    pub log_bytes: u64,
    pub last_index: u64,
    pub checkpoint_bytes: u64,
}

/// A replica with all applied that it knows to be committed.
pub struct Replayed {
    pub space: Arc<Space>,
    pub applied_term: u64,
    pub applied_index: u64,
    pub voters: Vec<CellId>,
    /// 0 if nothing is sealed, 2 if a rotation was not finished.
    pub data_keys: usize,
}

impl Offline {
    /// Reads the log. Fails while a host has the directory.
    pub fn open(directory: &Path, config: &HostConfig) -> Result<Offline, HostError> {
        let locked: Arc<dyn Files> = Arc::new(OsFiles::open_read_only(&directory.join("log"))?);
        let files = Arc::new(OsFiles::open_read_only(&directory.join("checkpoints"))?);
        Ok(Offline {
            log: Log::open_read_only(&locked, config.log)?,
            checkpoints: Checkpoints::new(files.clone(), config.vault.clone())?,
            unsealed: Checkpoints::new(files, None)?,
            limits: config.limits,
            _locked: locked,
        })
    }

    /// Every tenant that the log knows, in order.
    pub fn tenants(&self) -> Vec<TenantId> {
        self.log.groups().into_iter().map(tenant_of).collect()
    }

    /// Sizes of a tenant's log and checkpoint; an error if its log is damaged.
    pub fn on_disk(&self, tenant: TenantId) -> Result<OnDisk, HostError> {
        let state = self.log.state(group_of(tenant))?.ok_or(HostError::Unknown(tenant))?;
        Ok(OnDisk {
            log_entries: state.entries,
            log_bytes: state.bytes,
            last_index: state.next_index().saturating_sub(1),
            checkpoint_bytes: self.checkpoints.bytes(tenant),
        })
    }

    /// Reads a tenant's checkpoint and log into memory; fails as opening its group would.
    pub fn replay(&self, tenant: TenantId) -> Result<Replayed, HostError> {
        let has_no_key = matches!(self.unsealed.keys.open(tenant), Ok(None));
        let checkpoints = if has_no_key { &self.unsealed } else { &self.checkpoints };
        let replica = Replica::load(tenant, self.limits, self.log.clone(), checkpoints.clone())?;
        let (applied, membership) = replica.applied_state();
        let applied = applied.unwrap_or_default();
        Ok(Replayed {
            space: replica.space.clone(),
            applied_term: applied.term,
            applied_index: applied.index,
            voters: membership.voter_ids().filter_map(|voter| replica.seat(voter)).collect(),
            data_keys: replica.seal.as_ref().map_or(0, |seal| seal.keys().len() / KEY_BYTES),
        })
    }
}
