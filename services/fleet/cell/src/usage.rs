//! Describes a replica's limits and usage for its tenant. It neither wakes the cluster nor keeps it awake.

use base_ids::ClusterId;
use fleet_model::usage::{ClientUsage, ClusterMemoryUsage, ClusterStorageUsage, ClusterUsage};
use tenant_apiserver::{ClientLoad, FIXED_LIMITS};

use crate::CellState;

/// Returns the usage of this cell's replica, or `None` if it is neither open nor hibernated.
pub(crate) fn describe(cell: &CellState, id: ClusterId) -> Option<ClusterUsage> {
    let state = cell.replicas.state(id);
    let (frontend, budget_bytes, storage) = match state.open() {
        Some(hosted) => {
            let (used, quota) = (hosted.group().space().usage(), hosted.group().space().quota());
            let storage = ClusterStorageUsage {
                used_bytes: used.bytes,
                quota_bytes: Some(quota.bytes),
                used_keys: used.keys,
                quota_keys: Some(quota.keys),
            };
            (&hosted.frontend, Some(cell.memory_budget_bytes(hosted)), storage)
        }
        // The quotas and the budget are in the store, which is closed.
        None => {
            let hibernated = state.hibernated()?;
            let report = hibernated.report(&cell.replicas.assignment(id)?);
            let (used_bytes, used_keys) = (report.store_bytes, report.store_keys);
            let storage = ClusterStorageUsage { used_bytes, used_keys, ..ClusterStorageUsage::default() };
            (&hibernated.frontend, None, storage)
        }
    };
    let (window, clients) = state.open().map(|hosted| hosted.plane().client_load()).unwrap_or_default();
    Some(ClusterUsage {
        memory: ClusterMemoryUsage { used_bytes: frontend.share.memory().used_bytes(), budget_bytes },
        storage,
        cpu_seconds: frontend.share.cpu_time().as_secs_f64(),
        limits: FIXED_LIMITS.iter().map(|&(name, value)| (name.to_owned(), value)).collect(),
        window_seconds: window.as_secs(),
        clients: clients.into_iter().map(client_usage).collect(),
        missing_replicas: 0,
    })
}

fn client_usage(ClientLoad { user, user_agent, counts, open_watches }: ClientLoad) -> ClientUsage {
    ClientUsage {
        user,
        user_agent,
        requests: counts.requests,
        rejected_requests: counts.rejected_requests,
        duration_ms: counts.duration_us.div_ceil(1000),
        response_bytes: counts.response_bytes,
        open_watches,
    }
}
