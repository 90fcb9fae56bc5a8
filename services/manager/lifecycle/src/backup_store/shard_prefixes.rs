//! Copies a cluster's backup from the prefix of one shard to that of another, and deletes it.
//!
//! Only the three objects in `REPLACED_OBJECTS` ever change, so all others can be copied while the backup is in use.
//! The manager decrypts none of them. It only adds a generation to the backup key. A shard's cells can write anything
//! below their prefix, so names, sizes and the number of objects are limited.
//!
//! Not here: the order of a move's steps (`shards` in `manager-operations`).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use base_brake::DeletionPermit;
use base_ids::ClusterId;
use fleet_model::shard::{SHARDS_PREFIX, ShardName};
use fleet_pki::BackupKeyWrapper;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};

use super::BucketError;
use super::bucket::ManagerBucket;

/// These names are those of `store-backup`, on which a manager must not depend.
pub(super) const KEY_OBJECT: &str = "key";
const MANIFEST_OBJECT: &str = "manifest";
const AUDIT_HEAD_OBJECT: &str = "audit.head";
const REPLACED_OBJECTS: [&str; 3] = [KEY_OBJECT, MANIFEST_OBJECT, AUDIT_HEAD_OBJECT];

/// Cells read no larger object. A real one has up to about 8 MiB.
const MAX_OBJECT_BYTES: u64 = 64 << 20;

/// About twice the longest name that the backup format uses.
const MAX_NAME_BYTES: usize = 128;

/// A backup of the default maximum size has at most a quarter as many.
const MAX_OBJECTS: usize = 1 << 20;

/// Each copy holds one object in memory.
const MAX_CONCURRENT_COPIES: usize = 4;

/// Backups of each shard that a takeover watches, and those that it reads at once. Each costs two requests.
const MAX_WATCHED_BACKUPS: usize = 256;
const MAX_CONCURRENT_READS: usize = 32;

struct StoredObject {
    /// Empty if the object is too large.
    content: Vec<u8>,
    version: UpdateVersion,
}

/// The last changes that make a copied backup usable. See [`ManagerBucket::prepare_handover`].
#[derive(Default)]
pub struct BackupHandover {
    writes: Vec<(Path, Vec<u8>, PutMode)>,
    deletions: Vec<Path>,
}

impl BackupHandover {
    /// Adds a write that fails unless the object is still `observed`.
    fn replace(&mut self, path: Path, content: Vec<u8>, observed: Option<StoredObject>) {
        let mode = observed.map_or(PutMode::Create, |object| PutMode::Update(object.version));
        self.writes.push((path, content, mode));
    }
}

pub(super) fn cluster_prefix(shard: &ShardName, id: ClusterId) -> Path {
    shard.backup_prefix().map_or_else(|| id.to_string(), |prefix| format!("{prefix}/{id}")).into()
}

pub(super) fn object_path(prefix: &Path, name: &str) -> Path {
    format!("{prefix}/{name}").into()
}

/// Returns the name of an object directly below `prefix`, if a backup can have such a name.
fn object_name<'a>(prefix: &Path, location: &'a Path) -> Option<&'a str> {
    let name = location.as_ref().strip_prefix(prefix.as_ref())?.strip_prefix('/')?;
    let is_valid = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.');
    is_valid.then_some(name)
}

fn unusable(prefix: &Path, problem: &'static str) -> BucketError {
    BucketError::UnusableBackup { prefix: prefix.to_string(), problem }
}

impl ManagerBucket {
    /// Returns the shards that have a prefix in the bucket, including those that are no longer configured.
    pub(crate) async fn stored_shards(&self) -> Result<BTreeSet<ShardName>, BucketError> {
        let prefixes = self.store()?.list_with_delimiter(Some(&SHARDS_PREFIX.into())).await?.common_prefixes;
        let shards = prefixes.iter().filter_map(|prefix| prefix.filename()?.parse::<ShardName>().ok());
        Ok(shards.chain([ShardName::default()]).collect())
    }

    /// Copies the objects that never change and that `to` lacks. It can be repeated, also by two managers at once.
    pub fn copy_backup<'a>(
        &'a self,
        id: ClusterId,
        from: &'a ShardName,
        to: &'a ShardName,
    ) -> BoxFuture<'a, Result<(), BucketError>> {
        Box::pin(
            async move { self.copy_missing(&cluster_prefix(from, id), self, &cluster_prefix(to, id)).await },
        )
    }

    /// Copies a backup, which may be in use, to the same prefix of another store. It only reads this one.
    pub fn export_backup<'a>(
        &'a self,
        id: ClusterId,
        shard: &'a ShardName,
        destination: &'a ManagerBucket,
    ) -> BoxFuture<'a, Result<(), BucketError>> {
        Box::pin(async move {
            // The first pass keeps the second one short, so that the manifest's objects do not expire meanwhile.
            let prefix = cluster_prefix(shard, id);
            self.copy_missing(&prefix, destination, &prefix).await?;
            for name in REPLACED_OBJECTS {
                if let Some(object) = self.read_object(&prefix, name).await? {
                    destination.store()?.put(&object_path(&prefix, name), object.content.into()).await?;
                }
            }
            self.copy_missing(&prefix, destination, &prefix).await
        })
    }

    /// Returns true if the store has no object at all.
    pub async fn is_empty(&self) -> Result<bool, BucketError> {
        Ok(self.store()?.list(None).try_next().await?.is_none())
    }

    pub(super) fn copy_missing<'a>(
        &'a self,
        source: &'a Path,
        destination: &'a ManagerBucket,
        target: &'a Path,
    ) -> BoxFuture<'a, Result<(), BucketError>> {
        Box::pin(async move {
            let copied = destination.list_sizes(target).await?;
            let mut missing = self.list_sizes(source).await?;
            missing.retain(|name, size| {
                !REPLACED_OBJECTS.contains(&name.as_str()) && copied.get(name) != Some(&*size)
            });

            let copy = |name: String| async move {
                // An object that is gone has expired.
                if let Some(object) = self.read_object(source, &name).await? {
                    destination.store()?.put(&object_path(target, &name), object.content.into()).await?;
                }
                Ok::<(), BucketError>(())
            };
            let names: Vec<String> = missing.into_keys().collect();
            stream::iter(names).map(Ok).try_for_each_concurrent(MAX_CONCURRENT_COPIES, copy).await
        })
    }

    /// Copies the rest of a backup that no cell writes any more, and returns the changes that complete the copy.
    ///
    /// Between this call and [`ManagerBucket::commit_handover`], check that no cell may use the copy yet. A late
    /// manager can then replace nothing that another manager or a cell has written, because all writes are conditional.
    ///
    /// # Errors
    /// `UnusableBackup` if the backup's key is missing or was not wrapped by the fleet key.
    pub fn prepare_handover<'a>(
        &'a self,
        id: ClusterId,
        from: &'a ShardName,
        to: &'a ShardName,
    ) -> BoxFuture<'a, Result<BackupHandover, BucketError>> {
        Box::pin(async move {
            let source = cluster_prefix(from, id);
            let target = cluster_prefix(to, id);
            let copied_key = self.read_object(&target, KEY_OBJECT).await?;
            let copied_head = self.read_object(&target, AUDIT_HEAD_OBJECT).await?;
            let copied_manifest = self.read_object(&target, MANIFEST_OBJECT).await?;

            let mut handover = BackupHandover::default();
            let Some(manifest) = self.read_object(&source, MANIFEST_OBJECT).await? else {
                // A cell starts no new backup beside objects that have no manifest.
                if copied_manifest.is_none() {
                    let names = self.list_sizes(&target).await?.into_keys();
                    handover.deletions = names.map(|name| object_path(&target, &name)).collect();
                }
                return Ok(handover);
            };
            if manifest.content.is_empty() {
                return Err(unusable(&source, "has a manifest of an impossible size"));
            }

            // These are read before the copy, so that it includes everything that they refer to.
            let head = self.read_object(&source, AUDIT_HEAD_OBJECT).await?;
            let wrapped = self.read_object(&source, KEY_OBJECT).await?;
            let key = wrapped.and_then(|wrapped| self.key.unwrap(id, &wrapped.content).ok());
            let key = key.ok_or_else(|| unusable(&source, "has no key that the fleet key unwraps"))?.key;
            self.copy_backup(id, from, to).await?;

            // A generation from an earlier attempt stays, because a cell may be about to use it.
            let extended = copied_key.as_ref().and_then(|copied| self.key.unwrap(id, &copied.content).ok());
            if !extended
                .is_some_and(|extended| extended.key.len() > key.len() && extended.key.ends_with(&key))
            {
                let wrapped = self.key.wrap_with_new_generation(id, &key);
                let wrapped = wrapped.map_err(|error| BucketError::Rewrap(id, error))?;
                handover.replace(object_path(&target, KEY_OBJECT), wrapped, copied_key);
            }
            if let Some(head) = head {
                handover.replace(object_path(&target, AUDIT_HEAD_OBJECT), head.content, copied_head);
            }
            handover.replace(object_path(&target, MANIFEST_OBJECT), manifest.content, copied_manifest);
            Ok(handover)
        })
    }

    /// Applies the changes in their order. After a failure, prepare them again.
    pub fn commit_handover(&self, handover: BackupHandover) -> BoxFuture<'_, Result<(), BucketError>> {
        Box::pin(async move {
            for path in &handover.deletions {
                self.delete_object(path).await?;
            }
            for (path, content, mode) in handover.writes {
                self.store()?.put_opts(&path, content.into(), mode.into()).await?;
            }
            Ok(())
        })
    }

    /// Returns true if a shard's prefix has a backup of the cluster.
    pub fn has_backup<'a>(
        &'a self,
        id: ClusterId,
        shard: &'a ShardName,
    ) -> BoxFuture<'a, Result<bool, BucketError>> {
        Box::pin(
            async move { Ok(self.read_object(&cluster_prefix(shard, id), MANIFEST_OBJECT).await?.is_some()) },
        )
    }

    /// Returns the versions of some clusters' manifests. They change while cells write backups.
    pub fn manifest_versions(&self) -> BoxFuture<'_, Result<BTreeMap<Path, Option<String>>, BucketError>> {
        Box::pin(async move {
            let mut paths = Vec::new();
            for shard in self.stored_shards().await? {
                let parent = shard.backup_prefix().map(Path::from);
                let prefixes = self.store()?.list_with_delimiter(parent.as_ref()).await?.common_prefixes;
                let mut ids: Vec<ClusterId> =
                    prefixes.iter().filter_map(|prefix| prefix.filename()?.parse().ok()).collect();
                ids.sort_unstable();
                ids.truncate(MAX_WATCHED_BACKUPS);
                paths.extend(
                    ids.into_iter().map(|id| object_path(&cluster_prefix(&shard, id), MANIFEST_OBJECT)),
                );
            }

            let read = |path: Path| async move {
                match self.store()?.head(&path).await {
                    Ok(meta) => Ok((path, meta.e_tag)),
                    Err(object_store::Error::NotFound { .. }) => Ok((path, None)),
                    Err(error) => Err(BucketError::Request(error)),
                }
            };
            let mut versions: BTreeMap<Path, Option<String>> =
                stream::iter(paths).map(read).buffer_unordered(MAX_CONCURRENT_READS).try_collect().await?;
            // SeaweedFS lists the prefix of a purged cluster for a while, and then removes it by itself.
            versions.retain(|_, version| version.is_some());
            Ok(versions)
        })
    }

    /// Deletes the cluster's objects in one shard, starting with its key. Succeeds if there are none.
    pub fn delete_backup<'a>(
        &'a self,
        id: ClusterId,
        shard: &'a ShardName,
        _: &DeletionPermit<'_>,
    ) -> BoxFuture<'a, Result<(), BucketError>> {
        self.delete_copy_of_purged(id, shard)
    }

    /// Like [`ManagerBucket::delete_backup`], for a copy that a purge has missed. The brake does not pause it.
    pub fn delete_copy_of_purged<'a>(
        &'a self,
        id: ClusterId,
        shard: &'a ShardName,
    ) -> BoxFuture<'a, Result<(), BucketError>> {
        Box::pin(async move {
            let prefix = cluster_prefix(shard, id);
            self.delete_object(&object_path(&prefix, KEY_OBJECT)).await?;

            let paths = self.store()?.list(Some(&prefix)).map_ok(|object| object.location).boxed();
            let mut deleted = self.store()?.delete_stream(paths);
            while deleted.try_next().await?.is_some() {}
            Ok(())
        })
    }

    pub async fn delete_object(&self, path: &Path) -> Result<(), BucketError> {
        match self.store()?.delete(path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn read_object(&self, prefix: &Path, name: &str) -> Result<Option<StoredObject>, BucketError> {
        let path = object_path(prefix, name);
        let response = match self.store()?.get(&path).await {
            // A missing bucket causes the same status, but cannot be listed.
            Err(object_store::Error::NotFound { .. }) => {
                self.store()?.list(Some(&path)).try_next().await?;
                return Ok(None);
            }
            response => response?,
        };

        let version =
            UpdateVersion { e_tag: response.meta.e_tag.clone(), version: response.meta.version.clone() };
        let is_too_large = response.meta.size > MAX_OBJECT_BYTES;
        let content = if is_too_large { Vec::new() } else { response.bytes().await?.to_vec() };
        Ok(Some(StoredObject { content, version }))
    }

    /// Returns the size of each object below `prefix` that can be part of a backup.
    async fn list_sizes(&self, prefix: &Path) -> Result<HashMap<String, u64>, BucketError> {
        let mut objects = self.store()?.list(Some(prefix));
        let mut sizes = HashMap::new();
        let mut count = 0;
        let mut total_bytes = 0;
        while let Some(object) = objects.try_next().await? {
            count += 1;
            if let Some(name) =
                object_name(prefix, &object.location).filter(|_| object.size <= MAX_OBJECT_BYTES)
            {
                total_bytes += object.size;
                sizes.insert(name.to_owned(), object.size);
            }
            if count > MAX_OBJECTS || total_bytes > self.max_copy_bytes {
                return Err(unusable(prefix, "is far larger than `backup.maxSizePerCluster` allows"));
            }
        }
        Ok(sizes)
    }
}
