//! Handlers for signing in and out, changing one's password, and accepting an invitation.

use axum::Json;
use axum::extract::Extension;
use axum::http::header::{CACHE_CONTROL, SET_COOKIE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use fleet_model::{
    AcceptInvitation, ChangePassword, CreateSession, EmailAddress, Identity, Problem, Session,
};

use super::access::COOKIE;
use super::body::JsonBody;
use super::{ApiResult, AppState, PeerAddress};
use crate::ManagerState;
use crate::auth::password::{self, PasswordError};
use crate::auth::{self, Caller, secret};
use crate::problem::ApiError;

/// The same message is used for an unknown user and a wrong password, so that neither is revealed.
const INVALID_CREDENTIALS: &str = "email address or password is wrong";
const NO_INVITATION: &str = "invitation; it may have expired or been used";

#[utoipa::path(post, path = "/api/v1/sessions", request_body = CreateSession, operation_id = "create_session",
    tag = "session", security(()),
    responses((status = 201, body = Session, description = "Signed in. The session secret is also set as a cookie."),
        (status = 401, body = Problem)))]
pub(super) async fn create(
    state: AppState,
    Extension(peer): Extension<PeerAddress>,
    JsonBody(request): JsonBody<CreateSession>,
) -> ApiResult<Response> {
    let attempt = state
        .throttle
        .take(&request.email, Some(peer.0.ip()), state.clock.monotonic())
        .map_err(ApiError::RateLimited)?;
    let user_row = match request.email.parse::<EmailAddress>() {
        Ok(email) => state.db.user_by_email(&email).await?,
        Err(_) => None,
    };
    let hash = user_row.as_ref().and_then(|row| row.password_hash.as_deref());
    let matches = state.passwords.matches(peer.0.ip(), &request.password, hash).await?;
    let Some(row) = user_row.filter(|_| matches) else {
        return Err(ApiError::WrongPassword(INVALID_CREDENTIALS));
    };
    state.throttle.refund(&attempt, state.clock.monotonic());
    sign_in_response(&state, row.user).await
}

#[utoipa::path(get, path = "/api/v1/session", operation_id = "get_session", tag = "session",
    responses((status = 200, body = Identity)))]
pub(super) async fn get(caller: Caller) -> Json<Identity> {
    Json(caller.identity())
}

#[utoipa::path(delete, path = "/api/v1/session", operation_id = "delete_session", tag = "session",
    responses((status = 204, description = "Signed out."),
        (status = 409, body = Problem, description = "The caller used an API token, which has no session to end.")))]
pub(super) async fn delete(state: AppState, caller: Caller) -> ApiResult<Response> {
    let Some(session) = caller.session() else {
        return Err(ApiError::Conflict("this is an API token, not a session; delete the token".to_owned()));
    };
    state.db.delete_session(session).await?;
    crate::changefeed::announce_access_change(&state, caller.responsible_user()).await;
    let mut response = StatusCode::NO_CONTENT.into_response();
    response.headers_mut().insert(SET_COOKIE, session_cookie("", 0)?);
    Ok(response)
}

#[utoipa::path(put, path = "/api/v1/session/password", request_body = ChangePassword,
    operation_id = "change_password", tag = "session",
    responses((status = 204, description = "The password is changed, and the user's other sessions are ended."),
        (status = 403, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn change_password(
    state: AppState,
    Extension(peer): Extension<PeerAddress>,
    caller: Caller,
    JsonBody(request): JsonBody<ChangePassword>,
) -> ApiResult<StatusCode> {
    let (Some(user), Some(session)) = (caller.user(), caller.session()) else {
        return Err(ApiError::Forbidden("an API token has no password"));
    };
    password::check(&request.new).map_err(|error| ApiError::field("/new", error.to_string()))?;
    // Rate-limit this too, so that a stolen session cannot be used to guess the password.
    let attempt = state
        .throttle
        .take(user.email.as_str(), Some(peer.0.ip()), state.clock.monotonic())
        .map_err(ApiError::RateLimited)?;
    let hash = state.db.user(user.id).await?.and_then(|row| row.password_hash);
    if !state.passwords.matches(peer.0.ip(), &request.current, hash.as_deref()).await? {
        return Err(ApiError::Forbidden("the current password is incorrect"));
    }
    state.throttle.refund(&attempt, state.clock.monotonic());
    let new_hash = state.passwords.hash(peer.0.ip(), &request.new).await?;
    if !state.db.change_password(user.id, &hash.unwrap_or_default(), &new_hash, session).await? {
        return Err(ApiError::Conflict("the password was changed at the same time".to_owned()));
    }
    crate::changefeed::announce_access_change(&state, Some(user.id)).await;
    Ok(StatusCode::NO_CONTENT)
}

#[utoipa::path(post, path = "/api/v1/invitations/accept", request_body = AcceptInvitation,
    operation_id = "accept_invitation", tag = "session", security(()),
    responses((status = 201, body = Session, description = "The invitation is accepted and the user is signed in."),
        (status = 401, body = Problem), (status = 404, body = Problem),
        (status = 422, body = Problem, description = "A name is required to create a new account.")))]
pub(super) async fn accept(
    state: AppState,
    Extension(peer): Extension<PeerAddress>,
    JsonBody(request): JsonBody<AcceptInvitation>,
) -> ApiResult<Response> {
    let missing = || ApiError::NotFound(NO_INVITATION);
    let (id, secret) =
        secret::split(secret::INVITATION_PREFIX, request.invitation.expose()).ok_or_else(missing)?;
    let row = state.db.invitation(id).await?.ok_or_else(missing)?;
    if row.secret_hash != secret::hash(secret) || row.expires_at <= state.now() {
        return Err(missing());
    }
    let mut user = row.user;
    let accepted = match row.password_hash {
        // An existing account requires its password. Otherwise an organization could invite an address first,
        // accept the invitation itself, and gain access to every organization that invites the address later.
        Some(hash) => {
            let attempt = state
                .throttle
                .take(user.email.as_str(), Some(peer.0.ip()), state.clock.monotonic())
                .map_err(ApiError::RateLimited)?;
            if !state.passwords.matches(peer.0.ip(), &request.password, Some(&hash)).await? {
                return Err(ApiError::WrongPassword(
                    "an account with this email address already exists; enter its password",
                ));
            }
            state.throttle.refund(&attempt, state.clock.monotonic());
            state.db.accept_invitation(id, user.id, None).await?
        }
        None => {
            let name = validate_display_name(&request.name)?;
            password::check(&request.password)
                .map_err(|error| ApiError::field("/password", error.to_string()))?;
            let hash = state.passwords.hash(peer.0.ip(), &request.password).await?;
            let accepted = state.db.accept_invitation(id, user.id, Some((&name, &hash))).await?;
            user.name = name;
            accepted
        }
    };
    if !accepted {
        return Err(missing());
    }
    sign_in_response(&state, user).await
}

async fn sign_in_response(state: &ManagerState, user: fleet_model::User) -> ApiResult<Response> {
    let session = auth::start_session(state, user).await?;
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

/// Validates a user's display name: a single line without control or bidirectional override characters.
fn validate_display_name(name: &str) -> ApiResult<String> {
    let name = name.trim();
    if name.is_empty() {
        return Err(ApiError::Contradiction { field: "/name", reason: "a new account needs a name" });
    }
    let is_bidi_control =
        |c: char| matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_valid = (1..=100).contains(&name.chars().count())
        && !name
            .chars()
            .any(|c| c.is_control() || is_bidi_control(c) || matches!(c, '\u{2028}' | '\u{2029}'));
    if is_valid {
        return Ok(name.to_owned());
    }
    Err(ApiError::field("/name", "must be 1 to 100 characters and contain no control characters"))
}

impl From<PasswordError> for ApiError {
    fn from(error: PasswordError) -> ApiError {
        match error {
            PasswordError::Busy => ApiError::Unavailable(error.to_string()),
            PasswordError::Length => ApiError::Invalid(error.to_string()),
            PasswordError::Hash(_) => ApiError::Internal(Box::new(error)),
        }
    }
}
