//! Creates, wraps and unwraps the clusters' backup keys.
//!
//! A backup key is a list of *key generations* of 32 random bytes each, newest first. The newest one encrypts, and all
//! of them decrypt. The wrapped list is bound to the cluster's ID, and is stored with the cluster's backup.
//!
//! Not here: which cell may have which key (`manager-operations`), and the use of a key (`store-backup`).

use std::io;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base_ids::ClusterId;
use zeroize::Zeroizing;

use crate::FleetKey;
use crate::key_file::SecretKey;

const GENERATION_BYTES: usize = 32;

/// A cluster's backup key in plaintext.
pub struct UnwrappedBackupKey {
    pub key: Zeroizing<Vec<u8>>,
    /// True if it should be wrapped again, because its wrapping key has been replaced.
    pub stale: bool,
}

/// The key that wraps the backup keys of all clusters. Calls may block.
pub trait BackupKeyWrapper: std::fmt::Debug + Send + Sync {
    /// Wraps `key` so that it can be unwrapped only for `cluster`. Never pass bytes that a cell has chosen.
    fn wrap(&self, cluster: ClusterId, key: &[u8]) -> io::Result<Vec<u8>>;

    /// Reverses [`BackupKeyWrapper::wrap`].
    ///
    /// # Errors
    /// `PermissionDenied` or `InvalidData` if `wrapped` is not this cluster's key under a known wrapping key. Other
    /// errors may be temporary.
    fn unwrap(&self, cluster: ClusterId, wrapped: &[u8]) -> io::Result<UnwrappedBackupKey>;

    /// Checks which wrapping key is the newest.
    fn refresh(&self) -> io::Result<()> {
        Ok(())
    }

    /// Returns a wrapped key that has a random generation in front of those of `key`. For a new backup, `key` is empty.
    fn wrap_with_new_generation(&self, cluster: ClusterId, key: &[u8]) -> io::Result<Vec<u8>> {
        let generation = Zeroizing::new(rand::random::<[u8; GENERATION_BYTES]>());
        self.wrap(cluster, &Zeroizing::new([generation.as_slice(), key].concat()))
    }
}

/// The layout is `ciphertext, tag, nonce`, which is also that of a key file in `store-raft`.
impl BackupKeyWrapper for FleetKey {
    fn wrap(&self, cluster: ClusterId, key: &[u8]) -> io::Result<Vec<u8>> {
        // The buffer must not move while it holds the plaintext.
        let mut wrapped = Vec::with_capacity(key.len() + AES_256_GCM_SIV.tag_len() + NONCE_LEN);
        wrapped.extend_from_slice(key);
        let nonce = cipher(&self.active())
            .seal_in_place_append_tag(Aad::from(cluster.as_uuid().as_bytes()), &mut wrapped)
            .map_err(|_| io::Error::other("failed to generate random bytes"))?;
        wrapped.extend_from_slice(nonce.as_ref());
        Ok(wrapped)
    }

    fn unwrap(&self, cluster: ClusterId, wrapped: &[u8]) -> io::Result<UnwrappedBackupKey> {
        let opened = self.try_each(|fleet_key| {
            let (ciphertext, nonce) = wrapped.split_last_chunk::<NONCE_LEN>()?;
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let associated_data = Aad::from(cluster.as_uuid().as_bytes());
            let mut bytes = Zeroizing::new(ciphertext.to_vec());
            let length = cipher(fleet_key).open_in_place(nonce, associated_data, &mut bytes).ok()?.len();
            bytes.truncate(length);
            Some(bytes)
        });

        let (key, stale) = opened.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::PermissionDenied,
                "no fleet key has wrapped this key for this cluster",
            )
        })?;
        Ok(UnwrappedBackupKey { key, stale })
    }
}

fn cipher(fleet_key: &SecretKey) -> RandomizedNonceKey {
    let derived = Zeroizing::new(fleet_key.derive("backup"));
    RandomizedNonceKey::new(&AES_256_GCM_SIV, derived.as_slice()).expect("AES-256 takes 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_bound_to_its_cluster_and_keeps_its_generations() {
        let fleet_key = FleetKey::generate();
        let cluster = ClusterId::generate();
        let wrapped = fleet_key.wrap_with_new_generation(cluster, &[]).unwrap();
        assert!(fleet_key.unwrap(ClusterId::generate(), &wrapped).is_err());
        assert!(FleetKey::generate().unwrap(cluster, &wrapped).is_err());
        assert!((0..wrapped.len()).all(|length| fleet_key.unwrap(cluster, &wrapped[..length]).is_err()));

        let first = fleet_key.unwrap(cluster, &wrapped).unwrap().key;
        let wrapped = fleet_key.wrap_with_new_generation(cluster, &first).unwrap();
        let both = fleet_key.unwrap(cluster, &wrapped).unwrap().key;
        let (newer, older) = both.split_at(GENERATION_BYTES);
        assert!(older == first.as_slice() && newer != older);
    }
}
