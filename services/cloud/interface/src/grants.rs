//! The grants of a provider: which cells host each cluster, and in which account the cluster's resources are.
//!
//! The grants are divided into partitions by cluster ID, each with a digest and a file of its own. A manager compares
//! the digests with its own and sends the partitions that differ, so one change rewrites a 256th of the list. Grants
//! do not expire, and a provider that starts while no manager runs reads them from its disk. The secrets of application
//! credentials are encrypted there (`grant_cipher`).
//!
//! Not here: checking calls (`server`), and deriving the grants (`manager-lifecycle`).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use base_ids::{ClusterId, FleetMemberId, Slug};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;

use crate::CallScope;
use crate::grant_cipher::GrantCipher;

/// The digest of a partition that is in effect but not on the disk. It makes the manager send the partition again.
const UNSAVED_DIGEST: &str = "unsaved";

/// Allows the cells that host a cluster to manage its resources at one provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterGrant {
    pub cells: Vec<FleetMemberId>,
    pub organization_name: Slug,
    /// The scope of all calls for the cluster.
    pub scope: CallScope,
    /// See [`ClusterClaim::accounts_revision`].
    pub accounts_revision: u64,
    /// True if the organization may create nothing at this provider. It can still delete what it has.
    pub is_denied: bool,
    /// The snapshots of other clusters with which this cluster may fill new volumes: the owner of each, by snapshot ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub snapshots: BTreeMap<String, ClusterId>,
}

/// The grants of all clusters whose [`partition_of`] is `index`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantPartition {
    pub index: u8,
    /// The manager's name for this content. It is empty if there are no grants.
    pub digest: String,
    pub grants: BTreeMap<ClusterId, ClusterGrant>,
}

/// The digest of each partition that a provider has. A missing partition has no grants.
pub type GrantDigests = BTreeMap<u8, String>;

/// The cluster for which a cell makes a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterClaim {
    pub cluster: ClusterId,
    /// The revision of the organization's accounts in the cell's assignment. A provider whose grant has a lower one
    /// refuses the call, because it would act in the previous account.
    pub accounts_revision: u64,
}

/// Returns the partition of a cluster's grant. The last byte of an ID is random.
pub fn partition_of(cluster: ClusterId) -> u8 {
    cluster.as_uuid().as_bytes()[15]
}

/// A provider's copy of the grants.
#[derive(Debug, Default)]
pub(crate) struct GrantStore {
    partitions: RwLock<BTreeMap<u8, GrantPartition>>,
    /// Held during an update, so that the files change in the same order as the memory. `None` keeps the grants only in
    /// memory.
    files: tokio::sync::Mutex<Option<GrantFiles>>,
}

#[derive(Debug)]
struct GrantFiles {
    directory: PathBuf,
    cipher: GrantCipher,
    /// True while writes fail.
    is_failing: bool,
}

impl GrantStore {
    /// Reads the grants in `directory`, which need not exist. A damaged partition is left out until a manager sends it.
    pub(crate) fn open(directory: PathBuf, cipher: GrantCipher) -> GrantStore {
        let mut partitions = BTreeMap::new();
        for index in 0..=u8::MAX {
            let path = file_of(&directory, index);
            let parse = |content: Vec<u8>| serde_json::from_slice(&content).map_err(io::Error::other);
            match std::fs::read(&path).and_then(parse) {
                Ok(partition) => drop(partitions.insert(index, decrypt_secrets(partition, &cipher))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(path = %path.display(), error = %base_error::chain(&error), "failed to read grants");
                }
            }
        }
        let files = GrantFiles { directory, cipher, is_failing: false };
        GrantStore { partitions: RwLock::new(partitions), files: tokio::sync::Mutex::new(Some(files)) }
    }

    pub(crate) fn get(&self, cluster: ClusterId) -> Option<ClusterGrant> {
        self.partitions.read().get(&partition_of(cluster))?.grants.get(&cluster).cloned()
    }

    pub(crate) fn digests(&self) -> GrantDigests {
        let mut digests = GrantDigests::new();
        for (index, partition) in self.partitions.read().iter() {
            digests.insert(*index, partition.digest.clone());
        }
        digests
    }

    /// Replaces a partition. It takes effect even if the disk is full.
    pub(crate) async fn replace(&self, partition: GrantPartition) {
        let mut files = self.files.lock().await;
        self.store(files.as_mut(), partition).await;
    }

    /// Stores the secrets again if the provider's key has changed, so that the next start can read them.
    pub(crate) async fn set_cipher(&self, cipher: GrantCipher) {
        let mut files = self.files.lock().await;
        let Some(files) = files.as_mut().filter(|files| !files.cipher.has_same_key(&cipher)) else { return };
        files.cipher = cipher;

        let has_secret = |grant: &ClusterGrant| grant.scope.access.application_credential.is_some();
        let has_secrets = |partition: &&GrantPartition| partition.grants.values().any(has_secret);
        let outdated: Vec<GrantPartition> =
            self.partitions.read().values().filter(has_secrets).cloned().collect();
        for partition in outdated {
            self.store(Some(&mut *files), partition).await;
        }
    }

    async fn store(&self, files: Option<&mut GrantFiles>, mut partition: GrantPartition) {
        let index = partition.index;
        let Some(files) = files else {
            self.partitions.write().insert(index, partition);
            return;
        };

        let content = crate::convert::to_json(&encrypt_secrets(partition.clone(), &files.cipher));
        let digest = std::mem::replace(&mut partition.digest, UNSAVED_DIGEST.to_owned());
        self.partitions.write().insert(index, partition);

        let written = write_file(&files.directory, index, content.as_bytes()).await;
        match &written {
            Ok(()) => {
                self.partitions.write().entry(index).and_modify(|partition| partition.digest = digest);
            }
            Err(_) if files.is_failing => {}
            Err(error) => {
                tracing::warn!(error = %base_error::chain(error), "failed to store grants; will retry")
            }
        }
        files.is_failing = written.is_err();
    }
}

fn encrypt_secrets(mut partition: GrantPartition, cipher: &GrantCipher) -> GrantPartition {
    for (cluster, grant) in &mut partition.grants {
        if let Some(credential) = &mut grant.scope.access.application_credential {
            credential.secret = cipher.encrypt(*cluster, &credential.secret);
        }
    }
    partition
}

/// Leaves out each grant whose secret cannot be decrypted, until a manager sends it again. Without its credential, the
/// grant would select the operator's account.
fn decrypt_secrets(mut partition: GrantPartition, cipher: &GrantCipher) -> GrantPartition {
    let stored_count = partition.grants.len();
    for (cluster, mut grant) in std::mem::take(&mut partition.grants) {
        if let Some(credential) = &mut grant.scope.access.application_credential {
            let Some(secret) = cipher.decrypt(cluster, &credential.secret) else { continue };
            credential.secret = secret;
        }
        partition.grants.insert(cluster, grant);
    }

    if partition.grants.len() < stored_count {
        tracing::warn!(
            partition = partition.index,
            "failed to decrypt grants; waiting for a manager to send them"
        );
        partition.digest = UNSAVED_DIGEST.to_owned();
    }
    partition
}

fn file_of(directory: &Path, index: u8) -> PathBuf {
    directory.join(format!("{index:02x}.json"))
}

/// Replaces a partition's file atomically. Only the owner may read it, because it has external IDs.
async fn write_file(directory: &Path, index: u8, content: &[u8]) -> io::Result<()> {
    tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).await?;
    let path = file_of(directory, index);
    let temporary = path.with_extension("new");

    let mut options = tokio::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&temporary).await?;
    file.write_all(content).await?;
    file.flush().await?;
    file.sync_all().await?;

    tokio::fs::rename(&temporary, &path).await?;
    tokio::fs::File::open(directory).await?.sync_all().await
}
