//! Generates the private keys of kubeconfigs.
//!
//! They are RSA keys, because fabric8 6 reads no other kind. Such a key takes about 100 ms of CPU time, which a
//! manager can spare more easily than a cell that serves other tenants.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base_ids::OrgId;
use base_net::limiter::{KeyedLimiter, KeyedPermit};
use base_net::pki::RsaKey;
use fleet_model::Role;
use manager_core::problem::ApiError;
use manager_core::rate_limit::{BucketKey, RateLimit, bucket_key, spend};
use manager_shares::{compute, inherit};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The limit for the members of one organization who have the same role, so that viewers cannot delay admins. After
/// the burst, they use about a tenth of a core.
const KEY_LIMIT: RateLimit = RateLimit { burst: 60, refill_interval: Duration::from_secs(1) };

/// Generates keys under the caller's share, and one in advance, so that a single request does not wait.
pub struct KubeconfigKeys {
    /// Only one request for each bucket waits for a key, so the buckets take turns.
    turns: KeyedLimiter<BucketKey>,
    buckets: parking_lot::Mutex<HashMap<BucketKey, Duration>>,
    /// The origin of the times in `buckets`.
    started: Instant,
    /// It is locked while it is being generated. No request waits for that, because another share may be doing it.
    spare: Arc<Mutex<Option<RsaKey>>>,
}

impl KubeconfigKeys {
    pub fn new() -> KubeconfigKeys {
        KubeconfigKeys {
            turns: KeyedLimiter::new(1),
            buckets: Default::default(),
            started: Instant::now(),
            spare: Arc::default(),
        }
    }

    /// Returns a key that is used only once. A caller above [`KEY_LIMIT`] waits.
    pub async fn take(&self, organization: OrgId, role: Role) -> Result<RsaKey, ApiError> {
        let _turn = self.wait_for_turn(organization, role).await;
        let spare = self.spare.try_lock().ok().and_then(|mut spare| spare.take());
        let key = match spare {
            Some(key) => key,
            None => compute(RsaKey::generate).await.map_err(|error| ApiError::Internal(Box::new(error)))?,
        };

        if let Ok(mut spare) = self.spare.clone().try_lock_owned()
            && spare.is_none()
        {
            tokio::spawn(inherit(async move { *spare = compute(RsaKey::generate).await.ok() }));
        }
        Ok(key)
    }

    async fn wait_for_turn(&self, organization: OrgId, role: Role) -> KeyedPermit<BucketKey> {
        let bucket = bucket_key(format!("{organization} {role:?}").as_bytes());
        let turn = self.turns.acquire(bucket).await;
        let take_token = || spend(&mut self.buckets.lock(), bucket, KEY_LIMIT, self.started.elapsed());
        while role != Role::Operator
            && let Err(wait) = take_token()
        {
            tokio::time::sleep(wait).await;
        }
        turn
    }
}

#[cfg(test)]
mod tests {
    use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_role_that_has_used_its_burst_waits() {
        let keys = KubeconfigKeys::new();
        let busy = OrgId::generate();
        let other = OrgId::generate();
        for (organization, role, requests, expected_seconds) in [
            (busy, Role::Viewer, 70, 10),
            (busy, Role::Admin, 60, 0),
            (other, Role::Viewer, 60, 0),
            (busy, Role::Operator, 200, 0),
        ] {
            let started = Instant::now();
            for _ in 0..requests {
                drop(keys.wait_for_turn(organization, role).await);
            }
            assert_eq!(started.elapsed().as_secs(), expected_seconds, "{role:?}");
        }
    }

    #[tokio::test]
    async fn keys_differ_and_match_their_certificates() {
        let keys = KubeconfigKeys::new();
        let organization = OrgId::generate();
        let first = keys.take(organization, Role::Viewer).await.unwrap();
        let second = keys.take(organization, Role::Viewer).await.unwrap();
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
