//! Converts the manager's access entries to those that a cluster's authorizer enforces.

use fleet_model::access::{AccessEntries, AccessEntry};
use tenant_auth::ClusterAccessEntry;

pub(crate) fn to_cluster_entries(entries: &AccessEntries) -> Vec<ClusterAccessEntry> {
    let convert = |entry: &AccessEntry| ClusterAccessEntry {
        subject: entry.group().map_or_else(|| entry.principal.clone(), str::to_owned),
        is_group: entry.group().is_some(),
        role: entry.policy.as_str(),
        namespaces: entry.namespaces.clone(),
    };
    entries.0.iter().map(convert).collect()
}
