//! The settings of a cluster that its admins can change while it serves.
//!
//! `docs/contributing/add-a-cluster-field.md` lists the steps for adding one.
//!
//! Not here: settings that are fixed at creation (`spec`), and values that the manager decides (`directives`).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::FieldProblem;

/// A shorter time would make the controllers list all objects again after almost every write.
const MIN_IDLE_AFTER_SECONDS: u32 = 60;

/// The settings that can be changed while a cluster serves. Forks inherit them. Every viewer of the cluster can read
/// them, so they contain no secrets.
// The defaults must describe how existing clusters behave. See `merge_patch` for the rule about serde attributes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ControlPlaneSettings {
    /// Seconds without writes after which the cluster becomes idle, at least 60. With 0, it never becomes idle or
    /// hibernates by itself. The default is set by the operator.
    #[serde(deserialize_with = "crate::whole_number")]
    pub idle_after_seconds: Option<u32>,
    /// The auditing of requests to the Kubernetes API.
    pub audit: crate::audit_policy::AuditSettings,
    /// If set, the cluster is upgraded automatically to the channel's Kubernetes version.
    pub release_channel: Option<crate::cluster_upgrade::ReleaseChannel>,
    /// The times at which automatic upgrades may happen.
    pub maintenance_window: crate::cluster_upgrade::MaintenanceWindow,
}

impl ControlPlaneSettings {
    /// Validates the constraints that need no I/O. Returns one problem per invalid field.
    pub fn validate(&self) -> Vec<FieldProblem> {
        let mut problems = Vec::new();
        problems.extend(self.audit.validate());
        problems.extend(self.maintenance_window.validate());
        if self.idle_after_seconds.is_some_and(|seconds| (1..MIN_IDLE_AFTER_SECONDS).contains(&seconds)) {
            let detail = format!("must be 0, or at least {MIN_IDLE_AFTER_SECONDS}");
            problems.push(FieldProblem::new("/idle_after_seconds", detail));
        }
        problems
    }
}
