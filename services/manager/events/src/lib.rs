//! Delivers events to the endpoints of tenants: an organization's events to its [`webhooks`], and a cluster's
//! Kubernetes audit log to its sink ([`audit_sinks`]).
//!
//! Not here: the REST routes that configure them (`manager-http`).

pub mod audit_sinks;
pub mod webhooks;

use std::sync::Arc;

use manager_core::leases::spawn_exclusive;
use manager_lifecycle::LifecycleState;

/// Spawns the delivery loops. They run only in the manager that holds the lease.
pub fn spawn_loops(state: &Arc<LifecycleState>) {
    let core = &state.core;
    spawn_exclusive(core, "audit-sinks", state, audit_sinks::run);
    spawn_exclusive(core, "webhooks", core, webhooks::run);
}
