//! Types for a cluster's limits, its usage, and the clients that cause its load.
//!
//! A cell describes its replica with the same type that the REST API returns. The manager combines the replicas with
//! [`ClusterUsage::merge`]. A field that is added later needs a default, because cells may be older than the manager.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A cluster's limits and usage.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterUsage {
    /// The memory of the replica that uses most. Each replica has the whole budget.
    pub memory: ClusterMemoryUsage,
    pub storage: ClusterStorageUsage,
    /// Processor time of all replicas. A replica starts at zero when its cell restarts or when it moves.
    pub cpu_seconds: f64,
    /// Limits that are the same for every cluster, by name. The name ends with the unit, unless it is a count.
    pub limits: BTreeMap<String, u64>,
    /// The recent span of time that `clients` covers, at most ten minutes.
    pub window_seconds: u64,
    /// The 50 clients whose requests took most time, in descending order. Built-in controllers are not listed.
    pub clients: Vec<ClientUsage>,
    /// Number of replicas that did not respond. Their load is missing from the other fields.
    pub missing_replicas: u32,
}

/// The memory of one replica: its objects, caches, controllers and running requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterMemoryUsage {
    pub used_bytes: u64,
    /// Above this, requests receive 429 or 507. Null while the cluster is hibernated.
    pub budget_bytes: Option<u64>,
}

/// A cluster's stored objects. The quotas are null while the cluster is hibernated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStorageUsage {
    pub used_bytes: u64,
    pub quota_bytes: Option<u64>,
    /// Number of keys: one for each object, plus a few internal ones.
    pub used_keys: u64,
    pub quota_keys: Option<u64>,
}

/// The recent load from one user with one user agent. Clients choose both strings, so treat them as untrusted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientUsage {
    /// The user or service account, after impersonation. `(unauthenticated)` stands for invalid credentials, and
    /// `(other)` for many light clients.
    pub user: String,
    /// The `User-Agent` header. `(other)` stands for a user's agents beyond the first eight.
    pub user_agent: String,
    pub requests: u64,
    /// Requests that received 429 or 507.
    pub rejected_requests: u64,
    /// Total time until the responses began, without the time in flow control queues.
    pub duration_ms: u64,
    pub response_bytes: u64,
    /// Watches that are open now.
    pub open_watches: u64,
}

impl ClusterUsage {
    /// More rows than this would not help to find a heavy client.
    const MAX_CLIENTS: usize = 50;

    /// Combines the replicas of a cluster. `None` stands for a replica that did not respond. Returns `None` if none
    /// did.
    pub fn merge(replicas: &[Option<ClusterUsage>]) -> Option<ClusterUsage> {
        let reported = || replicas.iter().flatten();
        // A replica that is open knows more than one that is hibernated.
        let busiest =
            reported().max_by_key(|one| (one.memory.budget_bytes.is_some(), one.memory.used_bytes))?;
        let mut totals: BTreeMap<(&str, &str), ClientUsage> = BTreeMap::new();
        for client in reported().flat_map(|replica| &replica.clients) {
            totals
                .entry((client.user.as_str(), client.user_agent.as_str()))
                .and_modify(|total| total.include(client))
                .or_insert_with(|| client.clone());
        }
        let mut clients: Vec<ClientUsage> = totals.into_values().collect();
        clients.sort_by_key(|client| Reverse((client.duration_ms, client.requests, client.open_watches)));
        clients.truncate(ClusterUsage::MAX_CLIENTS);
        Some(ClusterUsage {
            memory: busiest.memory,
            storage: busiest.storage,
            cpu_seconds: reported().map(|replica| replica.cpu_seconds).sum(),
            limits: busiest.limits.clone(),
            window_seconds: reported().map(|replica| replica.window_seconds).max()?,
            clients,
            missing_replicas: (replicas.len() - reported().count()) as u32,
        })
    }
}

impl ClientUsage {
    fn include(&mut self, other: &ClientUsage) {
        self.requests = self.requests.saturating_add(other.requests);
        self.rejected_requests = self.rejected_requests.saturating_add(other.rejected_requests);
        self.duration_ms = self.duration_ms.saturating_add(other.duration_ms);
        self.response_bytes = self.response_bytes.saturating_add(other.response_bytes);
        self.open_watches = self.open_watches.saturating_add(other.open_watches);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(user: &str, load: u64) -> ClientUsage {
        ClientUsage {
            user: user.to_owned(),
            user_agent: "agent".to_owned(),
            requests: load,
            rejected_requests: load,
            duration_ms: load,
            response_bytes: load,
            open_watches: load,
        }
    }

    fn replica(used_bytes: u64, budget_bytes: Option<u64>, clients: Vec<ClientUsage>) -> ClusterUsage {
        let memory = ClusterMemoryUsage { used_bytes, budget_bytes };
        ClusterUsage { memory, cpu_seconds: 1.5, clients, ..ClusterUsage::default() }
    }

    #[test]
    fn merge_sums_clients_and_keeps_the_busiest_open_replica() {
        let light_clients = (0..100).map(|number| client(&number.to_string(), 1));
        let merged = ClusterUsage::merge(&[
            Some(replica(20, Some(100), vec![client("a", 4), client("b", 3)])),
            Some(replica(10, Some(100), light_clients.chain([client("b", 3)]).collect())),
            Some(replica(30, None, Vec::new())),
            None,
        ]);
        let merged = merged.unwrap();
        assert_eq!((merged.memory.used_bytes, merged.cpu_seconds, merged.missing_replicas), (20, 4.5, 1));
        assert_eq!(merged.clients[..2], [client("b", 6), client("a", 4)]);
        assert_eq!(merged.clients.len(), ClusterUsage::MAX_CLIENTS);
        assert_eq!(ClusterUsage::merge(&[None]), None);
    }
}
