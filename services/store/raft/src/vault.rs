//! The provider's key in a file.
//!
//! One key a line, 64 hexadecimal digits each. The first wraps; the others are there for what they wrapped, which
//! is wrapped anew when its cluster is next opened. To replace a key: write the new one above it, have all data
//! keys wrapped anew ([`crate::Host::rewrap_key`]), and take the old one out.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base_ids::TenantId;
use parking_lot::RwLock;

use crate::{Unwrapped, Vault};

/// A [`Vault`] whose keys are in a file.
pub struct KeyFile {
    path: PathBuf,
    keys: RwLock<Vec<RandomizedNonceKey>>,
}

impl std::fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "KeyFile({}, {} keys)", self.path.display(), self.keys.read().len())
    }
}

impl KeyFile {
    pub fn read(path: &Path) -> io::Result<KeyFile> {
        let wrong = |line: usize| {
            let text = format!("line {} is not a key of 64 hexadecimal digits", line + 1);
            io::Error::new(io::ErrorKind::InvalidData, text)
        };
        let mut keys = Vec::new();
        for (number, line) in std::fs::read_to_string(path)?.lines().enumerate() {
            let key = hex::decode(line.trim()).map_err(|_| wrong(number))?;
            keys.push(RandomizedNonceKey::new(&AES_256_GCM_SIV, &key).map_err(|_| wrong(number))?);
        }
        if keys.is_empty() {
            return Err(wrong(0));
        }
        Ok(KeyFile { path: path.to_owned(), keys: RwLock::new(keys) })
    }

    /// Makes the file with a new key in it, durable when this returns. One that is there is never replaced.
    pub fn make(path: &Path) -> io::Result<KeyFile> {
        let mut key = [0; 32];
        aws_lc_rs::rand::fill(&mut key).map_err(|_| io::Error::other("failed to generate random bytes"))?;
        let unfinished = path.with_extension("unfinished");
        let mut file =
            OpenOptions::new().mode(0o600).write(true).create(true).truncate(true).open(&unfinished)?;
        writeln!(file, "{}", hex::encode(key))?;
        file.sync_all()?;
        std::fs::hard_link(&unfinished, path)?;
        std::fs::remove_file(&unfinished)?;
        if let Some(directory) = path.parent() {
            std::fs::File::open(directory)?.sync_all()?;
        }
        KeyFile::read(path)
    }
}

impl Vault for KeyFile {
    fn wrap(&self, tenant: TenantId, key: &[u8]) -> io::Result<Vec<u8>> {
        let mut wrapped = key.to_vec();
        let nonce = self.keys.read()[0]
            .seal_in_place_append_tag(Aad::from(tenant.as_uuid().as_bytes()), &mut wrapped);
        let nonce = nonce.map_err(|_| io::Error::other("failed to generate random bytes"))?;
        wrapped.extend_from_slice(nonce.as_ref());
        Ok(wrapped)
    }

    fn unwrap(&self, tenant: TenantId, wrapped: &[u8]) -> io::Result<Unwrapped> {
        self.unwrap_as_read(tenant, wrapped).or_else(|unknown| {
            // Somebody may have put the key into the file since; if it cannot be read, they have not.
            self.refresh().map_err(|_| unknown)?;
            self.unwrap_as_read(tenant, wrapped)
        })
    }

    fn refresh(&self) -> io::Result<()> {
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", self.path.display()));
        *self.keys.write() = KeyFile::read(&self.path).map_err(named)?.keys.into_inner();
        Ok(())
    }
}

impl KeyFile {
    fn unwrap_as_read(&self, tenant: TenantId, wrapped: &[u8]) -> io::Result<Unwrapped> {
        let unknown = || {
            let text = format!("the data key is wrapped by a key that is not in {}", self.path.display());
            io::Error::new(io::ErrorKind::PermissionDenied, text)
        };
        let (sealed, nonce) =
            wrapped.split_at_checked(wrapped.len().wrapping_sub(NONCE_LEN)).ok_or_else(unknown)?;
        for (place, key) in self.keys.read().iter().enumerate() {
            let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| unknown())?;
            let mut bytes = sealed.to_vec();
            if let Ok(opened) = key.open_in_place(nonce, Aad::from(tenant.as_uuid().as_bytes()), &mut bytes) {
                return Ok(Unwrapped { key: opened.to_vec(), stale: place > 0 });
            }
        }
        Err(unknown())
    }
}
