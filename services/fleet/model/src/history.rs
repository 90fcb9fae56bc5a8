//! The timeline of a cluster, which its Kubernetes API serves at `/history/changes`.
//!
//! Not here: restore points (`backup`).

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The largest value of the parameter `limit`. A full page has about 100 KB.
pub const MAX_CHANGES_PER_PAGE: usize = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeType {
    Created,
    Updated,
    Deleted,
}

impl ChangeType {
    pub const ALL: [ChangeType; 3] = [ChangeType::Created, ChangeType::Updated, ChangeType::Deleted];

    pub fn as_str(self) -> &'static str {
        match self {
            ChangeType::Created => "created",
            ChangeType::Updated => "updated",
            ChangeType::Deleted => "deleted",
        }
    }
}

/// One write to one object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectChange {
    /// The first revision that has the change.
    pub revision: u64,
    pub time: Timestamp,
    #[serde(rename = "type")]
    pub change_type: ChangeType,
    /// `PLURAL.GROUP`, or `PLURAL` in the core group.
    pub resource: String,
    pub namespace: Option<String>,
    pub name: String,
    /// The authenticated user who made the request. `None` if the audit log does not have it.
    pub user: Option<String>,
    /// The field manager that the write recorded, such as `kubectl-edit`. Clients choose this name freely.
    pub manager: Option<String>,
}

/// One page of the timeline, newest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangePage {
    pub items: Vec<ObjectChange>,
    /// Continues the search. A page can have this even if it is not full.
    #[serde(rename = "continue")]
    pub next: Option<String>,
    /// The start of the retained history. `None` if the cluster has no backup.
    pub oldest: Option<Timestamp>,
}

/// The Kubernetes request that reverses a change, as `/history/undo` returns it. The user sends it to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoRequest {
    /// The type of the change. A creation is reversed by a DELETE, an update by a PATCH, and a deletion by a POST.
    #[serde(rename = "type")]
    pub change_type: ChangeType,
    /// Empty for the core group.
    pub group: String,
    pub version: String,
    pub plural: String,
    pub namespace: Option<String>,
    pub name: String,
    /// The options of the DELETE, a JSON merge patch, or the object.
    pub body: serde_json::Value,
}
