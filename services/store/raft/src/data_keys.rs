//! Data keys on the disk: `<tenant>.key`, wrapped by the provider's key.
//!
//! ```text
//! checksum u32  format u8  index below which entries may be unsealed  wrapped keys
//! ```
//! A file of its own and not a note in the log, so that it can be destroyed at once. What is wrapped is one key, or
//! two while it is being rotated, the new one first.
//!
//! Not here: what the keys do (`seal`), and when they are replaced (`host::rotation`).

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use base_ids::TenantId;
use parking_lot::{Condvar, Mutex};
use store_log::{File, Files};
use store_mvcc::{DecodeError, Reader, Writer};

use crate::HostError;
use crate::checkpoint::read_file;
use crate::seal::{self, Seal, Unwrapped, Vault};

const FORMAT: u8 = 1;

/// All methods block, on the disk and on the vault.
pub(crate) struct DataKeys {
    files: Arc<dyn Files>,
    vault: Option<Arc<dyn Vault>>,
    /// Tenants whose file somebody is at: wrapping anew must not bring back a key that was destroyed or retired
    /// meanwhile. By tenant, since a vault may take seconds.
    busy: Mutex<HashSet<TenantId>>,
    freed: Condvar,
}

struct Turn<'a>(&'a DataKeys, TenantId);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(&self.1);
        self.0.freed.notify_all();
    }
}

impl DataKeys {
    pub(crate) fn new(files: Arc<dyn Files>, vault: Option<Arc<dyn Vault>>) -> DataKeys {
        DataKeys { files, vault, busy: Mutex::default(), freed: Condvar::new() }
    }

    /// The tenant's key; `None` if there is no file of it.
    pub(crate) fn open(&self, tenant: TenantId) -> Result<Option<Seal>, HostError> {
        let _turn = self.turn(tenant);
        let Some((plain_below, Unwrapped { key, stale })) = self.read(tenant)? else { return Ok(None) };
        if stale && let Err(error) = self.write(tenant, &key, plain_below) {
            // The disk may be full. What is there can be read, and the next opening tries again.
            tracing::warn!(%tenant, %error, "failed to rewrap a data key; it stays wrapped by an old key");
        }
        Seal::new(tenant, key, plain_below).map(Some).map_err(|source| self.unusable(tenant, source))
    }

    /// A new key in the place of any there is, durable when this returns; `None` without a vault.
    pub(crate) fn make(&self, tenant: TenantId, plain_below: u64) -> Result<Option<Seal>, HostError> {
        if self.vault.is_none() {
            return Ok(None);
        }
        let _turn = self.turn(tenant);
        let seal = Seal::new(tenant, seal::new_key(), plain_below)
            .map_err(|source| self.unusable(tenant, source))?;
        self.write(tenant, &seal.keys(), plain_below)?;
        Ok(Some(seal))
    }

    /// Gives an open replica other keys: on the disk first, so that nothing is sealed with one a crash would lose.
    pub(crate) fn change(
        &self,
        tenant: TenantId,
        seal: &Seal,
        change: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), HostError> {
        let _turn = self.turn(tenant);
        let mut keys = seal.keys();
        change(&mut keys);
        self.write(tenant, &keys, seal.plain_below)?;
        seal.set_keys(keys).map_err(|source| self.unusable(tenant, source))
    }

    /// Wraps the tenant's key with the provider's newest, unless it is already; says whether it did.
    pub(crate) fn rewrap(&self, tenant: TenantId) -> Result<bool, HostError> {
        let _turn = self.turn(tenant);
        let (plain_below, Unwrapped { key, stale }) =
            self.read(tenant)?.ok_or_else(|| self.missing(tenant))?;
        if stale {
            self.write(tenant, &key, plain_below)?;
        }
        Ok(stale)
    }

    /// Makes a deleted cluster's data unreadable, whatever is left of it on the disk.
    pub(crate) fn destroy(&self, tenant: TenantId) -> io::Result<()> {
        let _turn = self.turn(tenant);
        for name in [name(tenant), unfinished(tenant)] {
            match self.files.open(&name) {
                Ok(file) => erase(&*file).and_then(|()| self.files.remove(&name))?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// The error for sealed data without a key file.
    pub(crate) fn missing(&self, tenant: TenantId) -> HostError {
        self.unusable(tenant, io::Error::new(io::ErrorKind::NotFound, "the file is missing"))
    }

    fn unusable(&self, tenant: TenantId, source: io::Error) -> HostError {
        HostError::DataKey { tenant, path: self.files.path(&name(tenant)), source }
    }

    fn turn(&self, tenant: TenantId) -> Turn<'_> {
        self.freed.wait_while(&mut self.busy.lock(), |busy| !busy.insert(tenant));
        Turn(self, tenant)
    }

    fn ask<T>(
        &self,
        tenant: TenantId,
        call: impl FnOnce(&dyn Vault) -> io::Result<T>,
    ) -> Result<T, HostError> {
        let vault = self.vault.as_deref().ok_or_else(|| io::Error::other("none is configured"));
        vault.and_then(call).map_err(|source| HostError::Key { tenant, source })
    }

    fn read(&self, tenant: TenantId) -> Result<Option<(u64, Unwrapped)>, HostError> {
        let bytes = match read_file(&*self.files, &name(tenant)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(self.unusable(tenant, source)),
        };
        let (plain_below, wrapped) =
            decode(&bytes).map_err(|error| self.unusable(tenant, io::Error::other(error)))?;
        Ok(Some((plain_below, self.ask(tenant, |vault| vault.unwrap(tenant, wrapped))?)))
    }

    fn write(&self, tenant: TenantId, keys: &[u8], plain_below: u64) -> Result<(), HostError> {
        let bytes = encode(plain_below, &self.ask(tenant, |vault| vault.wrap(tenant, keys))?);
        let replace = || {
            let old = self.files.open(&name(tenant));
            let file = self.files.create(&unfinished(tenant), 0)?;
            file.write_at(0, &bytes)?;
            file.sync()?;
            self.files.rename(&unfinished(tenant), &name(tenant))?;
            self.files.sync_directory()?;
            old.map_or(Ok(()), |old| erase(&*old))
        };
        replace().map_err(|source| HostError::Io {
            doing: "write",
            path: self.files.path(&name(tenant)),
            source,
        })
    }
}

/// The cluster whose key is in the file of this name.
pub(crate) fn owner(file: &str) -> Option<TenantId> {
    file.strip_suffix(".key")?.parse().ok()
}

/// A removed file's bytes stay where they were, unless they are written over.
fn erase(file: &dyn File) -> io::Result<()> {
    file.write_at(0, &vec![0; usize::try_from(file.length()?).unwrap_or(0)])?;
    file.sync()
}

fn encode(plain_below: u64, wrapped: &[u8]) -> Vec<u8> {
    let mut to = Writer::with_capacity(wrapped.len() + 16);
    to.byte(FORMAT);
    to.number(plain_below);
    to.bytes(wrapped);
    let content = to.finish();
    [&crc32fast::hash(&content).to_le_bytes(), &content[..]].concat()
}

fn decode(bytes: &[u8]) -> Result<(u64, &[u8]), DecodeError> {
    let mut from = Reader::new(bytes);
    let sum = from.take(4)?;
    if crc32fast::hash(&bytes[4..]).to_le_bytes() != sum {
        return Err(from.invalid("checksum mismatch"));
    }
    from.version(FORMAT)?;
    let plain_below = from.number()?;
    let wrapped = from.slice()?;
    from.end()?;
    Ok((plain_below, wrapped))
}

fn name(tenant: TenantId) -> String {
    format!("{tenant}.key")
}

fn unfinished(tenant: TenantId) -> String {
    format!("{tenant}.key.unfinished")
}
