//! Encrypts the secrets that the manager must be able to read again, such as a webhook's signing key.
//!
//! Not here: secrets that are only compared, of which a hash is stored (`secret`).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleet_model::SecretString;
use fleet_pki::FleetKey;
use serde::{Deserialize, Serialize};

use crate::problem::ApiError;

/// The first part of every context. A rotation of the fleet key finds only the secrets of these kinds.
pub const SECRET_KINDS: [&str; 6] =
    ["audit-sink", "cloud-credential", "cloud-external-id", "identity-provider", "totp", "webhook"];

pub(crate) fn purpose(context: &str) -> String {
    format!("secret:{context}")
}

/// A secret under the fleet key, as base64 text for a document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptedSecret(pub String);

impl EncryptedSecret {
    /// Encrypts `secret`. `context` names one of [`SECRET_KINDS`] and the document's owner, such as `totp/USER_ID`, so
    /// that the result is useless in another row.
    pub fn new(key: &FleetKey, context: &str, secret: &SecretString) -> EncryptedSecret {
        debug_assert!(
            context.split_once('/').is_some_and(|(kind, _)| SECRET_KINDS.contains(&kind)),
            "{context}"
        );
        EncryptedSecret(STANDARD.encode(key.encrypt(&purpose(context), secret.expose().as_bytes())))
    }

    /// Returns the secret.
    ///
    /// # Errors
    /// `Internal` if the key or the context differs, or if the text is damaged.
    pub fn decrypt(&self, key: &FleetKey, context: &str) -> Result<SecretString, ApiError> {
        let ciphertext = STANDARD.decode(&self.0).unwrap_or_default();
        let plaintext = key.decrypt(&purpose(context), &ciphertext);
        let plaintext = plaintext.map_err(|error| ApiError::Internal(Box::new(error)))?;
        Ok(SecretString::new(String::from_utf8_lossy(&plaintext)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_needs_its_key_and_its_context() {
        let key = FleetKey::generate();
        let secret = SecretString::new("hunter2");
        let encrypted = EncryptedSecret::new(&key, "totp/ann", &secret);
        assert_eq!(encrypted.decrypt(&key, "totp/ann").unwrap(), secret);
        assert!(encrypted.decrypt(&key, "totp/bob").is_err());
        assert!(encrypted.decrypt(&FleetKey::generate(), "totp/ann").is_err());
    }
}
