//! Handlers for an organization's security policy.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use fleet_model::security_policy::SecurityPolicy;
use manager_core::CoreState;
use manager_identity::security_policy;
use serde_json::Value;

use super::ApiResult;
use super::access::OrganizationContext;
use super::body::JsonBody;

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/security-policy", operation_id = "get_security_policy",
    params(("organization" = String, Path)), responses((status = 200, body = SecurityPolicy)))]
pub(super) async fn get(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
) -> ApiResult<Json<SecurityPolicy>> {
    Ok(Json(state.db.security_policy(ctx.organization.id).await?))
}

#[utoipa::path(patch, path = "/api/v1/organizations/{organization}/security-policy", operation_id = "update_security_policy",
    description = "Applies a JSON merge patch (RFC 7396). A new sign-in requirement revokes the cluster credentials of the \
     members who do not meet it. Requiring approval ends the present grants, and deletes the API tokens that operators \
     have created. An admin whose account has a second factor may call this also if single sign-on is required.",
    params(("organization" = String, Path)),
    request_body(content = SecurityPolicy, content_type = "application/merge-patch+json"),
    responses((status = 200, body = SecurityPolicy),
        (status = 409, description = "The change could lock out the caller or the organization.")))]
pub(super) async fn update(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    JsonBody(patch): JsonBody<Value>,
) -> ApiResult<Json<SecurityPolicy>> {
    security_policy::update(&state, &ctx.caller, &ctx.organization, &patch).await.map(Json)
}
