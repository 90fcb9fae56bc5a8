//! The handler for a cluster's limits and usage. The manager stores none of it and asks the cells each time.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use fleet_model::usage::ClusterUsage;
use manager_core::problem::ApiError;
use manager_identity::cluster_access::{AccessScope, require_data_access};
use manager_lifecycle::{LifecycleState, cell_calls};

use super::ApiResult;
use super::access::ClusterContext;
use super::permissions::is_allowed;

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/usage", operation_id = "get_usage",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "The cluster's limits, usage and heaviest clients. A hibernated cluster is not woken.", body = ClusterUsage),
        (status = 503, description = "No replica responded.")))]
pub(super) async fn get(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<ClusterUsage>> {
    cell_calls::require_cells(&ctx.cluster)?;
    let mut replicas = cell_calls::usage(&state, &ctx.cluster).await?;
    let lacks_grant = ctx.caller.is_support()
        && !is_allowed(require_data_access(&state, &ctx.caller, &ctx.organization, &ctx.cluster).await)?;
    if lacks_grant || *ctx.scope() != AccessScope::WholeCluster {
        // The other clients' names would reveal the users and service accounts of other namespaces.
        let user = ctx.caller.name();
        for replica in replicas.iter_mut().flatten() {
            replica.clients.retain(|client| client.user == user);
        }
    }
    let usage = ClusterUsage::merge(&replicas).map(Json);
    usage.ok_or_else(|| ApiError::Unavailable("no replica of the cluster reported its usage".to_owned()))
}
