//! Removes from node pools and operations what the support role must not read: secrets, and the names of a cluster's
//! objects. The message of a drain names pods and budgets, and quotes webhooks.
//!
//! Each function lists the messages that stay, so a new kind of message is hidden.

use fleet_model::{MachineState, NodePool, Operation, OperationKind};
use manager_identity::auth::Caller;

const HIDDEN: &str = "the details are hidden from support";

/// Returns the pool as the caller may see it.
pub(super) fn pool(caller: &Caller, pool: NodePool) -> NodePool {
    if caller.is_support() { redact_pool(pool) } else { pool }
}

/// Returns the operation as the caller may see it.
pub(super) fn operation(caller: &Caller, mut operation: Operation) -> Operation {
    use OperationKind::{ClusterCreate, ClusterMove, ClusterQuarantine, ClusterResize};
    let is_about_cells =
        matches!(operation.kind, ClusterCreate | ClusterResize | ClusterMove | ClusterQuarantine);
    if caller.is_support() && !is_about_cells {
        operation.message = HIDDEN.to_owned();
    }
    operation
}

fn redact_pool(mut pool: NodePool) -> NodePool {
    // Such a script often contains credentials.
    pool.config.machine.user_data = None;

    // The messages about creating a machine come from the cloud provider.
    let conditions = pool.conditions.iter_mut();
    let mut is_redacted = false;
    for condition in
        conditions.filter(|one| !matches!(&*one.kind, "ProvisioningFailed" | "ProviderUnavailable"))
    {
        condition.message = format!("{} ({}); {HIDDEN}", condition.kind, condition.reason);
        is_redacted = true;
    }
    let is_blocked = pool.conditions.iter().any(|condition| condition.kind == "DrainBlocked");
    for machine in &mut pool.machines {
        use MachineState::{Creating, Failed, Pending, Running};
        if machine.message.is_some()
            && (is_blocked || !matches!(machine.state, Pending | Creating | Running | Failed))
        {
            machine.message = Some(HIDDEN.to_owned());
            is_redacted = true;
        }
    }

    // The pool's message repeats one of the others.
    if is_redacted && pool.message.is_some() {
        pool.message = Some(HIDDEN.to_owned());
    }
    pool
}
