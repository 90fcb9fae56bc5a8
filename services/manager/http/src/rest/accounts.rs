//! Handlers for password resets, which are public, and for the security of one's own account.
//!
//! Not here: signing in and accepting invitations (`session`), `sign_up`, and the operator's routes (`operators`).

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use fleet_model::accounts::{
    AccountSecurity, ConfirmPasswordReset, ConfirmationCode, CreateEmailLink, CreateTotp, DisableTotp,
    EmailLinkReceipt, SessionSummary, TotpKey, TotpRecoveryCodes,
};
use fleet_model::{EmailAddress, Page, SecretString, Session, User};
use manager_core::CoreState;
use manager_core::changefeed::announce_access_change;
use manager_core::problem::ApiError;
use manager_db::{LinkPurpose, ProvenAccount, is_link};
use manager_identity::IdentityState;
use manager_identity::accounts::{self, no_such_link, totp};
use manager_identity::auth::Caller;
use manager_identity::security_policy::admit_recovery;

use super::ApiResult;
use super::body::JsonBody;
use super::session::{self, SignInClient};

/// A request for a reset link takes at least this long, so that its duration does not show whether a message was sent.
const MIN_RESET_DURATION: Duration = Duration::from_millis(500);

type LinkResponse = (StatusCode, Json<EmailLinkReceipt>);

fn link_response(email: EmailAddress) -> LinkResponse {
    (StatusCode::ACCEPTED, Json(EmailLinkReceipt { email, secret: None }))
}

#[utoipa::path(post, path = "/api/v1/password-resets", request_body = CreateEmailLink,
    operation_id = "create_password_reset",
    responses((status = 202, body = EmailLinkReceipt, description = "A link was sent if the address has an account."),
        (status = 403, description = "The fleet sends no email.")))]
pub(super) async fn start_reset(
    state: State<Arc<CoreState>>,
    client: SignInClient,
    JsonBody(request): JsonBody<CreateEmailLink>,
) -> ApiResult<LinkResponse> {
    accounts::admit_message(&state, LinkPurpose::Reset, &request.email, client.address)?;
    let deadline = tokio::time::Instant::now() + MIN_RESET_DURATION;
    let (_, hash) = session::account_of(&state, &request.email).await?;
    // The mailbox must not open an account that the identity provider has disabled.
    let outcome = match hash.filter(|hash| !is_link(hash)) {
        Some(_) => accounts::create_link(&state, LinkPurpose::Reset, &request.email, None).await.map(drop),
        None => state.mail.probe().await,
    };
    tokio::time::sleep_until(deadline).await;
    outcome.map(|()| link_response(request.email))
}

#[utoipa::path(post, path = "/api/v1/password-resets/confirm", request_body = ConfirmPasswordReset,
    operation_id = "confirm_password_reset",
    responses((status = 201, body = Session, description = "The password is set, and all other sessions are ended. \
             If the address was not verified, or the link is an operator's recovery, the account's second factor, API \
             tokens and kubeconfigs are ended too."),
        (status = 401, description = "The account's second factor is required."),
        (status = 404, description = "The code is wrong, used or expired.")))]
pub(super) async fn confirm_reset(
    state: State<Arc<IdentityState>>,
    client: SignInClient,
    JsonBody(request): JsonBody<ConfirmPasswordReset>,
) -> ApiResult<Response> {
    let link = match accounts::find_link(&state, LinkPurpose::Reset, &request.code).await? {
        Some(link) => link,
        None => accounts::find_link(&state, LinkPurpose::Recovery, &request.code)
            .await?
            .ok_or_else(no_such_link)?,
    };
    client.sender.note_account(&state, link.email.as_str()).await?;
    let row = state.db.user_by_email(&link.email).await?.ok_or_else(no_such_link)?;
    if link.purpose == LinkPurpose::Reset && row.password_hash.as_deref().is_some_and(is_link) {
        return Err(no_such_link());
    }
    let user = row.user;
    // The link may be older than the policy or the membership.
    if link.purpose == LinkPurpose::Recovery {
        admit_recovery(&state, user.id).await?;
    }
    let password_hash = session::hash_new_password(&state, &client, &request.password).await?;
    // An unverified account may have been created by someone else, whose second factor must not keep the owner out.
    let has_new_holder = link.purpose == LinkPurpose::Recovery || !state.db.is_verified(user.id).await?;
    if !has_new_holder {
        totp::require(&state, user.id, request.totp_code.as_ref()).await?;
    }
    let account = ProvenAccount { user, password_hash, proven_at: state.now() };
    if !state.db.reset_password(&link, &account, has_new_holder).await? {
        return Err(no_such_link());
    }
    state.wake_driver.notify_one();
    announce_access_change(&state, Some(account.user.id)).await;
    session::sign_in_response(&state, &client, account).await
}

pub(super) fn signed_in_user(caller: &Caller) -> ApiResult<&User> {
    caller
        .user()
        .ok_or(ApiError::Forbidden("an API token has no account; sign in with `roadstead login URL`"))
}

async fn security_of(state: &CoreState, user: &User) -> ApiResult<Json<AccountSecurity>> {
    let codes_left = totp::recovery_codes_left(state, user.id).await?;
    let hash = state.db.user(user.id).await?.and_then(|row| row.password_hash);
    Ok(Json(AccountSecurity {
        linked: hash.as_deref().is_some_and(is_link),
        email_verified: state.db.is_verified(user.id).await?,
        totp_enabled: codes_left.is_some(),
        recovery_codes_left: codes_left.unwrap_or_default(),
    }))
}

/// Checks the password again, so that a stolen session cannot change the second factor. Returns its hash.
pub(super) async fn require_password(
    state: &IdentityState,
    client: &SignInClient,
    user: &User,
    password: &SecretString,
) -> ApiResult<String> {
    let hash = state.db.user(user.id).await?.and_then(|row| row.password_hash);
    if session::password_matches(state, client, user.email.as_str(), password, hash.as_deref()).await? {
        return Ok(hash.unwrap_or_default());
    }
    Err(ApiError::Forbidden("the password is incorrect"))
}

#[utoipa::path(get, path = "/api/v1/session/security", operation_id = "get_account_security",
    responses((status = 200, body = AccountSecurity),
        (status = 403, description = "The caller used an API token, which has no account.")))]
pub(super) async fn security(
    state: State<Arc<CoreState>>,
    caller: Caller,
) -> ApiResult<Json<AccountSecurity>> {
    security_of(&state, signed_in_user(&caller)?).await
}

#[utoipa::path(post, path = "/api/v1/session/email-verification", operation_id = "create_email_verification",
    responses((status = 202, body = EmailLinkReceipt, description = "A link was sent.")))]
pub(super) async fn start_verification(
    state: State<Arc<CoreState>>,
    client: SignInClient,
    caller: Caller,
) -> ApiResult<LinkResponse> {
    let user = signed_in_user(&caller)?;
    if state.db.user(user.id).await?.is_none_or(|row| row.password_hash.is_none()) {
        return Err(ApiError::Forbidden("only an account with a password needs a verified address"));
    }
    accounts::admit_message(&state, LinkPurpose::Verification, &user.email, client.address)?;
    accounts::create_link(&state, LinkPurpose::Verification, &user.email, Some(&caller)).await?;
    Ok(link_response(user.email.clone()))
}

#[utoipa::path(post, path = "/api/v1/session/email-verification/confirm", request_body = ConfirmationCode,
    operation_id = "confirm_email_verification",
    responses((status = 200, body = AccountSecurity),
        (status = 404, description = "The code is wrong, used or expired.")))]
pub(super) async fn confirm_verification(
    state: State<Arc<CoreState>>,
    caller: Caller,
    JsonBody(request): JsonBody<ConfirmationCode>,
) -> ApiResult<Json<AccountSecurity>> {
    // The session is required too. Otherwise the owner of the mailbox could be led to verify someone else's claim.
    let user = signed_in_user(&caller)?;
    let link = accounts::find_link(&state, LinkPurpose::Verification, &request.code).await?;
    let link = link.filter(|link| link.email == user.email).ok_or_else(no_such_link)?;
    if !state.db.verify_email(&link, user.id).await? {
        return Err(no_such_link());
    }
    security_of(&state, user).await
}

#[utoipa::path(post, path = "/api/v1/session/totp", request_body = CreateTotp, operation_id = "create_totp",
    responses((status = 201, body = TotpKey, description = "The key has no effect until a code is confirmed."),
        (status = 409, description = "A second factor is enabled, or the address must be verified first.")))]
pub(super) async fn create_totp(
    state: State<Arc<IdentityState>>,
    client: SignInClient,
    caller: Caller,
    JsonBody(request): JsonBody<CreateTotp>,
) -> ApiResult<(StatusCode, Json<TotpKey>)> {
    let user = signed_in_user(&caller)?;
    require_password(&state, &client, user, &request.password).await?;
    // A password reset removes the second factor of an unverified account, so it would protect too little.
    if state.mail.is_configured() && !state.db.is_verified(user.id).await? {
        let reason =
            "verify your email address first, in the console or with `roadstead account verify-email`";
        return Err(ApiError::Conflict(reason.to_owned()));
    }
    Ok((StatusCode::CREATED, Json(totp::enroll(&state, user).await?)))
}

#[utoipa::path(post, path = "/api/v1/session/totp/confirm", request_body = ConfirmationCode,
    operation_id = "confirm_totp",
    responses((status = 200, body = TotpRecoveryCodes, description = "Signing in now requires a code."),
        (status = 404, description = "No key is waiting for confirmation.")))]
pub(super) async fn confirm_totp(
    state: State<Arc<CoreState>>,
    caller: Caller,
    JsonBody(request): JsonBody<ConfirmationCode>,
) -> ApiResult<Json<TotpRecoveryCodes>> {
    let user = signed_in_user(&caller)?.id;
    let recovery_codes = totp::confirm(&state, user, &request.code).await?;
    // The other sessions began with only the password, which someone else may know.
    state.db.delete_other_sessions(user, caller.session().unwrap_or_default()).await?;
    announce_access_change(&state, Some(user)).await;
    Ok(Json(TotpRecoveryCodes { recovery_codes }))
}

#[utoipa::path(post, path = "/api/v1/session/totp/disable", request_body = DisableTotp,
    operation_id = "disable_totp", responses((status = 200, body = AccountSecurity)))]
pub(super) async fn disable_totp(
    state: State<Arc<IdentityState>>,
    client: SignInClient,
    caller: Caller,
    JsonBody(request): JsonBody<DisableTotp>,
) -> ApiResult<Json<AccountSecurity>> {
    let user = signed_in_user(&caller)?;
    require_password(&state, &client, user, &request.password).await?;
    match totp::require(&state, user.id, Some(&request.totp_code)).await {
        // Clients take a 401 as the end of their session.
        Err(ApiError::SecondFactor(reason)) => return Err(ApiError::Forbidden(reason)),
        checked => checked?,
    };
    totp::remove(&state, user.id).await?;
    security_of(&state, user).await
}

#[utoipa::path(get, path = "/api/v1/session/sessions", operation_id = "list_sessions",
    responses((status = 200, body = Page<SessionSummary>),
        (status = 403, description = "The caller used an API token, which has no account.")))]
pub(super) async fn list_sessions(
    state: State<Arc<CoreState>>,
    caller: Caller,
) -> ApiResult<Json<Page<SessionSummary>>> {
    let mut items = state.db.sessions_of(signed_in_user(&caller)?.id, state.now()).await?;
    for item in &mut items {
        item.current = caller.session() == Some(item.id.as_str());
    }
    Ok(Json(Page { items, next: None }))
}

#[utoipa::path(delete, path = "/api/v1/session/sessions/{session}", params(("session" = String, Path)),
    operation_id = "end_session", responses((status = 204, description = "The session is ended.")))]
pub(super) async fn end_session(
    state: State<Arc<CoreState>>,
    caller: Caller,
    Path(id): Path<String>,
) -> ApiResult<StatusCode> {
    let user = signed_in_user(&caller)?.id;
    if !state.db.sessions_of(user, state.now()).await?.iter().any(|session| session.id == id) {
        return Err(ApiError::NotFound("session"));
    }
    state.db.delete_session(&id).await?;
    announce_access_change(&state, Some(user)).await;
    Ok(StatusCode::NO_CONTENT)
}
