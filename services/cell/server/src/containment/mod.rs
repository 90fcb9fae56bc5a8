//! Keeps a cluster that crashes, stalls or exhausts the cell from doing so again (`docs/internals/isolation.md`).
//!
//! `watchdog` finds the cluster at fault, records it (`process::faults`), tells the cells of its other replicas
//! (`notice`) and ends the process. A shared cell opens a quarantined cluster *store-only*: its Raft replica runs, so
//! that it can be moved and backed up, but nothing that interprets its objects does. Start reading at
//! `lifecycle::holds::update_quarantine`.
//!
//! Not here: moving the cluster to a dedicated cell and releasing it (the manager).

pub(crate) mod notice;
pub(crate) mod recovery;
pub(crate) mod watchdog;
