//! The parts of an assignment that take access away, which must take effect even if they cannot be stored.
//!
//! Not here: applying them (`lifecycle::access`), and passing them to other cells (`maintenance::share_access`).

use base_ids::{CellId, ClusterId};
use bytes::Bytes;
use fleet_model::access::AccessEntries;
use fleet_rpc::{ClusterAccess, Revocation};

use crate::assignments::{ClusterAssignment, CredentialRevocation};

/// Maximum size of the rules that another cell can leave in memory for one cluster: about 10,000 revocations.
const MAX_SHARED_BYTES: usize = 512 << 10;

/// A cluster's revocations and access entries, as of one generation of its assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AccessRules {
    /// The cell that passed the rules on, or `None` if they come from a manager.
    pub(crate) shared_by: Option<CellId>,
    pub(crate) generation: i64,
    pub(crate) revocations: Vec<CredentialRevocation>,
    pub(crate) entries: AccessEntries,
}

impl AccessRules {
    pub(crate) fn of(assignment: &ClusterAssignment) -> AccessRules {
        AccessRules {
            shared_by: None,
            generation: assignment.generation,
            revocations: assignment.revocations.clone(),
            entries: assignment.directives.access_entries.clone(),
        }
    }

    /// Returns true if these rules are newer than `stored`, and their source may speak for the cluster.
    pub(crate) fn supersede(&self, stored: &ClusterAssignment) -> bool {
        let has_replica = |cell| stored.replicas.iter().any(|replica| replica.cell == cell);
        self.generation > stored.generation && self.shared_by.is_none_or(has_replica)
    }

    /// Takes away what `newer` takes away, and grants nothing.
    pub(crate) fn restrict(&mut self, newer: &AccessRules) {
        self.revocations.extend_from_slice(&newer.revocations);
        self.entries.0.retain(|entry| newer.entries.0.contains(entry));
    }

    pub(crate) fn to_message(&self, cluster: ClusterId) -> ClusterAccess {
        let revocation = |revoked: &CredentialRevocation| Revocation {
            user: revoked.user.clone(),
            before_unix_ms: revoked.before_ms,
        };
        ClusterAccess {
            cluster_id: Bytes::copy_from_slice(cluster.as_uuid().as_bytes()),
            generation: self.generation,
            revocations: self.revocations.iter().map(revocation).collect(),
            access_entries_json: serde_json::json!(self.entries).to_string(),
        }
    }

    /// Returns `None` if the message is too large, or its access entries are invalid.
    pub(crate) fn from_message(message: ClusterAccess, from: CellId) -> Option<AccessRules> {
        if approximate_bytes(&message) > MAX_SHARED_BYTES {
            return None;
        }
        Some(AccessRules {
            shared_by: Some(from),
            generation: message.generation,
            entries: serde_json::from_str(&message.access_entries_json).ok()?,
            revocations: message.revocations.into_iter().map(CredentialRevocation::from).collect(),
        })
    }
}

pub(crate) fn approximate_bytes(message: &ClusterAccess) -> usize {
    /// The ID or the time, with the field headers.
    const FIXED_BYTES: usize = 32;
    let revocations = message.revocations.iter().map(|revocation| FIXED_BYTES + revocation.user.len());
    FIXED_BYTES + message.access_entries_json.len() + revocations.sum::<usize>()
}
