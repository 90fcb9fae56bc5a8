//! Applies a cluster's settings and directives to its replica on this cell.
//!
//! A change of either wakes a hibernated cluster (`activity::wake`), so this module only deals with open ones.

use tenant_controllers::CustomNetwork;

use crate::ClusterAssignment;
use crate::hosted::{HostedCluster, revocations};

/// Configures the API server of every replica. It runs before an opened cluster serves its first request, and for
/// every later assignment, so each call in it must be quick and idempotent. During the call,
/// [`HostedCluster::assignment`] may still return the previous assignment.
pub(crate) fn apply(hosted: &HostedCluster, assignment: &ClusterAssignment) {
    let plane = hosted.plane();
    plane.set_access_entries(crate::access::to_cluster_entries(&assignment.directives.access_entries));
    plane.revoke(revocations(assignment));
    plane.registry().set_emulation_version(crate::cluster_upgrade::emulation_version(assignment));
    let max_backup_bytes = crate::billing::mib_to_bytes(assignment.directives.limits.backup_mib);
    hosted.audit.configure(&assignment.spec.settings.audit, max_backup_bytes);
    plane.set_audit_backend(hosted.audit.clone());
}

/// The values that the leader's control loops read when they start. The loops restart if one changes, which also
/// makes an idle cluster active.
#[derive(Debug, PartialEq)]
pub(crate) struct LeaderSettings {
    pub(crate) custom_network: CustomNetwork,
    idle_after_seconds: Option<u32>,
    storage_limit_mib: Option<u32>,
}

impl LeaderSettings {
    pub(crate) fn of(assignment: &ClusterAssignment) -> LeaderSettings {
        let spec = &assignment.spec;
        LeaderSettings {
            custom_network: CustomNetwork {
                pod_network: spec.custom_pod_network,
                service_proxy: spec.custom_service_proxy,
                dns: spec.custom_dns,
            },
            idle_after_seconds: spec.settings.idle_after_seconds,
            storage_limit_mib: assignment.directives.limits.storage_mib,
        }
    }
}
