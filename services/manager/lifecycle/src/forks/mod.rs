//! Plans a fork, and shows its steps as one operation.
//!
//! A fork is stored in one transaction: its cluster, its origin, the copies of its volumes and its node pools. The loops
//! for those rows complete it, so no step depends on the client or on one manager.
//!
//! Not here: those loops. `driver` fills the fork, `cloud::volume_copies` copies its volumes, and `reports` follows its
//! node pools.

mod pools;
mod progress;

use base_ids::OrgId;
use fleet_model::backup::{
    PreviewAction, RestoreChoices, RestorePreview, RestorePreviewQuery, RestoreTarget,
};
use fleet_model::plan::ClusterLimits;
use fleet_model::{Cluster, CreateNodePool, VolumeCopy};
use futures::future::BoxFuture;
use manager_core::problem::ApiError;

use self::pools::SourcePools;
pub(crate) use self::progress::update_operations;
use crate::cloud::volume_copies;
use crate::{LifecycleState, backup};

/// The parts of a fork's request that its plan depends on.
#[derive(Debug, Clone, Copy)]
pub struct ForkQuery {
    pub point: RestoreTarget,
    pub may_raise_quota: bool,
    pub choices: RestoreChoices,
    pub nodes: Option<u32>,
}

/// Returns the limits that the organization's plan gives a new fork.
pub async fn limits(state: &LifecycleState, organization: OrgId) -> Result<ClusterLimits, ApiError> {
    let subscription = state.db.subscription(organization).await?;
    Ok(state.db.plan_limits(&subscription).await?.for_cluster(0))
}

/// Asks the source's cell for the plan of a fork. Returns its preview, in which each volume has a `target_zone`, and the
/// requests that create its node pools.
///
/// # Errors
/// As [`backup::preview`], `Conflict` if the cell is too old to copy a pod's volumes from one moment, and `Unavailable`
/// if it plans pools that the source does not justify.
pub fn plan<'a>(
    state: &'a LifecycleState,
    organization: OrgId,
    source: &'a Cluster,
    query: ForkQuery,
) -> BoxFuture<'a, Result<(RestorePreview, Vec<CreateNodePool>), ApiError>> {
    Box::pin(async move {
        let ForkQuery { point, may_raise_quota, choices, nodes } = query;
        let source_pools = match nodes.is_some() || choices.with_volumes {
            true => SourcePools::load(state, organization, source, nodes).await?,
            false => SourcePools::default(),
        };

        let storage_mib = limits(state, organization).await?.storage_mib;
        let action =
            PreviewAction::Fork { point, may_raise_quota, machines: source_pools.to_query(), storage_mib };
        let mut preview = backup::preview(state, source, &RestorePreviewQuery { action, choices }).await?;
        if !choices.allow_inconsistent_volumes {
            volume_copies::require_one_moment(&preview.volumes)?;
        }
        source_pools.complete(&mut preview);

        let requests = source_pools.to_requests(&preview.pools)?;
        Ok((preview, requests))
    })
}

/// Returns the request for one pool that can attach `copy`, for a fork that release 0.2.0 has stored without it.
pub fn missing_pool<'a>(
    state: &'a LifecycleState,
    organization: OrgId,
    source: &'a Cluster,
    copy: Option<&'a VolumeCopy>,
    nodes: u32,
) -> BoxFuture<'a, Result<Option<CreateNodePool>, ApiError>> {
    Box::pin(async move {
        let source_pools = SourcePools::load(state, organization, source, Some(nodes)).await?;
        let pool = source_pools.single_pool(copy.map(|copy| (copy.provider.as_str(), copy.zone.as_str())));
        Ok(source_pools.to_requests(pool.as_slice())?.pop())
    })
}
