//! The rotation of the fleet key, as the REST API shows it. The keys themselves never pass through the API.
//!
//! Not here: a cluster's own keys (`key_rotation`), and the fleet CA (`enrollment`).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The use of one key in the managers' key file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum FleetKeyState {
    /// It only decrypts what was written before a rotation.
    Old,
    /// It encrypts and signs.
    Active,
    /// It was added to the file, and is not used yet.
    New,
}

/// One key in the managers' key file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetKeyInfo {
    pub id: String,
    pub state: FleetKeyState,
    /// The managers that have the key.
    pub managers: Vec<String>,
    /// The managers that do not have it.
    pub missing_on: Vec<String>,
}

/// The fleet's keys and the progress of their rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetKeyStatus {
    /// The ID of the key that encrypts and signs.
    pub active_key: String,
    /// The keys that any manager has, oldest first.
    pub keys: Vec<FleetKeyInfo>,
    /// Describes everything that still needs the old keys. They can be retired once it is empty.
    pub old_keys_needed_by: Vec<String>,
}

/// Request to make a new key the active one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateFleetKey {
    /// The ID of a key that every manager has. A copy of it must exist outside the fleet.
    pub key_id: String,
}

/// Request to confirm that the old keys can be removed from the key file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RetireFleetKeys {
    /// Deletes the database's dumps from before the rotation, instead of waiting until they and the bucket's old
    /// versions expire.
    #[serde(default)]
    pub delete_old_dumps: bool,
}
