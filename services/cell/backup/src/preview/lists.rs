//! Lists a plan's changes and the workloads that will not start, within the size of one response.

use std::collections::HashSet;

use api_copy::blocked::{Blocked, Inventory};
use api_machinery::steps;
use base_fair_cpu::pace;
use fleet_model::backup::{BlockedWorkload, ChangeAction, PlannedChange};
use store_mvcc::{KeyPrecondition, StoreKey, WriteOp};

/// With the blocked workloads, the changes fill at most half of the 8 MiB that a manager accepts from a cell.
const MAX_CHANGES_BYTES: usize = 2 << 20;
/// The JSON of a change without its names.
const CHANGE_OVERHEAD_BYTES: usize = 72;
/// Each takes up to 1.7 KiB.
const MAX_BLOCKED: usize = 1000;

/// The API objects that a plan writes or deletes.
#[derive(Default)]
pub(super) struct ChangeList {
    pub written: u64,
    pub deleted: u64,
    /// In the order of the plan, so a list that is cut short begins with the deletions.
    pub changes: Vec<PlannedChange>,
}

pub(super) fn list_changes(ops: &[WriteOp]) -> ChangeList {
    let mut list = ChangeList::default();
    let mut bytes = 0;
    for op in ops.iter().filter(|op| !tenant_restore::is_internal(&op.key().collection)) {
        pace();
        let action = match op {
            WriteOp::Put { expect: KeyPrecondition::Absent, .. } => ChangeAction::Create,
            WriteOp::Put { .. } => ChangeAction::Update,
            WriteOp::Delete { .. } => ChangeAction::Delete,
        };
        list.written += u64::from(action != ChangeAction::Delete);
        list.deleted += u64::from(action == ChangeAction::Delete);
        if bytes >= MAX_CHANGES_BYTES {
            continue;
        }

        let StoreKey { collection, name } = op.key();
        let (group, resource) = tenant_restore::resource_of(collection).unwrap_or(("", &**collection));
        bytes += CHANGE_OVERHEAD_BYTES + group.len() + resource.len() + name.len();
        let (namespace, name) = match name.split_once('/') {
            Some((namespace, name)) => (Some(namespace.to_owned()), name.to_owned()),
            None => (None, name.to_string()),
        };
        list.changes.push(PlannedChange {
            action,
            group: group.to_owned(),
            resource: resource.to_owned(),
            namespace,
            name,
        });
    }
    list
}

/// Returns the first blocked workloads, and the number of all. With `only_in`, it leaves out the workloads that these
/// operations do not write.
pub(super) fn list_blocked(inventory: Inventory, only_in: Option<&[WriteOp]>) -> (Vec<BlockedWorkload>, u64) {
    // The analysis charges steps. They never stop it, but let the job share the CPU.
    let share_cpu = || {
        pace();
        false
    };
    let mut blocked = steps::run_until(share_cpu, || inventory.into_blocked()).unwrap_or_default();
    if let Some(ops) = only_in {
        let written: HashSet<&StoreKey> = ops.iter().map(WriteOp::key).inspect(|_| pace()).collect();
        blocked.retain(|item| {
            written
                .contains(&StoreKey::new(item.resource.as_str(), format!("{}/{}", item.namespace, item.name)))
        });
    }

    // A workload that only lacks a node must not displace one that has a problem of its own.
    blocked.sort_by_key(|item| item.reason);
    let count = blocked.len() as u64;
    let to_workload = |Blocked { resource, namespace, name, reason, message }| BlockedWorkload {
        resource,
        namespace,
        name,
        reason: format!("{reason:?}"),
        message,
    };
    (blocked.into_iter().take(MAX_BLOCKED).map(to_workload).collect(), count)
}
