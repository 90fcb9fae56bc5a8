//! Loads the cell's key-encryption key, and the operator's key for a backup directory.
//!
//! Not here: clusters that wait for a key (`lifecycle::keys`), and the KMS plug-in protocol (`store-kms`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base_ids::ClusterId;
use fleet_pki::{BackupKeyWrapper, UnwrappedBackupKey};
use parking_lot::Mutex;
use store_kms::KmsKeyProvider;
use store_raft::{KeyFile, KeyProvider, RaftHost};

use crate::config::CellConfig;
use crate::error::CellError;

/// Default name of the key-encryption key file in a cell's data directory.
pub(crate) const KEY_FILE: &str = "key-encryption.key";

/// Creates the key file of `config` if it is missing and the store holds no data encrypted with another key.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn create_missing_key_file(config: &CellConfig) -> Result<(), CellError> {
    let file = key_file(config);
    if config.kms_plugin.is_none() && !file.exists() && !RaftHost::is_encrypted(config.data_dir.join("store"))
    {
        KeyFile::create(&file).map_err(|source| CellError::KeyEncryptionKey { path: file, source })?;
    }
    Ok(())
}

/// Returns the key provider selected by `config`, after [`create_missing_key_file`].
pub(crate) fn load_or_create_key_provider(config: &CellConfig) -> Result<Arc<dyn KeyProvider>, CellError> {
    create_missing_key_file(config)?;
    load_key_provider(&key_file(config), config.kms_plugin.as_deref())
}

fn key_file(config: &CellConfig) -> PathBuf {
    config.key_encryption_key.clone().unwrap_or_else(|| config.data_dir.join(KEY_FILE))
}

/// Returns the KMS plug-in if one is configured, with the key file as a fallback for keys wrapped earlier.
/// Otherwise returns the key file.
pub(crate) fn load_key_provider(
    file: &Path,
    plugin: Option<&Path>,
) -> Result<Arc<dyn KeyProvider>, CellError> {
    let key_error = |path: &Path, source| CellError::KeyEncryptionKey { path: path.to_owned(), source };
    let (socket, fallback_keys) = match (plugin, KeyFile::read(file)) {
        (None, Ok(keys)) => return Ok(Arc::new(keys)),
        (Some(socket), Ok(keys)) => (socket, Some(keys)),
        (Some(socket), Err(error)) if error.kind() == io::ErrorKind::NotFound => (socket, None),
        (_, Err(error)) => return Err(key_error(file, error)),
    };
    Ok(Arc::new(KmsKeyProvider::new(socket, fallback_keys).map_err(|error| key_error(socket, error))?))
}

/// The key file or KMS plug-in that wraps the backup keys in the cells' own backup directory. A manager uses it.
///
/// It is loaded at its first use, so that the commands that do not need it work without it.
#[derive(Debug)]
pub struct DirectoryBackupKey {
    file: PathBuf,
    plugin: Option<PathBuf>,
    loaded: Mutex<Option<Arc<dyn KeyProvider>>>,
}

impl DirectoryBackupKey {
    /// With a `plugin`, the file is optional, and only unwraps the keys from before the plug-in.
    pub fn new(file: PathBuf, plugin: Option<PathBuf>) -> DirectoryBackupKey {
        DirectoryBackupKey { file, plugin, loaded: Mutex::default() }
    }

    fn provider(&self) -> io::Result<Arc<dyn KeyProvider>> {
        let mut loaded = self.loaded.lock();
        if let Some(provider) = loaded.as_ref() {
            return Ok(provider.clone());
        }
        let provider = load_key_provider(&self.file, self.plugin.as_deref())
            .map_err(|error| io::Error::other(base_error::chain(&error).to_string()))?;
        Ok(loaded.insert(provider).clone())
    }
}

impl BackupKeyWrapper for DirectoryBackupKey {
    fn wrap(&self, cluster: ClusterId, key: &[u8]) -> io::Result<Vec<u8>> {
        self.provider()?.wrap(cluster, key)
    }

    fn unwrap(&self, cluster: ClusterId, wrapped: &[u8]) -> io::Result<UnwrappedBackupKey> {
        let unwrapped = self.provider()?.unwrap(cluster, wrapped)?;
        Ok(UnwrappedBackupKey { key: unwrapped.key, stale: unwrapped.stale })
    }

    fn refresh(&self) -> io::Result<()> {
        // The kind of an unreadable file would mean that a backup key is unknown.
        self.provider()?.refresh().map_err(io::Error::other)
    }
}
