//! The errors of this crate. Their messages are for the operator.

use manager_core::error::ManagerError;
use manager_db::{DatabaseUrl, DbError};
use manager_lifecycle::backup_store::BucketError;

/// A failed backup or recovery of the manager's database.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("the manager has no bucket; set `backup.url` in its configuration")]
    NoBucket,
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("this manager's key file lacks the active fleet key; copy the file from another manager")]
    MissingKey,
    #[error("database access failed")]
    Db(#[from] DbError),
    #[error(
        "{0} already holds a fleet; stop all managers and configure an empty database. A database that was restored \
         from an old dump needs no recovery: start the managers"
    )]
    NotEmpty(DatabaseUrl),
    #[error(
        "the bucket has no dump under manager/dumps; check `backup.url`. If there is none, see \"Rebuild the \
         database without a dump\" in docs/operations/disaster-recovery.md"
    )]
    NoDump,
    #[error(
        "none of the {0} dumps in the bucket can be decrypted; is this the fleet key that the managers had?"
    )]
    WrongKey(usize),
    #[error("the bucket has dumps of several fleets; choose one with --fleet-id: {0}")]
    SeveralFleets(String),
    #[error(
        "the cell {name} still accepts connections at {address}; recover without --cells-lost, or stop all old \
         cells first; if that cell was compromised, add --ignore-running-cells and --copy-from"
    )]
    CellRunning { name: String, address: String },
    #[error(
        "--cells-lost makes this fleet write to the original's backups and manage its cloud resources, and the \
         original may only be out of reach. To practice, use --drill-from or --rehearse. If the original is gone for \
         good, add --take-over"
    )]
    TakeoverNeeded,
    #[error(
        "the fleet is still running: {0}. Nothing was changed. Stop it first, or practice with `roadstead fleet \
         recover --drill-from`"
    )]
    OriginalRunning(String),
    #[error(
        "a drill, or a recovery while old cells may run, needs an empty backup store of its own; change backup.url, and \
         pass the original's configuration with --drill-from or --copy-from"
    )]
    SharedStore,
    /// The text has the reason and the remedy.
    #[error("{0}")]
    MoveRefused(String),
    #[error("a drill needs {0}")]
    UnsafeDrill(&'static str),
}

impl From<RecoveryError> for ManagerError {
    fn from(error: RecoveryError) -> ManagerError {
        ManagerError::Recovery(Box::new(error))
    }
}
