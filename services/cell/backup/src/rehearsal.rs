//! Reads clusters' backups as a recovery would, but without a cell and without writing to the object store.
//!
//! Not here: the list of clusters, which comes from the manager's dump (`host-setup`).

use std::io;
use std::sync::Arc;

use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::fleet::{BackupSettings, FleetSecrets};
use fleet_pki::BackupKeyWrapper;
use futures::future::BoxFuture;
use store_backup::{
    BackupError, BackupKey, BackupKeySource, BackupStore, ObjectStore, PutCondition, RestorePoint,
    RestoredState, RetentionPolicy,
};
use tokio_util::sync::CancellationToken;

use crate::destination::Destination;
use crate::export::{self, BackedUpObjects, ExportError};
use crate::{RestoreError, recover};

/// The state to which a cluster would be recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// The time of the last change in the backup.
    pub last_change_at: Timestamp,
    /// The number of entries in the cluster's key space.
    pub keys: usize,
}

/// Read-only access to the backups of a fleet's clusters.
pub struct BackupReader(Arc<BackupStore>);

impl BackupReader {
    /// Opens the fleet's store without sending a request. Call it within a tokio runtime.
    ///
    /// # Errors
    /// Fails if the settings are invalid.
    pub fn open(
        settings: &BackupSettings,
        secrets: &FleetSecrets,
        wrapper: Arc<dyn BackupKeyWrapper>,
    ) -> io::Result<BackupReader> {
        let keys = Arc::new(ReadOnlyKeys(wrapper));
        let destination = Destination::of_fleet(settings, secrets, keys, None)?;
        let objects = Arc::new(ReadOnlyStore(destination.objects(CancellationToken::new())));
        let keep_all = RetentionPolicy { age_ms: i64::MAX, bytes: u64::MAX };
        Ok(BackupReader(Arc::new(BackupStore::with_keys(objects, destination.keys, keep_all))))
    }

    /// Builds a cluster's newest state in memory, and checks that it has the cluster's keys.
    ///
    /// # Errors
    /// Fails in the cases in which a recovery of the cluster would.
    pub fn read_latest(&self, id: ClusterId) -> BoxFuture<'static, Result<RecoveryPoint, RestoreError>> {
        let store = self.0.clone();
        Box::pin(async move {
            let state = read_latest_state(store, id).await?;
            recover::check_keys(&state)?;
            let last_change_at = Timestamp::from_millisecond(state.at.at_ms).unwrap_or_default();
            Ok(RecoveryPoint { last_change_at, keys: state.entries.len() })
        })
    }

    /// Returns the API objects of a cluster's newest state. They do not include its private keys or its ledger.
    ///
    /// # Errors
    /// Fails if the backup or any object in it cannot be read.
    pub fn read_objects(&self, id: ClusterId) -> BoxFuture<'static, Result<BackedUpObjects, ExportError>> {
        let store = self.0.clone();
        Box::pin(async move { export::api_objects(read_latest_state(store, id).await?).await })
    }
}

#[expect(clippy::disallowed_methods, reason = "a command of the operator, outside any cell")]
async fn read_latest_state(store: Arc<BackupStore>, id: ClusterId) -> Result<RestoredState, RestoreError> {
    let read = move || match store.read(id, RestorePoint::Latest) {
        // A running cell may have replaced an object after the manifest was read.
        Err(BackupError::Damaged { .. }) => store.read(id, RestorePoint::Latest),
        outcome => outcome,
    };
    Ok(tokio::task::spawn_blocking(read).await.map_err(|_| RestoreError::Interrupted)??)
}

#[derive(Debug)]
struct ReadOnlyKeys(Arc<dyn BackupKeyWrapper>);

impl BackupKeySource for ReadOnlyKeys {
    fn create(&self, _: ClusterId) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn unwrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<BackupKey> {
        Ok(self.0.unwrap(tenant, wrapped)?.key)
    }

    fn rewrap(&self, _: ClusterId, _: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}

/// Refuses all writes. A reader that finds damage would otherwise record that in the manifest.
#[derive(Debug)]
struct ReadOnlyStore(Arc<dyn ObjectStore>);

impl ObjectStore for ReadOnlyStore {
    fn get(&self, tenant: ClusterId, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.0.get(tenant, name)
    }

    fn list(&self, tenant: ClusterId) -> io::Result<Vec<String>> {
        self.0.list(tenant)
    }

    fn put(&self, _: ClusterId, _: &str, _: &[u8], _: PutCondition<'_>) -> io::Result<bool> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn delete(&self, _: ClusterId, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn destroy(&self, _: ClusterId, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
