//! Gets the backup keys of this cell's clusters from the managers, and keeps them for an outage of the managers.
//!
//! A cell never has the key that wraps the backup keys. [`ManagerKeys`] asks a manager, which checks the placement.
//! The key of each hosted cluster is saved in a file, under the cell's key-encryption key, until the cluster leaves.
//! [`fetch_keys`] also gets the keys that this cell does not use yet, because a follower may become the leader.
//!
//! Not here: the decision whether a saved key fits a backup (`store-backup`).

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use base_fair_cpu::without_permit;
use base_ids::ClusterId;
use bytes::Bytes;
use fleet_member::FleetLink;
use fleet_rpc::backup_keys_client::BackupKeysClient;
use fleet_rpc::{ConvertBackupKeyRequest, ConvertBackupKeyResponse};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use store_backup::{BackupError, BackupKey, BackupKeySource, BackupStore};
use store_raft::{KeyProvider, UnwrappedKey};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use crate::timer::POLL_INTERVAL;
use crate::{BackupService, RestoreError};

/// The directory with one saved key for each cluster.
pub const SAVED_KEYS_DIR: &str = "backup-keys";

/// Time limit for one manager, and for the wait behind other calls. It exceeds the time limit of a KMS.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The calls share a connection with the cell's heartbeats, on which a manager allows 16 requests.
const MAX_CONCURRENT_CALLS: usize = 4;
/// After a failed call, saved keys are used for this time without another attempt.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Time for which a manager's response is reused. It bounds the calls that a tenant can cause.
const RESPONSE_LIFETIME: Duration = Duration::from_secs(10);

/// Time from an assignment to the fetch of its key. A new cluster's first flush creates the key in this time.
const FETCH_DELAY: Duration = Duration::from_secs(5);
/// Interval between searches for due fetches, which is also the first delay after a failure, and the longest delay.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_FETCH_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The [`BackupKeySource`] of a cell. Its calls block, and never hold a CPU permit while they wait.
pub(crate) struct ManagerKeys {
    managers: Arc<ManagerCalls>,
    runtime: Handle,
    /// True if the cell has a backup directory of its own.
    own_directory: bool,
    key_encryption_key: Arc<dyn KeyProvider>,
    directory: PathBuf,
    state: Mutex<KeyState>,
    /// Held while a file is written or erased, so that an erased key cannot return.
    file_lock: Mutex<()>,
}

#[derive(Default)]
struct KeyState {
    /// Only the keys of these clusters are saved. That of a fork's source is not.
    hosted: HashSet<ClusterId>,
    fetches: HashMap<ClusterId, PendingFetch>,
    responses: HashMap<ClusterId, RecentResponse>,
    /// Set while no manager responds.
    retry_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct PendingFetch {
    due_at: Instant,
    retry_delay: Duration,
}

impl PendingFetch {
    fn first() -> PendingFetch {
        PendingFetch { due_at: Instant::now() + FETCH_DELAY, retry_delay: FETCH_INTERVAL }
    }

    fn retry(self) -> PendingFetch {
        let retry_delay = MAX_FETCH_RETRY_DELAY.min(self.retry_delay * 2);
        PendingFetch { due_at: Instant::now() + self.retry_delay, retry_delay }
    }
}

struct RecentResponse {
    wrapped: Vec<u8>,
    key: BackupKey,
    expires_at: Instant,
}

impl ManagerKeys {
    /// Erases the saved keys of all clusters but `hosted`, which a crash may have left. Call it inside a tokio runtime.
    pub(crate) fn open(
        data_dir: &Path,
        link: FleetLink,
        key_encryption_key: Arc<dyn KeyProvider>,
        own_directory: bool,
        hosted: Vec<ClusterId>,
    ) -> ManagerKeys {
        let directory = data_dir.join(SAVED_KEYS_DIR);
        let hosted: HashSet<ClusterId> = hosted.into_iter().filter(|id| !id.is_canary()).collect();
        let mut fetches: HashMap<ClusterId, PendingFetch> =
            hosted.iter().map(|id| (*id, PendingFetch::first())).collect();
        for file in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let id = file.file_name().to_string_lossy().parse::<ClusterId>();
            if !id.is_ok_and(|id| fetches.remove(&id).is_some()) {
                erase_file(&file.path());
            }
        }

        let permits = Semaphore::new(MAX_CONCURRENT_CALLS);
        ManagerKeys {
            managers: Arc::new(ManagerCalls { link, permits, last_manager: AtomicUsize::new(0) }),
            runtime: Handle::current(),
            own_directory,
            key_encryption_key,
            directory,
            state: Mutex::new(KeyState { hosted, fetches, ..KeyState::default() }),
            file_lock: Mutex::default(),
        }
    }

    /// Records that the cell hosts the cluster, and fetches its key soon. The key may have a new generation.
    pub(crate) fn host(&self, id: ClusterId) {
        let mut state = self.state.lock();
        state.hosted.insert(id);
        state.responses.remove(&id);
        state.fetches.entry(id).or_insert_with(PendingFetch::first);
    }

    /// Erases the key of a cluster that has left.
    pub(crate) fn erase(&self, id: ClusterId) {
        let _guard = self.file_lock.lock();
        let mut state = self.state.lock();
        state.hosted.remove(&id);
        state.responses.remove(&id);
        state.fetches.remove(&id);
        drop(state);

        erase_file(&self.path(id));
    }

    /// Moves the cluster's saved key to the newest key-encryption key. One that cannot be read is fetched again.
    pub(crate) fn rewrap_saved(&self, id: ClusterId) -> io::Result<()> {
        match self.load(id) {
            Some(saved) if saved.stale => self.save(id, &saved.key),
            Some(_) => Ok(()),
            None => {
                self.schedule_fetch(id, PendingFetch::first());
                Ok(())
            }
        }
    }

    fn schedule_fetch(&self, id: ClusterId, fetch: PendingFetch) {
        let mut state = self.state.lock();
        if state.hosted.contains(&id) {
            state.fetches.entry(id).or_insert(fetch);
        }
    }

    fn is_hosted(&self, id: ClusterId) -> bool {
        self.state.lock().hosted.contains(&id)
    }

    fn path(&self, id: ClusterId) -> PathBuf {
        self.directory.join(id.to_string())
    }

    fn load(&self, id: ClusterId) -> Option<UnwrappedKey> {
        self.key_encryption_key.unwrap(id, &fs::read(self.path(id)).ok()?).ok()
    }

    fn save(&self, id: ClusterId, key: &[u8]) -> io::Result<()> {
        let content = self.key_encryption_key.wrap(id, key)?;
        let _guard = self.file_lock.lock();
        if !self.is_hosted(id) {
            return Ok(());
        }
        // A confined cell cannot change the mode of an existing directory.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        base_files::write_private(&self.path(id), &content).map_err(io::Error::other)
    }

    /// Returns true if the managers have just failed. Otherwise the caller makes the only attempt for a while.
    fn is_in_outage(&self) -> bool {
        let now = Instant::now();
        match &mut self.state.lock().retry_at {
            Some(retry_at) if now < *retry_at => true,
            Some(retry_at) => {
                *retry_at = now + OUTAGE_RETRY_DELAY;
                false
            }
            None => false,
        }
    }

    fn call(&self, id: ClusterId, wrapped: &[u8], rewrap: bool) -> io::Result<ConvertBackupKeyResponse> {
        let request = ConvertBackupKeyRequest {
            cluster_id: id.to_string(),
            key: Bytes::copy_from_slice(wrapped),
            rewrap,
            own_directory: self.own_directory,
        };
        let managers = self.managers.clone();
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        self.runtime.spawn(async move { sender.send(managers.call_any(request).await).is_ok() });
        let outcome = receiver.recv().map_err(io::Error::other)?;

        let is_outage = outcome.as_ref().is_err_and(|status| !is_about_the_cluster(status));
        self.state.lock().retry_at = is_outage.then(|| Instant::now() + OUTAGE_RETRY_DELAY);
        outcome.map_err(|status| {
            let is_unknown_key = status.code() == Code::DataLoss;
            let kind = if is_unknown_key { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
            io::Error::new(kind, format!("no manager has provided the backup key: {}", status.message()))
        })
    }

    fn unwrap_and_save(&self, id: ClusterId, wrapped: &[u8]) -> io::Result<BackupKey> {
        if self.path(id).exists() && self.is_in_outage() {
            return Err(io::Error::other("no manager has responded to the last request for a backup key"));
        }
        let key = BackupKey::new(self.call(id, wrapped, false)?.key.into());
        let expires_at = Instant::now() + RESPONSE_LIFETIME;
        let response = RecentResponse { wrapped: wrapped.to_vec(), key: key.clone(), expires_at };
        self.state.lock().responses.insert(id, response);

        if self.is_hosted(id)
            && self.load(id).is_none_or(|saved| saved.stale || saved.key != key)
            && let Err(error) = self.save(id, &key)
        {
            tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to save the backup key");
        }
        Ok(key)
    }
}

impl BackupKeySource for ManagerKeys {
    fn create(&self, tenant: ClusterId) -> io::Result<Vec<u8>> {
        let wrapped = without_permit(|| self.call(tenant, &[], false))?.wrapped;
        // An empty object would take the place of the key for good.
        if wrapped.is_empty() {
            return Err(io::Error::other("the manager has not created a backup key"));
        }
        Ok(wrapped.into())
    }

    fn unwrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<BackupKey> {
        check_not_empty(wrapped)?;
        if let Some(recent) = self.state.lock().responses.get(&tenant)
            && recent.wrapped == wrapped
            && Instant::now() < recent.expires_at
        {
            return Ok(recent.key.clone());
        }
        without_permit(|| self.unwrap_and_save(tenant, wrapped))
    }

    fn rewrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<Option<Vec<u8>>> {
        check_not_empty(wrapped)?;
        let rewrapped = without_permit(|| self.call(tenant, wrapped, true))?.wrapped;
        Ok((!rewrapped.is_empty()).then(|| rewrapped.into()))
    }

    fn saved(&self, tenant: ClusterId) -> Option<BackupKey> {
        without_permit(|| self.load(tenant)).map(|saved| saved.key)
    }
}

impl std::fmt::Debug for ManagerKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ManagerKeys").field("directory", &self.directory).finish_non_exhaustive()
    }
}

/// A manager would take an empty key object for a request to create a key.
fn check_not_empty(wrapped: &[u8]) -> io::Result<()> {
    match wrapped.is_empty() {
        true => Err(io::Error::new(io::ErrorKind::InvalidData, "the wrapped key is empty")),
        false => Ok(()),
    }
}

/// Overwrites and deletes a saved key. After a failure, the cell's next start tries again.
fn erase_file(path: &Path) {
    let erase = || -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).open(path)?;
        let length = file.metadata()?.len();
        io::copy(&mut io::repeat(0).take(length), &mut file)?;
        file.sync_data()?;
        fs::remove_file(path)
    };
    if let Err(error) = erase()
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), error = %base_error::chain(&error), "failed to erase a backup key");
    }
}

struct ManagerCalls {
    link: FleetLink,
    permits: Semaphore,
    /// The index of the manager that responded last. It is asked first, so one that is down delays only one call.
    last_manager: AtomicUsize,
}

impl ManagerCalls {
    async fn call_any(&self, request: ConvertBackupKeyRequest) -> Result<ConvertBackupKeyResponse, Status> {
        let permit = timeout(CALL_TIMEOUT, self.permits.acquire()).await;
        let _permit = permit.map_err(|_| Status::unavailable("earlier requests are still waiting"))?;

        let managers = self.link.manager_channels();
        let first = self.last_manager.load(Relaxed);
        let mut failure = Status::unavailable("no manager is known");
        for index in (0..managers.len()).map(|offset| (first + offset) % managers.len()) {
            let mut client = BackupKeysClient::new(managers[index].1.clone());
            match timeout(CALL_TIMEOUT, client.convert_backup_key(request.clone())).await {
                Ok(Ok(response)) => {
                    self.last_manager.store(index, Relaxed);
                    return Ok(response.into_inner());
                }
                // A refusal says more than the failure of another manager.
                _ if is_about_the_cluster(&failure) => {}
                Ok(Err(status)) => failure = status,
                Err(elapsed) => failure = Status::deadline_exceeded(elapsed.to_string()),
            }
        }
        Err(failure)
    }
}

/// Returns true for the refusal of a working manager, which says nothing about the keys of other clusters.
fn is_about_the_cluster(status: &Status) -> bool {
    matches!(status.code(), Code::DataLoss | Code::PermissionDenied)
}

/// Fetches and saves the key of each cluster after its assignment, and drops expired responses. Never returns.
pub(crate) async fn fetch_keys(backups: Arc<BackupService>, keys: Arc<ManagerKeys>) {
    loop {
        base_ticks::tick(FETCH_INTERVAL).await;
        keys.state.lock().responses.retain(|_, response| Instant::now() < response.expires_at);
        if backups.destination_id().is_none() {
            continue;
        }

        let now = Instant::now();
        let due: Vec<(ClusterId, PendingFetch)> =
            keys.state.lock().fetches.extract_if(|_, fetch| fetch.due_at <= now).collect();
        for (id, fetch) in due {
            let path = keys.path(id);
            let load = move |store: &BackupStore| Ok(store.load_key(id)? && path.exists());
            // The leader's flush reports the same errors.
            if !matches!(backups.run_blocking(&backups.flushes, Some(id), load).await, Ok(true)) {
                keys.schedule_fetch(id, fetch.retry());
            }
        }
    }
}

impl BackupService {
    /// Moves what protects the backups on this cell to the newest key-encryption key: it rewraps the saved
    /// secrets of the fleet, or reloads the cell's own backup key. A cell without clusters must do this too,
    /// for clusters assigned to it later.
    pub fn refresh_keys(&self) -> BoxFuture<'_, Result<(), RestoreError>> {
        Box::pin(async move {
            let Some((_, secrets)) = self.fleet.clone() else {
                return self.run_blocking(&self.flushes, None, BackupStore::refresh_keys).await;
            };
            #[expect(clippy::disallowed_methods, reason = "the secrets belong to the fleet")]
            let rewrapped = tokio::task::spawn_blocking(move || secrets.rewrap()).await;
            Ok(rewrapped.map_err(|_| RestoreError::Interrupted)?.map_err(BackupError::KeyService)?)
        })
    }

    /// Records that the cell has stored a new assignment of the cluster, and so should have its current backup key.
    pub fn expect_key(&self, id: ClusterId) {
        if let Some(keys) = self.manager_keys.as_ref().filter(|_| !id.is_canary()) {
            keys.host(id);
        }
    }

    /// Erases the backup key of a cluster that has left the cell.
    pub fn erase_key(&self, id: ClusterId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.in_other_shard.lock().remove(&id);
            let Some(keys) = self.manager_keys.clone() else { return };
            let _ =
                self.jobs.share(None).spawn_essential("erasing a backup key", move || keys.erase(id)).await;
        })
    }

    /// Rewraps the backup keys of `clusters` with the newest key: the cell's saved copies, and the keys in its own
    /// backup directory. Returns one message for each failure.
    pub fn rewrap<'a>(&'a self, clusters: &'a [ClusterId]) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mut problems = Vec::new();
            for &id in clusters.iter().filter(|id| !id.is_canary()) {
                if let Some(keys) = self.manager_keys.clone() {
                    let rewrap = move || keys.rewrap_saved(id);
                    let outcome =
                        self.jobs.share(None).spawn_essential("rewrapping a backup key", rewrap).await;
                    if let Err(error) = outcome.map_err(io::Error::other).flatten() {
                        problems
                            .push(format!("failed to rewrap the saved backup key of cluster {id}: {error}"));
                    }
                }

                // The keys in the fleet's bucket are wrapped by the fleet key, which has a rotation of its own.
                if self.fleet.is_some() {
                    continue;
                }
                let rewrap = move |store: &BackupStore| store.rewrap(id);
                let mut outcome = self.run_blocking(&self.flushes, None, rewrap).await;
                if matches!(outcome, Err(RestoreError::Backup(BackupError::Conflict))) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    outcome = self.run_blocking(&self.flushes, None, rewrap).await;
                }
                problems.extend(
                    outcome
                        .err()
                        .map(|error| format!("failed to rewrap the backup key of cluster {id}: {error}")),
                );
            }
            problems
        })
    }
}
