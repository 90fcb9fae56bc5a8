//! The data sources. Most are rows of [`TABLE`].

mod cloud_account_setup;
mod cluster;
mod cluster_usage;
mod fleet_members;
pub mod rest;
mod versions;

use self::rest::RestDataSource;
use crate::resource::DataSource;

/// The type name, the REST operation and the description of each [`RestDataSource`].
#[rustfmt::skip]
pub const TABLE: &[(&str, &str, &str)] = &[
    ("roadstead_identity", "get_session", "The identity that the provider authenticates as, and its roles."),
    ("roadstead_organizations", "list_organizations", "The organizations that the caller can see."),
    ("roadstead_members", "list_members", "An organization's members."),
    ("roadstead_service_accounts", "list_service_accounts", "An organization's service accounts."),
    ("roadstead_api_tokens", "list_tokens", "The API tokens that the caller can see, without their secrets."),
    ("roadstead_webhooks", "list_webhooks", "An organization's webhooks and their deliveries."),
    ("roadstead_operations", "list_operations", "An organization's operations."),
    ("roadstead_operator_grants", "list_operator_grants", "The grants with which operators enter an organization's clusters."),
    ("roadstead_audit_events", "list_audit_events", "An organization's management audit log."),
    ("roadstead_quotas", "list_quotas", "An organization's limits and its use of them."),
    ("roadstead_subscription", "get_subscription", "An organization's plan and suspension."),
    ("roadstead_price_list", "get_prices", "The prices of all plans that have none of their own."),
    ("roadstead_organization_prices", "get_organization_prices", "The prices that apply to an organization, and their next change."),
    ("roadstead_cost_estimate", "estimate_cost", "The monthly cost of a cluster, before it is created."),
    ("roadstead_statement", "get_statement", "An organization's usage and cost in one month."),
    ("roadstead_defaults", "get_defaults", "The values of unset settings, and the cloud providers and zones that an organization may use."),
    ("roadstead_machine_types", "list_machine_types", "The machine types of all cloud providers."),
    ("roadstead_addon_catalog", "list_addon_catalog", "The add-ons that clusters can install."),
    ("roadstead_node_binary", "get_node_binary", "The binary that new nodes download."),
    ("roadstead_clusters", "list_clusters", "An organization's clusters."),
    ("roadstead_deleted_clusters", "list_deleted_clusters", "The deleted clusters that can still be recovered."),
    ("roadstead_receipts", "list_receipts", "The signed receipts of purged clusters."),
    ("roadstead_retained_volumes", "list_retained_volumes", "The volumes and snapshots that purged clusters have left in the operator's accounts."),
    ("roadstead_cluster_volumes", "list_cluster_volumes", "A cluster's cloud volumes and snapshots. It wakes a hibernated cluster."),
    ("roadstead_cluster_status", "get_cluster_status", "A cluster's conditions, zones and node counts."),
    ("roadstead_cluster_incidents", "list_cluster_incidents", "A cluster's incidents of the last 90 days."),
    ("roadstead_cluster_availability", "get_availability", "A cluster's availability in one month."),
    ("roadstead_cluster_storage", "get_storage", "A cluster's storage quotas and their alarms. It wakes a hibernated cluster."),
    ("roadstead_cluster_keys", "get_cluster_keys", "A cluster's token issuer, and the rotation of its keys."),
    ("roadstead_cluster_upgrade_check", "check_cluster_upgrade", "The findings that would block an upgrade. It wakes a hibernated cluster."),
    ("roadstead_cluster_audit_events", "list_cluster_audit_events", "A cluster's Kubernetes audit log. Each item is JSON text."),
    ("roadstead_audit_sink_status", "get_audit_sink_status", "The delivery of a cluster's audit log."),
    ("roadstead_control_plane_logs", "list_control_plane_logs", "The recent warnings of a cluster's control plane."),
    ("roadstead_access_entries", "list_access_entries", "A cluster's access entries."),
    ("roadstead_addons", "list_addons", "A cluster's add-ons and their health."),
    ("roadstead_links", "list_links", "A cluster's links."),
    ("roadstead_link_status", "get_link_status", "Whether a link can serve, and why not. It wakes a hibernated cluster."),
    ("roadstead_join_tokens", "list_join_tokens", "A cluster's join tokens, without their secrets."),
    ("roadstead_node_pools", "list_node_pools", "A cluster's node pools."),
    ("roadstead_node_pool", "get_node_pool", "One node pool with its machines, by its name or ID."),
    ("roadstead_restore_points", "list_restore_points", "The spans of time to which a cluster can be restored."),
    ("roadstead_restore_point", "get_restore_point", "The revision and the time of one restore point."),
    ("roadstead_cluster_placement", "get_placement", "The cells of a cluster's replicas. It requires the operator role."),
    ("roadstead_cluster_agent_update", "get_agent_update", "The progress of the agent update on a cluster's nodes."),
    ("roadstead_cloud_accounts", "list_cloud_accounts", "An organization's own accounts at cloud providers."),
    ("roadstead_cloud_provider_access_rules", "list_cloud_provider_access", "The organizations that each cloud provider admits. It requires the operator role."),
    ("roadstead_cloud_orphans", "list_cloud_orphans", "The cloud resources that belong to no cluster. It requires the operator role."),
    ("roadstead_cells", "list_cells", "The fleet's cells. It requires the operator role."),
    ("roadstead_shards", "list_shards", "The fleet's shards. It requires the operator role."),
    ("roadstead_organization_shard", "get_organization_shard", "An organization's shard, and its move there. It requires the operator role."),
    ("roadstead_cell_stop_check", "check_cell_stop", "The effect of stopping one cell. It requires the operator role."),
    ("roadstead_fleet_status", "get_fleet_status", "The health of the fleet. It requires the operator role."),
    ("roadstead_fleet_incidents", "list_fleet_incidents", "The fleet's incidents of the last 90 days. It requires the operator role."),
    ("roadstead_fleet_ca", "get_fleet_ca", "The fleet's CA and its rotation. It requires the operator role."),
    ("roadstead_fleet_format", "get_fleet_format", "The fleet's data format and the versions of its members. It requires the operator role."),
    ("roadstead_fleet_audit_events", "list_fleet_audit_events", "The fleet's management audit log. It requires the operator role."),
    ("roadstead_recovery_status", "get_recovery_status", "The manager's backups and a recovery in progress. It requires the operator role."),
    ("roadstead_operators", "list_operators", "The fleet's operators. It requires the operator role."),
    ("roadstead_plans", "list_plans", "The plans that organizations can have. It requires the operator role."),
    ("roadstead_addon_catalog_entries", "list_addon_catalog_entries", "The operator's own add-ons. It requires the operator role."),
    ("roadstead_enrollment_tokens", "list_enrollment_tokens", "The enrollment tokens, without their secrets. It requires the operator role."),
];

pub fn all() -> Vec<Box<dyn DataSource>> {
    let mut all = with_own_code();
    for &(type_name, operation, description) in TABLE {
        all.push(Box::new(RestDataSource { type_name, operation, description }));
    }
    all
}

fn with_own_code() -> Vec<Box<dyn DataSource>> {
    vec![
        Box::new(cluster::ClusterDataSource),
        Box::new(cluster_usage::ClusterUsageDataSource),
        Box::new(versions::VersionsDataSource),
        Box::new(fleet_members::FleetMembersDataSource),
        Box::new(cloud_account_setup::CloudAccountSetupDataSource),
    ]
}
