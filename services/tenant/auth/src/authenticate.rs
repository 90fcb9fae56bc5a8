//! Authenticates a request from its credentials.
//!
//! The methods are tried in order: front proxy headers (only with a certificate from the front-proxy CA), a
//! client certificate, a bearer token, and anonymous. The first that succeeds decides. An invalid certificate
//! or token results in a 401 and never falls back to anonymous. A token does not make up for a revoked certificate.
//! Impersonation is applied last and is authorized like any request.
//!
//! TLS has already verified that the certificate chains to one of the two CAs, is within its validity period
//! and is a client certificate. This module determines which CA signed it and which user it names. It also checks
//! the expiry again, because a connection can stay open for longer than its certificate is valid.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use api_machinery::Status;
use base_clock::SharedClock;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderName};
use jiff::Timestamp;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use store_mvcc::{KeySpace, Revision, StoreKey};
use tenant_client::{AuthorizationTarget, Authorizer, RequestAttributes, UserInfo};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::authorizer::require;
use crate::bootstrap_token;
use crate::constrained_impersonation::{self, NODE_PREFIX};
use crate::external::{ExternalIssuers, KeyFetch};
use crate::legacy_token::{self, LegacyTokenUse};
use crate::origin::{
    CredentialChain, CredentialKind, CredentialOrigin, IssuedCredential, ORIGIN_GROUP_PREFIX,
    REQUESTER_GROUP_PREFIX,
};
use crate::pki::{ClusterPki, PkiEntryError};
use crate::rbac::access_entries::ClusterAccessEntry;
use crate::revocations::{RevocationList, UserRevocation};
use crate::revoked_nodes::{self, REJOINED_GROUP_PREFIX};
use crate::stored;
use crate::token::{ISSUER, ObjectRef, TokenClaims, TokenError, TokenKeys};
use crate::user_token::{self, UserClaims};

const IMPERSONATE_USER: HeaderName = HeaderName::from_static("impersonate-user");
const IMPERSONATE_GROUP: HeaderName = HeaderName::from_static("impersonate-group");
const IMPERSONATE_UID: HeaderName = HeaderName::from_static("impersonate-uid");
const X_REMOTE_USER: HeaderName = HeaderName::from_static("x-remote-user");
const X_REMOTE_GROUP: HeaderName = HeaderName::from_static("x-remote-group");
const X_REMOTE_UID: HeaderName = HeaderName::from_static("x-remote-uid");

/// The start of a WebSocket subprotocol that carries a bearer token in base64url.
pub const BEARER_PROTOCOL_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

/// The credentials of a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestCredentials<'a> {
    /// The client's certificate chain as verified by TLS, leaf first. Empty if there is no client
    /// certificate. A chain that failed verification is replaced by [`base_net::deferred_auth::REJECTED_CERTIFICATE`].
    pub peer_certificates: &'a [CertificateDer<'a>],
    pub headers: &'a HeaderMap,
}

/// Keeps the parsed client certificate of one connection, so that its requests do not parse and hash it again.
/// Expiry, revocations and the CA are still checked for each request.
#[derive(Debug, Default)]
pub struct CertificateCache(OnceLock<Arc<ClientCertificate>>);

#[derive(Debug)]
struct ClientCertificate {
    der: Vec<u8>,
    /// The DER-encoded name of the CA.
    issuer: Vec<u8>,
    not_after_seconds: i64,
    /// See [`user_from_certificate`].
    identity: Option<(UserInfo, CredentialChain)>,
}

impl CertificateCache {
    /// Returns `None` if `der` is malformed.
    fn parse(&self, der: &[u8]) -> Option<Arc<ClientCertificate>> {
        if let Some(cached) = self.0.get().filter(|cached| cached.der == der) {
            return Some(cached.clone());
        }
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let parsed = Arc::new(ClientCertificate {
            der: der.to_vec(),
            issuer: certificate.issuer().as_raw().to_vec(),
            not_after_seconds: certificate.validity().not_after.timestamp(),
            identity: user_from_certificate(&certificate, der),
        });
        self.0.get_or_init(|| parsed.clone());
        Some(parsed)
    }
}

/// The result of authenticating a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestIdentity {
    /// The effective user, after impersonation.
    pub user: UserInfo,
    /// The authenticated user, if the request impersonates another. Used for audit.
    pub impersonator: Option<UserInfo>,
    /// The credentials that the client presented. Impersonation does not change them.
    pub chain: CredentialChain,
    /// A warning about the credentials, for the response's `Warning` header.
    pub warning: Option<&'static str>,
}

/// The reason why authentication failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum AuthenticationError {
    /// Invalid credentials (401). The reason is only for the log; the client receives `Unauthorized`.
    #[error("unauthorized: {0}")]
    Unauthorized(String),
    /// The impersonation is forbidden or malformed.
    #[error("{0}")]
    Impersonation(Box<Status>),
}

impl AuthenticationError {
    /// Returns the status to send to the client.
    pub fn to_status(&self) -> Status {
        match self {
            AuthenticationError::Unauthorized(_) => Status::unauthorized(),
            AuthenticationError::Impersonation(status) => status.as_ref().clone(),
        }
    }
}

/// Maximum cached verified tokens. Pods use their tokens many times a minute, and each uncached use costs a
/// signature verification. Eviction costs only that verification.
const MAX_CACHED_TOKENS: usize = 512;
/// The same for user tokens, of which a cluster has far fewer.
const MAX_CACHED_USER_TOKENS: usize = 64;

/// The SHA-256 of a token.
type TokenHash = [u8; 32];

/// A token stays valid this long after the `deletionTimestamp` of its bound object, to allow for clock skew.
/// The value is upstream's.
const DELETION_LEEWAY_SECONDS: i64 = 60;

/// See [`base_net::pki::BACKDATE`].
const BACKDATE_SECONDS: i64 = base_net::pki::BACKDATE.as_secs().cast_signed();

/// Authenticates requests to one cluster.
///
/// It supports client certificates, front proxy headers, service account tokens (bound and legacy), bootstrap
/// tokens, user tokens and impersonation. All lookups read the in-memory key space. Verified tokens are cached.
/// A service account token is checked again when an object that it is bound to changes.
pub struct Authenticator {
    key_space: Arc<KeySpace>,
    clock: SharedClock,
    keys: arc_swap::ArcSwap<TokenKeys>,
    /// The DER-encoded subjects of the cluster's CAs. Empty until the CA is first rotated.
    ca_subjects: arc_swap::ArcSwap<Vec<Vec<u8>>>,
    /// The DER-encoded subject of the front-proxy CA.
    front_proxy_subject: Vec<u8>,
    token_cache: Mutex<HashMap<TokenHash, Arc<CachedToken>>>,
    user_token_cache: Mutex<HashMap<TokenHash, CachedUserToken>>,
    revocations: RevocationList,
    /// `None` if no manager controls access to the cluster.
    access_entries: arc_swap::ArcSwapOption<Vec<ClusterAccessEntry>>,
    external_issuers: OnceLock<Arc<dyn ExternalIssuers>>,
    legacy_token_use: OnceLock<Box<dyn Fn(LegacyTokenUse) + Send + Sync>>,
}

/// A verified token, and the state that its validity depends on.
#[derive(Debug)]
struct CachedToken {
    claims: Arc<TokenClaims>,
    /// The keys with which the signature was verified.
    keys: Arc<TokenKeys>,
    /// The keys and revisions of the objects that the token is bound to.
    bound_revisions: Vec<(StoreKey, Revision)>,
    /// The time at which the token becomes invalid because one of those objects is being deleted.
    invalid_at: Option<Timestamp>,
}

/// A user token whose signature was verified with `keys`.
struct CachedUserToken {
    claims: Arc<UserClaims>,
    keys: Arc<TokenKeys>,
}

impl std::fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authenticator").finish_non_exhaustive()
    }
}

impl Authenticator {
    /// Creates an authenticator that looks up service accounts, pods and bootstrap tokens in `key_space`.
    ///
    /// # Errors
    /// Fails if the certificate of the front-proxy CA cannot be parsed.
    pub fn new(
        pki: &ClusterPki,
        key_space: Arc<KeySpace>,
        clock: SharedClock,
    ) -> Result<Authenticator, PkiEntryError> {
        let name = "front-proxy CA";
        let der =
            pki.front_proxy_ca().cert_der().map_err(|cause| PkiEntryError::Pki { item: name, cause })?;
        let (_, certificate) = X509Certificate::from_der(&der).map_err(|_| PkiEntryError::NotText(name))?;
        Ok(Authenticator {
            key_space,
            clock,
            keys: arc_swap::ArcSwap::from_pointee(pki.issuer().keys().clone()),
            ca_subjects: arc_swap::ArcSwap::from_pointee(ca_subjects(pki)),
            front_proxy_subject: certificate.subject().as_raw().to_vec(),
            token_cache: Mutex::default(),
            user_token_cache: Mutex::default(),
            revocations: RevocationList::default(),
            access_entries: arc_swap::ArcSwapOption::empty(),
            external_issuers: OnceLock::new(),
            legacy_token_use: OnceLock::new(),
        })
    }

    /// Replaces the trusted keys. Credentials from a dropped key are rejected from now on, also on open connections.
    pub fn set_keys(&self, pki: &ClusterPki) {
        self.keys.store(Arc::new(pki.issuer().keys().clone()));
        self.ca_subjects.store(Arc::new(ca_subjects(pki)));
    }

    /// Sets the callback that records the use of legacy tokens. Only the first call has an effect. `record`
    /// runs on the request path, so it must be fast.
    pub fn on_legacy_token_use(&self, record: impl Fn(LegacyTokenUse) + Send + Sync + 'static) {
        self.legacy_token_use.get_or_init(|| Box::new(record));
    }

    /// Also accepts the tokens that `issuers` accepts. Only the first call has an effect.
    pub fn set_external_issuers(&self, issuers: Arc<dyn ExternalIssuers>) {
        self.external_issuers.get_or_init(|| issuers);
    }

    /// Returns a future to wait for before `token` is authenticated, if its issuer's keys are missing or old.
    pub fn fetch_keys(&self, token: &str) -> Option<KeyFetch> {
        self.external_issuers.get()?.fetch_keys(token)
    }

    /// Replaces the set of revocations. Credentials that only the previous set revoked become valid again.
    pub fn set_revocations(&self, revocations: impl IntoIterator<Item = UserRevocation>) {
        self.revocations.replace(revocations);
    }

    /// Replaces the access entries. A derived credential is valid only while the holders of its origins keep their
    /// access.
    pub fn set_access_entries(&self, entries: Vec<ClusterAccessEntry>) {
        self.access_entries.store(Some(Arc::new(entries)));
    }

    /// Returns true if no credential of `chain` has expired or is revoked, and no origin has lost its access.
    pub fn is_valid(&self, chain: &CredentialChain) -> bool {
        self.check(chain, self.clock.now()).is_ok()
    }

    /// Returns the origins of a credential that the holder of `chain` requests, approves or creates now.
    pub fn origins_to_pass_on(&self, chain: &CredentialChain) -> Vec<CredentialOrigin> {
        let entries = self.access_entries.load_full();
        chain.origins_to_pass_on(entries.as_deref().map(Vec::as_slice), self.clock.now())
    }

    /// Returns the reason, for the log, if `chain` is no longer valid.
    fn check(&self, chain: &CredentialChain, now: Timestamp) -> Result<(), String> {
        chain.check(&self.revocations, now)?;
        if let Some(IssuedCredential { user, .. }) = &chain.presented
            && let Some(group) = revoked_nodes::required_group(&self.key_space, user)
            && chain.rejoined_group != Some(group)
        {
            return Err(format!("the certificate of {user} is revoked"));
        }
        for origin in chain.binding_origins() {
            if self.access_entries.load_full().is_some_and(|entries| !origin.keeps_access(&entries)) {
                return Err(format!("the access entries of {} have changed", origin.credential.user));
            }
        }
        Ok(())
    }

    /// Returns the sender of a request that failed with `error`, for its audit event: the user whose impersonation was
    /// refused, or the holder of a certificate that is no longer valid. The result must not be used to give access.
    pub fn refused_sender(
        &self,
        cache: &CertificateCache,
        credentials: &RequestCredentials<'_>,
        error: &AuthenticationError,
    ) -> Option<(UserInfo, CredentialChain)> {
        match error {
            AuthenticationError::Impersonation(_) => {
                self.authenticate_sender(cache, credentials, &mut None).ok()
            }
            AuthenticationError::Unauthorized(_) => {
                let (user, chain) = cache.parse(credentials.peer_certificates.first()?)?.identity.clone()?;
                Some((with_authenticated_group(user), chain))
            }
        }
    }

    /// Authenticates a request and applies its impersonation headers.
    ///
    /// A request without credentials authenticates as `system:anonymous`. `authorizer` decides whether the
    /// user may impersonate. `request` is called only for an impersonating request. It returns what the request
    /// does, or `None` to rule out constrained impersonation.
    ///
    /// # Errors
    /// `Unauthorized` (401) for an invalid token or revoked credentials. `Impersonation` for forbidden (403)
    /// or malformed (400) impersonation.
    pub fn authenticate(
        &self,
        credentials: &RequestCredentials<'_>,
        authorizer: &dyn Authorizer,
        request: impl FnOnce() -> Option<RequestAttributes>,
    ) -> Result<RequestIdentity, AuthenticationError> {
        self.authenticate_on_connection(&CertificateCache::default(), credentials, authorizer, request)
    }

    /// Like [`Authenticator::authenticate`], with the `cache` of the request's connection.
    pub fn authenticate_on_connection(
        &self,
        cache: &CertificateCache,
        credentials: &RequestCredentials<'_>,
        authorizer: &dyn Authorizer,
        request: impl FnOnce() -> Option<RequestAttributes>,
    ) -> Result<RequestIdentity, AuthenticationError> {
        let mut warning = None;
        let (user, chain) = self.authenticate_sender(cache, credentials, &mut warning)?;
        match impersonate(credentials.headers, &user, authorizer, request) {
            Ok(None) => Ok(RequestIdentity { user, impersonator: None, chain, warning }),
            Ok(Some(impersonated)) => {
                Ok(RequestIdentity { user: impersonated, impersonator: Some(user), chain, warning })
            }
            Err(status) => Err(AuthenticationError::Impersonation(Box::new(status))),
        }
    }

    /// Authenticates a bearer token, for a request or a TokenReview.
    ///
    /// Returns the user and the audiences that the token has in common with `audiences`. An empty list means
    /// the API server's own audience.
    ///
    /// # Errors
    /// [`TokenError::Foreign`] if no issuer of this cluster recognizes the token. Another [`TokenError`] if
    /// the token is expired, revoked or otherwise invalid.
    pub fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<(UserInfo, Vec<String>), TokenError> {
        self.verify_token(token, audiences, &mut None).map(|(user, audiences, _)| (user, audiences))
    }

    /// The cluster's own tokens come first, so that no issuer can take them over.
    fn verify_token(
        &self,
        token: &str,
        audiences: &[String],
        warning: &mut Option<&'static str>,
    ) -> Result<(UserInfo, Vec<String>, CredentialChain), TokenError> {
        let own = self.verify_own_token(token, audiences, warning);
        // As upstream, an issuer's token is valid only for the API server, and is checked only when a request starts.
        let is_for_api = audiences.is_empty() || audiences.iter().any(|audience| audience == ISSUER);
        let Some(issuers) = self.external_issuers.get().filter(|_| own.is_err() && is_for_api) else {
            return own;
        };
        match issuers.authenticate(token, self.clock.now()) {
            Ok(user) => {
                let chain = CredentialChain::of_kind(CredentialKind::OidcToken);
                Ok((with_authenticated_group(user), vec![ISSUER.to_owned()], chain))
            }
            Err(TokenError::Foreign) => own,
            Err(error) => Err(error),
        }
    }

    fn verify_own_token(
        &self,
        token: &str,
        audiences: &[String],
        warning: &mut Option<&'static str>,
    ) -> Result<(UserInfo, Vec<String>, CredentialChain), TokenError> {
        let own_audiences = [self.keys.load().api_audience().to_owned()];
        let accepted_audiences = if audiences.is_empty() { &own_audiences } else { audiences };
        let now = self.clock.now();

        if bootstrap_token::split(token).is_some() {
            // Bootstrap tokens are valid only for the API server's audience.
            if !accepted_audiences.contains(&own_audiences[0]) {
                return Err(TokenError::Foreign);
            }
            let (mut user, chain) =
                bootstrap_token::authenticate(&self.key_space, token, now).ok_or(TokenError::Foreign)?;
            self.check(&chain, now).map_err(TokenError::Invalid)?;
            user.groups.push(UserInfo::AUTHENTICATED.to_owned());
            return Ok((user, own_audiences.to_vec(), chain));
        }

        let hash: TokenHash = Sha256::digest(token.as_bytes()).into();
        let is_of_service_account = self.token_cache.lock().contains_key(&hash);
        // User tokens are also valid only for the API server's audience.
        if !is_of_service_account && accepted_audiences.contains(&own_audiences[0]) {
            match self.verify_user_token(token, hash) {
                Err(TokenError::Foreign) => {}
                claims => {
                    let (user, issued) = user_token::user_from_claims(&*claims?, now)?;
                    let chain = CredentialChain::new(CredentialKind::UserToken, issued, &user.groups);
                    self.check(&chain, now).map_err(TokenError::Invalid)?;
                    return Ok((user, own_audiences.to_vec(), chain));
                }
            }
        }

        let claims = match self.verify_cached(token, hash, now) {
            Err(TokenError::Foreign) if accepted_audiences.contains(&own_audiences[0]) => {
                let record = |token_use| {
                    if let Some(record) = self.legacy_token_use.get() {
                        record(token_use);
                    }
                };
                let (user, legacy_warning) =
                    legacy_token::authenticate(&self.keys.load(), &self.key_space, token, now, record)?;
                *warning = legacy_warning;
                let chain = CredentialChain::of_kind(CredentialKind::ServiceAccountToken);
                return Ok((user, own_audiences.to_vec(), chain));
            }
            verified => verified?,
        };

        let common_audiences = claims.check(now, accepted_audiences)?;
        let chain = CredentialChain::of_token(CredentialKind::ServiceAccountToken, &claims.origins);
        Ok((service_account_user(&claims), common_audiences, chain))
    }

    /// Returns the claims of a user token that this cluster signed.
    fn verify_user_token(&self, token: &str, hash: TokenHash) -> Result<Arc<UserClaims>, TokenError> {
        let keys = self.keys.load_full();
        if let Some(cached) = self.user_token_cache.lock().get(&hash)
            && Arc::ptr_eq(&cached.keys, &keys)
        {
            return Ok(cached.claims.clone());
        }
        let claims = Arc::new(user_token::verify(&keys, token)?);
        let mut cache = self.user_token_cache.lock();
        if cache.len() >= MAX_CACHED_USER_TOKENS {
            cache.clear();
        }
        cache.insert(hash, CachedUserToken { claims: claims.clone(), keys });
        Ok(claims)
    }

    fn authenticate_sender(
        &self,
        cache: &CertificateCache,
        credentials: &RequestCredentials<'_>,
        warning: &mut Option<&'static str>,
    ) -> Result<(UserInfo, CredentialChain), AuthenticationError> {
        let unauthorized = |reason: &str| AuthenticationError::Unauthorized(reason.to_owned());
        let certificate_error = match self.authenticate_certificate(cache, credentials) {
            Ok(Some((user, chain))) => {
                self.check(&chain, self.clock.now()).map_err(AuthenticationError::Unauthorized)?;
                return Ok((with_authenticated_group(user), chain));
            }
            other => other.err(),
        };

        match bearer_token(credentials.headers) {
            Some(token) => match self.verify_token(&token, &[], warning) {
                Ok((user, _, chain)) => Ok((user, chain)),
                Err(TokenError::Foreign) => Err(unauthorized("invalid bearer token")),
                Err(other) => Err(AuthenticationError::Unauthorized(other.to_string())),
            },
            None => {
                if let Some(reason) = certificate_error {
                    return Err(AuthenticationError::Unauthorized(reason));
                }
                let anonymous = UserInfo {
                    name: "system:anonymous".to_owned(),
                    groups: vec![UserInfo::UNAUTHENTICATED.to_owned()],
                    ..UserInfo::default()
                };
                Ok((anonymous, CredentialChain::default()))
            }
        }
    }

    /// Returns the holder of the client certificate, or `None` if there is no certificate or it names no user.
    /// The caller checks revocations.
    fn authenticate_certificate(
        &self,
        cache: &CertificateCache,
        credentials: &RequestCredentials<'_>,
    ) -> Result<Option<(UserInfo, CredentialChain)>, String> {
        let Some(leaf) = credentials.peer_certificates.first() else { return Ok(None) };
        let certificate = cache.parse(leaf).ok_or("the client certificate is not trusted or has expired")?;
        if certificate.not_after_seconds < self.clock.now().as_second() {
            return Err("the client certificate has expired".to_owned());
        }

        if certificate.issuer == self.front_proxy_subject {
            let user = user_from_front_proxy(credentials.headers);
            return Ok(user.map(|user| (user, CredentialChain::of_kind(CredentialKind::FrontProxy))));
        }

        let Some((user, chain)) = certificate.identity.clone() else { return Ok(None) };
        let subjects = self.ca_subjects.load();
        if !subjects.is_empty() && !subjects.contains(&certificate.issuer) {
            return Err("the client certificate is from a CA that was rotated".to_owned());
        }
        Ok(Some((user, chain)))
    }

    /// Returns the claims of a token that this cluster signed and whose bound objects still exist.
    fn verify_cached(
        &self,
        token: &str,
        hash: TokenHash,
        now: Timestamp,
    ) -> Result<Arc<TokenClaims>, TokenError> {
        let keys = self.keys.load_full();
        let cached =
            self.token_cache.lock().get(&hash).filter(|cached| Arc::ptr_eq(&cached.keys, &keys)).cloned();
        if let Some(cached) = &cached {
            let unchanged = |(key, revision): &(StoreKey, Revision)| {
                self.key_space.get(key).is_some_and(|entry| entry.modified == *revision)
            };
            if cached.invalid_at.is_none_or(|until| now < until)
                && cached.bound_revisions.iter().all(unchanged)
            {
                return Ok(cached.claims.clone());
            }
        }

        // For a cached token, skip the signature and check only the bound objects again.
        let claims = match cached {
            Some(cached) => cached.claims.clone(),
            None => Arc::new(keys.verify(token)?),
        };
        let (bound_revisions, until) = self.check_bindings(&claims, now)?;

        let mut token_cache = self.token_cache.lock();
        if token_cache.len() >= MAX_CACHED_TOKENS {
            token_cache.clear();
        }
        let verified = CachedToken { claims: claims.clone(), keys, bound_revisions, invalid_at: until };
        token_cache.insert(hash, Arc::new(verified));
        Ok(claims)
    }

    /// Checks that the service account and the bound objects exist and have the UIDs in the token.
    #[allow(clippy::type_complexity)]
    fn check_bindings(
        &self,
        claims: &TokenClaims,
        now: Timestamp,
    ) -> Result<(Vec<(StoreKey, Revision)>, Option<Timestamp>), TokenError> {
        let mut bound_revisions = Vec::new();
        let mut valid_until: Option<Timestamp> = None;
        let mut check = |kind: &str, key: StoreKey, expected: &ObjectRef| {
            let invalidated = || TokenError::Invalid("service account token has been invalidated".to_owned());
            let object = stored::find(&self.key_space, &key).ok_or_else(invalidated)?;
            if object.uid != expected.uid {
                return Err(TokenError::Invalid(format!(
                    "{kind} UID ({}) does not match claim ({})",
                    object.uid, expected.uid
                )));
            }

            if let Some(since) = object.deleting_since {
                let invalid_at = since
                    .checked_add(jiff::SignedDuration::from_secs(DELETION_LEEWAY_SECONDS))
                    .unwrap_or(Timestamp::MAX);
                if invalid_at <= now {
                    return Err(invalidated());
                }
                valid_until = Some(valid_until.map_or(invalid_at, |other| other.min(invalid_at)));
            }

            bound_revisions.push((key, object.entry.modified));
            Ok(())
        };

        let kubernetes = &claims.kubernetes;
        let account = &kubernetes.serviceaccount;
        check(
            "service account",
            stored::key("serviceaccounts", &kubernetes.namespace, &account.name),
            account,
        )?;

        if let Some(secret) = &kubernetes.secret {
            check("secret", stored::key("secrets", &kubernetes.namespace, &secret.name), secret)?;
        }
        if let Some(pod) = &kubernetes.pod {
            check("pod", stored::key("pods", &kubernetes.namespace, &pod.name), pod)?;
        } else if let Some(node) = &kubernetes.node {
            // In a pod-bound token the node is only informational. Without a pod, the token is bound to the
            // node.
            check("node", stored::key("nodes", "", &node.name), node)?;
        }

        Ok((bound_revisions, valid_until))
    }
}

fn ca_subjects(pki: &ClusterPki) -> Vec<Vec<u8>> {
    if !pki.has_rotated_ca() {
        return Vec::new();
    }
    let certificates = base_net::pki::certs_from_pem(pki.ca_pem()).unwrap_or_default();
    let parsed = certificates.iter().filter_map(|der| X509Certificate::from_der(der).ok());
    parsed.map(|(_, certificate)| certificate.subject().as_raw().to_vec()).collect()
}

fn with_authenticated_group(mut user: UserInfo) -> UserInfo {
    if user.name != "system:anonymous" && !user.is_in_group(UserInfo::AUTHENTICATED) {
        user.groups.push(UserInfo::AUTHENTICATED.to_owned());
    }
    user
}

fn service_account_user(claims: &TokenClaims) -> UserInfo {
    let kubernetes = &claims.kubernetes;
    let mut user = UserInfo::service_account(&kubernetes.namespace, &kubernetes.serviceaccount.name);
    user.uid = kubernetes.serviceaccount.uid.clone();
    let mut extra = |key: &str, value: &str| {
        if !value.is_empty() {
            user.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value.to_owned()]);
        }
    };
    if let Some(pod) = &kubernetes.pod {
        extra("pod-name", &pod.name);
        extra("pod-uid", &pod.uid);
    }
    if let Some(node) = &kubernetes.node {
        extra("node-name", &node.name);
        extra("node-uid", &node.uid);
    }
    if !claims.jti.is_empty() {
        extra("credential-id", &format!("JTI={}", claims.jti));
    }
    user
}

/// Returns the user that a certificate names: the CN is the user name and each O is a group. Returns `None`
/// if there is no CN or it is not a client certificate. The caller checks the returned chain.
pub(crate) fn user_from_certificate(
    certificate: &X509Certificate<'_>,
    der: &[u8],
) -> Option<(UserInfo, CredentialChain)> {
    if let Ok(Some(usage)) = certificate.extended_key_usage()
        && !usage.value.client_auth
        && !usage.value.any
    {
        return None;
    }
    let subject = certificate.subject();
    let name = subject.iter_common_name().next()?.as_str().ok().filter(|name| !name.is_empty())?;
    let credential = IssuedCredential {
        user: name.to_owned(),
        issued_seconds: certificate.validity().not_before.timestamp() + BACKDATE_SECONDS,
        expires_seconds: certificate.validity().not_after.timestamp() + 1,
    };

    let mut groups = Vec::new();
    let mut origins = Vec::new();
    let mut requester = None;
    for organization in subject.iter_organization().filter_map(|organization| organization.as_str().ok()) {
        if let Some(origin) = organization.strip_prefix(ORIGIN_GROUP_PREFIX) {
            origins.push(CredentialOrigin::parse(origin));
        } else if let Some(user) = organization.strip_prefix(REQUESTER_GROUP_PREFIX) {
            requester = Some(user.to_owned());
        } else {
            groups.push(organization.to_owned());
        }
    }
    let mut chain = CredentialChain::new(CredentialKind::ClientCertificate, credential, &groups);
    chain.origins = origins;
    chain.requester = requester;
    chain.rejoined_group = groups.iter().find(|group| group.starts_with(REJOINED_GROUP_PREFIX)).cloned();

    let id = format!("X509SHA256={}", hex::encode(Sha256::digest(der)));
    let extra = BTreeMap::from([("authentication.kubernetes.io/credential-id".to_owned(), vec![id])]);
    Some((UserInfo { name: name.to_owned(), uid: String::new(), groups, extra }, chain))
}

/// Returns the user from the `X-Remote-*` headers that an authenticating front proxy set.
fn user_from_front_proxy(headers: &HeaderMap) -> Option<UserInfo> {
    let name = first_header(headers, &X_REMOTE_USER).filter(|name| !name.is_empty())?;
    Some(UserInfo {
        name,
        uid: first_header(headers, &X_REMOTE_UID).unwrap_or_default(),
        groups: all_headers(headers, &X_REMOTE_GROUP),
        extra: extra_headers(headers, "x-remote-extra-"),
    })
}

/// Returns the token from `Authorization: Bearer`, or from a WebSocket subprotocol, because browsers cannot
/// set headers on WebSocket requests. An empty token counts as none, as upstream.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Option<String> {
    if let Some(text) = first_header(headers, &AUTHORIZATION) {
        let mut parts = text.trim().splitn(3, ' ');
        if parts.next().is_some_and(|scheme| scheme.eq_ignore_ascii_case("bearer")) {
            return parts.next().filter(|token| !token.is_empty()).map(str::to_owned);
        }
    }
    if !first_header(headers, &UPGRADE)?.eq_ignore_ascii_case("websocket") {
        return None;
    }
    let lines = all_headers(headers, &SEC_WEBSOCKET_PROTOCOL);
    let protocols = || lines.iter().flat_map(|line| line.split(',')).map(str::trim);
    let mut tokens = protocols().filter_map(|protocol| protocol.strip_prefix(BEARER_PROTOCOL_PREFIX));
    let token = tokens.next().filter(|token| !token.is_empty())?;
    // A malformed offer gives an empty token, which is rejected later instead of being ignored here. The client must
    // offer another subprotocol, because the response must not repeat the token.
    if tokens.next().is_some() || protocols().count() == 1 {
        return Some(String::new());
    }
    let decoded = URL_SAFE_NO_PAD.decode(token.trim_end_matches('=')).unwrap_or_default();
    Some(String::from_utf8(decoded).unwrap_or_default())
}

/// Returns the user that the impersonation headers name, after checking that `user` may impersonate each
/// attribute.
fn impersonate(
    headers: &HeaderMap,
    user: &UserInfo,
    authorizer: &dyn Authorizer,
    request: impl FnOnce() -> Option<RequestAttributes>,
) -> Result<Option<UserInfo>, Status> {
    let name = first_header(headers, &IMPERSONATE_USER).filter(|name| !name.is_empty());
    let groups = all_headers(headers, &IMPERSONATE_GROUP);
    let uid = first_header(headers, &IMPERSONATE_UID).unwrap_or_default();
    let extra = extra_headers(headers, "impersonate-extra-");
    let Some(name) = name else {
        if groups.is_empty() && uid.is_empty() && extra.is_empty() {
            return Ok(None);
        }
        let list = |items: &[String]| match items {
            [] => "(nil)".to_owned(),
            items => {
                format!("{{{}}}", items.iter().map(|item| format!("{item:?}")).collect::<Vec<_>>().join(", "))
            }
        };
        let pairs: Vec<String> =
            extra.iter().map(|(key, values)| format!("{key:?}:[]string{}", list(values))).collect();
        let extra = if pairs.is_empty() { "(nil)".to_owned() } else { format!("{{{}}}", pairs.join(", ")) };
        return Err(Status::bad_request(format!(
            "requested &user.DefaultInfo{{Name:\"\", UID:{uid:?}, Groups:[]string{}, Extra:map[string][]string{extra}}} without impersonating a user name",
            list(&groups)
        )));
    };

    let mut impersonated = UserInfo { name, uid, groups, extra };
    if request().is_some_and(|request| {
        constrained_impersonation::is_allowed(authorizer, user, &impersonated, &request)
    }) {
        if impersonated.name.starts_with(NODE_PREFIX) {
            impersonated.groups.push("system:nodes".to_owned());
        }
    } else {
        require_unconstrained(authorizer, user, &impersonated)?;
    }
    if impersonated.groups.is_empty()
        && let Some((namespace, account)) =
            impersonated.name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'))
    {
        impersonated.groups = UserInfo::service_account(namespace, account).groups;
    }
    if impersonated.name == "system:anonymous" {
        if !impersonated.is_in_group(UserInfo::UNAUTHENTICATED) {
            impersonated.groups.push(UserInfo::UNAUTHENTICATED.to_owned());
        }
    } else if !impersonated.is_in_group(UserInfo::AUTHENTICATED)
        && !impersonated.is_in_group(UserInfo::UNAUTHENTICATED)
    {
        impersonated.groups.push(UserInfo::AUTHENTICATED.to_owned());
    }
    Ok(Some(impersonated))
}

/// Checks that `user` has the verb `impersonate` on each attribute of `desired`.
fn require_unconstrained(
    authorizer: &dyn Authorizer,
    user: &UserInfo,
    desired: &UserInfo,
) -> Result<(), Status> {
    let UserInfo { name, uid, groups, extra } = desired;
    let authorize = |group: &str, resource: &str, subresource: &str, namespace: &str, name: &str| {
        let target = AuthorizationTarget::Resource {
            group: group.to_owned(),
            version: "v1".to_owned(),
            resource: resource.to_owned(),
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let access =
            RequestAttributes { verb: "impersonate".to_owned(), target, ..RequestAttributes::default() };
        require(authorizer, user, &access)
    };

    let account = name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
    match account {
        Some((namespace, account)) => authorize("", "serviceaccounts", "", namespace, account)?,
        None => authorize("", "users", "", "", name)?,
    }

    for group in groups {
        authorize("", "groups", "", "", group)?;
    }
    for (key, values) in extra {
        for value in values {
            authorize("authentication.k8s.io", "userextras", key, "", value)?;
        }
    }
    if !uid.is_empty() {
        authorize("authentication.k8s.io", "uids", "", "", uid)?;
    }

    Ok(())
}

fn first_header(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let value = headers.get(name)?;
    Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
}

fn all_headers(headers: &HeaderMap, name: &HeaderName) -> Vec<String> {
    headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect()
}

/// Collects the headers that start with `prefix`. The rest of the header name, percent-decoded, is the key.
fn extra_headers(headers: &HeaderMap, prefix: &str) -> BTreeMap<String, Vec<String>> {
    let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in headers {
        if let Some(key) = name.as_str().strip_prefix(prefix) {
            let values = extra.entry(percent_decoded(key)).or_default();
            values.push(String::from_utf8_lossy(value.as_bytes()).into_owned());
        }
    }
    extra
}

/// Percent-decodes `text`. Invalid sequences are left unchanged.
fn percent_decoded(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut index = 0;
    while index < bytes.len() {
        let pair = (bytes[index] == b'%').then(|| bytes.get(index + 1..index + 3)).flatten();
        match pair.and_then(|pair| hex::decode(pair).ok()) {
            Some(byte) => {
                out.extend(byte);
                index += 3;
            }
            None => {
                out.push(bytes[index]);
                index += 1;
            }
        }
    }
    String::from_utf8(out).unwrap_or_else(|_| text.to_owned())
}

#[cfg(test)]
mod tests;
