//! A cluster's allowed sources and OpenID Connect issuers.
//!
//! A [`ClientPolicy`] belongs to the cluster's frontend, so it also applies while the cluster is hibernated. It has no
//! task or timer: an issuer's keys are fetched when a token needs them.
//!
//! Not here: verifying tokens and mapping their claims (`tenant-outbound`).

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base_clock::Timestamp;
use base_net::tasks::TaskGroup;
use fleet_model::ControlPlaneSettings;
use fleet_model::authentication::{ClusterOidcIssuer, SourceAllowList};
use parking_lot::RwLock;
use tenant_apiserver::Request;
use tenant_auth::{ExternalIssuers, KeyFetch, RequestCredentials, TokenError};
use tenant_client::UserInfo;
use tenant_outbound::claims::{ClaimMapper, MappingError};
use tenant_outbound::oidc::{IdTokenError, OidcIssuer, claimed_issuer};
use tenant_outbound::{ClusterOutbound, EgressClientId, EgressDialer};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, Semaphore};
use tokio::time::Instant;

/// Minimum time between two fetches for tokens with an unknown key, which anybody can send.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Age after which a token starts a fetch in the background, so that a key that the issuer withdrew stops working.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// Age after which a token waits for that fetch.
const MAX_KEY_AGE: Duration = Duration::from_secs(3600);

/// Requests that may wait for one issuer. They are not in the cluster's memory budget yet. Others use the present keys.
const MAX_WAITING_REQUESTS: usize = 32;

/// A joining node reads this before it presents its token.
const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

/// Decides which clients of one cluster are admitted. Until it is configured, it has no restriction and no issuer.
#[derive(Default)]
pub(crate) struct ClientPolicy {
    rules: RwLock<Option<ClientRules>>,
    changed: Notify,
    /// All fetches of all issuers, including replaced ones, have one share of lookups and connections.
    egress_client: EgressClientId,
}

struct ClientRules {
    sources: SourceAllowList,
    issuers: Vec<Arc<TrustedIssuer>>,
}

impl ClientRules {
    /// An issuer of `previous` whose settings are the same keeps its keys.
    fn new(
        settings: &ControlPlaneSettings,
        egress: &Arc<EgressDialer>,
        egress_client: EgressClientId,
        previous: &[Arc<TrustedIssuer>],
    ) -> ClientRules {
        let issuer = |desired: &ClusterOidcIssuer| {
            let unchanged = previous.iter().find(|issuer| issuer.settings == *desired).cloned();
            unchanged.unwrap_or_else(|| TrustedIssuer::new(desired.clone(), egress.clone(), egress_client))
        };
        ClientRules {
            sources: SourceAllowList::new(&settings.allowed_sources),
            issuers: settings.oidc_issuers.iter().map(issuer).collect(),
        }
    }
}

impl ClientPolicy {
    /// Applies `settings` to the next request, and to the connections that wait in [`ClientPolicy::until_excluded`].
    pub(crate) fn configure(&self, settings: &ControlPlaneSettings, egress: &Arc<EgressDialer>) {
        let mut rules = self.rules.write();
        let previous = rules.take().map(|previous| previous.issuers).unwrap_or_default();
        *rules = Some(ClientRules::new(settings, egress, self.egress_client, &previous));
        drop(rules);
        self.changed.notify_waiters();
    }

    /// Configures the policy of a cluster that has been hibernated since the cell started. It has no effect later.
    pub(crate) fn initialize(
        &self,
        settings: impl FnOnce() -> Option<ControlPlaneSettings>,
        egress: &Arc<EgressDialer>,
    ) {
        let is_configured = self.rules.read().is_some();
        if !is_configured && let Some(settings) = settings() {
            self.rules
                .write()
                .get_or_insert_with(|| ClientRules::new(&settings, egress, self.egress_client, &[]));
        }
    }

    fn allows(&self, source: IpAddr) -> bool {
        self.rules.read().as_ref().is_none_or(|rules| rules.sources.allows(source))
    }

    /// Returns true if `source` is allowed, or if the request can only be that of a node.
    pub(crate) fn admits(
        &self,
        source: IpAddr,
        credentials: &RequestCredentials<'_>,
        request: &Request,
    ) -> bool {
        self.allows(source)
            || credentials.are_of_node()
            || (credentials.is_empty() && request.method() == "GET" && request.uri().path() == CLUSTER_INFO)
    }

    /// Resolves when `source` has been allowed, and no longer is.
    pub(crate) async fn until_excluded(&self, source: IpAddr) {
        let mut was_allowed = false;
        loop {
            let changed = self.changed.notified();
            let is_allowed = self.allows(source);
            if was_allowed && !is_allowed {
                return;
            }
            was_allowed = is_allowed;
            changed.await;
        }
    }

    /// Returns true if one of the issuers vouches for `token`.
    pub(crate) async fn accepts_token(&self, token: &str, now: Timestamp) -> bool {
        if let Some(fetch) = self.fetch_keys(token) {
            fetch.await;
        }
        self.authenticate(token, now).is_ok()
    }

    fn issuer_of(&self, token: &str) -> Option<Arc<TrustedIssuer>> {
        let issuers = self.rules.read().as_ref().filter(|rules| !rules.issuers.is_empty())?.issuers.clone();
        let url = claimed_issuer(token)?;
        issuers.into_iter().find(|issuer| issuer.settings.url == url)
    }
}

impl ExternalIssuers for ClientPolicy {
    fn fetch_keys(&self, token: &str) -> Option<KeyFetch> {
        let issuer = self.issuer_of(token)?;
        // The signature is checked before the audience and the time.
        let has_key =
            issuer.keys().is_ok_and(|keys| keys.verify(token, &[], 0).err() != Some(IdTokenError::Signature));
        if has_key {
            let last_fetch = issuer.last_fetch.clone().try_lock_owned().ok()?;
            let age = age_of(*last_fetch);
            if age < REFRESH_INTERVAL {
                return None;
            }
            let fetch = issuer.start_fetch(last_fetch);
            return (age >= MAX_KEY_AGE).then_some(fetch);
        }
        let permit = issuer.waiting.clone().try_acquire_owned().ok()?;
        Some(Box::pin(async move {
            let last_fetch = issuer.last_fetch.clone().lock_owned().await;
            if age_of(*last_fetch) >= RETRY_INTERVAL {
                issuer.start_fetch(last_fetch).await;
            }
            drop(permit);
        }))
    }

    fn authenticate(&self, token: &str, now: Timestamp) -> Result<UserInfo, TokenError> {
        let issuer = self.issuer_of(token).ok_or(TokenError::Foreign)?;
        issuer.user(token, now).map_err(|reason| TokenError::Invalid(format!("oidc: {reason}")))
    }
}

fn age_of(time: Option<Instant>) -> Duration {
    time.map_or(Duration::MAX, |time| time.elapsed())
}

struct TrustedIssuer {
    settings: ClusterOidcIssuer,
    egress: Arc<EgressDialer>,
    egress_client: EgressClientId,
    mapper: OnceLock<Result<ClaimMapper, MappingError>>,
    /// The keys of the last successful fetch, or the reason why there are none.
    keys: RwLock<Result<Arc<OidcIssuer>, String>>,
    /// The end of the last fetch, whether or not it succeeded. It is locked during a fetch.
    last_fetch: Arc<Mutex<Option<Instant>>>,
    waiting: Arc<Semaphore>,
}

impl TrustedIssuer {
    fn new(
        settings: ClusterOidcIssuer,
        egress: Arc<EgressDialer>,
        egress_client: EgressClientId,
    ) -> Arc<TrustedIssuer> {
        Arc::new(TrustedIssuer {
            settings,
            egress,
            egress_client,
            mapper: OnceLock::new(),
            keys: RwLock::new(Err("the issuer's keys have not been fetched yet".to_owned())),
            last_fetch: Arc::default(),
            waiting: Arc::new(Semaphore::new(MAX_WAITING_REQUESTS)),
        })
    }

    fn keys(&self) -> Result<Arc<OidcIssuer>, String> {
        self.keys.read().clone()
    }

    fn mapper(&self) -> Result<&ClaimMapper, &MappingError> {
        self.mapper.get_or_init(|| ClaimMapper::compile(&serde_json::json!(self.settings))).as_ref()
    }

    fn user(&self, token: &str, now: Timestamp) -> Result<UserInfo, String> {
        let claims = self.keys()?.verify(token, &self.settings.audiences, now.as_second());
        self.mapper().map_err(|error| error.to_string())?.user(claims.map_err(|error| error.to_string())?)
    }

    /// Fetches the keys in a task of its own, which ends within the timeouts of its two requests. The result only
    /// waits for that task, and may be dropped.
    fn start_fetch(self: Arc<TrustedIssuer>, mut last_fetch: OwnedMutexGuard<Option<Instant>>) -> KeyFetch {
        let task = base_fair_cpu::spawn(async move {
            // The expressions are compiled here, so that no request has to do it.
            base_fair_cpu::offload(|| self.mapper().is_ok()).await;
            let connections = TaskGroup::new();
            let _close_connections = connections.stopping().drop_guard();
            let outbound =
                ClusterOutbound::external_with_id(self.egress_client, self.egress.clone(), connections);
            let fetched =
                OidcIssuer::discover(&*outbound, &self.settings.url, self.settings.ca_pem.as_deref()).await;
            let mut keys = self.keys.write();
            // As upstream, an outage of the issuer does not invalidate the tokens that it has signed.
            if fetched.is_ok() || keys.is_err() {
                *keys = fetched.map(Arc::new).map_err(|error| error.to_string());
            }
            *last_fetch = Some(Instant::now());
        });
        Box::pin(async move {
            // After a panic, the request is refused for the lack of keys.
            let _ = task.await;
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use serde_json::json;
    use tenant_outbound::testing::FakeIssuer;
    use tenant_outbound::{EgressConfig, HostResolver};

    use super::*;

    #[tokio::test]
    async fn tokens_of_configured_issuers_are_accepted_within_the_egress_rules() {
        let fake = FakeIssuer::start().await;
        let stranger = FakeIssuer::start().await;
        let issuer = json!({"url": fake.url, "ca_pem": fake.server.ca_pem, "audiences": ["app"], "prefix": "corp:",
            "claim_rules": ["claims.sub != 'bob'"]});
        let settings: ControlPlaneSettings =
            serde_json::from_value(json!({"oidc_issuers": [issuer]})).unwrap();
        let claims = |sub: &str, aud: &str| json!({"iss": fake.url, "aud": aud, "sub": sub, "exp": 2000});
        let token = fake.sign(&claims("ann", "app"));
        let now = Timestamp::from_second(1000).unwrap();

        let policy = ClientPolicy::default();
        policy.configure(&settings, &EgressDialer::new(&EgressConfig::default()).unwrap());
        assert!(!policy.accepts_token(&token, now).await);
        assert_eq!(fake.server.connections(), 0, "loopback is not allowed by default");

        let config = EgressConfig { allow: vec![fake.server.address.to_string()], ..EgressConfig::default() };
        let policy = ClientPolicy::default();
        let egress = EgressDialer::new(&config).unwrap();
        policy.initialize(|| Some(settings.clone()), &egress);
        assert!(policy.accepts_token(&token, now).await);
        policy.configure(&settings, &egress);
        assert_eq!(policy.authenticate(&token, now).unwrap().name, "corp:ann", "the keys are kept");
        for refused in [
            fake.sign(&claims("bob", "app")),
            fake.sign(&claims("ann", "other")),
            stranger.sign(&claims("ann", "app")),
        ] {
            assert!(!policy.accepts_token(&refused, now).await, "{refused}");
        }
        policy.configure(&ControlPlaneSettings::default(), &egress);
        policy.initialize(|| Some(settings.clone()), &egress);
        assert_eq!(policy.authenticate(&token, now), Err(TokenError::Foreign));
    }

    /// Counts the lookups, none of which ends.
    #[derive(Default)]
    struct HangingResolver(AtomicUsize);

    #[async_trait::async_trait]
    impl HostResolver for HangingResolver {
        async fn resolve(&self, _: &str) -> std::io::Result<Vec<IpAddr>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            std::future::pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_issuers_have_one_share_of_lookups() {
        let resolver = Arc::new(HangingResolver::default());
        let egress = EgressDialer::with_resolver(&EgressConfig::default(), resolver.clone()).unwrap();
        let policy = ClientPolicy::default();
        // The header is empty, and the payload is {"iss":"https://a.example"}.
        let token = "e30.eyJpc3MiOiJodHRwczovL2EuZXhhbXBsZSJ9.AA";
        for index in 0..20 {
            let issuer =
                json!({"url": "https://a.example", "audiences": [format!("app-{index}")], "prefix": "corp:"});
            let settings: ControlPlaneSettings =
                serde_json::from_value(json!({"oidc_issuers": [issuer]})).unwrap();
            policy.configure(&settings, &egress);
            assert!(!policy.accepts_token(token, Timestamp::UNIX_EPOCH).await);
        }
        assert_eq!(resolver.0.load(Ordering::Relaxed), 4);
    }

    #[tokio::test]
    async fn a_connection_learns_that_its_source_was_removed() {
        let policy = ClientPolicy::default();
        let egress = EgressDialer::new(&EgressConfig::default()).unwrap();
        let mut excluded = Box::pin(policy.until_excluded("192.0.2.7".parse().unwrap()));
        for (source, expected) in [("10.0.0.0/8", false), ("192.0.2.0/24", false), ("10.0.0.0/8", true)] {
            let settings =
                ControlPlaneSettings { allowed_sources: vec![source.to_owned()], ..Default::default() };
            policy.configure(&settings, &egress);
            assert_eq!(excluded.as_mut().now_or_never().is_some(), expected, "{source}");
        }
    }
}
