//! Handlers for signing up, which are public, and for the operator's approval of sign-ups.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use fleet_model::accounts::{ConfirmSignUp, CreateEmailLink, EmailLinkReceipt, SignUpPolicy};
use fleet_model::sign_up::{PendingSignUp, SignUpDecision};
use fleet_model::{Page, Session};
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_db::LinkPurpose;
use manager_identity::IdentityState;
use manager_identity::accounts::sign_up::{self, NO_SUCH_SIGN_UP};
use manager_identity::accounts::{self, no_such_link};

use super::ApiResult;
use super::body::JsonBody;
use super::extract::{PageQuery, page};
use super::session::{self, SignInClient};

fn require_sign_up(state: &CoreState) -> ApiResult<()> {
    if state.config.sign_up {
        return Ok(());
    }
    Err(ApiError::Forbidden("sign-up is turned off in this fleet; ask for an invitation"))
}

#[utoipa::path(get, path = "/api/v1/sign-ups", operation_id = "get_sign_up_policy",
    responses((status = 200, body = SignUpPolicy)))]
pub(super) async fn policy(state: State<Arc<CoreState>>) -> ApiResult<Json<SignUpPolicy>> {
    Ok(Json(SignUpPolicy {
        enabled: state.config.sign_up,
        requires_approval: state.config.sign_up_rules.require_approval,
        single_sign_on: manager_identity::sso::fleet::get(&state).await?.issuer.is_some(),
    }))
}

#[utoipa::path(post, path = "/api/v1/sign-ups", request_body = CreateEmailLink, operation_id = "create_sign_up",
    responses((status = 202, body = EmailLinkReceipt, description = "A link was sent. Nothing exists until it is used."),
        (status = 403, description = "Sign-up is turned off.")))]
pub(super) async fn start(
    state: State<Arc<CoreState>>,
    client: SignInClient,
    JsonBody(request): JsonBody<CreateEmailLink>,
) -> ApiResult<(StatusCode, Json<EmailLinkReceipt>)> {
    // Anyone can name any address here, so the response must not depend on accounts or on earlier sign-ups.
    require_sign_up(&state)?;
    accounts::admit_message(&state, LinkPurpose::SignUp, &request.email, client.address)?;
    accounts::create_link(&state, LinkPurpose::SignUp, &request.email, None).await?;
    Ok((StatusCode::ACCEPTED, Json(EmailLinkReceipt { email: request.email, secret: None })))
}

#[utoipa::path(post, path = "/api/v1/sign-ups/confirm", request_body = ConfirmSignUp,
    operation_id = "confirm_sign_up",
    responses((status = 201, body = Session, description = "The organization exists, and its admin is signed in."),
        (status = 202, body = PendingSignUp, description = "An operator must approve the sign-up. The decision is sent by email."),
        (status = 401, description = "The address has an account, whose password or second factor is required."),
        (status = 403, description = "Sign-up is turned off."),
        (status = 404, description = "The code is wrong, used or expired."),
        (status = 409, description = "The name is taken, the mailbox has reached its limit, or too many sign-ups wait for approval."),
        (status = 422, description = "A name is required to create a new account.")))]
pub(super) async fn confirm(
    state: State<Arc<IdentityState>>,
    client: SignInClient,
    JsonBody(request): JsonBody<ConfirmSignUp>,
) -> ApiResult<Response> {
    require_sign_up(&state)?;
    let link =
        accounts::find_link(&state, LinkPurpose::SignUp, &request.code).await?.ok_or_else(no_such_link)?;
    let (user, hash) = session::account_of(&state, &link.email).await?;
    let totp_code = request.totp_code.as_ref();
    let account =
        session::prove_account(&state, &client, user, hash, &request.name, &request.password, totp_code)
            .await?;

    match sign_up::confirm(&state, &link, &account, request.organization, client.address).await? {
        Some(pending) => Ok((StatusCode::ACCEPTED, Json(pending)).into_response()),
        None => session::sign_in_response(&state, &client, account).await,
    }
}

#[utoipa::path(get, path = "/api/v1/fleet/sign-ups", operation_id = "list_pending_sign_ups",
    params(PageQuery), responses((status = 200, body = Page<PendingSignUp>)))]
pub(super) async fn list_pending(
    state: State<Arc<CoreState>>,
    query: PageQuery,
) -> ApiResult<Json<Page<PendingSignUp>>> {
    let limit = query.limit()?;
    let items = state.db.pending_sign_ups(query.after(), limit + 1).await?;
    Ok(page(items, limit, |item| item.organization.to_string()))
}

#[utoipa::path(post, path = "/api/v1/fleet/sign-ups/{name}/approve", operation_id = "approve_sign_up",
    params(("name" = String, Path, description = "Name of the requested organization")),
    responses((status = 200, body = SignUpDecision, description = "The organization exists, with the plan `sign-up`."),
        (status = 409, description = "The name was taken, or the person's account was erased, in the meantime.")))]
pub(super) async fn approve(
    state: State<Arc<CoreState>>,
    Path(name): Path<String>,
) -> ApiResult<Json<SignUpDecision>> {
    let name = name.parse().map_err(|_| NO_SUCH_SIGN_UP)?;
    sign_up::approve(&state, &name).await.map(Json)
}

#[utoipa::path(post, path = "/api/v1/fleet/sign-ups/{name}/reject", operation_id = "reject_sign_up",
    params(("name" = String, Path, description = "Name of the requested organization")),
    responses((status = 200, body = SignUpDecision, description = "The sign-up has ended. It counts against its mailbox until it is 30 days old.")))]
pub(super) async fn reject(
    state: State<Arc<CoreState>>,
    Path(name): Path<String>,
) -> ApiResult<Json<SignUpDecision>> {
    let name = name.parse().map_err(|_| NO_SUCH_SIGN_UP)?;
    sign_up::reject(&state, &name).await.map(Json)
}
