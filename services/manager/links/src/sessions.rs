//! Begins the sessions of browsers and scripts.
//!
//! A browser's sign-in follows PKCE (RFC 7636). An edge keeps a verifier in an HttpOnly cookie, and sends the browser
//! to the console with its hash. [`start`] returns a code for that hash and one host, and the edge calls
//! [`redeem_code`]. The code goes to the edges' sign-in host, because on the link's own host, the application's service
//! worker could read it.
//!
//! Not here: the links that a session may open, which `routes` derives anew after every change.

use std::time::Duration;

use base_ids::{ClusterId, LinkSessionId};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleet_model::link::{
    CreateLinkToken, LinkRedirect, LinkToken, MAX_SESSION_SECONDS, SIGN_IN_LABEL, StartLinkSession,
    TOKEN_HEADER,
};
use fleet_pki::link_token::link_token;
use futures::future::BoxFuture;
use manager_core::problem::{ApiError, FieldErrors};
use manager_core::time::saturating_add;
use manager_core::{CoreState, secret};
use manager_db::{LinkRow, LinkSessionKind, LinkSessionRow};
use manager_identity::auth::Caller;
use sha2::{Digest, Sha256};

use crate::links::ClusterLinkAccess;
use crate::{NOT_FOUND, policy};

const CODE_PREFIX: &str = "rsc_";

/// A browser follows its redirect at once.
const CODE_LIFETIME: Duration = Duration::from_secs(60);

/// Long enough for a test run.
const DEFAULT_TOKEN_SECONDS: u32 = 3600;

/// The path at which an edge takes a code.
const CALLBACK_PATH: &str = "/.roadstead/callback";

/// Keeps the callback's URL within the limits of browsers and proxies, also when every character is escaped.
const MAX_NEXT_BYTES: usize = 4096;

/// Returns the address at which the caller's browser completes its sign-in, and the link that it belongs to.
///
/// # Errors
/// `NotFound` if there is no such link in the caller's organizations, `Forbidden` if the caller may not open it, or
/// `Conflict` if it is off.
pub fn start<'a>(
    state: &'a CoreState,
    caller: &'a Caller,
    request: &'a StartLinkSession,
) -> BoxFuture<'a, Result<(LinkRedirect, LinkRow), ApiError>> {
    Box::pin(async move {
        validate(request)?;
        let link = find_link(state, &request.host).await?.ok_or(NOT_FOUND)?;
        caller.require_sign_in(&link.organization)?;
        caller.role_in(&link.organization).ok_or(NOT_FOUND)?;

        let organization = state.db.organization(&link.organization).await?.ok_or(NOT_FOUND)?;
        let cluster = state.db.cluster_row(link.cluster_id).await?.ok_or(NOT_FOUND)?.cluster;
        let access = ClusterLinkAccess::load(state, caller, &organization, &cluster).await?;
        let (session, _) = access.new_session(&link, LinkSessionKind::Code, CODE_LIFETIME)?;

        let code = secret::with_id(CODE_PREFIX, session.id.as_uuid().simple().to_string());
        let session =
            LinkSessionRow { secret_hash: code.hash, challenge: request.challenge.clone(), ..session };
        state.db.insert_link_session(&session).await?;

        let query = url::form_urlencoded::Serializer::new(String::new())
            .append_pair("code", &code.plaintext)
            .append_pair("host", &request.host)
            .append_pair("next", &request.next)
            .finish();
        let url = format!("{}{CALLBACK_PATH}?{query}", policy::url(state, SIGN_IN_LABEL));
        Ok((LinkRedirect { url }, link))
    })
}

fn validate(request: &StartLinkSession) -> Result<(), ApiError> {
    let StartLinkSession { challenge, next, .. } = request;
    let mut errors = FieldErrors::default();

    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if challenge.len() != 43 || !challenge.bytes().all(is_base64url) {
        errors.check::<(), _>("/challenge", Err("must be a SHA-256 hash in base64url, without padding"));
    }

    // Browsers read `//` and `/\` as the start of another host.
    let is_path = next.strip_prefix('/').is_some_and(|rest| !rest.starts_with(['/', '\\']));
    if !is_path || next.len() > MAX_NEXT_BYTES || !next.bytes().all(|byte| byte.is_ascii_graphic()) {
        let detail =
            format!("must be a path of at most {MAX_NEXT_BYTES} characters that begins with one slash");
        errors.check::<(), _>("/next", Err(detail));
    }
    errors.into_result()
}

async fn find_link(state: &CoreState, host: &str) -> Result<Option<LinkRow>, ApiError> {
    match policy::origin(state).ok().and_then(|origin| origin.label_of(host)) {
        Some(label) => Ok(state.db.link_by_label(&label).await?),
        None => Ok(None),
    }
}

/// Turns a code into a session. An attempt with the wrong host or verifier does not use the code up.
///
/// # Errors
/// `Forbidden` if the code is unknown, used or older than a minute, or belongs to another host or verifier.
pub fn redeem_code<'a>(
    state: &'a CoreState,
    code: &'a str,
    host: &'a str,
    verifier: &'a str,
) -> BoxFuture<'a, Result<(ClusterId, LinkSessionId), ApiError>> {
    Box::pin(async move {
        let invalid = || ApiError::Forbidden("the sign-in code is invalid, used or expired");
        let (id, text) = secret::split(CODE_PREFIX, code).ok_or_else(invalid)?;
        let id: LinkSessionId = id.parse().map_err(|_| invalid())?;
        let stored = state.db.link_code(id, state.now()).await?.ok_or_else(invalid)?;
        let link = find_link(state, host).await?.ok_or_else(invalid)?;

        let is_valid = stored.secret_hash == secret::hash(text)
            && stored.link_id == link.id
            && stored.challenge == URL_SAFE_NO_PAD.encode(Sha256::digest(verifier.as_bytes()));
        let expires_at = saturating_add(stored.created_at, Duration::from_secs(MAX_SESSION_SECONDS.into()));
        if !is_valid || !state.db.redeem_link_code(&stored, expires_at).await? {
            return Err(invalid());
        }

        state.changes.notify();
        Ok((stored.cluster_id, id))
    })
}

/// Returns a token with which a script opens the link `name`. It works once the edges have its session.
///
/// # Errors
/// As for [`start`].
pub fn create_token<'a>(
    access: ClusterLinkAccess<'a>,
    name: &'a str,
    request: &'a CreateLinkToken,
) -> BoxFuture<'a, Result<LinkToken, ApiError>> {
    Box::pin(async move {
        let seconds = request.ttl_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
        if !(1..=MAX_SESSION_SECONDS).contains(&seconds) {
            return Err(ApiError::field(
                "/ttl_seconds",
                format!("must be between 1 and {MAX_SESSION_SECONDS}"),
            ));
        }

        let state = access.state;
        let is_known = |link: &LinkRow| access.rights.may_view(link) || access.may_open(link);
        let link = access.stored(name).await?.filter(is_known).ok_or(NOT_FOUND)?;
        policy::require_origin(state)?;

        let lifetime = Duration::from_secs(seconds.into());
        let (session, key) = access.new_session(&link, LinkSessionKind::Token, lifetime)?;
        state.db.insert_link_session(&session).await?;
        state.changes.notify();

        Ok(LinkToken {
            token: link_token(&session.id.to_string(), &key, &link.id.to_string()),
            header: TOKEN_HEADER.to_owned(),
            expires_at: session.expires_at,
        })
    })
}

impl ClusterLinkAccess<'_> {
    /// Returns a session that is not stored yet, and its key, if the caller may open the link.
    fn new_session(
        self,
        link: &LinkRow,
        kind: LinkSessionKind,
        lifetime: Duration,
    ) -> Result<(LinkSessionRow, [u8; 32]), ApiError> {
        if !self.may_open(link) {
            return Err(self.rights.into_refusal());
        }
        // The reason is for the organization's own people, and the caller may be a guest.
        if link.disabled_reason.is_some() || self.cluster.suspended {
            return Err(ApiError::Conflict("the operator has turned this link off".to_owned()));
        }

        let id = LinkSessionId::generate();
        let key = secret::random::<32>();
        let now = self.state.now();
        let expires_at = saturating_add(now, lifetime).min(self.rights.ends_at(self.caller));
        let session = LinkSessionRow {
            id,
            kind,
            organization_id: link.organization_id,
            cluster_id: link.cluster_id,
            link_id: link.id,
            principal: self.caller.name().to_ascii_lowercase(),
            credential: self.caller.key(),
            client_address: self.caller.address.map(|address| address.to_string()),
            session_key: URL_SAFE_NO_PAD.encode(self.state.config.fleet_key.encrypt(&key_purpose(id), &key)),
            secret_hash: String::new(),
            challenge: String::new(),
            created_at: now,
            expires_at,
        };
        Ok((session, key))
    }
}

fn key_purpose(id: LinkSessionId) -> String {
    format!("link-session:{id}")
}

/// Returns a session's key. A rotation of the fleet key does not encrypt it again, so the session ends when the key
/// under which it began is retired.
pub(crate) fn key_of(state: &CoreState, session: &LinkSessionRow) -> Option<Vec<u8>> {
    let ciphertext = URL_SAFE_NO_PAD.decode(&session.session_key).ok()?;
    state.config.fleet_key.decrypt(&key_purpose(session.id), &ciphertext).ok()
}
