//! The actions that a user can request for one machine of a node pool.

use serde::{Deserialize, Serialize};

/// An action on one machine. A later variant supersedes an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineAction {
    /// Drain the node, reboot the machine, and uncordon the node once it is Ready.
    Reboot,
    /// Create another machine, as in a rolling replacement, and drain and delete this one.
    Replace,
    /// Drain and delete the machine. The size of a fixed-size pool is lowered in the same change.
    Remove,
}

impl MachineAction {
    pub fn as_str(self) -> &'static str {
        match self {
            MachineAction::Reboot => "reboot",
            MachineAction::Replace => "replace",
            MachineAction::Remove => "remove",
        }
    }
}

/// A user's request. It is a part of its pool's desired state until the manager has seen the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineRequest {
    /// The ID of the user's operation. It distinguishes two reboots of one machine.
    pub id: String,
    /// The machine's name.
    pub machine: String,
    pub action: MachineAction,
}
