//! The cell's replicas, whether they are open, hibernated or damaged.
//!
//! Start with `state`, which has all transitions. An operation that changes a replica holds the cluster lock
//! (`CellState::cluster_lock`) from start to end, and records its outcome with `ReplicaMap::apply`.
//!
//! Not here: those operations (`lifecycle`), and the assignment files (`assignments`).

pub(crate) mod access;
pub(crate) mod damaged;
pub(crate) mod hibernated;
pub(crate) mod map;
pub(crate) mod serving;
pub(crate) mod state;
