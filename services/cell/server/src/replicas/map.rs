//! The map from cluster ID to the cluster's assignment and its [`ReplicaState`].
//!
//! The map's lock never leaves this module, so it cannot be held across an await. Replaced values are dropped after it
//! is released.

use std::collections::BTreeMap;
use std::sync::Arc;

use base_ids::ClusterId;
use parking_lot::RwLock;

use crate::assignments::ClusterAssignment;
use crate::cluster::hosted::HostedCluster;
use crate::replicas::access::AccessRules;
use crate::replicas::state::{ReplicaEvent, ReplicaState};

/// This cell's replica of one cluster.
#[derive(Clone)]
pub(crate) struct LocalReplica {
    /// The assignment that is stored on disk.
    pub(crate) assignment: Arc<ClusterAssignment>,
    /// Access rules of later generations, which are held only in memory. Most replicas have none.
    newer_access: Option<Arc<NewerAccess>>,
    pub(crate) state: ReplicaState,
}

#[derive(Clone, Default)]
struct NewerAccess {
    from_manager: Option<AccessRules>,
    from_peer: Option<AccessRules>,
}

impl NewerAccess {
    /// Returns the rules that are still newer than `stored`, if there are any.
    fn after(&self, stored: &ClusterAssignment) -> Option<Arc<NewerAccess>> {
        let keep = |rules: &Option<AccessRules>| rules.clone().filter(|rules| rules.supersede(stored));
        let kept = NewerAccess { from_manager: keep(&self.from_manager), from_peer: keep(&self.from_peer) };
        (kept.from_manager.is_some() || kept.from_peer.is_some()).then(|| Arc::new(kept))
    }
}

impl LocalReplica {
    fn access_from_manager(&self) -> AccessRules {
        let unstored = self.newer_access.as_ref().and_then(|newer| newer.from_manager.clone());
        unstored.unwrap_or_else(|| AccessRules::of(&self.assignment))
    }
}

/// The replicas of all clusters that are assigned to this cell, in cluster ID order.
///
/// It is a `BTreeMap`, because that releases memory as it shrinks.
#[derive(Default)]
pub(crate) struct ReplicaMap(RwLock<BTreeMap<ClusterId, LocalReplica>>);

impl ReplicaMap {
    /// Records an assignment that has been stored on disk. A new replica starts as `Closed`, and an existing
    /// one keeps its state.
    pub(crate) fn set_assignment(&self, assignment: ClusterAssignment) {
        let id = assignment.cluster;
        let assignment = Arc::new(assignment);
        let mut replicas = self.0.write();
        let state = replicas.get(&id).map(|replica| replica.state.clone()).unwrap_or_default();
        let newer_access =
            replicas.get(&id).and_then(|replica| replica.newer_access.as_ref()?.after(&assignment));
        let replaced = replicas.insert(id, LocalReplica { assignment, newer_access, state });
        drop(replicas);
        drop(replaced);
    }

    /// Keeps `rules` until an assignment of their generation is stored. Returns false, and ignores them, unless they
    /// are the newest from a manager, or the newest from another replica.
    pub(crate) fn offer_access(&self, id: ClusterId, rules: AccessRules) -> bool {
        let mut replicas = self.0.write();
        let Some(replica) = replicas.get_mut(&id).filter(|replica| rules.supersede(&replica.assignment))
        else {
            return false;
        };
        let newer = Arc::make_mut(replica.newer_access.get_or_insert_default());
        let held = if rules.shared_by.is_some() { &mut newer.from_peer } else { &mut newer.from_manager };
        let is_newest = held.as_ref().is_none_or(|held| rules.generation > held.generation);
        if is_newest {
            *held = Some(rules);
        }
        is_newest
    }

    /// Returns the rules to enforce: the managers' newest, less what newer rules from another replica take away.
    pub(crate) fn effective_access(&self, id: ClusterId) -> Option<AccessRules> {
        let replica = self.0.read().get(&id).cloned()?;
        let mut rules = replica.access_from_manager();
        if let Some(shared) = replica.newer_access.as_ref().and_then(|newer| newer.from_peer.as_ref())
            && shared.generation > rules.generation
        {
            rules.restrict(shared);
        }
        Some(rules)
    }

    /// Returns the newest access rules that a manager has sent to this cell.
    pub(crate) fn access_from_manager(&self, id: ClusterId) -> Option<AccessRules> {
        let replica = self.0.read().get(&id).cloned()?;
        Some(replica.access_from_manager())
    }

    /// Forgets a replica that has been closed and whose assignment has been deleted from disk.
    pub(crate) fn remove(&self, id: ClusterId) {
        let removed = self.0.write().remove(&id);
        drop(removed);
    }

    /// Applies `event` to a replica and returns its previous state. Ignores a cluster that is not assigned.
    ///
    /// Closes the connections of a hibernated cluster that can no longer be woken.
    pub(crate) fn apply(&self, id: ClusterId, event: ReplicaEvent) -> ReplicaState {
        let (previous, accepts_requests) = {
            let mut replicas = self.0.write();
            let Some(replica) = replicas.get_mut(&id) else { return ReplicaState::Closed };
            let next = replica.state.next(&event);
            let accepts_requests = next.accepts_requests();
            (std::mem::replace(&mut replica.state, next), accepts_requests)
        };
        if !accepts_requests && let Some(hibernated) = previous.hibernated() {
            hibernated.frontend.stop.cancel();
        }
        previous
    }

    /// Applies [`ReplicaEvent::Closed`]. If the cluster was open, returns it, and the caller must stop it.
    #[must_use]
    pub(crate) fn close(&self, id: ClusterId) -> Option<Arc<HostedCluster>> {
        self.apply(id, ReplicaEvent::Closed).open().cloned()
    }

    /// Returns a replica's current state. A cluster that is not assigned counts as `Closed`.
    pub(crate) fn state(&self, id: ClusterId) -> ReplicaState {
        self.0.read().get(&id).map(|replica| replica.state.clone()).unwrap_or_default()
    }

    pub(crate) fn assignment(&self, id: ClusterId) -> Option<ClusterAssignment> {
        let assignment = self.0.read().get(&id).map(|replica| replica.assignment.clone());
        assignment.map(Arc::unwrap_or_clone)
    }

    /// Returns true if the manager has marked the cluster as quarantined.
    pub(crate) fn is_quarantined(&self, id: ClusterId) -> bool {
        self.0.read().get(&id).is_some_and(|replica| replica.assignment.quarantined)
    }

    pub(crate) fn assignments(&self) -> Vec<ClusterAssignment> {
        let assignments = self.select(|_, replica| Some(replica.assignment.clone()));
        assignments.into_iter().map(Arc::unwrap_or_clone).collect()
    }

    pub(crate) fn open_clusters(&self) -> Vec<Arc<HostedCluster>> {
        self.select(|_, replica| replica.state.open().cloned())
    }

    /// Returns the IDs of the replicas whose state matches. As with [`ReplicaMap::select`], `matches` runs
    /// under the map's lock.
    pub(crate) fn ids_where(&self, matches: impl Fn(&ReplicaState) -> bool) -> Vec<ClusterId> {
        self.select(|id, replica| matches(&replica.state).then_some(id))
    }

    /// Collects the values that `pick` returns. It runs under the map's lock, so it must be quick and must
    /// not use the map: a second read lock deadlocks if a writer is waiting.
    pub(crate) fn select<T>(&self, mut pick: impl FnMut(ClusterId, &LocalReplica) -> Option<T>) -> Vec<T> {
        self.0.read().iter().filter_map(|(id, replica)| pick(*id, replica)).collect()
    }
}

#[cfg(test)]
mod tests {
    use base_fair_cpu::TenantShare;
    use base_ids::CellId;
    use tokio_util::sync::CancellationToken;
    use tonic::Status;

    use super::*;
    use crate::assignments::tests::assignment;
    use crate::assignments::{AssignedReplica, CredentialRevocation, ReplicaRole};
    use crate::cluster::frontend::ClusterFrontend;
    use crate::replicas::hibernated::{HibernatedCluster, StubSummary};

    #[test]
    fn state_lasts_as_long_as_the_assignment() {
        let replicas = ReplicaMap::default();
        let first = assignment();
        let id = first.cluster;
        let failure = ReplicaEvent::KeyMissing("no key".to_owned());
        replicas.set_assignment(first.clone());
        replicas.apply(id, failure.clone());
        let second = ClusterAssignment { generation: 2, ..first };
        replicas.set_assignment(second.clone());
        assert_eq!(replicas.assignments(), [second]);
        assert_eq!(replicas.state(id).missing_key(), Some("no key"));

        replicas.remove(id);
        replicas.apply(id, failure);
        assert!(replicas.ids_where(|_| true).is_empty(), "a late event does not bring the replica back");
    }

    #[test]
    fn newer_access_rules_hold_until_they_are_stored_or_their_source_leaves() {
        let peer = CellId::generate();
        let address = ([192, 0, 2, 1], 1).into();
        let replica = AssignedReplica { cell: peer, name: String::new(), address, role: ReplicaRole::Member };
        let stored = ClusterAssignment { replicas: vec![replica], ..assignment() };
        let id = stored.cluster;
        let replicas = ReplicaMap::default();
        replicas.set_assignment(stored.clone());

        let offer = |shared_by, generation, user: &str| {
            let revocations = vec![CredentialRevocation { user: user.to_owned(), before_ms: 1 }];
            replicas.offer_access(
                id,
                AccessRules { shared_by, generation, revocations, ..AccessRules::of(&stored) },
            )
        };
        let users = |rules: Option<AccessRules>| -> Vec<String> {
            rules.unwrap().revocations.into_iter().map(|revocation| revocation.user).collect()
        };

        assert!(!offer(Some(CellId::generate()), 9, "stranger"), "that cell has no replica");
        assert!(!offer(Some(peer), 1, "stale"));
        assert!(offer(Some(peer), 2, "bob"));
        assert_eq!(users(replicas.effective_access(id)), ["ann@example.com", "bob"]);
        assert_eq!(users(replicas.access_from_manager(id)), ["ann@example.com"], "hearsay is not passed on");
        assert!(offer(None, 2, "carol"));
        assert_eq!(users(replicas.effective_access(id)), ["carol"]);

        // A hostile peer can keep neither a revocation from taking effect nor a deleted entry in force.
        assert!(offer(Some(peer), i64::MAX, "dave"));
        assert!(offer(None, 3, "erin"));
        assert_eq!(users(replicas.effective_access(id)), ["erin", "dave"]);
        let mut without_entries = ClusterAssignment { generation: 3, ..stored.clone() };
        assert_ne!(std::mem::take(&mut without_entries.directives.access_entries.0), []);
        replicas.set_assignment(without_entries);
        assert_eq!(replicas.effective_access(id).unwrap().entries.0, []);

        replicas.set_assignment(ClusterAssignment { generation: 4, replicas: Vec::new(), ..stored.clone() });
        assert_eq!(users(replicas.effective_access(id)), ["ann@example.com"]);
    }

    #[tokio::test]
    async fn connections_close_when_a_hibernated_cluster_can_no_longer_be_woken() {
        let damaged = ReplicaEvent::DataDamaged(Status::data_loss("damaged"));
        let no_key = ReplicaEvent::KeyMissing("no key".to_owned());

        for (case, events, closes) in [
            ("a transient failure", vec![ReplicaEvent::WakeFailed], false),
            ("a missing key", vec![no_key.clone(), ReplicaEvent::WakeFailed], false),
            ("damage found outside a wake", vec![damaged.clone()], false),
            ("damage found by a wake", vec![damaged, ReplicaEvent::WakeFailed], true),
            ("removal", vec![ReplicaEvent::Closed], true),
            ("removal while a key is missing", vec![no_key, ReplicaEvent::Closed], true),
        ] {
            let replicas = ReplicaMap::default();
            let assignment = assignment();
            let stop = CancellationToken::new();
            let id = assignment.cluster;
            let frontend = ClusterFrontend {
                share: TenantShare::new(),
                policy: Default::default(),
                rejected_joins: Default::default(),
                stop: stop.clone(),
                unauthenticated: base_net::eviction::EvictingPool::new(1),
            };

            replicas.set_assignment(assignment);
            replicas.apply(
                id,
                ReplicaEvent::Hibernated(HibernatedCluster::new(frontend, StubSummary::default())),
            );
            for event in events {
                replicas.apply(id, event);
            }

            assert_eq!(stop.is_cancelled(), closes, "{case}");
            assert_eq!(replicas.state(id).accepts_requests(), !closes, "{case}");
        }
    }
}
