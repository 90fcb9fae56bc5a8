//! The source of the tenants' backup keys.
//!
//! Not here: the object that stores a wrapped key, and encryption with the key (`encryption`).

use std::sync::Arc;
use std::{fmt, io};

use base_ids::ClusterId;
use store_raft::KeyProvider;
use zeroize::Zeroizing;

pub(crate) const KEY_GENERATION_BYTES: usize = 32;

/// A tenant's backup key: one or more key generations of 32 bytes, newest first. The newest one encrypts, and all of
/// them decrypt.
pub type BackupKey = Zeroizing<Vec<u8>>;

/// Creates and unwraps backup keys. It never wraps a key that its caller has chosen. Calls may block.
///
/// # Errors
/// `PermissionDenied` and `InvalidData` mean that a wrapped key is not the tenant's, or that its wrapping key is
/// unknown. All other errors count as temporary.
pub trait BackupKeySource: fmt::Debug + Send + Sync {
    /// Returns a new random key in its wrapped form.
    fn create(&self, tenant: ClusterId) -> io::Result<Vec<u8>>;
    fn unwrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<BackupKey>;
    /// Returns the same key under the newest wrapping key, or `None` if it is wrapped by that key already.
    fn rewrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<Option<Vec<u8>>>;
    /// Returns the tenant's last known key, for use while [`BackupKeySource::unwrap`] fails temporarily.
    fn saved(&self, _tenant: ClusterId) -> Option<BackupKey> {
        None
    }
    /// Checks which wrapping key is currently the newest.
    fn refresh(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A [`BackupKeySource`] for a process that has the wrapping key itself.
#[derive(Debug)]
pub struct LocalKeys(pub Arc<dyn KeyProvider>);

impl BackupKeySource for LocalKeys {
    fn create(&self, tenant: ClusterId) -> io::Result<Vec<u8>> {
        let mut key = Zeroizing::new(vec![0; KEY_GENERATION_BYTES]);
        aws_lc_rs::rand::fill(&mut key).map_err(|_| io::Error::other("failed to generate random bytes"))?;
        self.0.wrap(tenant, &key)
    }

    fn unwrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<BackupKey> {
        Ok(self.0.unwrap(tenant, wrapped)?.key)
    }

    fn rewrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let unwrapped = self.0.unwrap(tenant, wrapped)?;
        unwrapped.stale.then(|| self.0.wrap(tenant, &unwrapped.key)).transpose()
    }

    fn refresh(&self) -> io::Result<()> {
        self.0.refresh()
    }
}
