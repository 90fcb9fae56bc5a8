//! Replacing keys while clusters are being written to.
//!
//! A new provider key changes only the wrapping of data keys. A new data key seals from the moment it is durable;
//! the old one opens until a whole checkpoint is written and the log is purged past its last entry, and is destroyed
//! then. A crash in between leaves both keys in the file, and everything readable.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base_ids::TenantId;

use super::Host;
use crate::HostError;
use crate::checkpoint::Mode;
use crate::member::unavailable;
use crate::replica::Replica;
use crate::seal::{self, KEY_BYTES};

/// For the old key's last entry to be applied, and then for it to be purged; it takes a majority, and milliseconds.
const PATIENCE: Duration = Duration::from_secs(20);

impl Host {
    /// Wraps a tenant's data key with the provider's newest key as of the last [`crate::Vault::refresh`], without
    /// opening its group. Says whether there was anything to do.
    ///
    /// The key of an open group is in memory, so its file is mended even if it was lost, or the old provider key.
    pub async fn rewrap_key(&self, tenant: TenantId) -> Result<bool, HostError> {
        let keys = self.checkpoints.keys.clone();
        let rewrapped = crate::blocking::spawn(move || keys.rewrap(tenant)).await;
        let open = self.opened(tenant).filter(|member| !member.is_closed());
        match (rewrapped.map_err(|_| HostError::Closed)?, open) {
            (Err(_), Some(member)) => change_keys(&member.replica, |_| {}).await.map(|()| true),
            (rewrapped, _) => rewrapped,
        }
    }

    /// Seals all that this replica of an open group has on disk with a new data key, and destroys the old one.
    /// Writes go on meanwhile. After an error or a crash, the next call finishes what was begun.
    pub async fn rotate_key(&self, tenant: TenantId) -> Result<(), HostError> {
        let unfinished = |source| HostError::Rotation { tenant, source };
        let member = self.opened(tenant).ok_or(HostError::Unknown(tenant))?;
        let replica = &member.replica;
        let _rotating = replica.rotating.lock().await;
        let _using = member.open().await.map_err(unfinished)?;
        let add = |keys: &mut Vec<u8>| {
            if keys.len() == KEY_BYTES {
                keys.splice(..0, seal::new_key());
            }
        };
        change_keys(replica, add).await?;
        let sealed = replica.seal.as_ref().map_or(0, |seal| seal.take_highest_index());
        let logged = self.log.state(replica.group)?.unwrap_or_default().next_index().saturating_sub(1);
        let last_old = sealed.max(logged);
        let applied = tokio::time::timeout(PATIENCE, replica.reaches(last_old)).await;
        applied.map_err(|_| unfinished(unavailable(format!("entry {last_old} is not committed"))))?;
        member.trim_log(last_old, Mode::Rewrite, PATIENCE).await.map_err(unfinished)?;
        change_keys(replica, |keys| keys.truncate(KEY_BYTES)).await
    }
}

async fn change_keys(replica: &Arc<Replica>, change: fn(&mut Vec<u8>)) -> Result<(), HostError> {
    let (replica, tenant) = (replica.clone(), replica.tenant);
    let changed = crate::blocking::spawn(move || match &replica.seal {
        Some(seal) => replica.on_disk(|| replica.checkpoints.keys.change(tenant, seal, change)),
        None => Err(HostError::Key { tenant, source: io::Error::other("none is configured") }),
    });
    changed.await.map_err(|_| HostError::Closed)?
}
