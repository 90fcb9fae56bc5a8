//! The record of the fleet key's last rotation, from which every manager learns which of its keys is active.
//!
//! The record names keys only by their IDs. The keys themselves are never in the database or the bucket.
//!
//! Not here: the steps of a rotation (`manager-operations`).

use base_clock::Timestamp;
use fleet_pki::FleetKey;
use manager_db::{DbError, Document, DocumentOwner, ManagerDb};
use serde::{Deserialize, Serialize};

use crate::error::ManagerError;

/// The name of the only [`KeyRotation`], which the fleet owns. A fleet that has never rotated its key has none.
pub const ROTATION_NAME: &str = "fleet key";

/// The last rotation of the fleet key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KeyRotation {
    pub active_key: String,
    /// The ID of the key file's seed.
    pub seed: String,
    pub step: RotationStep,
    /// The last journal segment that may need an older key, as may the dumps up to it. It is known after
    /// [`RotationStep::Database`].
    pub last_old_segment: i64,
    /// The end of [`RotationStep::BackupKeys`]. A rollback of the bucket to an earlier time needs an older key.
    #[serde(default)]
    pub rewrapped_at: Option<Timestamp>,
}

impl Document for KeyRotation {
    const KIND: &'static str = "fleet key rotation";
    const MAX_PER_OWNER: i64 = 1;
}

/// The next thing that a rotation moves to the active key, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationStep {
    /// The secrets in the database, as soon as all managers use the key.
    Database,
    BackupKeys,
    Descriptors,
    /// Only the old dumps and the cells' confirmations remain.
    Done,
}

/// Activates the key that the database names. Returns false if the key file lacks it, or has another seed.
pub async fn activate_recorded(db: &ManagerDb, key: &FleetKey) -> Result<bool, DbError> {
    let Some(row) = db.document::<KeyRotation>(DocumentOwner::Fleet, ROTATION_NAME).await? else {
        return Ok(true);
    };
    let activate = || row.value.seed == key.seed_id() && key.activate(&row.value.active_key);
    Ok(activate() || (key.reload().is_ok() && activate()))
}

/// Like [`activate_recorded`], but fails with `WrongFleetKey`.
pub async fn follow(db: &ManagerDb, key: &FleetKey) -> Result<(), ManagerError> {
    if activate_recorded(db, key).await? { Ok(()) } else { Err(ManagerError::WrongFleetKey) }
}
