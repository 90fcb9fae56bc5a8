//! The manager's objects in the bucket. All are encrypted with the fleet key.
//!
//! Dumps are `manager/dumps/<fleet>/<segment>-<unix ms>`, and journal segments are
//! `manager/journal/<fleet>/<segment>`. The fleet's ID is part of the path, so a fleet that is initialized by mistake
//! on a lost database neither hides nor expires the backups of the real one. A takeover replaces that ID with a new
//! *owner ID*, so that it shares neither dumps nor journal with the original.
//!
//! A cluster's objects are `<cluster>/…` in the default shard, and `shards/<shard>/<cluster>/…` in the others. This
//! module touches only their wrapped backup keys. Moves and purges are in `shard_prefixes`.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base_brake::DeletionPermit;
use base_clock::Timestamp;
use base_ids::{ClusterId, FleetId};
use fleet_model::shard::ShardName;
use fleet_pki::{BackupKeyWrapper, FleetKey};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use manager_core::config::ManagerConfig;
use manager_db::dump::Dump;
use manager_db::journal::JournalEntry;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};

use super::BucketError;
use super::shard_prefixes::{KEY_OBJECT, cluster_prefix, object_path};

/// Time limit for listing the dumps, which is the first call of every exchange. A manager starts this much later
/// while the bucket is unreachable.
const LIST_TIMEOUT: Duration = Duration::from_secs(4);

/// Time limit for listing a shard's clusters, which takes a request for each thousand. The result is held in memory, and
/// a hostile cell can add any number of names.
const SHARD_LIST_TIMEOUT: Duration = Duration::from_secs(120);

/// Time limit for sending or receiving a dump, which is one object: a gigabyte at 15 Mbit/s.
const DUMP_TIMEOUT: &str = "10m";

/// Segments are small, so reading and deleting them is limited by latency.
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// Cells can write the objects with backup keys. A real one has 60 bytes, and 32 more for each further generation.
const MAX_BACKUP_KEY_BYTES: u64 = 64 << 10;
/// A backup key is replaced only by a rewrap or a purge, so a second conflict is not normal.
const MAX_REWRAP_ATTEMPTS: usize = 3;

/// A backup is copied to another shard only if it has at most four times the fleet's limit for one cluster, or of the
/// default limit. Its audit log and its newest state can exceed the limit.
const COPY_LIMIT_FACTOR: u64 = 4;
const DEFAULT_MAX_BYTES_PER_CLUSTER: u64 = 8 << 30;

/// The newest dumps are kept whatever their age: a day of hourly ones. Of the older ones, one per day is kept.
const RECENT_DUMPS: usize = 24;
const DAY_MS: i64 = 24 * 3600 * 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DumpName {
    pub fleet: FleetId,
    /// The last journal segment whose changes the dump contains.
    pub segment: i64,
    pub created_at: Timestamp,
}

impl DumpName {
    pub fn path(&self) -> Path {
        format!("manager/dumps/{}/{:020}-{}", self.fleet, self.segment, self.created_at.as_millisecond())
            .into()
    }

    fn parse(path: &Path) -> Option<DumpName> {
        let (fleet, name) = path.as_ref().strip_prefix("manager/dumps/")?.split_once('/')?;
        let (segment, created_ms) = name.split_once('-')?;
        let created_at = Timestamp::from_millisecond(created_ms.parse().ok()?).ok()?;
        Some(DumpName { fleet: fleet.parse().ok()?, segment: segment.parse().ok()?, created_at })
    }
}

fn segment_path(fleet: FleetId, segment: i64) -> Path {
    format!("manager/journal/{fleet}/{segment:020}").into()
}

pub struct ManagerBucket {
    /// The whole prefix of the fleet, with the manager's credentials.
    store: Arc<dyn ObjectStore>,
    /// The same with the time limit for a dump.
    dump_store: Arc<dyn ObjectStore>,
    /// The prefix of each shard that has credentials of its own, as its cells see it.
    shard_stores: Vec<(ShardName, Arc<dyn ObjectStore>)>,
    pub(super) key: FleetKey,
    retention: Duration,
    pub(super) max_copy_bytes: u64,
    /// While it is set, every request fails. A change to a store that is being copied would be lost.
    is_suspended: AtomicBool,
}

impl ManagerBucket {
    /// Returns `None` if backups are not configured. It does not contact the store.
    pub fn open(config: &ManagerConfig) -> Result<Option<ManagerBucket>, BucketError> {
        let Some(settings) = &config.backup else { return Ok(None) };
        let open = |url: &str, credentials: &BTreeMap<String, String>| {
            let mut options = settings.options.clone();
            options.extend(credentials.clone());
            base_object_store::open(url, &options)
        };
        let own_credentials =
            config.manager_backup_credentials.as_ref().unwrap_or(&config.backup_credentials);

        let mut shard_stores = Vec::new();
        for shard in config.shard_names() {
            // Cells without credentials use those of their machines, which a manager does not have.
            let credentials = config.shard_credentials(&shard).filter(|credentials| !credentials.is_empty());
            let credentials = credentials.unwrap_or(own_credentials);
            if !shard.is_default() || credentials != own_credentials {
                let store = open(&settings.for_shard(&shard).url, credentials)?;
                shard_stores.push((shard, store));
            }
        }

        let mut dump_options = own_credentials.clone();
        if base_object_store::directory_of(&settings.url).is_none() {
            dump_options.insert("timeout".to_owned(), DUMP_TIMEOUT.to_owned());
        }

        let max_bytes = settings.max_bytes_per_cluster.unwrap_or(0).max(DEFAULT_MAX_BYTES_PER_CLUSTER);
        Ok(Some(ManagerBucket {
            store: open(&settings.url, own_credentials)?,
            dump_store: open(&settings.url, &dump_options)?,
            shard_stores,
            max_copy_bytes: max_bytes.saturating_mul(COPY_LIMIT_FACTOR),
            key: config.fleet_key.clone(),
            retention: Duration::from_secs(settings.retention_seconds),
            is_suspended: AtomicBool::new(false),
        }))
    }

    /// Checks that the credentials of each shard can list its prefix.
    pub(super) async fn check_shards(&self) -> Result<(), BucketError> {
        // Cells list such names when they test the store, so their policy allows it.
        let unused = Path::from("write-check-0");
        for (shard, store) in &self.shard_stores {
            let mut objects = store.list(Some(&unused));
            let listed = tokio::time::timeout(LIST_TIMEOUT, objects.try_next()).await;
            let listed = listed.map_err(|elapsed| BucketError::Shard(shard.clone(), elapsed.into()))?;
            listed.map_err(|error| BucketError::Shard(shard.clone(), error.into()))?;
        }
        Ok(())
    }

    /// Lists the dumps of one fleet or of all, newest first.
    pub async fn dumps(&self, fleet: Option<FleetId>) -> Result<Vec<DumpName>, BucketError> {
        let objects = self.store()?.list(Some(&"manager/dumps".into())).try_collect::<Vec<_>>();
        let objects = tokio::time::timeout(LIST_TIMEOUT, objects).await;
        let objects = objects.map_err(|elapsed| BucketError::Unreachable(elapsed.into()))?;
        let objects = objects.map_err(|error| BucketError::Unreachable(error.into()))?;
        let mut dumps: Vec<DumpName> =
            objects.iter().filter_map(|object| DumpName::parse(&object.location)).collect();
        dumps.retain(|dump| fleet.is_none_or(|fleet| dump.fleet == fleet));
        dumps.sort_by_key(|dump| std::cmp::Reverse((dump.segment, dump.created_at)));
        Ok(dumps)
    }

    /// Returns the first of `dumps` that can be decrypted.
    pub async fn first_readable(
        &self,
        dumps: &[DumpName],
    ) -> Result<Option<(DumpName, Vec<u8>)>, BucketError> {
        for dump in dumps {
            match self.get(&dump.path()).await {
                Ok(bytes) => return Ok(Some((*dump, bytes))),
                Err(BucketError::Unreadable { path }) => tracing::warn!(path, "failed to decrypt a dump"),
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    pub async fn put_dump(
        &self,
        fleet: FleetId,
        dump: &Dump,
        now: Timestamp,
    ) -> Result<DumpName, BucketError> {
        let name = DumpName { fleet, segment: dump.segment, created_at: now };
        self.put(&name.path(), &dump.bytes, PutMode::Overwrite).await.map(|()| name)
    }

    /// Lists the numbers of the segments after `segment`, in no particular order.
    pub async fn segments_after(&self, fleet: FleetId, segment: i64) -> Result<Vec<i64>, BucketError> {
        let prefix: Path = format!("manager/journal/{fleet}").into();
        let objects = self.store()?.list_with_offset(Some(&prefix), &segment_path(fleet, segment));
        let numbers = objects.try_filter_map(|object| {
            // Some servers also list the object at the offset.
            let number = object.location.filename().and_then(|name| name.parse::<i64>().ok());
            std::future::ready(Ok(number.filter(|number| *number > segment)))
        });
        numbers.try_collect().await.map_err(|error| BucketError::Unreachable(error.into()))
    }

    /// Returns the entries of all of `segments`.
    pub async fn read_segments(
        &self,
        fleet: FleetId,
        segments: Vec<i64>,
    ) -> Result<Vec<JournalEntry>, BucketError> {
        let read = |segment: i64| async move {
            let path = segment_path(fleet, segment);
            let entries = serde_json::from_slice::<Vec<JournalEntry>>(&self.get(&path).await?);
            entries.map_err(|_| BucketError::Unreadable { path: path.to_string() })
        };
        stream::iter(segments).map(read).buffer_unordered(MAX_CONCURRENT_REQUESTS).try_concat().await
    }

    /// Fails if the segment exists, so that two copies of a database cannot overwrite each other's changes.
    pub async fn put_segment(
        &self,
        fleet: FleetId,
        segment: i64,
        entries: &[JournalEntry],
    ) -> Result<(), BucketError> {
        // This cannot fail, because entries hold only strings and integers.
        let text = serde_json::to_vec(entries).unwrap_or_default();
        self.put(&segment_path(fleet, segment), &text, PutMode::Create).await
    }

    /// Deletes expired dumps, and the segments that even the oldest remaining dump contains.
    pub async fn delete_expired(
        &self,
        fleet: FleetId,
        now: Timestamp,
        permit: &DeletionPermit<'_>,
    ) -> Result<(), BucketError> {
        let (kept, expired) = partition_by_retention(self.dumps(Some(fleet)).await?, self.retention, now);
        self.delete(fleet, &kept, &expired, permit).await
    }

    /// Deletes the dumps in `expired`, and the segments that even the last one in `kept` contains. `kept` has all
    /// other dumps, newest first.
    pub async fn delete(
        &self,
        fleet: FleetId,
        kept: &[DumpName],
        expired: &[DumpName],
        _: &DeletionPermit<'_>,
    ) -> Result<(), BucketError> {
        let oldest_segment = kept.last().map_or(0, |dump| dump.segment);
        let segments =
            self.segments_after(fleet, 0).await?.into_iter().filter(|segment| *segment <= oldest_segment);
        let mut paths: Vec<Path> = expired.iter().map(DumpName::path).collect();
        paths.extend(segments.map(|segment| segment_path(fleet, segment)));
        let delete = |path: Path| async move {
            match self.store()?.delete(&path).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(BucketError::Request(error)),
            }
        };
        stream::iter(paths).map(Ok).try_for_each_concurrent(MAX_CONCURRENT_REQUESTS, delete).await
    }

    /// Moves every backup key that an older fleet key has wrapped to the active one. It lists the bucket, because the
    /// database may not know every cluster after a restore, and the configuration may no longer name every shard.
    ///
    /// # Errors
    /// Returns the first error. One in the prefix of a shard does not keep the other shards from being finished.
    pub fn rewrap_backup_keys(&self) -> BoxFuture<'_, Result<(), BucketError>> {
        Box::pin(async move {
            let mut outcome = Ok(());
            for shard in self.stored_shards().await? {
                outcome = outcome.and(self.rewrap_shard(&shard).await);
            }
            outcome
        })
    }

    /// Returns the clusters that have a prefix in `shard`.
    pub(super) async fn stored_clusters(&self, shard: &ShardName) -> Result<Vec<ClusterId>, BucketError> {
        let prefix = shard.backup_prefix().map(Path::from);
        let listing = self.store()?.list_with_delimiter(prefix.as_ref());
        let listed = tokio::time::timeout(SHARD_LIST_TIMEOUT, listing).await;
        let listed = listed.map_err(|elapsed| BucketError::Shard(shard.clone(), elapsed.into()))?;
        let prefixes =
            listed.map_err(|error| BucketError::Shard(shard.clone(), error.into()))?.common_prefixes;
        Ok(prefixes.iter().filter_map(|prefix| prefix.filename()?.parse().ok()).collect())
    }

    async fn rewrap_shard(&self, shard: &ShardName) -> Result<(), BucketError> {
        let clusters = self.stored_clusters(shard).await?;
        let rewrap = |id: ClusterId| async move {
            self.rewrap_backup_key(shard, id).await.map_err(|error| BucketError::Rewrap(id, error))
        };
        stream::iter(clusters).map(Ok).try_for_each_concurrent(MAX_CONCURRENT_REQUESTS, rewrap).await
    }

    /// Leaves an object alone that no fleet key unwraps, because it does not need any of them.
    async fn rewrap_backup_key(&self, shard: &ShardName, id: ClusterId) -> io::Result<()> {
        let path = object_path(&cluster_prefix(shard, id), KEY_OBJECT);
        let store = self.store().map_err(io::Error::other)?;
        for _ in 0..MAX_REWRAP_ATTEMPTS {
            let response = match store.get(&path).await {
                Ok(response) if response.meta.size <= MAX_BACKUP_KEY_BYTES => response,
                Ok(_) | Err(object_store::Error::NotFound { .. }) => return Ok(()),
                Err(error) => return Err(io::Error::other(error)),
            };
            let version =
                UpdateVersion { e_tag: response.meta.e_tag.clone(), version: response.meta.version.clone() };
            let wrapped = response.bytes().await.map_err(io::Error::other)?;

            let unwrapped = self.key.unwrap(id, &wrapped).ok().filter(|unwrapped| unwrapped.stale);
            let Some(unwrapped) = unwrapped else { return Ok(()) };
            let rewrapped = self.key.wrap(id, &unwrapped.key)?;
            match store.put_opts(&path, rewrapped.into(), PutMode::Update(version).into()).await {
                Err(object_store::Error::Precondition { .. }) => {}
                written => return written.map(drop).map_err(io::Error::other),
            }
        }
        Err(io::Error::other("the object keeps changing"))
    }

    /// Returns true if the store is known to keep nothing of a deleted object.
    ///
    /// S3 names a version for each object of a bucket that has ever had versions. The soft delete of GCS and Azure
    /// leaves no such trace, and only credentials for the bucket's settings could read it.
    pub async fn is_deletion_final(&self, url: &str, fleet: FleetId) -> Result<bool, BucketError> {
        if !url.starts_with("s3:") {
            return Ok(base_object_store::directory_of(url).is_some());
        }
        let Some(dump) = self.dumps(Some(fleet)).await?.first().copied() else { return Ok(false) };
        Ok(self.store()?.head(&dump.path()).await?.version.is_none())
    }

    pub fn set_suspended(&self, is_suspended: bool) {
        self.is_suspended.store(is_suspended, Ordering::SeqCst);
    }

    /// Returns the whole prefix of the fleet, unless this manager must not use it.
    pub fn store(&self) -> Result<&Arc<dyn ObjectStore>, BucketError> {
        if self.is_suspended.load(Ordering::SeqCst) {
            Err(BucketError::StoreNotInUse)
        } else {
            Ok(&self.store)
        }
    }

    pub(super) fn store_for(&self, path: &Path) -> Result<&Arc<dyn ObjectStore>, BucketError> {
        let store = self.store()?;
        Ok(if DumpName::parse(path).is_some() { &self.dump_store } else { store })
    }

    /// The path is part of the key's purpose, so an object cannot be passed off as a newer one.
    pub async fn put(&self, path: &Path, plaintext: &[u8], mode: PutMode) -> Result<(), BucketError> {
        let ciphertext = self.key.encrypt(path.as_ref(), plaintext);
        match self.store_for(path)?.put_opts(path, ciphertext.into(), mode.into()).await {
            Ok(_) => Ok(()),
            Err(error) if is_full(&error) => Err(BucketError::Full(error)),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn get(&self, path: &Path) -> Result<Vec<u8>, BucketError> {
        let ciphertext = self.store_for(path)?.get(path).await?.bytes().await?;
        self.key
            .decrypt(path.as_ref(), &ciphertext)
            .map_err(|_| BucketError::Unreadable { path: path.to_string() })
    }
}

/// Returns true if the store at `url` has a dump that `key` decrypts, from which a fleet can be recovered. `options`
/// include the credentials.
///
/// # Errors
/// Fails if the settings are invalid, or if the store cannot be listed or read.
pub fn has_readable_dump<'a>(
    url: &'a str,
    options: &'a BTreeMap<String, String>,
    key: &'a FleetKey,
) -> BoxFuture<'a, Result<bool, BucketError>> {
    Box::pin(async move {
        let store = base_object_store::open(url, options)?;
        let bucket = ManagerBucket {
            dump_store: store.clone(),
            store,
            shard_stores: Vec::new(),
            key: key.clone(),
            retention: Duration::MAX,
            max_copy_bytes: 0,
            is_suspended: AtomicBool::new(false),
        };
        let dumps = bucket.dumps(None).await?;
        Ok(bucket.first_readable(&dumps).await?.is_some())
    })
}

/// Returns true if a write failed for lack of space. The client passes on a server's status and error code only as
/// text.
fn is_full(error: &object_store::Error) -> bool {
    let message = error.to_string();
    let kind = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<io::Error>());
    let kind = kind.map(io::Error::kind);
    matches!(kind, Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
        || ["507 Insufficient Storage", "QuotaExceeded"].iter().any(|code| message.contains(code))
}

/// Splits `dumps`, which are sorted newest first, into those to keep and those to delete.
fn partition_by_retention(
    dumps: Vec<DumpName>,
    retention: Duration,
    now: Timestamp,
) -> (Vec<DumpName>, Vec<DumpName>) {
    let oldest = now.saturating_sub(retention).unwrap_or(Timestamp::MIN);
    let mut count = 0;
    let mut days = HashSet::new();
    dumps.into_iter().partition(|dump| {
        count += 1;
        let is_last_of_day = days.insert(dump.created_at.as_millisecond() / DAY_MS);
        count <= RECENT_DUMPS || (is_last_of_day && dump.created_at >= oldest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_a_full_directory() {
        for (kind, expected) in [(io::ErrorKind::StorageFull, true), (io::ErrorKind::PermissionDenied, false)]
        {
            let error =
                object_store::Error::Generic { store: "directory", source: io::Error::from(kind).into() };
            assert_eq!(is_full(&error), expected, "{kind}");
        }
    }

    #[test]
    fn keeps_a_day_of_hourly_dumps_and_then_one_per_day() {
        let (fleet, now): (_, Timestamp) = (FleetId::generate(), "2026-12-20T11:30:00Z".parse().unwrap());
        let hours_ago =
            |hours: u64| DumpName { fleet, segment: 1, created_at: now - Duration::from_secs(hours * 3600) };
        for (case, hours, expected) in [
            ("ten days of dumps", 0..240, (0..24).chain([36, 60]).collect::<Vec<_>>()),
            ("backups stopped long ago", 1000..1003, vec![1000, 1001, 1002]),
        ] {
            let dumps: Vec<DumpName> = hours.map(hours_ago).collect();
            assert_eq!(DumpName::parse(&dumps[0].path()), Some(dumps[0]));
            let (kept, _) = partition_by_retention(dumps, Duration::from_secs(3 * 24 * 3600), now);
            assert_eq!(kept, expected.into_iter().map(hours_ago).collect::<Vec<_>>(), "{case}");
        }
    }
}
