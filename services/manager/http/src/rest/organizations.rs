//! Handlers for organizations.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use base_ids::OrgId;
use fleet_model::defaults::Defaults;
use fleet_model::{CreateOrganization, Organization, Page};
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_db::DbError;
use manager_identity::auth::Caller;
use manager_lifecycle::{LifecycleState, isolation};
use manager_links::policy::{self, PublicLinkRules};

use super::ApiResult;
use super::access::OrganizationContext;
use super::body::JsonBody;
use super::extract::{NewId, PageQuery, page};

#[utoipa::path(get, path = "/api/v1/organizations", params(PageQuery), operation_id = "list_organizations",
    responses((status = 200, body = Page<Organization>)))]
pub(super) async fn list(
    state: State<Arc<CoreState>>,
    caller: Caller,
    query: PageQuery,
) -> ApiResult<Json<Page<Organization>>> {
    let limit = query.limit()?;
    let items = if caller.is_staff() {
        state.db.organizations(query.after(), limit + 1).await?
    } else {
        let memberships = caller.organizations().iter().map(|(organization, _)| organization.clone());
        let remaining = memberships.filter(|organization| organization.name.as_str() > query.after());
        remaining.take(usize::try_from(limit + 1).unwrap_or(usize::MAX)).collect()
    };
    Ok(page(items, limit, |item| item.name.to_string()))
}

#[utoipa::path(post, path = "/api/v1/organizations", request_body = CreateOrganization,
    operation_id = "create_organization",
    responses((status = 201, body = Organization)))]
pub(super) async fn create(
    state: State<Arc<CoreState>>,
    new_id: NewId,
    JsonBody(request): JsonBody<CreateOrganization>,
) -> ApiResult<(StatusCode, Json<Organization>)> {
    let organization =
        Organization { id: OrgId::from_uuid(new_id.id), name: request.name, created_at: state.now() };
    match state.db.insert_organization(&organization).await {
        Ok(()) => Ok((StatusCode::CREATED, Json(organization))),
        Err(DbError::Constraint) => {
            let existing = state.db.organization(&organization.name).await?;
            if let Some(already_created) = existing.filter(|existing| existing.id == organization.id) {
                return Ok((StatusCode::CREATED, Json(already_created)));
            }
            Err(ApiError::name_taken(format!("an organization named {} already exists", organization.name)))
        }
        Err(error) => Err(error.into()),
    }
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}", params(("organization" = String, Path)),
    operation_id = "get_organization",
    responses((status = 200, body = Organization)))]
pub(super) async fn get(ctx: OrganizationContext) -> Json<Organization> {
    Json(ctx.organization)
}

#[utoipa::path(delete, path = "/api/v1/organizations/{organization}", params(("organization" = String, Path)),
    operation_id = "delete_organization",
    responses((status = 204, description = "The organization's data is erased, including the accounts of members who belong to no other organization. Its charges stay in the fleet's export.")))]
pub(super) async fn delete(
    state: State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
) -> ApiResult<StatusCode> {
    let charges = manager_billing::statement::final_charges(&state, &ctx.organization).await?;
    match state.db.delete_organization(ctx.organization.id, &charges).await {
        Ok(true) => Ok(StatusCode::NO_CONTENT),
        Ok(false) => Err(ApiError::NotFound("organization")),
        Err(DbError::Constraint) if state.db.retained_volume_count(ctx.organization.id).await? > 0 => {
            let reason = "the organization still has retained volumes; delete them first";
            Err(ApiError::Conflict(reason.to_owned()))
        }
        Err(DbError::Constraint) => {
            Err(ApiError::Conflict(match state.db.deleted_cluster_count(ctx.organization.id).await? {
                0 => "the organization still has clusters; delete them first".to_owned(),
                deleted => format!(
                    "the organization still has clusters, including {deleted} in their retention period; purge \
                     those deleted clusters first"
                ),
            }))
        }
        Err(error) => Err(error.into()),
    }
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/release", params(("organization" = String, Path)),
    operation_id = "release_organization",
    responses((status = 200, description = "The quarantines of the organization's deleted and purged clusters have ended, and no longer count against it.", body = Organization)))]
pub(super) async fn release(
    state: State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
) -> ApiResult<Json<Organization>> {
    isolation::release_deleted_clusters(&state, ctx.organization.id).await?;
    tracing::info!(by = ctx.caller.name(), "deleted clusters were released from quarantine");
    Ok(Json(ctx.organization))
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/defaults", operation_id = "get_defaults",
    description = "Returns the values that apply where the settings of a cluster or a node pool are unset, and the cloud \
     providers that the organization may use.",
    params(("organization" = String, Path)),
    responses((status = 200, body = Defaults)))]
pub(super) async fn defaults(
    state: State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
) -> ApiResult<Json<Defaults>> {
    let defaults = manager_lifecycle::defaults::of_organization(&state, &ctx.organization).await?;
    let public_links = PublicLinkRules::load(&state, ctx.organization.id).await?;
    Ok(Json(Defaults {
        links_refusal: policy::origin(&state).err().map(str::to_owned),
        public_links_refusal: public_links.refusal.map(str::to_owned),
        ..defaults
    }))
}
