//! The lifecycle of clusters and node pools: desired state, observed state, and the actions that reconcile
//! them.
//!
//! A request changes rows in one transaction and returns ([`clusters`]). [`driver`] reconciles the cells with
//! the rows, and [`reports`] collects the status of node pools. Both decide with the pure functions in
//! [`plan`]; start reading there. [`changes`] notifies event streams that they should reread the rows.
//! [`queue`] decides when the driver runs.
//! [`deletion`] retains, recovers and purges clusters, and [`receipts`] signs the receipt of a purged cluster.
//! [`settings`] changes a cluster while it serves, and [`workflows`] runs the operations that take several steps.
//!
//! Not here: HTTP (`http`), SQL (`db`), and creating machines (the cell's cloud controllers).

pub(crate) mod backup;
pub(crate) mod changes;
pub(crate) mod cluster_upgrade;
pub(crate) mod clusters;
pub(crate) mod deletion;
pub(crate) mod driver;
pub(crate) mod isolation;
pub(crate) mod key_rotation;
pub(crate) mod operations;
pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod queue;
pub(crate) mod receipts;
pub(crate) mod reports;
pub(crate) mod restore;
mod setting_checks;
pub(crate) mod settings;
pub(crate) mod time_to_live;
pub(crate) mod workflows;
