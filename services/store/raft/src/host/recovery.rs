//! Supports the recovery of a group while its host keeps running: compares survivors, keeps a replica of an earlier
//! epoch from serving, and sets a damaged replica's files aside.
//!
//! Not here: forcing a new group (`joining`), and the decision to do any of this (the manager).

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use store_log::{FileSystem, LogChange, LogRecord, OsFiles};
use store_mvcc::WireWriter;
use tokio::time::Instant;

use super::RaftHost;
use crate::checkpoint::{CheckpointMode, CheckpointStore};
use crate::member::FIRST_COMMAND_INDEX;
use crate::membership::{RECOVERED_WITHOUT_REPLICA, epoch_of};
use crate::message::{MessageAddress, PeerRequest, PeerResponse};
use crate::replica::group_of;
use crate::types::ReplicaId;
use crate::{HostError, ResponseUrgency, data_keys, metadata};

/// Time for a peer to respond to an epoch check, which it does from memory. It allows for a slow link. A call to a
/// failed peer ends sooner by itself.
const EPOCH_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between attempts while the connections to the peers are being established.
const EPOCH_CHECK_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// An epoch check consists of two bytes and two replica IDs.
const MAX_EPOCH_CHECK_BYTES: usize = 22;

impl RaftHost {
    /// Returns the term and the index of the last entry in a replica's log. Of two replicas, the one with the greater
    /// pair has every committed entry that the other has. Returns `None` if the replica is missing or empty, or if its
    /// log is damaged.
    pub fn last_log_position(&self, tenant: ClusterId) -> Option<(u64, u64)> {
        let end = self.log_end(tenant).filter(|end| end.index >= FIRST_COMMAND_INDEX)?;
        Some((end.term, end.index))
    }

    /// Asks `peers` whether the group was recovered without this replica, which is then listed in
    /// [`RaftHost::removed_replicas`]. Call it before the replica serves: two old replicas could otherwise elect a leader
    /// before they hear of the new epoch. A peer that cannot be reached is asked again until `retry_until`.
    pub fn check_epoch<'a>(
        &'a self,
        tenant: ClusterId,
        peers: &'a [CellId],
        retry_until: Instant,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let (Some(id), Some(transport)) = (self.replica_id(tenant), &self.config.transport) else {
                return;
            };
            let message = &PeerRequest::CheckEpoch.encode(MessageAddress { from: id, to: 0 });

            let ask = |cell: CellId| async move {
                let response = loop {
                    let call = transport.call(cell, tenant, message.clone(), ResponseUrgency::Prompt);
                    match tokio::time::timeout(EPOCH_CHECK_TIMEOUT, call).await {
                        Ok(Ok(response)) => break response,
                        _ if Instant::now() >= retry_until => return,
                        _ => tokio::time::sleep(EPOCH_CHECK_RETRY_INTERVAL).await,
                    }
                };
                if let Ok(PeerResponse::Removed { reason }) = PeerResponse::decode(&response) {
                    self.resources.registry.mark_removed(tenant, id, &reason);
                }
            };
            let others = peers.iter().copied().filter(|cell| *cell != self.config.cell);
            let checks: Vec<_> = others.map(ask).collect();
            join_all(checks).await;
        })
    }

    /// Returns true if [`RaftHost::receive`] handles `message` without the group, which then need not be woken.
    pub fn is_epoch_check(message: &[u8]) -> bool {
        message.len() <= MAX_EPOCH_CHECK_BYTES
            && matches!(PeerRequest::decode(message), Ok((_, PeerRequest::CheckEpoch)))
    }

    pub(super) fn respond_to_epoch_check(&self, tenant: ClusterId, from: ReplicaId) -> PeerResponse {
        match self.replica_id(tenant).map(epoch_of) {
            Some(epoch) if epoch > epoch_of(from) => PeerResponse::Removed {
                reason: format!("{RECOVERED_WITHOUT_REPLICA} {from}, in epoch {epoch}"),
            },
            _ => PeerResponse::More,
        }
    }

    /// Durably stores the caller's reason for not using a replica. The record is not encrypted, and is deleted with the
    /// replica. An empty record removes the previous one.
    ///
    /// # Errors
    /// Fails if the tenant has no replica here, or if the log cannot be written.
    pub fn set_stop_record(&self, tenant: ClusterId, record: Bytes) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move {
            self.replica_id(tenant).ok_or(HostError::Unknown(tenant))?;
            let change = LogChange::Metadata { slot: metadata::STOP_RECORD, value: record };
            Ok(self.log.commit(group_of(tenant), vec![change]).await?)
        })
    }

    /// Returns the value of [`RaftHost::set_stop_record`]. Reads no file.
    pub fn stop_record(&self, tenant: ClusterId) -> Option<Bytes> {
        self.log.metadata(group_of(tenant), metadata::STOP_RECORD).filter(|record| !record.is_empty())
    }

    /// Keeps the present state of an open replica as [`RaftHost::set_aside`] does, but leaves the replica in the store.
    /// Returns the new subdirectory.
    ///
    /// # Errors
    /// Fails if the replica is closed, or if the files cannot be written.
    pub fn keep_copy<'a>(
        &'a self,
        tenant: ClusterId,
        directory: &'a Path,
    ) -> BoxFuture<'a, Result<PathBuf, HostError>> {
        Box::pin(async move {
            let replica = self.opened_member(tenant).ok_or(HostError::Closed)?.replica.clone();
            let share = replica.share.clone();
            let parent = directory.to_owned();
            let kept = crate::blocking::spawn_for(share.as_ref(), "copying the replica", move || {
                let failed =
                    |source| HostError::Io { operation: "keep a copy in", path: parent.clone(), source };
                // The state in memory may be one that the log does not reproduce.
                replica.save_as(CheckpointMode::Rewrite).map_err(failed)?;
                replica.with_files_locked(|| {
                    let entries = replica.log.salvage(replica.group);
                    keep_files(&replica.checkpoints, tenant, &entries, &parent).map_err(failed)
                })
            });
            kept.await.map_err(|_| HostError::Closed)??.ok_or(HostError::Unknown(tenant))
        })
    }

    /// Deletes a damaged replica, but keeps its checkpoint, its wrapped data key and its readable log entries in a new
    /// subdirectory of `directory`, which must be on the store's file system. [`destroy_set_aside`] removes them.
    ///
    /// The segments of the log are not kept, because they also hold other tenants' entries. The file `<tenant>.entries`
    /// has this tenant's, still encrypted: for each, the term and the index as varints, and the length-prefixed body.
    ///
    /// # Errors
    /// Fails if the files cannot be kept. The replica's log and key are then still in the store.
    pub fn set_aside<'a>(
        &'a self,
        tenant: ClusterId,
        directory: &'a Path,
    ) -> BoxFuture<'a, Result<(), HostError>> {
        Box::pin(async move {
            if let Some(member) = self.opened_member(tenant) {
                member.close().await;
            }

            let log = self.log.clone();
            let checkpoints = self.checkpoints.clone();
            let parent = directory.to_owned();
            let kept = crate::blocking::spawn(move || {
                keep_files(&checkpoints, tenant, &log.salvage(group_of(tenant)), &parent)
            });
            kept.await.map_err(|_| HostError::Closed)?.map_err(|source| HostError::Io {
                operation: "keep the damaged files in",
                path: directory.to_owned(),
                source,
            })?;

            match self.delete(tenant).await {
                Err(HostError::Unknown(_)) => Ok(()),
                deleted => deleted,
            }
        })
    }
}

/// Copies what is left of a replica, if anything, into a new subdirectory of `parent`, and returns that. It is durable on
/// return. Blocks.
fn keep_files(
    checkpoints: &CheckpointStore,
    tenant: ClusterId,
    entries: &[LogRecord],
    parent: &Path,
) -> io::Result<Option<PathBuf>> {
    let key = checkpoints.keys.read_wrapped(tenant).ok();
    let mut paths = checkpoints.paths(tenant);
    paths.retain(|path| path.exists());
    if key.is_none() && paths.is_empty() && entries.is_empty() {
        return Ok(None);
    }

    // An earlier rebuild, or an interrupted attempt, keeps its own subdirectory.
    let mut candidates = (1..=u32::MAX).map(|number| parent.join(number.to_string()));
    let directory = candidates.find(|path| !path.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
    let files = OsFiles::open_unlocked(&directory).map_err(io::Error::other)?;
    let write = |name: &str, bytes: &[u8]| {
        let file = files.create(name, 0)?;
        file.write_at(0, bytes)?;
        file.sync()
    };

    let mut writer = WireWriter::default();
    for entry in entries {
        writer.varint(entry.position.term);
        writer.varint(entry.position.index);
        writer.bytes(&entry.body);
    }
    write(&format!("{tenant}.entries"), &writer.finish())?;
    // The key is copied, because the deletion overwrites the original.
    if let Some(key) = key {
        write(&data_keys::key_file_name(tenant), &key)?;
    }

    // The checkpoint is linked, which needs no space and works even if it cannot be read. Its files never change.
    for ancestor in parent.ancestors().take(3) {
        std::fs::File::open(ancestor)?.sync_all()?;
    }
    for path in paths {
        std::fs::hard_link(&path, directory.join(path.file_name().unwrap_or_default()))?;
    }
    files.sync_directory()?;
    Ok(Some(directory))
}

/// Removes the files that [`RaftHost::set_aside`] has kept in `directory`, if there are any. The data keys are erased
/// first, which also makes the tenant's old entries in the shared log unreadable. Blocks.
///
/// # Errors
/// Fails if a file cannot be erased or removed. The call can be repeated.
pub fn destroy_set_aside(tenant: ClusterId, directory: &Path) -> io::Result<()> {
    let subdirectories = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        listed => listed?,
    };
    for subdirectory in subdirectories {
        let path = subdirectory?.path();
        let key_name = data_keys::key_file_name(tenant);
        if path.join(&key_name).is_file() {
            let files = OsFiles::open_unlocked(&path).map_err(io::Error::other)?;
            data_keys::erase(&*files.open(&key_name)?)?;
        }
    }
    std::fs::remove_dir_all(directory)
}
