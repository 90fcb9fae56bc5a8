//! Keeps the credentials of the backup store on this cell's disk, so that backups continue after a restart while no
//! manager runs.
//!
//! The secrets are encrypted with a random key, which the cell's key-encryption key wraps. They are not
//! wrapped directly because a KMS accepts only short inputs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base_ids::{CellId, ClusterId};
use fleet_model::fleet::FleetSecrets;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use store_raft::{FixedKey, KeyProvider};

pub const FILE_NAME: &str = "backup-secrets.json";

/// The file with the encrypted secrets. All calls block.
pub(crate) struct SecretsFile {
    path: PathBuf,
    /// Key providers bind what they wrap to a cluster ID. The cell's ID takes its place.
    owner: ClusterId,
    key_provider: Arc<dyn KeyProvider>,
    /// Held during a write, so that a rewrap cannot bring back older secrets.
    write_lock: Mutex<()>,
}

/// The content of the file. Both fields are hexadecimal.
#[derive(Serialize, Deserialize)]
struct EncryptedSecrets {
    wrapped_key: String,
    secrets: String,
}

impl SecretsFile {
    pub(crate) fn new(data_dir: &Path, cell: CellId, key_provider: Arc<dyn KeyProvider>) -> SecretsFile {
        let owner = ClusterId::from_uuid(*cell.as_uuid());
        SecretsFile { path: data_dir.join(FILE_NAME), owner, key_provider, write_lock: Mutex::default() }
    }

    /// Returns the saved secrets, or `None` if there are none.
    pub(crate) fn load(&self) -> io::Result<Option<FleetSecrets>> {
        let decrypt = |content: Vec<u8>| -> io::Result<FleetSecrets> {
            let encrypted: EncryptedSecrets = serde_json::from_slice(&content)?;
            let decode = |digits: &str| hex::decode(digits).map_err(io::Error::other);
            let key = self.key_provider.unwrap(self.owner, &decode(&encrypted.wrapped_key)?)?.key;
            let plaintext = cipher(&key)?.unwrap(self.owner, &decode(&encrypted.secrets)?)?.key;
            Ok(serde_json::from_slice(&plaintext)?)
        };
        match std::fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            content => content.and_then(decrypt).map(Some).map_err(|error| self.describe("read", &error)),
        }
    }

    /// Replaces the saved secrets. They are durable on return.
    pub(crate) fn save(&self, secrets: &FleetSecrets) -> io::Result<()> {
        let _guard = self.write_lock.lock();
        self.write(secrets)
    }

    /// Encrypts the saved secrets again, under the newest key-encryption key.
    pub(crate) fn rewrap(&self) -> io::Result<()> {
        let _guard = self.write_lock.lock();
        self.load()?.map_or(Ok(()), |secrets| self.write(&secrets))
    }

    fn write(&self, secrets: &FleetSecrets) -> io::Result<()> {
        let encrypt_and_write = || -> io::Result<()> {
            let key: [u8; 32] = rand::random();
            let encrypted = EncryptedSecrets {
                wrapped_key: hex::encode(self.key_provider.wrap(self.owner, &key)?),
                secrets: hex::encode(cipher(&key)?.wrap(self.owner, &serde_json::to_vec(secrets)?)?),
            };
            base_files::write_private(&self.path, &serde_json::to_vec(&encrypted)?).map_err(io::Error::other)
        };
        encrypt_and_write().map_err(|error| self.describe("write", &error))
    }

    fn describe(&self, operation: &str, error: &io::Error) -> io::Error {
        io::Error::other(format!(
            "failed to {operation} {}: {}",
            self.path.display(),
            base_error::chain(error)
        ))
    }
}

fn cipher(key: &[u8]) -> io::Result<FixedKey> {
    FixedKey::from_hex(FILE_NAME, &hex::encode(key))
}

#[cfg(test)]
mod tests {
    use store_raft::KeyFile;

    use super::*;

    #[test]
    fn secrets_need_the_key_encryption_key_and_follow_its_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let cell = CellId::generate();
        let with_keys = |keys: &[&str]| {
            let path = dir.path().join("keys");
            std::fs::write(&path, keys.iter().map(|byte| byte.repeat(32) + "\n").collect::<String>())
                .unwrap();
            SecretsFile::new(dir.path(), cell, Arc::new(KeyFile::read(&path).unwrap()))
        };
        let password = "cd".repeat(32);
        let secrets = FleetSecrets { backup_credentials: [("password".to_owned(), password.clone())].into() };
        assert_eq!(with_keys(&["01"]).load().unwrap(), None);
        with_keys(&["01"]).save(&secrets).unwrap();
        let content = std::fs::read_to_string(dir.path().join(FILE_NAME)).unwrap();
        assert!(!content.contains(&password) && !content.contains(&hex::encode(&password)));
        assert!(with_keys(&["02"]).load().is_err());
        with_keys(&["02", "01"]).rewrap().unwrap();
        assert_eq!(with_keys(&["02"]).load().unwrap(), Some(secrets));
    }
}
