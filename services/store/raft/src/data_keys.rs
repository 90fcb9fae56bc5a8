//! Data keys on disk: `<tenant>.key`, wrapped by the key-encryption key.
//!
//! ```text
//! checksum u32  format u8  wrapped keys
//! ```
//! The key has its own file, instead of being metadata in the log, so that it can be destroyed immediately.
//! The file holds one key, or two during a rotation, with the new one first.
//!
//! Not here: using the keys (`encryption`), and rotating them (`host::rotation`).

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use base_ids::ClusterId;
use parking_lot::{Condvar, Mutex};
use store_log::{FileSystem, StorageFile};
use store_mvcc::{DecodeError, WireReader, WireWriter};

use crate::HostError;
use crate::checkpoint::read_file;
use crate::encryption::{self, KeyProvider, ReplicaCipher, UnwrappedKey};

const FORMAT: u8 = 2;

/// The data key files of all tenants. All methods block on the disk and on the key provider.
pub(crate) struct DataKeys {
    files: Arc<dyn FileSystem>,
    key_provider: Option<Arc<dyn KeyProvider>>,
    /// Tenants whose key file is locked, so that rewrapping cannot restore a key that was concurrently
    /// destroyed or retired. The lock is per tenant because a key provider may take seconds.
    locked_tenants: Mutex<HashSet<ClusterId>>,
    unlocked: Condvar,
}

struct KeyFileGuard<'a>(&'a DataKeys, ClusterId);

impl Drop for KeyFileGuard<'_> {
    fn drop(&mut self) {
        self.0.locked_tenants.lock().remove(&self.1);
        self.0.unlocked.notify_all();
    }
}

impl DataKeys {
    pub(crate) fn new(files: Arc<dyn FileSystem>, key_provider: Option<Arc<dyn KeyProvider>>) -> DataKeys {
        DataKeys { files, key_provider, locked_tenants: Mutex::default(), unlocked: Condvar::new() }
    }

    /// Loads the tenant's data key, or returns `None` if there is no key file.
    pub(crate) fn open(&self, tenant: ClusterId) -> Result<Option<ReplicaCipher>, HostError> {
        let _guard = self.lock_tenant(tenant);
        let Some(UnwrappedKey { key, stale }) = self.read(tenant)? else {
            return Ok(None);
        };
        if stale && let Err(error) = self.write(tenant, &key) {
            // The disk may be full. The existing file is still readable, and the next open tries again.
            tracing::warn!(
                cluster = %tenant,
                error = %base_error::chain(&error),
                "failed to rewrap a data key; it stays wrapped by an old key"
            );
        }
        ReplicaCipher::new(tenant, key).map(Some).map_err(|source| self.data_key_error(tenant, source))
    }

    /// Creates a new key, replacing any existing one. It is durable on return. Returns `None` if there is no
    /// key provider.
    pub(crate) fn create(&self, tenant: ClusterId) -> Result<Option<ReplicaCipher>, HostError> {
        if self.key_provider.is_none() {
            return Ok(None);
        }
        let _guard = self.lock_tenant(tenant);
        let cipher = ReplicaCipher::new(tenant, encryption::new_key())
            .map_err(|source| self.data_key_error(tenant, source))?;
        self.write(tenant, &cipher.keys())?;
        Ok(Some(cipher))
    }

    /// Changes the keys of an open replica. The file is written first, so that no data is encrypted with a
    /// key that a crash would lose.
    pub(crate) fn change_keys(
        &self,
        tenant: ClusterId,
        cipher: &ReplicaCipher,
        change: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), HostError> {
        let _guard = self.lock_tenant(tenant);
        let mut keys = cipher.keys();
        change(&mut keys);
        self.write(tenant, &keys)?;
        cipher.set_keys(keys).map_err(|source| self.data_key_error(tenant, source))
    }

    /// Wraps the tenant's key with the newest key-encryption key if it uses an older one. Returns true if it
    /// did.
    pub(crate) fn rewrap(&self, tenant: ClusterId) -> Result<bool, HostError> {
        let _guard = self.lock_tenant(tenant);
        let UnwrappedKey { key, stale } = self.read(tenant)?.ok_or_else(|| self.missing_key_error(tenant))?;
        if stale {
            self.write(tenant, &key)?;
        }
        Ok(stale)
    }

    /// Erases the key, which makes any remaining data of a deleted cluster unreadable.
    pub(crate) fn destroy(&self, tenant: ClusterId) -> io::Result<()> {
        let _guard = self.lock_tenant(tenant);
        for name in [key_file_name(tenant), temp_name(tenant)] {
            match self.files.open(&name) {
                Ok(file) => erase(&*file).and_then(|()| self.files.remove(&name))?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the content of the tenant's key file, which may be damaged.
    pub(crate) fn read_wrapped(&self, tenant: ClusterId) -> io::Result<Vec<u8>> {
        let _guard = self.lock_tenant(tenant);
        read_file(&*self.files, &key_file_name(tenant))
    }

    /// Returns true if replicas are encrypted.
    pub(crate) fn has_provider(&self) -> bool {
        self.key_provider.is_some()
    }

    /// Returns the error for encrypted data without a key file.
    pub(crate) fn missing_key_error(&self, tenant: ClusterId) -> HostError {
        self.data_key_error(tenant, io::Error::new(io::ErrorKind::NotFound, "the file is missing"))
    }

    fn data_key_error(&self, tenant: ClusterId, source: io::Error) -> HostError {
        HostError::DataKey { tenant, path: self.files.path(&key_file_name(tenant)), source }
    }

    fn lock_tenant(&self, tenant: ClusterId) -> KeyFileGuard<'_> {
        self.unlocked.wait_while(&mut self.locked_tenants.lock(), |busy| !busy.insert(tenant));
        KeyFileGuard(self, tenant)
    }

    fn call_provider<T>(
        &self,
        tenant: ClusterId,
        call: impl FnOnce(&dyn KeyProvider) -> io::Result<T>,
    ) -> Result<T, HostError> {
        let key_provider = self.key_provider.as_deref().ok_or_else(|| io::Error::other("none is configured"));
        key_provider.and_then(call).map_err(|source| HostError::Key { tenant, source })
    }

    fn read(&self, tenant: ClusterId) -> Result<Option<UnwrappedKey>, HostError> {
        let bytes = match read_file(&*self.files, &key_file_name(tenant)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(self.data_key_error(tenant, source)),
        };
        let wrapped = decode(&bytes).map_err(|error| self.data_key_error(tenant, io::Error::other(error)))?;
        self.call_provider(tenant, |key_provider| key_provider.unwrap(tenant, wrapped)).map(Some)
    }

    fn write(&self, tenant: ClusterId, keys: &[u8]) -> Result<(), HostError> {
        let bytes = encode(&self.call_provider(tenant, |key_provider| key_provider.wrap(tenant, keys))?);
        let replace = || {
            let old = self.files.open(&key_file_name(tenant));
            let file = self.files.create(&temp_name(tenant), 0)?;
            file.write_at(0, &bytes)?;
            file.sync()?;
            self.files.rename(&temp_name(tenant), &key_file_name(tenant))?;
            self.files.sync_directory()?;
            old.map_or(Ok(()), |old| erase(&*old))
        };
        replace().map_err(|source| HostError::Io {
            operation: "write",
            path: self.files.path(&key_file_name(tenant)),
            source,
        })
    }
}

/// Returns the tenant that a key file belongs to, or `None` for other files.
pub(crate) fn tenant_of_key_file(file: &str) -> Option<ClusterId> {
    file.strip_suffix(".key")?.parse().ok()
}

/// Overwrites a file with zeros, because removing it leaves its bytes on disk.
pub(crate) fn erase(file: &dyn StorageFile) -> io::Result<()> {
    file.write_at(0, &vec![0; usize::try_from(file.length()?).unwrap_or(0)])?;
    file.sync()
}

fn encode(wrapped: &[u8]) -> Vec<u8> {
    let mut writer = WireWriter::with_capacity(wrapped.len() + 16);
    writer.byte(FORMAT);
    writer.bytes(wrapped);
    let content = writer.finish();
    [&crc32fast::hash(&content).to_le_bytes(), &content[..]].concat()
}

fn decode(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    let mut reader = WireReader::new(bytes);
    let checksum = reader.take(4)?;
    if crc32fast::hash(&bytes[4..]).to_le_bytes() != checksum {
        return Err(reader.invalid("checksum mismatch"));
    }
    reader.expect_format(FORMAT)?;
    let wrapped = reader.slice()?;
    reader.expect_end()?;
    Ok(wrapped)
}

pub(crate) fn key_file_name(tenant: ClusterId) -> String {
    format!("{tenant}.key")
}

fn temp_name(tenant: ClusterId) -> String {
    format!("{tenant}.key.unfinished")
}
