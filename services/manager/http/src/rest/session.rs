//! Handlers for signing in and out, changing one's password, and accepting an invitation.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::{FromRequestParts, State};
use axum::http::header::{CACHE_CONTROL, SET_COOKIE, USER_AGENT};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use base_ids::UserId;
use fleet_model::identity::{Invitation, LookupInvitation};
use fleet_model::{
    AcceptInvitation, ChangePassword, CreateSession, EmailAddress, Identity, SecretString, Session, User,
};
use manager_core::problem::ApiError;
use manager_core::{CoreState, changefeed, secret};
use manager_db::{EmailLink, InvitationRow, LinkPurpose, ProvenAccount, is_link};
use manager_identity::IdentityState;
use manager_identity::accounts::{self, totp};
use manager_identity::auth::{self, Caller, password};
use manager_identity::invitations::sender_address;

use super::access::{self, COOKIE};
use super::body::JsonBody;
use super::refusals::SenderNote;
use super::{ApiResult, PeerAddress};

/// The same message is used for an unknown user and a wrong password, so that neither is revealed.
const INVALID_CREDENTIALS: &str = "email address or password is wrong";
const NO_INVITATION: &str = "invitation; it may have expired or been used";

/// A browser's `User-Agent` is shorter.
const MAX_USER_AGENT_CHARS: usize = 200;

/// The client of a request, for rate limits and for the list of sessions.
pub(super) struct SignInClient {
    pub(super) address: IpAddr,
    pub(super) sender: SenderNote,
    user_agent: Option<String>,
    /// The request's method, URI and headers, which may hold a session.
    head: (Method, Uri, HeaderMap),
}

impl SignInClient {
    /// Returns the session of `user` with which the request was sent. A linked account has no other proof.
    async fn caller(&self, state: &CoreState, user: &User) -> ApiResult<Caller> {
        let (method, uri, headers) = &self.head;
        match access::authenticate(state, method, uri, headers).await {
            Ok(caller) if caller.user().is_some_and(|signed_in| signed_in.id == user.id) => Ok(caller),
            Ok(_) | Err(ApiError::Unauthorized) => Err(ApiError::WrongPassword(
                "the account with this email address uses single sign-on; sign in first, and open the link again",
            )),
            Err(error) => Err(error),
        }
    }

    /// Records the client in the list of sessions.
    pub(super) async fn describe(&self, state: &CoreState, session: &Session) -> ApiResult<()> {
        let address = self.address.to_string();
        Ok(state.db.describe_session(&session.id, &address, self.user_agent.as_deref()).await?)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for SignInClient {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> ApiResult<SignInClient> {
        let peer = parts.extensions.get::<PeerAddress>();
        let peer = peer.ok_or_else(|| ApiError::Internal("the request has no peer address".into()))?;
        let user_agent = parts.headers.get(USER_AGENT).and_then(|value| value.to_str().ok());
        Ok(SignInClient {
            address: peer.0.ip().to_canonical(),
            sender: parts.extensions.get().cloned().unwrap_or_default(),
            user_agent: user_agent.map(|text| text.chars().take(MAX_USER_AGENT_CHARS).collect()),
            head: (parts.method.clone(), parts.uri.clone(), parts.headers.clone()),
        })
    }
}

#[utoipa::path(post, path = "/api/v1/sessions", request_body = CreateSession, operation_id = "create_session",
    security(()),
    responses((status = 201, body = Session, description = "Signed in. The session secret is also set as a cookie."),
        (status = 401, description = "The credentials are wrong. If `errors` names `/totp_code`, only the second factor is missing or wrong.")))]
pub(super) async fn create(
    state: State<Arc<IdentityState>>,
    client: SignInClient,
    JsonBody(request): JsonBody<CreateSession>,
) -> ApiResult<Response> {
    let row = match request.email.parse::<EmailAddress>() {
        Ok(email) => state.db.user_by_email(&email).await?,
        Err(_) => None,
    };
    let (user, hash) = row.map_or((None, None), |row| (Some(row.user), row.password_hash));
    let matches =
        password_matches(&state, &client, &request.email, &request.password, hash.as_deref()).await?;
    let Some((user, password_hash)) = user.zip(hash).filter(|_| matches) else {
        return Err(ApiError::WrongPassword(INVALID_CREDENTIALS));
    };
    let user_id = user.id;
    let has_second_factor = totp::require(&state, user_id, request.totp_code.as_ref()).await?;
    let account = ProvenAccount { user, password_hash, proven_at: state.now() };
    let response = sign_in_response(&state, &client, account).await?;

    // Adding a second factor ends the account's sessions, but may have missed this one.
    if !has_second_factor {
        totp::require(&state, user_id, None).await?;
    }
    Ok(response)
}

#[utoipa::path(get, path = "/api/v1/session", operation_id = "get_session",
    responses((status = 200, body = Identity)))]
pub(super) async fn get(caller: Caller) -> Json<Identity> {
    Json(caller.identity())
}

#[utoipa::path(delete, path = "/api/v1/session", operation_id = "delete_session",
    responses((status = 204, description = "Signed out."),
        (status = 409, description = "The caller used an API token, which has no session to end.")))]
pub(super) async fn delete(state: State<Arc<CoreState>>, caller: Caller) -> ApiResult<Response> {
    if caller.is_single_sign_on() {
        return super::sso::sign_out(&state, &caller).await;
    }
    let Some(session) = caller.session() else {
        return Err(ApiError::Conflict("this is an API token, not a session; delete the token".to_owned()));
    };
    state.db.delete_session(session).await?;
    changefeed::announce_access_change(&state, caller.responsible_user()).await;
    let mut response = StatusCode::NO_CONTENT.into_response();
    response.headers_mut().insert(SET_COOKIE, session_cookie("", 0)?);
    Ok(response)
}

#[utoipa::path(put, path = "/api/v1/session/password", request_body = ChangePassword,
    operation_id = "change_password",
    responses((status = 204, description = "The password is changed, and the user's other sessions are ended.")))]
pub(super) async fn change_password(
    state: State<Arc<IdentityState>>,
    client: SignInClient,
    caller: Caller,
    JsonBody(request): JsonBody<ChangePassword>,
) -> ApiResult<StatusCode> {
    let (Some(user), Some(session)) = (caller.user(), caller.session()) else {
        return Err(ApiError::Forbidden("an API token has no password"));
    };
    password::check(&request.new).map_err(|error| ApiError::field("/new", error.to_string()))?;
    // Rate-limit this too, so that a stolen session cannot be used to guess the password.
    let hash = state.db.user(user.id).await?.and_then(|row| row.password_hash);
    if !password_matches(&state, &client, user.email.as_str(), &request.current, hash.as_deref()).await? {
        return Err(ApiError::Forbidden("the current password is incorrect"));
    }
    let new_hash = state.passwords.hash(client.address, &request.new).await?;
    if !state.db.change_password(user.id, &hash.unwrap_or_default(), &new_hash, session).await? {
        return Err(ApiError::Conflict("the password was changed at the same time".to_owned()));
    }
    changefeed::announce_access_change(&state, Some(user.id)).await;
    Ok(StatusCode::NO_CONTENT)
}

enum FoundInvitation {
    Staff(EmailLink),
    Member(InvitationRow),
}

/// Returns the valid invitation with this code, and its ID.
async fn find_invitation<'a>(
    state: &CoreState,
    code: &'a SecretString,
) -> ApiResult<(&'a str, FoundInvitation)> {
    let missing = || ApiError::NotFound(NO_INVITATION);
    let (id, secret) = secret::split(secret::INVITATION_PREFIX, code.expose()).ok_or_else(missing)?;
    for purpose in [LinkPurpose::Operator, LinkPurpose::Support] {
        if let Some(link) = accounts::find_link(state, purpose, code).await? {
            return Ok((id, FoundInvitation::Staff(link)));
        }
    }

    let is_valid =
        |row: &InvitationRow| row.secret_hash == secret::hash(secret) && row.expires_at > state.now();
    Ok((id, FoundInvitation::Member(state.db.invitation(id).await?.filter(is_valid).ok_or_else(missing)?)))
}

#[utoipa::path(post, path = "/api/v1/invitations/lookup", request_body = LookupInvitation,
    operation_id = "lookup_invitation", security(()),
    responses((status = 200, body = Invitation, description = "The invitation stays valid."),
        (status = 404, description = "The invitation is wrong, used or expired.")))]
pub(super) async fn look_up_invitation(
    state: State<Arc<CoreState>>,
    JsonBody(request): JsonBody<LookupInvitation>,
) -> ApiResult<Json<Invitation>> {
    let (id, found) = find_invitation(&state, &request.invitation).await?;
    let sender = state.db.invitation_sender(id).await?;
    let invited_by = sender.as_deref().and_then(sender_address).map(String::from);

    let link_url = match &found {
        FoundInvitation::Member(row) => manager_links::listing::url_for_invitation(&state, row).await?,
        FoundInvitation::Staff(_) => None,
    };
    let (email, organization, role, expires_at) = match found {
        FoundInvitation::Staff(link) => (link.email, None, link.purpose.as_str(), link.expires_at),
        FoundInvitation::Member(row) => {
            (row.user.email, Some(row.organization), row.role.as_str(), row.expires_at)
        }
    };
    Ok(Json(Invitation { email, organization, role: role.to_owned(), invited_by, link_url, expires_at }))
}

#[utoipa::path(post, path = "/api/v1/invitations/accept", request_body = AcceptInvitation,
    operation_id = "accept_invitation", security(()),
    responses((status = 201, body = Session, description = "The invitation is accepted and the user is signed in."),
        (status = 401, description = "The address has an account, whose password or second factor is required."),
        (status = 404, description = "The invitation is wrong, used or expired."),
        (status = 422, description = "A name is required to create a new account.")))]
pub(super) async fn accept(
    state: State<Arc<IdentityState>>,
    client: SignInClient,
    JsonBody(request): JsonBody<AcceptInvitation>,
) -> ApiResult<Response> {
    let (id, found) = find_invitation(&state, &request.invitation).await?;
    let ((user, hash), staff_link) = match found {
        FoundInvitation::Staff(link) => (account_of(&state, &link.email).await?, Some(link)),
        FoundInvitation::Member(row) => ((row.user, row.password_hash), None),
    };

    if staff_link.is_some() && hash.as_deref().is_some_and(is_link) {
        return Err(ApiError::Forbidden(
            "your account uses single sign-on, so only its groups give it a staff role",
        ));
    }

    let totp_code = request.totp_code.as_ref();
    let account =
        prove_account(&state, &client, user, hash, &request.name, &request.password, totp_code).await?;

    let is_accepted = match &staff_link {
        Some(link) => state.db.add_staff(link, &account).await?,
        None => state.db.accept_invitation(id, &account).await?,
    };
    if !is_accepted {
        return Err(ApiError::NotFound(NO_INVITATION));
    }

    sign_in_response(&state, &client, account).await
}

/// Returns the user with this address and their password hash, or a new user who is not stored yet.
pub(super) async fn account_of(state: &CoreState, email: &EmailAddress) -> ApiResult<(User, Option<String>)> {
    Ok(match state.db.user_by_email(email).await? {
        Some(row) => (row.user, row.password_hash),
        None => (User { id: UserId::generate(), email: email.clone(), name: String::new() }, None),
    })
}

/// Checks the credentials of an account that has a `stored_hash`, or else prepares a new one. A link never replaces
/// the credentials, because the admin who invites may know its code.
pub(super) async fn prove_account(
    state: &IdentityState,
    client: &SignInClient,
    mut user: User,
    stored_hash: Option<String>,
    name: &str,
    password: &SecretString,
    totp_code: Option<&SecretString>,
) -> ApiResult<ProvenAccount> {
    let password_hash = match stored_hash {
        Some(link) if is_link(&link) => client.caller(state, &user).await.map(|_| link)?,
        Some(hash) => {
            if !password_matches(state, client, user.email.as_str(), password, Some(hash.as_str())).await? {
                return Err(ApiError::WrongPassword(
                    "an account with this email address already exists; enter its password, or reset it first",
                ));
            }
            totp::require(state, user.id, totp_code).await?;
            hash
        }
        None => {
            user.name = accounts::display_name(name)?;
            hash_new_password(state, client, password).await?
        }
    };
    Ok(ProvenAccount { user, password_hash, proven_at: state.now() })
}

/// Validates and hashes the field `password` of a request.
pub(super) async fn hash_new_password(
    state: &IdentityState,
    client: &SignInClient,
    new: &SecretString,
) -> ApiResult<String> {
    password::check(new).map_err(|error| ApiError::field("/password", error.to_string()))?;
    Ok(state.passwords.hash(client.address, new).await?)
}

/// Checks a password within the rate limits of `account` and of the client.
pub(super) async fn password_matches(
    state: &IdentityState,
    client: &SignInClient,
    account: &str,
    password: &SecretString,
    hash: Option<&str>,
) -> ApiResult<bool> {
    client.sender.note_account(state, account).await?;
    let attempt = state
        .throttle
        .take(account, Some(client.address), state.clock.monotonic())
        .map_err(ApiError::RateLimited)?;
    let matches = state.passwords.matches(client.address, password, hash).await?;
    if matches {
        state.throttle.refund(&attempt, state.clock.monotonic());
    }
    Ok(matches)
}

/// Starts a session, and returns it in the body and as a cookie.
pub(super) async fn sign_in_response(
    state: &CoreState,
    client: &SignInClient,
    account: ProvenAccount,
) -> ApiResult<Response> {
    // Only the identity provider can prolong the sign-in of a linked account.
    let session = if is_link(&account.password_hash) {
        let caller = client.caller(state, &account.user).await?;
        auth::copy_session(state, &caller).await?.ok_or(ApiError::Unauthorized)?
    } else {
        auth::start_session(state, account.user).await?
    };
    // A new password ends all sessions. It may have been set while the old one was being checked.
    let current_hash = state.db.user(session.user.id).await?.and_then(|row| row.password_hash);
    if current_hash != Some(account.password_hash) {
        state.db.delete_session(&session.id).await?;
        return Err(ApiError::WrongPassword(INVALID_CREDENTIALS));
    }
    client.describe(state, &session).await?;
    let cookie = session_cookie(&session.secret, auth::MAX_SESSION_LIFETIME.as_secs())?;
    let mut response = (StatusCode::CREATED, Json(session)).into_response();
    response.headers_mut().insert(SET_COOKIE, cookie);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Builds the session cookie. The `__Host-` prefix makes browsers require this exact host, TLS and `Path=/`.
fn session_cookie(secret: &str, max_age_seconds: u64) -> ApiResult<HeaderValue> {
    let text =
        format!("{COOKIE}={secret}; Path=/; Secure; HttpOnly; SameSite=Strict; Max-Age={max_age_seconds}");
    HeaderValue::try_from(text).map_err(|error| ApiError::Internal(Box::new(error)))
}
