//! The fleet's way back from a disaster: the backups of the database, test restores, the recovery of clusters, and the
//! choice between two copies of the database.
//!
//! The bucket holds an hourly dump of the database and a journal of the changes since. A manager that finds its database
//! behind the journal replays the rest. Start reading at [`journal`] and [`disaster_recovery`].
//!
//! Not here: access to the bucket (`backup_store` in `manager-lifecycle`), and catching up with what the cells hold
//! (`cell_resync` there).

pub mod backup_move;
pub mod backup_verification;
pub mod disaster_recovery;
mod error;
pub mod fleet_store;
pub mod journal;
pub mod migrate;
pub mod ownership;
mod status;

use std::sync::Arc;

use manager_core::leases::spawn_exclusive;
use manager_lifecycle::LifecycleState;

pub use error::RecoveryError;
pub use status::{journal_lag, last_backup_at, status};

/// Spawns the background loops.
pub fn spawn_loops(state: &Arc<LifecycleState>) {
    state.tasks.spawn(journal::run(state.clone()));
    spawn_exclusive(&state.core, "recovery", state, disaster_recovery::run);
    spawn_exclusive(&state.core, "backup-verification", state, backup_verification::run);
}
