//! Handlers that check, upgrade and roll back the Kubernetes version of a cluster.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use base_ids::{OperationId, Slug};
use fleet_model::backup::CreateFork;
use fleet_model::cluster_upgrade::{
    FinalizeClusterUpgrade, KubernetesVersion, RollBackCluster, UpgradeCluster, UpgradeReport,
};
use fleet_model::{Cluster, ClusterState, Operation, OperationKind};
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_db::ClusterRow;
use manager_lifecycle::{LifecycleState, cluster_upgrade, workflows};
use serde::Deserialize;

use super::ApiResult;
use super::access::{ClusterContext, OrganizationContext};
use super::body::{JsonBody, JsonBodyOrDefault};
use super::clusters::accepted;
use super::extract::NewId;

/// The part of the source's name that fits into the 40 characters of a rehearsal's name.
const MAX_SOURCE_NAME_CHARS: usize = 24;

/// Selects the version to check.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PreflightParams {
    /// Defaults to the next version. With an older one, a rollback is checked.
    #[param(pattern = "^v?1[.](35|36|37)([.]0)?$")]
    version: Option<String>,
    /// With false, the check is left out for a cluster that is hibernated or suspended. The default is true.
    wake: Option<bool>,
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/upgrade", operation_id = "check_cluster_upgrade",
    description = "Reports the APIs in use that the version removes or deprecates, and the nodes whose kubelet has another \
     version. Unless `wake` is false, it wakes a cluster that has hibernated by itself.",
    params(("organization" = String, Path), ("cluster" = String, Path), PreflightParams),
    responses((status = 200, body = UpgradeReport),
        (status = 409, description = "The cluster is hibernated, or is being created or deleted.")))]
pub(super) async fn preflight(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    uri: Uri,
) -> ApiResult<Json<UpgradeReport>> {
    let Query(params) =
        Query::<PreflightParams>::try_from_uri(&uri).map_err(|error| ApiError::Invalid(error.body_text()))?;
    let requested = params.version.as_deref().map(str::parse::<KubernetesVersion>);
    let requested = requested.transpose().map_err(ApiError::Invalid)?;
    let row = cluster_row(&state, &ctx).await?;
    Ok(Json(cluster_upgrade::report(&state, &row, requested, params.wake != Some(false)).await?))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/upgrade", operation_id = "upgrade_cluster",
    description = "Upgrades the cluster by one minor version, without interrupting it. The maintenance window does not apply.",
    request_body = Option<UpgradeCluster>, params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 202, body = Operation),
        (status = 409, description = "The version is not the next one, the pre-flight check failed, or another operation is running.")))]
pub(super) async fn upgrade(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    new_id: NewId,
    JsonBodyOrDefault(request): JsonBodyOrDefault<UpgradeCluster>,
) -> ApiResult<(StatusCode, HeaderMap, Json<Operation>)> {
    let id = OperationId::from_uuid(new_id.id);
    let organization = ctx.organization.id;
    let requested = parse_version(request.version.as_deref())?;
    if let Some(earlier_attempt) = state.db.operation(organization, id).await? {
        return Ok(accepted(earlier_attempt.operation));
    }
    let change = cluster_upgrade::plan_upgrade(&ctx.cluster, requested)?;
    let (cluster, kind) = if request.rehearse {
        (fork_for_rehearsal(state.clone(), ctx, new_id).await?, OperationKind::ClusterRehearse)
    } else {
        cluster_upgrade::check(&state, &ctx.cluster, change.to, request.force).await?;
        (ctx.cluster, OperationKind::ClusterUpgrade)
    };
    Ok(accepted(workflows::start(&state, organization, &cluster, id, kind, &change).await?))
}

/// Forks the cluster's latest state, with the permissions and quotas of any other fork.
async fn fork_for_rehearsal(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    new_id: NewId,
) -> ApiResult<Cluster> {
    let ClusterContext { caller, organization, role, cluster, .. } = ctx;
    if caller.only_cluster.is_some() {
        return Err(ApiError::Forbidden("a token that is limited to one cluster cannot create a fork"));
    }
    let prefix: String = cluster.name.as_str().chars().take(MAX_SOURCE_NAME_CHARS).collect();
    let name = format!("{prefix}-rehearsal-{:05x}", new_id.id.as_u128() & 0xf_ffff);
    let name: Slug = name.parse().map_err(|_| ApiError::Invalid(format!("{name} is not a valid name")))?;
    let request = CreateFork { replicas: Some(1), ..CreateFork::new(cluster.id.to_string(), name) };
    let ctx = OrganizationContext { caller, organization, role };
    let (_, _, Json(fork)) = super::forks::fork(state, ctx, new_id, JsonBody(request)).await?;
    if fork.cluster.state == ClusterState::Creating {
        return Err(ApiError::Conflict(format!(
            "the fork {} is still being created; upgrade it when it is ready, which completes the rehearsal",
            fork.cluster.name
        )));
    }
    Ok(fork.cluster)
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/rollback", operation_id = "roll_back_cluster",
    description = "Returns to the version before the last upgrade. The cluster keeps its objects.",
    request_body = Option<RollBackCluster>, params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 202, body = Operation),
        (status = 409, description = "There is no upgrade to roll back, the pre-flight check failed, or another operation is running.")))]
pub(super) async fn roll_back(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    new_id: NewId,
    JsonBodyOrDefault(request): JsonBodyOrDefault<RollBackCluster>,
) -> ApiResult<(StatusCode, HeaderMap, Json<Operation>)> {
    let id = OperationId::from_uuid(new_id.id);
    let organization = ctx.organization.id;
    let requested = parse_version(request.version.as_deref())?;
    if let Some(earlier_attempt) = state.db.operation(organization, id).await? {
        return Ok(accepted(earlier_attempt.operation));
    }
    let row = cluster_row(&state, &ctx).await?;
    let change = cluster_upgrade::plan_rollback(&row, requested)?;
    cluster_upgrade::check(&state, &row.cluster, change.to, request.force).await?;
    let kind = OperationKind::ClusterRollback;
    Ok(accepted(workflows::start(&state, organization, &row.cluster, id, kind, &change).await?))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/upgrade/finalize", operation_id = "finalize_cluster_upgrade",
    description = "Makes the last upgrade permanent, so that it can no longer be rolled back.",
    request_body = Option<FinalizeClusterUpgrade>,
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = Cluster),
        (status = 409, description = "There is no upgrade to finalize, or the cluster runs another version.")))]
pub(super) async fn finalize(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    JsonBodyOrDefault(request): JsonBodyOrDefault<FinalizeClusterUpgrade>,
) -> ApiResult<Json<Cluster>> {
    cluster_upgrade::finalize(&state, ctx.cluster.id, parse_version(request.version.as_deref())?).await?;
    super::clusters::to_response(&state, &ctx.caller, &ctx.organization, ctx.cluster).await
}

pub(super) fn parse_version(text: Option<&str>) -> ApiResult<Option<KubernetesVersion>> {
    text.map(str::parse::<KubernetesVersion>)
        .transpose()
        .map_err(|reason| ApiError::field("/version", reason))
}

async fn cluster_row(state: &CoreState, ctx: &ClusterContext) -> ApiResult<ClusterRow> {
    state.db.cluster_row(ctx.cluster.id).await?.ok_or(ApiError::NotFound("cluster"))
}
