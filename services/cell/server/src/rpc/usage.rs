//! Describes a replica's limits and usage for its tenant. It neither wakes the cluster nor keeps it awake.

use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::usage::{ClientUsage, ClusterMemoryUsage, ClusterStorageUsage, ClusterUsage, MinuteUsage};
use tenant_apiserver::{ClientLoad, FIXED_LIMITS, MinuteLoad};

use crate::state::CellState;

/// Returns the usage of this cell's replica, or `None` if it is neither open nor hibernated.
pub(crate) fn describe(cell: &CellState, id: ClusterId) -> Option<ClusterUsage> {
    let state = cell.replicas.state(id);
    let (frontend, budget_bytes, storage) = match state.open() {
        Some(hosted) => {
            let used = hosted.group().space().usage();
            let quota = hosted.group().space().quota();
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
            let used_bytes = report.store_bytes;
            let used_keys = report.store_keys;
            let storage = ClusterStorageUsage { used_bytes, used_keys, ..ClusterStorageUsage::default() };
            (&hibernated.frontend, None, storage)
        }
    };

    let (window, clients) = state.open().map(|hosted| hosted.plane().client_load()).unwrap_or_default();
    let minutes = state.open().map(|hosted| hosted.plane().load_by_minute()).unwrap_or_default();
    Some(ClusterUsage {
        memory: ClusterMemoryUsage { used_bytes: frontend.share.memory().used_bytes(), budget_bytes },
        storage,
        cpu_seconds: frontend.share.cpu_time().as_secs_f64(),
        limits: FIXED_LIMITS.iter().map(|&(name, value)| (name.to_owned(), value)).collect(),
        window_seconds: window.as_secs(),
        clients: clients.into_iter().map(client_usage).collect(),
        missing_replicas: 0,
        series: minutes.into_iter().filter_map(minute_usage).collect(),
    })
}

fn minute_usage(load: MinuteLoad) -> Option<MinuteUsage> {
    Some(MinuteUsage {
        time: Timestamp::from_second(load.minute * 60).ok()?,
        requests: load.requests.into(),
        client_errors: load.client_errors.into(),
        server_errors: load.server_errors.into(),
        rejected_requests: load.rejected_requests.into(),
        latency_buckets: load.latency_buckets.map(u64::from),
        used_bytes: load.storage.bytes,
        used_keys: load.storage.keys,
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
