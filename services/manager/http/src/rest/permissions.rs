//! Handlers that list the operations which a caller may use. They run the checks of `access` over the route table.
//!
//! Not here: the conditions that depend on a request's body, such as the admin role for a purge.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::Method;
use fleet_model::Role;
use fleet_model::permissions::Permissions;
use manager_billing::subscriptions;
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_identity::auth::Caller;

use super::access::{self, ClusterContext, OrganizationContext};
use super::routes::{self, RouteSpec};
use super::{ApiResult, billing};

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/permissions", operation_id = "get_organization_permissions",
    description = "Lists the operations outside of clusters that the caller may use, with this organization in their path.",
    params(("organization" = String, Path)),
    responses((status = 200, body = Permissions)))]
pub(super) async fn of_organization(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
) -> ApiResult<Json<Permissions>> {
    list(&state, &ctx, None).await.map(Json)
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/permissions", operation_id = "get_cluster_permissions",
    description = "Lists the operations on this cluster that the caller may use.",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = Permissions)))]
pub(super) async fn of_cluster(
    state: State<Arc<CoreState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<Permissions>> {
    list(&state, &ctx.to_organization(), Some(&ctx)).await.map(Json)
}

#[utoipa::path(get, path = "/api/v1/fleet/permissions", operation_id = "get_fleet_permissions",
    description = "Lists the operations outside of organizations that the caller may use. The support role has the \
     `role` viewer.",
    responses((status = 200, body = Permissions)))]
pub(super) async fn of_fleet(caller: Caller) -> Json<Permissions> {
    // Only staff get here, and an operator meets every requirement of these routes.
    let is_allowed = |route: &&RouteSpec| {
        !route.path.contains("{organization}") && access::required_access(route, &caller).is_ok()
    };
    let mut operations: Vec<String> =
        routes::all().iter().filter(is_allowed).filter_map(|route| route.operation_id.clone()).collect();
    operations.sort();

    let role = if caller.is_operator() { Role::Operator } else { Role::Viewer };
    Json(Permissions { role, operations })
}

/// Lists the operations on `cluster`, or else those outside of clusters.
async fn list(
    state: &CoreState,
    ctx: &OrganizationContext,
    cluster: Option<&ClusterContext>,
) -> ApiResult<Permissions> {
    let is_suspended = is_suspended_for(state, ctx).await?;

    // Over 200 routes share about 20 rules, so each rule is decided once.
    let mut decisions = Vec::new();
    let mut operations = Vec::new();
    for route in routes::all() {
        let Some(id) = &route.operation_id else { continue };
        if route.access.is_for_cluster() != cluster.is_some()
            || check_suspension(route, is_suspended).is_err()
        {
            continue;
        }

        let rule = (
            route.access,
            route.operator_rule,
            route.is_open_to_support,
            access::is_organization_itself(&route.path),
        );
        let is_allowed = match decisions.iter().find(|(known, _)| *known == rule) {
            Some((_, is_allowed)) => *is_allowed,
            None => {
                let is_allowed = is_allowed(access::check_route(state, route, ctx, cluster).await)?;
                decisions.push((rule, is_allowed));
                is_allowed
            }
        };
        operations.extend(is_allowed.then(|| id.clone()));
    }

    operations.sort();
    Ok(Permissions { role: ctx.role, operations })
}

/// Fails as a request for the cluster's operation with this ID would fail before its handler.
pub(super) async fn require(state: &CoreState, ctx: &ClusterContext, operation_id: &str) -> ApiResult<()> {
    let route = routes::all().iter().find(|route| route.operation_id.as_deref() == Some(operation_id));
    let route =
        route.ok_or_else(|| ApiError::Internal(format!("no route has the ID {operation_id}").into()))?;

    let organization = ctx.to_organization();
    access::check_route(state, route, &organization, Some(ctx)).await?;
    check_suspension(route, is_suspended_for(state, &organization).await?)
}

/// Turns a refusal into false. A failure of the check itself stays an error.
pub(super) fn is_allowed(outcome: ApiResult<()>) -> ApiResult<bool> {
    match outcome {
        Ok(()) => Ok(true),
        Err(ApiError::Forbidden(_) | ApiError::NotFound(_) | ApiError::SourceNotAllowed(_)) => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// A suspension does not limit staff.
async fn is_suspended_for(state: &CoreState, ctx: &OrganizationContext) -> ApiResult<bool> {
    Ok(!ctx.caller.is_staff() && state.db.subscription(ctx.organization.id).await?.suspended)
}

fn check_suspension(route: &RouteSpec, is_suspended: bool) -> ApiResult<()> {
    // The proxy has no method of its own, and the cluster decides about its requests.
    let method = route.method.as_ref().unwrap_or(&Method::GET);
    match is_suspended && route.path.contains("{organization}") {
        true => subscriptions::admit_while_suspended(billing::request_kind(method, &route.path)),
        false => Ok(()),
    }
}
