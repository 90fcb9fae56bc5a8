//! Encrypts the secrets in the grants that a provider stores on its disk.
//!
//! The key is derived from the provider's private key, which is all that a provider has when it starts without a
//! manager. A thief of that key could get the grants from a manager anyway, so there is no further secret to protect.

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::hmac;
use base_ids::ClusterId;

const KEY_PURPOSE: &[u8] = b"roadstead provider grants";

/// AES-256-GCM with random nonces. A ciphertext is hex text that starts with its nonce.
pub(crate) struct GrantCipher {
    key: hmac::Tag,
}

impl GrantCipher {
    pub(crate) fn new(private_key_pem: &str) -> GrantCipher {
        let private_key = hmac::Key::new(hmac::HMAC_SHA256, private_key_pem.as_bytes());
        GrantCipher { key: hmac::sign(&private_key, KEY_PURPOSE) }
    }

    pub(crate) fn has_same_key(&self, other: &GrantCipher) -> bool {
        self.key.as_ref() == other.key.as_ref()
    }

    /// Encrypts a secret for the grant of `cluster`. The result is useless in another grant.
    pub(crate) fn encrypt(&self, cluster: ClusterId, secret: &str) -> String {
        let mut data = secret.as_bytes().to_vec();
        let nonce = self.aead().seal_in_place_append_tag(Aad::from(cluster.to_string()), &mut data);
        let nonce = nonce.expect("AES-GCM accepts up to 64 GiB");
        let nonce: &[u8; NONCE_LEN] = nonce.as_ref();
        format!("{}{}", hex::encode(nonce), hex::encode(data))
    }

    /// Returns `None` if the text is damaged, or was encrypted with another key or for another cluster.
    pub(crate) fn decrypt(&self, cluster: ClusterId, ciphertext: &str) -> Option<String> {
        let mut bytes = hex::decode(ciphertext).ok()?;
        let (nonce, data) = bytes.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let secret = self.aead().open_in_place(nonce, Aad::from(cluster.to_string()), data).ok()?;
        String::from_utf8(secret.to_vec()).ok()
    }

    fn aead(&self) -> RandomizedNonceKey {
        RandomizedNonceKey::new(&AES_256_GCM, self.key.as_ref()).expect("HMAC-SHA256 gives 32 bytes")
    }
}

impl std::fmt::Debug for GrantCipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the key, so that it is never logged.
        f.debug_struct("GrantCipher").finish_non_exhaustive()
    }
}
