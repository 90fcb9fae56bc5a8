//! Types for a cluster's limits, its usage, and the clients that cause its load.
//!
//! A cell describes its replica with the same type that the REST API returns. The manager combines the replicas with
//! [`ClusterUsage::merge`]. A field that is added later needs a default, because cells may be older than the manager.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A cluster's limits and usage.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterUsage {
    /// The memory of the replica that uses most. Each replica has the whole budget.
    pub memory: ClusterMemoryUsage,
    pub storage: ClusterStorageUsage,
    /// The time for which all replicas were busy. It includes the time in which their work waited for a CPU, so it
    /// exceeds the processor time on an overloaded host. A replica starts at zero when its cell restarts or when it moves.
    pub cpu_seconds: f64,
    /// Limits that are the same for every cluster, by name. The name ends with the unit, unless it is a count.
    pub limits: BTreeMap<String, u64>,
    /// The recent span of time that `clients` covers, at most ten minutes.
    pub window_seconds: u64,
    /// The 50 clients whose requests took most time, in descending order. Built-in controllers are not listed.
    pub clients: Vec<ClientUsage>,
    /// Number of replicas that did not respond. Their load is missing from the other fields.
    pub missing_replicas: u32,
    /// The last three hours by minute, oldest first. Minutes without requests are absent. A replica forgets its part
    /// when it hibernates or moves, or when its cell restarts.
    #[serde(default)]
    pub series: Vec<MinuteUsage>,
}

/// The requests of one minute, and the stored objects at that time. Built-in controllers are not counted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MinuteUsage {
    /// The start of the minute.
    #[schema(value_type = String, format = "date-time")]
    pub time: Timestamp,
    pub requests: u64,
    /// Responses with a 4xx status other than 429.
    pub client_errors: u64,
    /// Responses with a 5xx status other than 507.
    pub server_errors: u64,
    /// Responses with the status 429 or 507.
    pub rejected_requests: u64,
    /// Eight counts, not cumulative: the responses that began within 1, 5, 25, 100, 250, 1000 and 5000 ms, and later.
    /// Watches and other long-running requests are left out.
    #[schema(value_type = Vec<u64>)]
    pub latency_buckets: [u64; 8],
    pub used_bytes: u64,
    pub used_keys: u64,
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
    /// A replica keeps as many.
    const MAX_MINUTES: usize = 180;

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

        let mut minutes: BTreeMap<Timestamp, MinuteUsage> = BTreeMap::new();
        for minute in reported().flat_map(|replica| &replica.series) {
            minutes
                .entry(minute.time)
                .and_modify(|total| total.include(minute))
                .or_insert_with(|| minute.clone());
        }
        let excess = minutes.len().saturating_sub(ClusterUsage::MAX_MINUTES);

        Some(ClusterUsage {
            memory: busiest.memory,
            storage: busiest.storage,
            cpu_seconds: reported().map(|replica| replica.cpu_seconds).sum(),
            limits: busiest.limits.clone(),
            window_seconds: reported().map(|replica| replica.window_seconds).max()?,
            clients,
            missing_replicas: (replicas.len() - reported().count()) as u32,
            series: minutes.into_values().skip(excess).collect(),
        })
    }
}

impl MinuteUsage {
    fn include(&mut self, other: &MinuteUsage) {
        self.requests = self.requests.saturating_add(other.requests);
        self.client_errors = self.client_errors.saturating_add(other.client_errors);
        self.server_errors = self.server_errors.saturating_add(other.server_errors);
        self.rejected_requests = self.rejected_requests.saturating_add(other.rejected_requests);
        for (total, count) in self.latency_buckets.iter_mut().zip(other.latency_buckets) {
            *total = total.saturating_add(count);
        }
        // Every replica stores all objects.
        self.used_bytes = self.used_bytes.max(other.used_bytes);
        self.used_keys = self.used_keys.max(other.used_keys);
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

    #[test]
    fn merge_adds_the_counts_of_a_minute_and_keeps_the_newest_minutes() {
        let minute = |number: i64, count: u64, used: u64| MinuteUsage {
            time: Timestamp::from_second(60 * number).unwrap(),
            requests: count,
            client_errors: count,
            server_errors: count,
            rejected_requests: count,
            latency_buckets: [count; 8],
            used_bytes: used,
            used_keys: used,
        };
        let with_series = |series| Some(ClusterUsage { series, ..ClusterUsage::default() });
        let merged = ClusterUsage::merge(&[
            with_series(vec![minute(199, 2, 7)]),
            with_series((0..200).map(|number| minute(number, 1, 5)).collect()),
        ]);
        let series = merged.unwrap().series;
        assert_eq!((series.len(), &series[0], &series[179]), (180, &minute(20, 1, 5), &minute(199, 3, 7)));
    }
}
