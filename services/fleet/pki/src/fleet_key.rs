//! The fleet key: the secret that only managers have, and from which all other symmetric keys are derived.
//!
//! During a rotation it consists of several keys. The *active* one encrypts and signs, and all of them decrypt and
//! verify. A ciphertext does not name its key, so each is tried.
//!
//! Not here: the file (`key_file`), and the steps of a rotation (`manager-operations`).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use parking_lot::RwLock;
use zeroize::Zeroizing;

use crate::key_file::{FleetKeyFile, SecretKey};

/// The first byte of a ciphertext. It is followed by the nonce, the encrypted data and the tag.
const CIPHERTEXT_FORMAT: u8 = 1;

/// The keys that protect the fleet CA's key, the secrets in the database, and all backups. Clones share them.
#[derive(Clone)]
pub struct FleetKey {
    /// `None` for a key that exists only in memory.
    path: Option<PathBuf>,
    loaded: Arc<RwLock<LoadedKeys>>,
}

struct LoadedKeys {
    file: FleetKeyFile,
    /// An index into the file's keys.
    active: usize,
}

/// A ciphertext is damaged, or was encrypted with another key or for another purpose.
#[derive(Debug, thiserror::Error)]
#[error("the data is damaged or was encrypted with another fleet key")]
pub struct DecryptError;

impl FleetKey {
    fn new(path: Option<PathBuf>, file: FleetKeyFile) -> FleetKey {
        FleetKey { path, loaded: Arc::new(RwLock::new(LoadedKeys { file, active: 0 })) }
    }

    /// Generates a key that exists only in memory.
    pub fn generate() -> FleetKey {
        FleetKey::new(None, FleetKeyFile::with_one_key(SecretKey::generate()))
    }

    /// Reads a key file. Its oldest key is active until [`FleetKey::activate`] is called.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has another content. The message names the file.
    pub fn load(path: &Path) -> Result<FleetKey> {
        Ok(FleetKey::new(Some(path.to_owned()), FleetKeyFile::read(path)?))
    }

    /// Loads the key file, or creates it with mode 0600 if it does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or if it exists and [`FleetKey::load`] fails.
    pub fn create(path: &Path) -> Result<FleetKey> {
        if std::fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            let content = Zeroizing::new(format!("{}\n", SecretKey::generate().to_hex().as_str()));
            base_files::write_private(path, content.as_bytes())?;
        }
        FleetKey::load(path)
    }

    /// Reads the key file again.
    ///
    /// # Errors
    /// Fails if the file cannot be read, has another seed, or lacks the active key. The keys are unchanged then.
    pub fn reload(&self) -> Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let file = FleetKeyFile::read(path)?;

        let mut loaded = self.loaded.write();
        let id = loaded.file.keys[loaded.active].id();
        let active = file.position(&id).filter(|_| file.seed == loaded.file.seed).with_context(|| {
            format!("{} lacks the active key {id} or its seed; copy it from another manager", path.display())
        })?;
        *loaded = LoadedKeys { file, active };
        Ok(())
    }

    /// Makes the key `id` the active one, unless a newer one is. Returns false if there is no such key.
    pub fn activate(&self, id: &str) -> bool {
        let mut loaded = self.loaded.write();
        let Some(position) = loaded.file.position(id) else { return false };
        loaded.active = loaded.active.max(position);
        true
    }

    /// Returns the IDs of all keys, oldest first. They are not secret.
    pub fn ids(&self) -> Vec<String> {
        self.loaded.read().file.keys.iter().map(SecretKey::id).collect()
    }

    pub fn active_id(&self) -> String {
        self.active().id()
    }

    /// Returns an ID that no rotation changes.
    pub fn seed_id(&self) -> String {
        self.loaded.read().file.seed.id()
    }

    /// Returns HMAC-SHA256 of `purpose` under the active key. The result reveals nothing about other purposes.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        self.active().derive(purpose)
    }

    /// Returns the result of [`FleetKey::derive`] for each key, to verify what any of them has signed.
    pub fn derive_all(&self, purpose: &str) -> Vec<[u8; 32]> {
        self.loaded.read().file.keys.iter().map(|key| key.derive(purpose)).collect()
    }

    /// Like [`FleetKey::derive`], but no rotation changes the result. The holder of a retired key may therefore know it.
    /// Use it only for IDs.
    pub fn derive_stable(&self, purpose: &str) -> [u8; 32] {
        self.loaded.read().file.seed.derive(purpose)
    }

    /// Encrypts and authenticates `plaintext` with AES-256-GCM, under a key derived for `purpose`.
    ///
    /// A result that is stored must be known to the rotation (`reencrypt` in `manager-core`), or it becomes
    /// unreadable when its key is retired.
    pub fn encrypt(&self, purpose: &str, plaintext: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut data = plaintext.to_vec();
        cipher(&self.active(), purpose)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut data)
            .expect("AES-GCM accepts up to 64 GiB");
        data.splice(..0, std::iter::once(CIPHERTEXT_FORMAT).chain(nonce));
        data
    }

    /// Reverses [`FleetKey::encrypt`].
    ///
    /// # Errors
    /// Fails unless one of the keys, the purpose and every byte of the ciphertext are the same.
    pub fn decrypt(&self, purpose: &str, ciphertext: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let opened = self.try_each(|key| open(key, purpose, ciphertext));
        opened.map(|(plaintext, _)| plaintext).ok_or(DecryptError)
    }

    /// Like [`FleetKey::decrypt`], for a short-lived ciphertext that a client returns.
    ///
    /// # Errors
    /// Also fails for a key that is older than the active one, because it may have been replaced after a theft.
    pub fn decrypt_recent(&self, purpose: &str, ciphertext: &[u8]) -> Result<Vec<u8>, DecryptError> {
        match self.try_each(|key| open(key, purpose, ciphertext)) {
            Some((plaintext, false)) => Ok(plaintext),
            _ => Err(DecryptError),
        }
    }

    /// Encrypts a ciphertext again with the active key. Returns `None` unless an older key decrypts it.
    pub fn reencrypt(&self, purpose: &str, ciphertext: &[u8]) -> Option<Vec<u8>> {
        let (plaintext, is_old) = self.try_each(|key| open(key, purpose, ciphertext))?;
        let plaintext = Zeroizing::new(plaintext);
        is_old.then(|| self.encrypt(purpose, &plaintext))
    }

    pub(crate) fn active(&self) -> SecretKey {
        let loaded = self.loaded.read();
        loaded.file.keys[loaded.active].clone()
    }

    /// Returns the first result of `attempt`, starting with the newest key, and true if its key is older than the
    /// active one.
    pub(crate) fn try_each<T>(&self, attempt: impl Fn(&SecretKey) -> Option<T>) -> Option<(T, bool)> {
        // A dump takes long to decrypt, so the lock is not held.
        let loaded = self.loaded.read();
        let keys = loaded.file.keys.clone();
        let active = loaded.active;
        drop(loaded);

        keys.iter().enumerate().rev().find_map(|(index, key)| Some((attempt(key)?, index < active)))
    }
}

fn cipher(key: &SecretKey, purpose: &str) -> LessSafeKey {
    // The prefix keeps these keys apart from derived values that leave the manager.
    let derived = Zeroizing::new(key.derive(&format!("encrypt:{purpose}")));
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, derived.as_slice()).expect("AES-256 takes 32 bytes"))
}

fn open(key: &SecretKey, purpose: &str, ciphertext: &[u8]) -> Option<Vec<u8>> {
    let rest = ciphertext.strip_prefix(&[CIPHERTEXT_FORMAT])?;
    let (nonce, data) = rest.split_first_chunk::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let mut data = data.to_vec();
    let length = cipher(key, purpose).open_in_place(nonce, Aad::empty(), &mut data).ok()?.len();
    data.truncate(length);
    Some(data)
}

impl std::fmt::Debug for FleetKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FleetKey").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decrypts_only_with_same_key_purpose_and_bytes() {
        let key = FleetKey::generate();
        let ciphertext = key.encrypt("ca", b"secret");
        assert_eq!(key.decrypt("ca", &ciphertext).unwrap(), b"secret");
        assert!(key.decrypt("backup", &ciphertext).is_err());
        assert!(FleetKey::generate().decrypt("ca", &ciphertext).is_err());
        for index in 0..ciphertext.len() {
            let mut changed = ciphertext.clone();
            changed[index] ^= 1;
            assert!(key.decrypt("ca", &changed).is_err(), "byte {index} changed");
            assert!(key.decrypt("ca", &ciphertext[..index]).is_err(), "cut at {index}");
        }
    }

    #[test]
    fn key_file_is_created_once_and_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fleet.key");
        assert!(FleetKey::load(&path).is_err());
        assert_eq!(FleetKey::create(&path).unwrap().ids(), FleetKey::create(&path).unwrap().ids());
        std::fs::write(&path, "short").unwrap();
        assert!(FleetKey::create(&path).unwrap_err().to_string().contains("is not a fleet key"));
        assert_eq!(std::fs::read(&path).unwrap(), b"short");
    }

    #[test]
    fn a_rotation_keeps_stable_values_and_ends_the_trust_in_the_old_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fleet.key");
        let key = FleetKey::create(&path).unwrap();
        let first_file = std::fs::read(&path).unwrap();
        let old_id = key.active_id();
        let old_value = key.derive("value");
        let old = key.encrypt("ca", b"secret");

        // An added key changes nothing until it is activated.
        let new_id = crate::add_fleet_key(&path).unwrap();
        assert!(!key.activate(&new_id));
        key.reload().unwrap();
        assert_eq!((key.derive("value"), key.reencrypt("ca", &old)), (old_value, None));

        assert!(key.activate(&new_id) && key.activate(&old_id));
        assert_eq!(key.active_id(), new_id, "an older key never becomes active again");
        assert!(key.decrypt("ca", &old).is_ok() && key.decrypt_recent("ca", &old).is_err());
        assert!(key.derive_all("value").contains(&old_value));
        let new = key.reencrypt("ca", &old).unwrap();
        assert_eq!(key.reencrypt("ca", &new), None);

        assert_eq!(crate::remove_old_fleet_keys(&path, &new_id).unwrap(), [old_id]);
        key.reload().unwrap();
        assert!(key.decrypt("ca", &old).is_err() && !key.derive_all("value").contains(&old_value));
        assert_eq!(key.derive_stable("value"), old_value);

        // An outdated copy of the file is neither used nor edited.
        std::fs::write(&path, first_file).unwrap();
        assert!(key.reload().is_err() && crate::remove_old_fleet_keys(&path, &new_id).is_err());
        assert_eq!(key.decrypt_recent("ca", &new).unwrap(), b"secret");
    }
}
