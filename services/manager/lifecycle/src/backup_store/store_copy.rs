//! Copies a fleet's whole backup store to another one. Nothing is decrypted, and the source is not changed.
//!
//! Not here: the order of a move's steps (`backup_move` in `manager-recovery`).

use std::collections::{BTreeSet, HashMap};

use base_ids::ClusterId;
use fleet_model::shard::ShardName;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use manager_core::secret;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};

use super::BucketError;
use super::bucket::ManagerBucket;
use super::shard_prefixes::cluster_prefix;

/// An idle cluster's backup costs only a few requests, so the time of a pass is mostly latency.
const MAX_CONCURRENT_CLUSTERS: usize = 8;

/// The objects with these prefixes never change.
const IMMUTABLE_PREFIXES: [&str; 2] = ["manager/dumps/", "manager/journal/"];

impl ManagerBucket {
    /// Returns true if `other` is another name for this store, such as after a change of the server's address.
    pub async fn is_same_as(&self, other: &ManagerBucket) -> Result<bool, BucketError> {
        let path = Path::from(format!("write-check-{}", secret::random_hex::<8>()));
        other.store()?.put(&path, PutPayload::new()).await?;
        let found = self.store()?.head(&path).await;
        other.delete_object(&path).await?;
        match found {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Copies the objects that never change. Members may write meanwhile. It shortens [`ManagerBucket::finish_copy`].
    pub fn start_copy<'a>(&'a self, target: &'a ManagerBucket) -> BoxFuture<'a, Result<(), BucketError>> {
        Box::pin(async move {
            self.copy_manager_objects(target).await?;
            let copy = |(shard, id): (ShardName, ClusterId)| async move {
                let prefix = cluster_prefix(&shard, id);
                match self.copy_missing(&prefix, target, &prefix).await {
                    // The second pass reports it.
                    Err(BucketError::UnusableBackup { .. }) => Ok(()),
                    copied => copied,
                }
            };
            let backups = stream::iter(self.stored_backups().await?).map(Ok);
            backups.try_for_each_concurrent(MAX_CONCURRENT_CLUSTERS, copy).await
        })
    }

    /// Makes `target` equal to this store, which no member may write meanwhile. Returns a message for each backup that
    /// could not be copied.
    pub fn finish_copy<'a>(
        &'a self,
        target: &'a ManagerBucket,
    ) -> BoxFuture<'a, Result<Vec<String>, BucketError>> {
        Box::pin(async move {
            self.copy_manager_objects(target).await?;

            // A cluster that was purged since the first pass must not survive in the copy.
            let backups = self.stored_backups().await?;
            for (shard, id) in target.stored_backups().await?.difference(&backups) {
                target.delete_copy_of_purged(*id, shard).await?;
            }

            let copy = |(shard, id): (ShardName, ClusterId)| async move {
                match self.export_backup(id, &shard, target).await {
                    // A hostile cell must not keep the other clusters' backups from moving.
                    Err(BucketError::UnusableBackup { prefix, problem }) => {
                        Ok(vec![format!("the backup in {prefix}/ was not copied, because it {problem}")])
                    }
                    copied => copied.map(|()| Vec::new()),
                }
            };
            stream::iter(backups).map(copy).buffer_unordered(MAX_CONCURRENT_CLUSTERS).try_concat().await
        })
    }

    async fn stored_backups(&self) -> Result<BTreeSet<(ShardName, ClusterId)>, BucketError> {
        let mut backups = BTreeSet::new();
        for shard in self.stored_shards().await? {
            backups.extend(self.stored_clusters(&shard).await?.into_iter().map(|id| (shard.clone(), id)));
        }
        Ok(backups)
    }

    /// Also deletes the copies of objects that have expired.
    async fn copy_manager_objects(&self, target: &ManagerBucket) -> Result<(), BucketError> {
        let mut copied = target.manager_object_sizes().await?;
        for (path, size) in self.manager_object_sizes().await? {
            let is_immutable = IMMUTABLE_PREFIXES.iter().any(|prefix| path.as_ref().starts_with(prefix));
            if copied.remove(&path) == Some(size) && is_immutable {
                continue;
            }
            match self.store_for(&path)?.get(&path).await {
                Ok(object) => drop(target.store_for(&path)?.put(&path, object.bytes().await?.into()).await?),
                Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }

        for path in copied.keys() {
            target.delete_object(path).await?;
        }
        Ok(())
    }

    async fn manager_object_sizes(&self) -> Result<HashMap<Path, u64>, BucketError> {
        let objects = self.store()?.list(Some(&"manager".into()));
        Ok(objects.map_ok(|object| (object.location, object.size)).try_collect().await?)
    }
}
