//! Handlers that list incidents.

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use base_ids::Slug;
use fleet_model::Page;
use fleet_model::incident::{Incident, IncidentFilter};
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_db::IncidentScope;

use super::ApiResult;
use super::access::ClusterContext;
use super::extract::{PageQuery, page};

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/incidents", operation_id = "list_cluster_incidents",
    description = "Lists the cluster's incidents of the last 90 days, newest first.",
    params(("organization" = String, Path), ("cluster" = String, Path), PageQuery),
    responses((status = 200, body = Page<Incident>)))]
pub(super) async fn of_cluster(
    state: State<Arc<CoreState>>,
    ctx: ClusterContext,
    query: PageQuery,
) -> ApiResult<Json<Page<Incident>>> {
    let mut page = list(&state, IncidentScope::Cluster(ctx.cluster.id), None, &query).await?;
    page.items.iter_mut().for_each(|incident| incident.cells.clear());
    Ok(page)
}

#[utoipa::path(get, path = "/api/v1/fleet/incidents", operation_id = "list_fleet_incidents",
    description = "Lists the fleet's incidents of the last 90 days, newest first.",
    params(IncidentFilter, PageQuery),
    responses((status = 200, body = Page<Incident>)))]
pub(super) async fn of_fleet(
    state: State<Arc<CoreState>>,
    filter: Result<Query<IncidentFilter>, QueryRejection>,
    query: PageQuery,
) -> ApiResult<Json<Page<Incident>>> {
    let Query(filter) = filter.map_err(|error| ApiError::Invalid(error.body_text()))?;
    let nothing = || Ok(Json(Page { items: Vec::new(), next: None }));

    let mut scope = filter.cluster.map_or(IncidentScope::Fleet, IncidentScope::Cluster);
    if let Some(name) = &filter.organization {
        let Some(organization) = state.db.organization(name).await? else { return nothing() };
        match filter.cluster {
            None => scope = IncidentScope::Organization(organization.id),
            Some(id)
                if state
                    .db
                    .cluster_row(id)
                    .await?
                    .is_some_and(|row| row.organization_id == organization.id) => {}
            Some(_) => return nothing(),
        }
    }
    list(&state, scope, filter.cell.as_ref(), &query).await
}

async fn list(
    state: &CoreState,
    scope: IncidentScope,
    cell: Option<&Slug>,
    query: &PageQuery,
) -> ApiResult<Json<Page<Incident>>> {
    let limit = query.limit()?;
    let incidents = state.db.incidents(scope, cell, query.after(), limit + 1).await?;
    Ok(page(incidents, limit, |incident| incident.id.clone()))
}
