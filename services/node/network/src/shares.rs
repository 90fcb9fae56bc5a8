//! Divides a node's limits between its namespaces: slots with [`FairSlotPool`], and rules with [`over_budget`].
//!
//! A pool's client is known by its address, which `node-underlay` prevents pods from spoofing. [`PodDirectory`] gives
//! its namespace. An address that belongs to no known pod, such as that of the machine itself, has a share of its own.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use base_net::limiter::{KeyedLimiter, KeyedPermit};
use tokio::sync::watch;

/// Returns the items that do not fit. Each of `items` is an owner, a cost and a key.
///
/// An owner keeps its cheapest items. If the node is full, the owners that use the most lose theirs first.
pub fn over_budget<Owner: Ord, Key: Ord>(
    items: impl IntoIterator<Item = (Owner, usize, Key)>,
    max_per_owner: usize,
    max_total: usize,
) -> BTreeSet<Key> {
    let mut by_cost: Vec<_> = items.into_iter().map(|(owner, cost, key)| (cost, key, owner)).collect();
    by_cost.sort();

    let mut owner_totals = BTreeMap::<Owner, usize>::new();
    let mut by_share = Vec::new();
    for (cost, key, owner) in by_cost {
        let total = owner_totals.entry(owner).or_default();
        *total = total.saturating_add(cost);
        by_share.push((*total, cost, key));
    }
    by_share.sort();

    let mut total = 0;
    let mut rejected = BTreeSet::new();
    for (owner_total, cost, key) in by_share {
        if owner_total <= max_per_owner && total + cost <= max_total {
            total += cost;
        } else {
            rejected.insert(key);
        }
    }
    rejected
}

/// The namespace of each address of the node's pods. Clones share the addresses.
#[derive(Debug, Clone, Default)]
pub struct PodDirectory(watch::Sender<HashMap<IpAddr, Arc<str>>>);

impl PodDirectory {
    pub fn replace(&self, namespaces: HashMap<IpAddr, Arc<str>>) {
        self.0.send_if_modified(|current| {
            let is_changed = *current != namespaces;
            *current = namespaces;
            is_changed
        });
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.borrow().contains_key(&address)
    }

    /// Returns a copy of all addresses with their namespaces.
    pub fn snapshot(&self) -> HashMap<IpAddr, Arc<str>> {
        self.0.borrow().clone()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum SlotOwner {
    Namespace(Arc<str>),
    Address(IpAddr),
}

/// A pool with the rule of [`KeyedLimiter::fair`]. Clones refer to the same pool.
#[derive(Debug, Clone)]
pub struct FairSlotPool {
    slots: KeyedLimiter<SlotOwner>,
    pods: PodDirectory,
}

/// One acquired slot. It is released on drop.
#[derive(Debug)]
pub struct SlotPermit {
    /// The client, if its namespace was not known.
    unknown_client: Option<IpAddr>,
    _permit: KeyedPermit<SlotOwner>,
}

impl FairSlotPool {
    pub fn new(slots: usize, pods: PodDirectory) -> FairSlotPool {
        FairSlotPool { slots: KeyedLimiter::fair(slots), pods }
    }

    /// Acquires a slot, or returns `None` if the namespace of `client` holds at least as many slots as are free.
    pub fn try_acquire(&self, client: IpAddr) -> Option<SlotPermit> {
        let namespace = self.pods.0.borrow().get(&client).cloned();
        let unknown_client = namespace.is_none().then_some(client);
        let owner = namespace.map_or(SlotOwner::Address(client), SlotOwner::Namespace);
        Some(SlotPermit { unknown_client, _permit: self.slots.try_acquire(owner)? })
    }

    /// Holds `slot` for a connection that may last long. Resolves if the connection must be closed.
    ///
    /// A pod starts before the API shows its address. Its slots are charged to its namespace once it does, or else
    /// each new pod would get a share of its own.
    pub async fn hold(&self, mut slot: SlotPermit) {
        while let Some(client) = slot.unknown_client {
            // The pool holds the sender, so the wait cannot fail.
            let _ = self.pods.0.subscribe().wait_for(|pods| pods.contains_key(&client)).await.is_ok();
            drop(slot);
            let Some(charged) = self.try_acquire(client) else { return };
            slot = charged;
        }
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn address(pod: u8) -> IpAddr {
        [10, 0, 0, pod].into()
    }

    fn take_all(pool: &FairSlotPool, pod: u8) -> Vec<SlotPermit> {
        std::iter::from_fn(|| pool.try_acquire(address(pod))).collect()
    }

    #[test]
    fn the_pods_of_a_namespace_have_one_share() {
        let pool = FairSlotPool::new(16, PodDirectory::default());
        pool.pods.replace(
            [(1, "red"), (2, "red"), (3, "blue")].map(|(pod, name)| (address(pod), name.into())).into(),
        );
        assert_eq!([1, 2, 3, 4].map(|pod| take_all(&pool, pod)).map(|slots| slots.len()), [8, 0, 4, 2]);
    }

    #[test]
    fn new_pods_do_not_keep_shares_of_their_own() {
        let pool = FairSlotPool::new(16, PodDirectory::default());
        let slots = [1, 2, 3, 4].into_iter().flat_map(|pod| take_all(&pool, pod)).collect::<Vec<_>>();
        let mut connections: Vec<_> = slots.into_iter().map(|slot| Box::pin(pool.hold(slot))).collect();
        let mut count_open = || {
            connections.retain_mut(|connection| connection.now_or_never().is_none());
            connections.len()
        };

        assert_eq!(count_open(), 15);
        pool.pods.replace([1, 2, 3, 4].map(|pod| (address(pod), "red".into())).into());
        assert_eq!(count_open(), 8);
    }
}
