//! Pure functions that decide the actions for a cluster's machines.
//!
//! [`plan`] considers all pools together and decides which machines should exist. [`next_step`] decides the
//! next step for one machine.

use std::collections::BTreeMap;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::NodePoolId;
use cloud_interface::{ClientToken, Machine, MachineState};

use crate::ledger::{LedgerEntry, LedgerPhase, LedgerResource};
use crate::model::{MachinePhase, MachineStatus, NodePoolSpec, NodeView, PoolStatus};

/// Maximum machines of one pool whose creation is in flight. A large pool is created in batches, so that a
/// mistake or an exceeded quota shows after a few machines.
const MAX_CONCURRENT_CREATES: usize = 10;

/// A machine that has not registered a Node within this time is replaced. Cloud machines boot within a few
/// minutes.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Time after which the status reports that a running machine is not a Ready node.
const SLOW_JOIN_THRESHOLD: Duration = Duration::from_secs(60);

/// Time after a machine's creation during which a provider's list may not include it yet.
const LIST_GRACE: Duration = Duration::from_secs(10);

/// Time after which a call with an unknown outcome has either taken effect or never will. It is twice the
/// provider call timeout.
pub(crate) const CALL_SETTLE_TIME: Duration = Duration::from_secs(60);

/// Maximum time for draining a node before its machine is deleted.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Tags that identify a machine's cluster and pool if its ledger entry is lost.
pub(crate) const TAG_CLUSTER: &str = "roadstead-cluster";
pub(crate) const TAG_POOL: &str = "roadstead-pool";

/// Labels that a pool's nodes get in addition to those in the pool's spec.
pub const LABEL_POOL: &str = "roadstead.dev/node-pool";
const LABEL_ZONE: &str = "topology.kubernetes.io/zone";
const LABEL_REGION: &str = "topology.kubernetes.io/region";
const LABEL_TYPE: &str = "node.kubernetes.io/instance-type";

/// The cluster's machines at one provider, as of the last list call.
#[derive(Debug, Clone)]
pub(crate) struct MachineListing {
    pub listed_at: Timestamp,
    /// The scheme of the machines' provider IDs. Providers can share one, such as two regions of the same
    /// cloud.
    pub scheme: String,
    pub machines: Vec<Machine>,
}

/// All inputs of the planning functions.
pub(crate) struct PlanInputs<'a> {
    pub pools: &'a [NodePoolSpec],
    pub entries: &'a BTreeMap<ClientToken, LedgerEntry>,
    /// Listings by provider. A provider that has never been reached has no entry.
    pub listings: &'a BTreeMap<String, MachineListing>,
    pub nodes: &'a BTreeMap<String, NodeView>,
    /// Returns true if the pool is in backoff and must not create machines.
    pub is_in_backoff: &'a dyn Fn(NodePoolId) -> bool,
    /// Returns the name of a pool's provider, or `None` if the cell does not have that provider.
    pub provider_of: &'a dyn Fn(&NodePoolSpec) -> Option<String>,
    pub draining: bool,
    pub now: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PoolAction {
    /// Add a new machine of this pool to the ledger.
    AddMachine { pool: NodePoolId },
    /// Start deleting the machine. `failed` is the reason if it is being replaced because of a fault.
    RemoveMachine { token: ClientToken, failed: Option<String> },
    /// Record a listed machine that is not in the ledger. It joins the pool `keep`, or is deleted if that is
    /// `None`.
    Adopt { machine: Box<Machine>, provider: String, keep: Option<NodePoolId> },
    /// Delete a Node whose machine no longer exists, as a cloud controller manager does.
    DeleteNode { name: String },
}

impl PlanInputs<'_> {
    fn active_pool(&self, id: NodePoolId) -> Option<&NodePoolSpec> {
        self.pools.iter().find(|pool| pool.id == id && !pool.deleting && !self.draining)
    }

    /// Returns the machine as the provider last listed it.
    fn machine(&self, entry: &LedgerEntry) -> Option<&Machine> {
        let listing = self.listings.get(&entry.provider)?;
        listing.machines.iter().find(|item| item.client_token == entry.token)
    }

    /// Returns true if the provider's listing proves that the machine does not exist.
    fn is_absent(&self, entry: &LedgerEntry) -> bool {
        let Some(listing) = self.listings.get(&entry.provider) else { return false };
        let settled_at = match &entry.phase {
            LedgerPhase::Intended => return false,
            LedgerPhase::Created { at, .. } => *at + LIST_GRACE,
            LedgerPhase::Deleting { id: Some(_), since } => *since,
            LedgerPhase::Deleting { id: None, since } => *since + CALL_SETTLE_TIME,
        };
        listing.listed_at >= settled_at && self.machine(entry).is_none()
    }

    fn is_joined(&self, entry: &LedgerEntry) -> bool {
        self.nodes.get(entry.name()).is_some_and(|node| node.ready)
    }

    /// Returns the reason why a created machine must be replaced, if there is one.
    fn replacement_reason(&self, entry: &LedgerEntry) -> Option<String> {
        let LedgerPhase::Created { at: created_at, .. } = &entry.phase else { return None };
        if self.is_absent(entry) {
            return Some("the machine no longer exists at the provider".to_owned());
        }
        let machine = self.machine(entry)?;
        if machine.state == MachineState::Failed {
            return Some(format!("the machine failed: {}", machine.message));
        }
        let has_no_node = !self.nodes.contains_key(entry.name());
        if has_no_node && *created_at + JOIN_TIMEOUT < self.now {
            let minutes = JOIN_TIMEOUT.as_secs() / 60;
            return Some(match machine.message.as_str() {
                "" => format!("the machine did not join within {minutes} min"),
                reason => format!("the machine did not join within {minutes} min: {reason}"),
            });
        }
        None
    }
}

/// Returns the actions that bring all pools to their desired size and clean up untracked machines and Nodes.
pub(crate) fn plan(observed: &PlanInputs<'_>) -> Vec<PoolAction> {
    let mut actions = Vec::new();
    let machines = |pool: NodePoolId| {
        observed.entries
            .values()
            .filter(move |entry| matches!(&entry.resource, LedgerResource::Machine { pool: tagged_pool, .. } if *tagged_pool == pool))
            .filter(|entry| !entry.is_deleting())
    };
    for pool in observed.pools {
        if observed.active_pool(pool.id).is_none() {
            continue;
        }
        let mut live: Vec<&LedgerEntry> = Vec::new();
        for entry in machines(pool.id) {
            match observed.replacement_reason(entry) {
                Some(reason) => actions
                    .push(PoolAction::RemoveMachine { token: entry.token.clone(), failed: Some(reason) }),
                None => live.push(entry),
            }
        }
        let size = usize::try_from(pool.size).unwrap_or(usize::MAX);
        if live.len() > size {
            // Remove the least useful machines first: not yet created, then not joined, then the newest.
            live.sort_by_key(|entry| {
                let rank = match entry.phase {
                    LedgerPhase::Intended => 0,
                    _ if !observed.is_joined(entry) => 1,
                    _ => 2,
                };
                (rank, std::cmp::Reverse(entry.created_at))
            });
            for entry in &live[..live.len() - size] {
                actions.push(PoolAction::RemoveMachine { token: entry.token.clone(), failed: None });
            }
        } else if (observed.provider_of)(pool).is_some() && !(observed.is_in_backoff)(pool.id) {
            let in_flight = live.iter().filter(|entry| matches!(entry.phase, LedgerPhase::Intended)).count();
            let create_count = (size - live.len()).min(MAX_CONCURRENT_CREATES.saturating_sub(in_flight));
            actions.extend((0..create_count).map(|_| PoolAction::AddMachine { pool: pool.id }));
        }
    }
    for entry in observed.entries.values().filter(|entry| !entry.is_deleting()) {
        if let LedgerResource::Machine { pool, .. } = entry.resource
            && observed.active_pool(pool).is_none()
        {
            actions.push(PoolAction::RemoveMachine { token: entry.token.clone(), failed: None });
        }
    }
    for (provider, listing) in observed.listings {
        for machine in &listing.machines {
            if observed.entries.contains_key(&machine.client_token) || machine.state == MachineState::Deleting
            {
                continue;
            }
            let tagged_pool = machine.tags.get(TAG_POOL).and_then(|id| id.parse().ok());
            let keep = tagged_pool.filter(|id| observed.active_pool(*id).is_some());
            let machine = Box::new(machine.clone());
            actions.push(PoolAction::Adopt { machine, provider: provider.clone(), keep });
        }
        let scheme = format!("{}://", listing.scheme);
        let same_scheme = || observed.listings.values().filter(|item| item.scheme == listing.scheme);
        for node in observed.nodes.values().filter(|node| !node.ready && !node.deleting) {
            let Some(id) = node.provider_id.as_deref().filter(|id| id.starts_with(&scheme)) else { continue };
            let is_listed =
                same_scheme().any(|item| item.machines.iter().any(|machine| machine.provider_id == id));
            let is_past_grace = same_scheme().all(|item| item.listed_at >= node.created + LIST_GRACE);
            let delete = PoolAction::DeleteNode { name: node.name.clone() };
            let is_in_ledger = observed.entries.values().any(|entry| entry.name() == node.name);
            if !is_listed && !is_in_ledger && is_past_grace && !actions.contains(&delete) {
                actions.push(delete);
            }
        }
    }
    actions
}

/// The next step for one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MachineStep {
    /// Send the create call, even if it may have been sent before.
    Create,
    /// Patch the Node with its provider ID and its pool's labels and taints.
    Mark {
        change: serde_json::Value,
        uid: String,
    },
    /// Wait for a change or for the provider's next listing.
    Wait,
    /// The machine is in its desired state.
    Rest,
    Cordon,
    /// Evict the node's pods.
    Drain,
    DeleteNode,
    /// Send the delete call to the provider.
    Delete {
        id: String,
    },
    /// The machine is fully deleted, so close its ledger entry.
    Close,
}

/// The progress of a machine's removal during the current leadership term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DrainProgress {
    #[default]
    Started,
    /// All pods that need eviction have left the node.
    Drained,
    /// The Node has been deleted. A running kubelet may recreate it, which must not block the machine's
    /// deletion.
    NodeDeleted,
}

pub(crate) fn next_step(
    observed: &PlanInputs<'_>,
    entry: &LedgerEntry,
    progress: DrainProgress,
) -> MachineStep {
    let node = observed.nodes.get(entry.name());
    match &entry.phase {
        LedgerPhase::Intended => MachineStep::Create,
        LedgerPhase::Created { .. } => {
            let LedgerResource::Machine { pool, .. } = &entry.resource else { return MachineStep::Rest };
            let (Some(pool), Some(node)) = (observed.active_pool(*pool), node) else {
                return MachineStep::Wait;
            };
            if let Some(machine) = observed.machine(entry)
                && let Some(change) = node_patch(pool, machine, node)
            {
                return MachineStep::Mark { change, uid: node.uid.clone() };
            }
            if node.ready { MachineStep::Rest } else { MachineStep::Wait }
        }
        LedgerPhase::Deleting { id, since } => {
            if observed.is_absent(entry) {
                // The kubelet may have recreated the Node during the deletion.
                return match node {
                    Some(_) => MachineStep::DeleteNode,
                    None => MachineStep::Close,
                };
            }
            let machine = observed.machine(entry);
            let skip_drain =
                observed.draining || machine.is_none_or(|item| item.state == MachineState::Failed);
            if let Some(node) = node
                && !skip_drain
                && progress < DrainProgress::Drained
                && observed.now < *since + DRAIN_TIMEOUT
            {
                return if node.unschedulable { MachineStep::Drain } else { MachineStep::Cordon };
            }
            if node.is_some() && progress < DrainProgress::NodeDeleted {
                return MachineStep::DeleteNode;
            }
            match (id, machine) {
                (_, Some(machine)) if machine.state == MachineState::Deleting => MachineStep::Wait,
                (_, Some(machine)) => MachineStep::Delete { id: machine.id.clone() },
                (Some(_) | None, None) => MachineStep::Wait,
            }
        }
    }
}

/// Returns the merge patch that sets a Node's provider ID, labels and taints, or `None` if nothing is
/// missing.
fn node_patch(pool: &NodePoolSpec, machine: &Machine, node: &NodeView) -> Option<serde_json::Value> {
    let mut labels = pool.labels.clone();
    labels.insert(LABEL_POOL.to_owned(), pool.name.clone());
    for (key, value) in
        [(LABEL_ZONE, &machine.zone), (LABEL_REGION, &machine.region), (LABEL_TYPE, &machine.machine_type)]
    {
        if !value.is_empty() {
            labels.insert(key.to_owned(), value.clone());
        }
    }
    labels.retain(|key, value| node.labels.get(key) != Some(value));
    // Taints are set only once, together with the provider ID, because a user may have removed one
    // deliberately.
    let is_new = node.provider_id.is_none();
    if labels.is_empty() && !is_new {
        return None;
    }
    let mut change = serde_json::json!({"metadata": {"labels": labels}});
    if is_new {
        change["spec"] = serde_json::json!({"providerID": machine.provider_id});
        let missing: Vec<_> = pool
            .taints
            .iter()
            .filter(|taint| {
                !node.taints.iter().any(|item| item.key == taint.key && item.effect == taint.effect)
            })
            .collect();
        if !missing.is_empty() {
            let taints: Vec<_> = node.taints.iter().chain(missing).collect();
            change["spec"]["taints"] = serde_json::json!(taints);
        }
    }
    Some(change)
}

/// Returns a pool's status. `problem` is the last error for the pool, and whether the provider rejected its
/// spec.
pub(crate) fn status(
    observed: &PlanInputs<'_>,
    pool: &NodePoolSpec,
    problem: Option<&(String, bool)>,
) -> PoolStatus {
    let mut machines: Vec<MachineStatus> = Vec::new();
    for entry in observed.entries.values() {
        let LedgerResource::Machine { pool: owner, name, .. } = &entry.resource else { continue };
        if *owner != pool.id {
            continue;
        }
        let machine = observed.machine(entry);
        let phase = match (&entry.phase, machine.map(|item| item.state)) {
            (LedgerPhase::Deleting { .. }, _) | (_, Some(MachineState::Deleting)) => MachinePhase::Deleting,
            (_, Some(MachineState::Failed)) => MachinePhase::Failed,
            (LedgerPhase::Created { .. }, _) if observed.is_joined(entry) => MachinePhase::Joined,
            (LedgerPhase::Created { .. }, Some(MachineState::Running)) => MachinePhase::Running,
            (LedgerPhase::Created { .. }, _) => MachinePhase::Creating,
            (LedgerPhase::Intended, _) => MachinePhase::Pending,
        };
        let mut message = machine.map(|item| item.message.clone()).unwrap_or_default();
        if let (MachinePhase::Running, "", LedgerPhase::Created { at: created_at, .. }) =
            (phase, message.as_str(), &entry.phase)
            && *created_at + SLOW_JOIN_THRESHOLD < observed.now
        {
            message = match observed.nodes.contains_key(name) {
                true => "the machine has joined, but its node is not Ready".to_owned(),
                false => format!(
                    "the machine is running but has not joined; it is replaced after {} min",
                    JOIN_TIMEOUT.as_secs() / 60
                ),
            };
        }
        machines.push(MachineStatus {
            id: entry.id().unwrap_or_default().to_owned(),
            name: name.clone(),
            phase,
            address: machine.and_then(|item| item.addresses.first().copied()),
            message: if phase == MachinePhase::Joined { String::new() } else { message },
        });
    }
    machines.sort_by(|item, other| item.name.cmp(&other.name));
    let (message, refused) = problem.cloned().unwrap_or_default();
    PoolStatus { id: pool.id, machines, message, refused }
}

#[cfg(test)]
#[path = "pools_tests.rs"]
mod tests;
