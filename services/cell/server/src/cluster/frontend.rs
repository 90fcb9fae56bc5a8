//! The state of a cluster's client connections, which survives hibernation.

use std::sync::Arc;

use base_fair_cpu::TenantShare;
use base_net::eviction::EvictingPool;
use tokio_util::sync::CancellationToken;

use crate::cluster::client_policy::ClientPolicy;
use crate::cluster::rejected_joins::RejectedJoins;

/// State shared by a cluster's connections in every activity state.
#[derive(Clone)]
pub(crate) struct ClusterFrontend {
    pub(crate) share: TenantShare,
    /// Closes the connections when the cluster leaves this cell or the cell stops.
    pub(crate) stop: CancellationToken,
    /// The connections whose client has not authenticated.
    pub(crate) unauthenticated: EvictingPool,
    pub(crate) policy: Arc<ClientPolicy>,
    pub(crate) rejected_joins: Arc<RejectedJoins>,
}

impl ClusterFrontend {
    /// Runs `work` under the cluster's share, so that a fault in it is blamed on the cluster and on `activity`.
    pub(crate) fn run<F: Future>(&self, activity: &str, work: F) -> impl Future<Output = F::Output> + use<F> {
        self.share.schedule(base_fair_cpu::describe(activity.into(), work))
    }
}
