//! Applies revocations and access entries. They take effect in memory first, without the disk or the cluster lock.
//!
//! Not here: passing them to other cells (`maintenance::share_access`).

use base_ids::ClusterId;
use fleet_model::access::AccessPolicy;
use fleet_model::access_starts::AccessStart;

use crate::assignments::to_user_revocations;
use crate::cluster::hosted::HostedCluster;
use crate::cluster::settings::to_cluster_entries;
use crate::replicas::access::AccessRules;
use crate::state::CellState;

impl CellState {
    /// Applies `rules` unless the cell has newer ones. Changed rules from a manager are also passed to the other
    /// replicas.
    pub(crate) fn offer_access(&self, id: ClusterId, rules: AccessRules) {
        let is_changed =
            |known: AccessRules| known.revocations != rules.revocations || known.entries != rules.entries;
        let is_news =
            rules.shared_by.is_none() && self.replicas.access_from_manager(id).is_some_and(is_changed);
        if !self.replicas.offer_access(id, rules) {
            return;
        }

        if let Some(hosted) = self.cluster(id) {
            self.apply_access(&hosted);
        }
        if is_news {
            self.changed_access.lock().insert(id);
            self.access_changed.notify_one();
        }
    }

    /// Gives the cluster's API server the newest access rules.
    pub(crate) fn apply_access(&self, hosted: &HostedCluster) {
        // Otherwise a slow caller could replace newer rules with those that it has read.
        let _applying = self.changed_access.lock();
        let Some(rules) = self.replicas.effective_access(hosted.id()) else { return };
        hosted.plane().set_access_entries(to_cluster_entries(&rules.entries));
        hosted.plane().revoke(to_user_revocations(&rules.revocations));
    }
}

/// Returns the time since which a user with `starts` has had all of their present access to `namespace`. An admin of the
/// cluster has no such time, because they may read all of its history.
pub(crate) fn access_start_ms(starts: &[AccessStart], namespace: &str) -> Option<i64> {
    if starts.iter().any(|start| start.namespace.is_empty() && start.policy == AccessPolicy::Admin) {
        return None;
    }
    let covering = starts.iter().filter(|start| start.namespace.is_empty() || start.namespace == namespace);
    covering.map(|start| start.since_ms).max()
}
