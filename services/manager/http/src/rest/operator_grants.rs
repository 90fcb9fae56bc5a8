//! Handlers for the grants with which operators enter tenants' clusters.
//!
//! Not here: requiring a grant (`cluster_access`).

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use fleet_model::Page;
use fleet_model::access::{CreateOperatorGrant, OperatorGrant};
use fleet_model::accounts::StaffRole;
use manager_core::problem::{ApiError, FieldErrors};
use manager_core::time::saturating_add;
use manager_core::{CoreState, documents};
use manager_db::DocumentOwner;
use manager_identity::cluster_access;

use super::ApiResult;
use super::access::OrganizationContext;
use super::body::{JsonBody, check_description};
use super::extract::{NewId, PageQuery, page};

/// Default and maximum lifetime of a grant. Work that outlasts a shift needs a new reason.
const DEFAULT_GRANT_SECONDS: u32 = 3600;
const MAX_GRANT_SECONDS: u32 = 12 * 3600;

/// How long a grant stays listed after its expiry, so that a quarterly review finds it.
const RETENTION: Duration = Duration::from_secs(100 * 24 * 3600);

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/operator-grants", operation_id = "list_operator_grants",
    params(("organization" = String, Path), PageQuery),
    responses((status = 200, description = "The active grants, and those that ended within at least the last 100 days.", body = Page<OperatorGrant>)))]
pub(super) async fn list(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    query: PageQuery,
) -> ApiResult<Json<Page<OperatorGrant>>> {
    let limit = query.limit()?;
    let visible = ctx.visible_clusters(&state, None).await?;
    let mut items = cluster_access::grants(&state, &ctx.organization).await?;
    items.retain(|grant| {
        grant.id.as_str() > query.after() && grant.cluster_id.is_none_or(|id| visible.contains(id))
    });
    Ok(page(items, limit, |grant| grant.id.clone()))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/operator-grants", operation_id = "create_operator_grant",
    description = "Lets the calling operator, or a person with the support role, enter one cluster, or the whole \
     organization, for a limited time. The \
     organization's members see the grant and its reason. If its security policy requires approval, the grant is \
     `pending` until an admin approves it.",
    params(("organization" = String, Path)), request_body = CreateOperatorGrant,
    responses((status = 201, body = OperatorGrant)))]
pub(super) async fn create(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    new_id: NewId,
    JsonBody(request): JsonBody<CreateOperatorGrant>,
) -> ApiResult<(StatusCode, Json<OperatorGrant>)> {
    let seconds = request.expires_in_seconds.unwrap_or(DEFAULT_GRANT_SECONDS);

    let mut errors = FieldErrors::default();
    errors.check("/reason", check_description(&request.reason));
    if request.reason.trim_matches(' ').is_empty() {
        errors.check::<(), _>("/reason", Err("must not be empty"));
    }
    if !(1..=MAX_GRANT_SECONDS).contains(&seconds) {
        let reason = format!("must be between 1 and {MAX_GRANT_SECONDS}, not {seconds}");
        errors.check::<(), _>("/expires_in_seconds", Err(reason));
    }
    errors.into_result()?;

    if let Some(grantee) = &request.grantee {
        let user = state.db.user_by_email(grantee).await?.map(|row| row.user.id);
        let role = match user {
            Some(user) => state.db.staff_role(user).await?,
            None => None,
        };
        if role != Some(StaffRole::Support) {
            return Err(ApiError::Conflict(format!("{grantee} does not have the support role")));
        }
    }

    let cluster = match &request.cluster {
        Some(name) => {
            Some(state.db.cluster(ctx.organization.id, name).await?.ok_or(ApiError::NotFound("cluster"))?)
        }
        None => None,
    };

    let now = state.now();
    let owner = DocumentOwner::Organization(ctx.organization.id);
    for old in cluster_access::grants(&state, &ctx.organization).await? {
        if saturating_add(old.expires_at, RETENTION) < now {
            state.db.delete_document::<OperatorGrant>(owner, &old.id).await?;
        }
    }

    let id = new_id.id.to_string();
    let grant = OperatorGrant {
        id: id.clone(),
        operator: request.grantee.as_ref().map_or_else(|| ctx.caller.name(), ToString::to_string),
        read_only: request.grantee.is_some(),
        cluster: cluster.as_ref().map(|cluster| cluster.name.to_string()),
        cluster_id: cluster.map(|cluster| cluster.id),
        reason: request.reason,
        created_at: now,
        expires_at: saturating_add(now, Duration::from_secs(seconds.into())),
        pending: state.db.security_policy(ctx.organization.id).await?.require_grant_approval,
        approved_by: None,
        revoked_by: None,
        tokens: Vec::new(),
    };

    let grant = documents::create(&state, owner, &id, grant, new_id.is_retry).await?;
    tracing::info!(
        by = ctx.caller.name(),
        grantee = grant.operator.as_str(),
        seconds,
        "operator grant created"
    );
    Ok((StatusCode::CREATED, Json(grant)))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/operator-grants/{grant}/approve", operation_id = "approve_operator_grant",
    description = "Lets a pending grant take effect until its expiry. An operator cannot approve a grant.",
    params(("organization" = String, Path), ("grant" = String, Path)),
    responses((status = 200, body = OperatorGrant), (status = 409, description = "The grant has ended.")))]
pub(super) async fn approve(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    Path((_organization, id)): Path<(String, String)>,
) -> ApiResult<Json<OperatorGrant>> {
    cluster_access::approve_grant(&state, &ctx.caller, &ctx.organization, &id).await.map(Json)
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/operator-grants/{grant}/revoke", operation_id = "revoke_operator_grant",
    description = "Ends a grant before its expiry, and revokes the operator's credentials for all of the \
     organization's clusters. The API tokens that were created with the grant are deleted. The grant stays listed. \
     This also declines a pending grant.",
    params(("organization" = String, Path), ("grant" = String, Path)),
    responses((status = 200, body = OperatorGrant)))]
pub(super) async fn revoke(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    Path((_organization, id)): Path<(String, String)>,
) -> ApiResult<Json<OperatorGrant>> {
    cluster_access::revoke_grant(&state, &ctx.caller, &ctx.organization, &id).await.map(Json)
}
