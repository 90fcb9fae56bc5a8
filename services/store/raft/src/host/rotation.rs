//! Key rotation while clusters are being written to.
//!
//! A new key-encryption key changes only the wrapping of data keys. A new data key is used for encryption as
//! soon as it is durable. The old one is used for decryption until a full checkpoint is written and the log
//! is purged past its last entry; then it is destroyed. A crash in between leaves both keys in the file and
//! all data readable.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use futures::future::BoxFuture;

use super::RaftHost;
use crate::HostError;
use crate::checkpoint::CheckpointMode;
use crate::encryption::{self, KEY_BYTES};
use crate::member::unavailable;
use crate::replica::LocalReplica;

/// Timeout for the old key's last entry to be applied, and again for it to be purged. With a quorum, each
/// takes milliseconds.
const ROTATION_STEP_TIMEOUT: Duration = Duration::from_secs(20);

impl RaftHost {
    /// Wraps a tenant's data key with the newest key-encryption key as of the last
    /// [`crate::KeyProvider::refresh`], without opening its group. Returns true if the key file was
    /// rewritten.
    ///
    /// An open group has its key in memory, so its key file is repaired even if the file or the old
    /// key-encryption key was lost.
    pub fn rewrap_key(&self, tenant: ClusterId) -> BoxFuture<'_, Result<bool, HostError>> {
        Box::pin(async move {
            let keys = self.checkpoints.keys.clone();
            let rewrapped = crate::blocking::spawn(move || keys.rewrap(tenant)).await;
            let open = self.opened_member(tenant).filter(|member| !member.is_closed());
            match (rewrapped.map_err(|_| HostError::Closed)?, open) {
                (Err(_), Some(member)) => change_keys(&member.replica, |_| {}).await.map(|()| true),
                (rewrapped, _) => rewrapped,
            }
        })
    }

    /// Re-encrypts all on-disk data of this replica with a new data key and destroys the old key. The group
    /// must be open, and writes continue meanwhile. After an error or a crash, the next call completes the
    /// rotation.
    pub fn rotate_key(&self, tenant: ClusterId) -> BoxFuture<'_, Result<(), HostError>> {
        Box::pin(async move {
            let rotation_error = |source| HostError::Rotation { tenant, source };
            let member = self.opened_member(tenant).ok_or(HostError::Unknown(tenant))?;
            let replica = &member.replica;
            let _rotating = replica.rotating.lock().await;

            let add_new_key = |keys: &mut Vec<u8>| {
                if keys.len() == KEY_BYTES {
                    // A vector that grows in place would leave a copy of the old key behind.
                    let old_key = zeroize::Zeroizing::new(std::mem::take(keys));
                    *keys = [encryption::new_key().as_slice(), old_key.as_slice()].concat();
                }
            };
            change_keys(replica, add_new_key).await?;

            let last_encrypted = replica.cipher.as_deref().map_or(0, |cipher| cipher.take_highest_index());
            let logged = self.log.state(replica.group)?.unwrap_or_default().next_index().saturating_sub(1);
            let last_old_key_index = last_encrypted.max(logged);
            let applied =
                tokio::time::timeout(ROTATION_STEP_TIMEOUT, replica.wait_applied(last_old_key_index)).await;
            applied.map_err(|_| {
                rotation_error(unavailable(format!("entry {last_old_key_index} is not committed")))
            })?;

            member
                .trim_log(last_old_key_index, CheckpointMode::Rewrite, ROTATION_STEP_TIMEOUT)
                .await
                .map_err(rotation_error)?;
            change_keys(replica, |keys| keys.truncate(KEY_BYTES)).await
        })
    }
}

async fn change_keys(replica: &Arc<LocalReplica>, change: fn(&mut Vec<u8>)) -> Result<(), HostError> {
    let tenant = replica.tenant;
    let replica = replica.clone();
    let changed = crate::blocking::spawn(move || match &replica.cipher {
        Some(cipher) => {
            replica.with_files_locked(|| replica.checkpoints.keys.change_keys(tenant, cipher, change))
        }
        None => Err(HostError::Key { tenant, source: io::Error::other("none is configured") }),
    });
    changed.await.map_err(|_| HostError::Closed)?
}
