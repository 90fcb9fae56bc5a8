//! Generates the private keys of kubeconfigs.
//!
//! They are RSA keys, because fabric8 6 reads no other kind. Such a key takes about 100 ms of CPU time, which a
//! manager can spare more easily than a cell that serves other tenants.

use base_ids::OrgId;
use base_net::limiter::KeyedLimiter;
use base_net::pki::{PkiError, RsaKey};
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::problem::ApiError;

/// Generates one key at a time, and one in advance, so that a single request does not wait.
pub(crate) struct KubeconfigKeys {
    /// Only one request of an organization waits for `next`, so organizations take turns.
    organizations: KeyedLimiter<OrgId>,
    /// `None` until the first request.
    next: Mutex<Option<JoinHandle<Result<RsaKey, PkiError>>>>,
}

impl KubeconfigKeys {
    pub(crate) fn new() -> KubeconfigKeys {
        KubeconfigKeys { organizations: KeyedLimiter::new(1), next: Mutex::default() }
    }

    /// Returns a key that is used only once. If a call is canceled, the next call gets its key.
    pub(crate) async fn take(&self, organization: OrgId) -> Result<RsaKey, ApiError> {
        let _turn = self.organizations.acquire(organization).await;
        let mut next = self.next.lock().await;
        let key = next.get_or_insert_with(|| spawn_blocking(RsaKey::generate)).await;
        *next = Some(spawn_blocking(RsaKey::generate));
        key.map_err(|error| ApiError::Internal(Box::new(error)))?
            .map_err(|error| ApiError::Internal(Box::new(error)))
    }
}

#[cfg(test)]
mod tests {
    use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR};

    use super::*;

    #[tokio::test]
    async fn keys_differ_and_match_their_certificates() {
        let (keys, organization) = (KubeconfigKeys::new(), OrgId::generate());
        let (first, second) =
            (keys.take(organization).await.unwrap(), keys.take(organization).await.unwrap());
        assert_ne!(first.public_key_der, second.public_key_der);
        assert!(first.key_pem.starts_with("-----BEGIN RSA PRIVATE KEY-----\n"));
        let ca = Ca::generate("test").unwrap();
        let profile = CertificateProfile { client: true, lifetime: YEAR, ..CertificateProfile::default() };
        let cert_pem =
            ca.issue_for_key(&first.public_key_der, &profile, std::time::SystemTime::now()).unwrap();
        for (key, matches) in [(first, true), (second, false)] {
            let identity = CertificateAndKey { cert_pem: cert_pem.clone(), key_pem: key.key_pem.to_string() };
            assert_eq!(base_net::tls::client(ca.cert_pem(), Some(&identity), &[]).is_ok(), matches);
        }
    }
}
