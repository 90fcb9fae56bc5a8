//! Each tenant's history in an object store, from which its state at any archived revision can be rebuilt.
//!
//! An archive is a list of *generations*: a snapshot, and the log of every change after it. One object per
//! tenant, the manifest, lists them and is replaced by compare-and-swap. That is the commit point of every
//! write, and all that two replicas need to agree. Everything is sealed with a key per tenant (`seal`).
//!
//! Start at [`Archive::flush`] (`write`), which takes what a [`Backlog`] has read of the applied state, and at
//! [`Archive::read`] (`read`). Calls block, and time comes in as a value.
//!
//! Not here: tasks and timers (`fleet/cell`), the Raft log, what the bytes mean, and what a restore does with
//! them (`tenant/restore`).

mod backlog;
mod directory;
mod error;
mod manifest;
mod objects;
mod read;
mod record;
mod seal;
mod write;

use std::sync::Arc;

use store_raft::Vault;

pub use backlog::Backlog;
pub use directory::Directory;
pub use error::ArchiveError;
pub use manifest::{Moment, Point, Retention, Window};
pub use objects::{Condition, ObjectStore};
pub use read::Past;

/// The archives of all tenants in one object store. It keeps no state: any number of processes may have one.
#[derive(Debug)]
pub struct Archive {
    objects: Arc<dyn ObjectStore>,
    vault: Arc<dyn Vault>,
    retention: Retention,
}

impl Archive {
    /// `vault` wraps tenants' archive keys, and must be the same for everybody who uses `objects`.
    pub fn new(objects: Arc<dyn ObjectStore>, vault: Arc<dyn Vault>, retention: Retention) -> Archive {
        Archive { objects, vault, retention }
    }
}
