//! The section `kubernetes` of `manager.yaml`, for a manager that runs in a pod.

use std::collections::BTreeMap;

use base_ids::Slug;
use fleet_model::fleet::FleetRole;
use fleet_model::shard::ShardName;
use serde::{Deserialize, Serialize};

/// The rules by which pods in the manager's namespace enroll.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct KubernetesSection {
    /// The ConfigMap in which the manager publishes the fleet CA.
    pub ca_config_map: String,
    /// The label of a Node that has its zone. If `None`, all pods are in the zone `default`.
    pub zone_label: Option<String>,
    pub service_accounts: BTreeMap<String, ServiceAccountRule>,
}

/// The members that the pods of one service account become.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceAccountRule {
    pub role: FleetRole,
    #[serde(default)]
    pub shard: ShardName,
    /// If `None`, a member has the name of its pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Slug>,
}
