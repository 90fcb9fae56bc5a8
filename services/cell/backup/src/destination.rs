//! Decides where this cell stores backups: in its own configured directory, or else where the fleet's
//! settings say.
//!
//! The fleet's settings and secrets arrive with heartbeats and may change at any time ([`follow`]).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use fleet_member::FleetLink;
use fleet_model::fleet::{BackupSettings, DEFAULT_MAX_BACKUP_BYTES, FleetSecrets};
use fleet_model::shard::ShardName;
use store_backup::{
    BackupError, BackupKeySource, BackupStore, Bucket, DirectoryStore, ObjectStore, RetentionPolicy,
};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::config::RESERVE_BYTES;
use crate::jobs::PacedStore;
use crate::relay::RelayedStore;
use crate::secrets::SecretsFile;
use crate::{BackupConfig, BackupService, RestoreError};

/// Delay before another attempt to use or save the secrets. The key service or the disk may have recovered.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

const MOVING: &str = "the backups are being moved to another store";

/// Identifies a location of backups across restarts, so that a cell notices when the location changes.
pub type DestinationId = u32;

#[derive(Clone)]
pub(crate) enum DestinationState {
    Disabled,
    /// The saved secrets are being read.
    Starting,
    /// Backups are configured but unusable for the given reason. They fail as if the store were unreachable.
    Unavailable(String),
    Ready(Arc<Destination>),
}

/// An object store for backups, with their key and retention.
pub(crate) struct Destination {
    pub(crate) id: DestinationId,
    backend: Backend,
    pub(crate) keys: Arc<dyn BackupKeySource>,
    retention: RetentionPolicy,
}

enum Backend {
    Directory(Arc<DirectoryStore>),
    Bucket(Bucket),
    Relay(RelayedStore),
}

impl Destination {
    pub(crate) fn local(config: &BackupConfig, keys: Arc<dyn BackupKeySource>) -> Destination {
        Destination {
            id: destination_id(&config.directory.to_string_lossy()),
            backend: Backend::Directory(Arc::new(DirectoryStore::new(&config.directory, RESERVE_BYTES))),
            keys,
            retention: retention_policy(config.retention_seconds, None),
        }
    }

    /// Opens the fleet's store. It sends no request, but blocks to load the system's root certificates.
    /// With `relay`, its managers take the place of the credentials.
    pub(crate) fn of_fleet(
        settings: &BackupSettings,
        secrets: &FleetSecrets,
        keys: Arc<dyn BackupKeySource>,
        relay: Option<FleetLink>,
    ) -> io::Result<Destination> {
        let id = destination_id(&settings.location());

        let backend = match (relay, base_object_store::directory_of(&settings.url)) {
            (Some(link), _) => Backend::Relay(RelayedStore::new(link, id)),
            (None, Some(directory)) => {
                Backend::Directory(Arc::new(DirectoryStore::new(directory, RESERVE_BYTES)))
            }
            (None, None) => {
                let mut options = settings.options.clone();
                options.extend(secrets.backup_credentials.clone());
                let client = base_object_store::open(&settings.url, &options).map_err(io::Error::other)?;
                Backend::Bucket(Bucket::new(client, Handle::current()))
            }
        };

        Ok(Destination {
            id,
            backend,
            keys,
            retention: retention_policy(settings.retention_seconds, settings.max_bytes_per_cluster),
        })
    }

    /// Returns the backups for one operation. Its requests to a bucket end when `cancel` is canceled.
    pub(crate) fn store(&self, cancel: CancellationToken) -> BackupStore {
        BackupStore::with_keys(Arc::new(PacedStore(self.objects(cancel))), self.keys.clone(), self.retention)
    }

    /// Like [`Destination::store`], but returns the encrypted objects.
    pub(crate) fn objects(&self, cancel: CancellationToken) -> Arc<dyn ObjectStore> {
        match &self.backend {
            Backend::Directory(directory) => directory.clone(),
            Backend::Bucket(bucket) => Arc::new(bucket.store(cancel)),
            Backend::Relay(relay) => Arc::new(relay.with_cancel(cancel)),
        }
    }
}

impl BackupService {
    /// Starts to apply the fleet's settings. Call it before any cluster opens.
    pub fn follow_settings(self: &Arc<Self>, tasks: &TaskGroup) {
        if let Some((link, secrets)) = self.fleet.clone() {
            tasks.spawn(follow(self.clone(), link, secrets));
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        !matches!(*self.destination.read(), DestinationState::Disabled)
    }

    pub(crate) fn destination(&self) -> Result<Arc<Destination>, RestoreError> {
        match self.destination.read().clone() {
            DestinationState::Ready(destination) => Ok(destination),
            DestinationState::Disabled => Err(RestoreError::Disabled),
            DestinationState::Starting => {
                Err(BackupError::Unreachable(io::Error::other("the cell is starting")).into())
            }
            DestinationState::Unavailable(reason) => {
                Err(BackupError::Unreachable(io::Error::other(reason)).into())
            }
        }
    }

    /// Like [`BackupService::destination`], but fails for a cluster whose backup is in another shard.
    pub(crate) fn destination_for(
        &self,
        cluster: Option<ClusterId>,
    ) -> Result<Arc<Destination>, RestoreError> {
        let destination = self.destination()?;
        match cluster.is_some_and(|id| self.is_in_other_shard(id)) {
            true => Err(RestoreError::Moving),
            false => Ok(destination),
        }
    }

    pub(crate) fn is_in_other_shard(&self, id: ClusterId) -> bool {
        self.in_other_shard.lock().contains(&id)
    }

    /// Records which shard has the cluster's backup, according to its assignment. Call it before the cluster opens.
    pub fn set_backup_shard(&self, id: ClusterId, shard: &ShardName) {
        let mut in_other_shard = self.in_other_shard.lock();
        if *shard == self.shard || id.is_canary() {
            in_other_shard.remove(&id);
        } else {
            in_other_shard.insert(id);
        }
    }

    pub(crate) fn destination_id(&self) -> Option<DestinationId> {
        self.destination().ok().map(|destination| destination.id)
    }
}

fn destination_id(location: &str) -> DestinationId {
    Uuid::new_v5(&Uuid::NAMESPACE_URL, location.as_bytes()).as_fields().0
}

fn retention_policy(seconds: u64, max_bytes: Option<u64>) -> RetentionPolicy {
    let age_ms = i64::try_from(seconds).unwrap_or(i64::MAX).saturating_mul(1000);
    RetentionPolicy { age_ms, bytes: max_bytes.unwrap_or(DEFAULT_MAX_BACKUP_BYTES) }
}

/// Keeps the destination of `backups` equal to the fleet's settings. Never returns.
pub(crate) async fn follow(backups: Arc<BackupService>, mut link: FleetLink, file: Arc<SecretsFile>) {
    let mut applied = None;
    let mut last_problem = None;
    loop {
        let settings =
            link.settings.borrow_and_update().backup.as_ref().map(|backup| backup.for_shard(&link.shard));
        let received = link.secrets.borrow_and_update().clone();
        let desired = Some((settings.clone(), received.clone()));

        if link.settings.borrow().is_moving_backups {
            // As in an outage of the store, changes and audit events wait on this cell.
            *backups.destination.write() = DestinationState::Unavailable(MOVING.to_owned());
            (applied, last_problem) = (None, None);
        } else if applied != desired || last_problem.is_some() {
            let file = file.clone();
            let keys = backups.keys.clone();
            let is_relayed = settings.as_ref().is_some_and(|settings| settings.relay_dedicated_cells);
            let relay = (is_relayed && link.is_dedicated()).then(|| link.clone());
            #[expect(clippy::disallowed_methods, reason = "the settings belong to the fleet")]
            let task = tokio::task::spawn_blocking(move || resolve(settings, received, &file, keys, relay));
            let Ok((state, problem)) = task.await else { return };

            if let Some(error) = problem.as_ref().filter(|_| problem != last_problem) {
                tracing::warn!(error, "failed to apply the fleet's backup settings; retrying");
            }
            *backups.destination.write() = state;
            (applied, last_problem) = (desired, problem);
        }

        tokio::select! {
            () = changed(&mut link.settings) => {}
            () = changed(&mut link.secrets) => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if last_problem.is_some() => {}
        }
    }
}

/// Returns the state for `settings`, and the problem that calls for a retry, if any. Secrets that were
/// `received` from a manager replace the saved ones. Blocks.
fn resolve(
    settings: Option<BackupSettings>,
    received: Option<FleetSecrets>,
    file: &SecretsFile,
    keys: Arc<dyn BackupKeySource>,
    relay: Option<FleetLink>,
) -> (DestinationState, Option<String>) {
    let Some(settings) = settings else { return (DestinationState::Disabled, None) };
    let describe = |error: io::Error| base_error::chain(&error).to_string();
    // A failure to save does not stop backups: the secrets are in memory until the process ends.
    let save_problem = received.as_ref().and_then(|secrets| file.save(secrets).err()).map(describe);
    let Some(secrets) = received.map(Ok).or_else(|| file.load().transpose()) else {
        // This is normal until a new cell's first heartbeat, which brings the secrets.
        return (
            DestinationState::Unavailable("no manager has sent the store's credentials yet".to_owned()),
            None,
        );
    };
    let opened = secrets.and_then(|secrets| Destination::of_fleet(&settings, &secrets, keys, relay));
    match opened.map_err(describe) {
        Ok(destination) => (DestinationState::Ready(Arc::new(destination)), save_problem),
        Err(reason) => (DestinationState::Unavailable(reason.clone()), Some(reason)),
    }
}

/// Waits for a new value. Never returns if the sender is gone.
async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use store_backup::LocalKeys;
    use store_raft::FixedKey;

    use super::*;

    #[test]
    fn missing_secrets_are_no_problem_but_damaged_ones_are() {
        let dir = tempfile::tempdir().unwrap();
        let key = Arc::new(FixedKey::from_hex("test", &"01".repeat(32)).unwrap());
        let file = SecretsFile::new(dir.path(), base_ids::CellId::generate(), key.clone());
        let keys = Arc::new(LocalKeys(key));
        let settings = BackupSettings {
            url: "file:///backups".to_owned(),
            options: Default::default(),
            retention_seconds: 60,
            max_bytes_per_cluster: None,
            flush_interval_seconds: None,
            relay_dedicated_cells: false,
        };
        assert!(matches!(
            resolve(Some(settings.clone()), None, &file, keys.clone(), None),
            (DestinationState::Unavailable(_), None)
        ));
        std::fs::write(dir.path().join("backup-secrets.json"), "damaged").unwrap();
        assert!(matches!(
            resolve(Some(settings), None, &file, keys, None),
            (DestinationState::Unavailable(_), Some(_))
        ));
    }
}
