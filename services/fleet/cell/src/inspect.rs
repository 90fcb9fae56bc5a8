//! What a stopped cell's folder holds, for an operator: its replicas, their keys, one value. Everything blocks.
//!
//! Not here: any change to the folder, and a way to clusters' private keys.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base_ids::{CellId, TenantId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store_mvcc::{Entry, ReadError, Revision};
use store_raft::{HostConfig, Offline};

use crate::hosted::KEYS;
use crate::{CellError, HostError, keys};

/// Where the provider's key is; reads from a cell's configuration.
#[derive(Debug, Default, Deserialize)]
pub struct KeySource {
    pub provider_key: Option<PathBuf>,
    pub kms_plugin: Option<PathBuf>,
}

/// A cell's folder, open for reading. The cell cannot start while this lives.
pub struct Inspector(Offline);

/// One replica, as far as it can be read.
#[derive(Debug, Default, Serialize)]
pub struct ReplicaInfo {
    pub cluster: String,
    pub log_entries: u64,
    pub log_bytes: u64,
    pub last_index: u64,
    pub checkpoint_bytes: u64,
    pub applied: Option<AppliedInfo>,
    /// Why a cell would not open it.
    pub problem: Option<String>,
}

/// A replica's state with all applied that it knows to be committed.
#[derive(Debug, Serialize)]
pub struct AppliedInfo {
    pub term: u64,
    pub index: u64,
    pub revision: u64,
    pub keys: u64,
    pub bytes: u64,
    pub voters: Vec<CellId>,
    /// 2 if a rotation was not finished.
    pub data_keys: usize,
}

/// One key, without its value.
#[derive(Debug, Serialize)]
pub struct KeyInfo {
    pub key: String,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub bytes: usize,
    /// Since 1970.
    pub expires_at_ms: Option<i64>,
}

/// Why keys or a value cannot be shown.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    #[error(transparent)]
    Store(#[from] store_raft::HostError),
    #[error("failed to read {collection} at that revision")]
    Revision { collection: String, source: ReadError },
    #[error("there is no key {0}")]
    NoKey(String),
    #[error("a cluster's private keys are not shown")]
    Private,
}

impl Inspector {
    /// Reads the log in `folder`; fails while its cell runs. Where no provider key is named and the folder has
    /// none, only sizes can be told.
    pub fn open(folder: &Path, source: &KeySource) -> Result<Inspector, CellError> {
        let file = source.provider_key.clone().unwrap_or_else(|| folder.join(keys::KEY_FILE));
        let mut config = HostConfig::new(CellId::generate());
        if source.provider_key.is_some() || source.kms_plugin.is_some() || file.exists() {
            config.vault = Some(keys::existing_vault(&file, source.kms_plugin.as_deref())?);
        }
        let path = folder.join("store");
        Offline::open(&path, &config).map(Inspector).map_err(|source| CellError::Store { path, source })
    }

    /// Every replica, each read to its end, so that every checksum and seal is checked.
    pub fn replicas(&self) -> Vec<ReplicaInfo> {
        let describe = |cluster: TenantId| {
            let mut info = ReplicaInfo { cluster: cluster.to_string(), ..ReplicaInfo::default() };
            info.problem = self.fill_in(cluster, &mut info).err().map(|error| error.in_full());
            info
        };
        self.0.tenants().into_iter().map(describe).collect()
    }

    /// The keys that begin with `prefix`, at the newest revision or at one that history still has.
    pub fn keys(
        &self,
        cluster: TenantId,
        prefix: &str,
        revision: Option<u64>,
    ) -> Result<Vec<KeyInfo>, InspectError> {
        let describe = |entry: &Arc<Entry>| KeyInfo {
            key: entry.key.to_string(),
            create_revision: entry.created.0,
            mod_revision: entry.modified.0,
            bytes: entry.value.len(),
            expires_at_ms: entry.expires_at_ms,
        };
        Ok(self.entries(cluster, prefix, revision)?.iter().map(describe).collect())
    }

    /// The body under `key` as it is stored: without kind, uid and what else is spliced in when it is served.
    pub fn value(&self, cluster: TenantId, key: &str, revision: Option<u64>) -> Result<Bytes, InspectError> {
        match self.entries(cluster, key, revision)?.iter().find(|entry| entry.key.to_string() == key) {
            Some(entry) if &*entry.key.collection == KEYS => Err(InspectError::Private),
            Some(entry) => Ok(entry.value.body.clone()),
            None => Err(InspectError::NoKey(key.to_owned())),
        }
    }

    fn fill_in(&self, cluster: TenantId, info: &mut ReplicaInfo) -> Result<(), HostError> {
        let on_disk = self.0.on_disk(cluster)?;
        (info.log_entries, info.log_bytes) = (on_disk.log_entries, on_disk.log_bytes);
        (info.last_index, info.checkpoint_bytes) = (on_disk.last_index, on_disk.checkpoint_bytes);
        let replayed = self.0.replay(cluster)?;
        info.applied = Some(AppliedInfo {
            term: replayed.applied_term,
            index: replayed.applied_index,
            revision: replayed.space.revision().0,
            keys: replayed.space.usage().keys,
            bytes: replayed.space.usage().bytes,
            voters: replayed.voters,
            data_keys: replayed.data_keys,
        });
        Ok(())
    }

    fn entries(
        &self,
        cluster: TenantId,
        prefix: &str,
        revision: Option<u64>,
    ) -> Result<Vec<Arc<Entry>>, InspectError> {
        let space = self.0.replay(cluster)?.space;
        let at = revision.map_or(space.revision(), Revision);
        // By what history mentions too: a collection that is empty now may not have been then.
        let mut collections: Vec<Arc<str>> =
            space.image().outline().entries.iter().map(|(_, entry)| entry.key.collection.clone()).collect();
        collections.dedup();
        let mut found = Vec::new();
        for collection in collections {
            let own = format!("/registry/{collection}/");
            let Some(names) = prefix.strip_prefix(&own).or(own.starts_with(prefix).then_some("")) else {
                continue;
            };
            let snapshot = space
                .snapshot_at(&collection, at)
                .map_err(|source| InspectError::Revision { collection: own, source })?;
            found.extend(snapshot.range(names, None).cloned());
        }
        Ok(found)
    }
}
