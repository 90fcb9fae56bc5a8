//! Operations, which are long-running changes with progress, and the events that keep console pages up to
//! date.

use base_ids::{OperationId, Slug};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Cluster, MachineAction, NodePool};

/// The type of change that an operation makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub enum OperationKind {
    #[serde(rename = "cluster.create")]
    ClusterCreate,
    #[serde(rename = "cluster.delete")]
    ClusterDelete,
    #[serde(rename = "cluster.resize")]
    ClusterResize,
    #[serde(rename = "cluster.move")]
    ClusterMove,
    /// Records that the cluster was quarantined. It ends at once, and a move follows.
    #[serde(rename = "cluster.quarantine")]
    ClusterQuarantine,
    /// Replaces the cluster's CA or its service account key.
    #[serde(rename = "cluster.rotate")]
    ClusterRotate,
    #[serde(rename = "cluster.upgrade")]
    ClusterUpgrade,
    /// Tries an upgrade on a fork.
    #[serde(rename = "cluster.rehearse")]
    ClusterRehearse,
    /// Returns to the version before an upgrade.
    #[serde(rename = "cluster.rollback")]
    ClusterRollback,
    #[serde(rename = "cluster.restore")]
    ClusterRestore,
    /// Ends when a fork has its objects and volumes, and its machines have joined.
    #[serde(rename = "cluster.fork")]
    ClusterFork,
    /// Gives a fork its copies of the source's volumes.
    #[serde(rename = "volumes.copy")]
    VolumesCopy,
    #[serde(rename = "nodepool.create")]
    NodePoolCreate,
    #[serde(rename = "nodepool.resize")]
    NodePoolResize,
    #[serde(rename = "nodepool.delete")]
    NodePoolDelete,
    /// Replaces a pool's machines after a change of its settings, or brings it within new limits.
    #[serde(rename = "nodepool.update")]
    NodePoolUpdate,
    #[serde(rename = "machine.remove")]
    MachineRemove,
    #[serde(rename = "machine.replace")]
    MachineReplace,
    #[serde(rename = "machine.reboot")]
    MachineReboot,
    /// A value from a newer version. A manager sends it only if a newer manager has stored such a value.
    #[serde(other, rename = "unknown")]
    Unknown,
}

impl OperationKind {
    const ALL: &[OperationKind] = &[
        OperationKind::ClusterCreate,
        OperationKind::ClusterDelete,
        OperationKind::ClusterResize,
        OperationKind::ClusterMove,
        OperationKind::ClusterQuarantine,
        OperationKind::ClusterRotate,
        OperationKind::ClusterUpgrade,
        OperationKind::ClusterRehearse,
        OperationKind::ClusterRollback,
        OperationKind::ClusterRestore,
        OperationKind::ClusterFork,
        OperationKind::VolumesCopy,
        OperationKind::NodePoolCreate,
        OperationKind::NodePoolResize,
        OperationKind::NodePoolDelete,
        OperationKind::NodePoolUpdate,
        OperationKind::MachineRemove,
        OperationKind::MachineReplace,
        OperationKind::MachineReboot,
    ];
    pub fn as_str(self) -> &'static str {
        match self {
            OperationKind::ClusterCreate => "cluster.create",
            OperationKind::ClusterDelete => "cluster.delete",
            OperationKind::ClusterResize => "cluster.resize",
            OperationKind::ClusterMove => "cluster.move",
            OperationKind::ClusterQuarantine => "cluster.quarantine",
            OperationKind::ClusterRotate => "cluster.rotate",
            OperationKind::ClusterUpgrade => "cluster.upgrade",
            OperationKind::ClusterRehearse => "cluster.rehearse",
            OperationKind::ClusterRollback => "cluster.rollback",
            OperationKind::ClusterRestore => "cluster.restore",
            OperationKind::ClusterFork => "cluster.fork",
            OperationKind::VolumesCopy => "volumes.copy",
            OperationKind::NodePoolCreate => "nodepool.create",
            OperationKind::NodePoolResize => "nodepool.resize",
            OperationKind::NodePoolDelete => "nodepool.delete",
            OperationKind::NodePoolUpdate => "nodepool.update",
            OperationKind::MachineRemove => "machine.remove",
            OperationKind::MachineReplace => "machine.replace",
            OperationKind::MachineReboot => "machine.reboot",
            OperationKind::Unknown => "unknown",
        }
    }
    pub fn parse(text: &str) -> Option<OperationKind> {
        OperationKind::ALL.iter().copied().find(|kind| kind.as_str() == text)
    }
    /// Returns the action of an operation on one machine, and `None` for all others.
    pub fn machine_action(self) -> Option<MachineAction> {
        match self {
            OperationKind::MachineRemove => Some(MachineAction::Remove),
            OperationKind::MachineReplace => Some(MachineAction::Replace),
            OperationKind::MachineReboot => Some(MachineAction::Reboot),
            _ => None,
        }
    }
}

impl From<MachineAction> for OperationKind {
    fn from(action: MachineAction) -> OperationKind {
        match action {
            MachineAction::Remove => OperationKind::MachineRemove,
            MachineAction::Replace => OperationKind::MachineReplace,
            MachineAction::Reboot => OperationKind::MachineReboot,
        }
    }
}

/// The state of an operation. All states except `running` are final.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OperationState {
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

impl OperationState {
    const ALL: [OperationState; 4] = [
        OperationState::Running,
        OperationState::Succeeded,
        OperationState::Failed,
        OperationState::Cancelled,
    ];
    pub fn as_str(self) -> &'static str {
        match self {
            OperationState::Running => "running",
            OperationState::Succeeded => "succeeded",
            OperationState::Failed => "failed",
            OperationState::Cancelled => "cancelled",
        }
    }
    pub fn parse(text: &str) -> Option<OperationState> {
        OperationState::ALL.into_iter().find(|state| state.as_str() == text)
    }
}

/// A long-running change to a cluster, a node pool or a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Operation {
    #[schema(value_type = String, format = "uuid")]
    pub id: OperationId,
    pub kind: OperationKind,
    #[schema(value_type = String)]
    pub organization: Slug,
    /// ID of the affected cluster, which may have been deleted since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Name of the cluster, node pool or machine that is changed.
    pub target: String,
    /// The principal that started the operation, without its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<crate::Actor>,
    pub state: OperationState,
    /// Progress in percent.
    #[schema(maximum = 100)]
    pub progress: u8,
    /// The current step, or the reason why the operation ended.
    pub message: String,
    #[schema(value_type = String, format = "date-time")]
    pub created_at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "date-time")]
    pub finished_at: Option<Timestamp>,
}

impl Operation {
    pub fn is_running(&self) -> bool {
        self.state == OperationState::Running
    }
}

/// One message of an organization's event stream. The variant is the `event:` name and its value is the
/// `data:`.
#[derive(Debug, Clone, PartialEq, Eq)]
// Most events are clusters, so boxing them would save nothing.
#[allow(clippy::large_enum_variant)]
pub enum OrganizationEvent {
    Cluster(Cluster),
    NodePool(NodePool),
    Operation(Operation),
    Deleted(DeletedResource),
    /// The current state has been sent completely. Later events are changes.
    Synced,
}

/// The data of a `deleted` event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeletedResource {
    /// The type of the deleted resource: `cluster`, `nodepool` or `operation`.
    pub kind: String,
    pub id: String,
}

impl OrganizationEvent {
    /// Returns the value of the `event:` field.
    pub fn name(&self) -> &'static str {
        match self {
            OrganizationEvent::Cluster(_) => "cluster",
            OrganizationEvent::NodePool(_) => "nodepool",
            OrganizationEvent::Operation(_) => "operation",
            OrganizationEvent::Deleted(_) => "deleted",
            OrganizationEvent::Synced => "synced",
        }
    }
}
