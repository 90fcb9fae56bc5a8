//! The clusters whose entries must be read again, in an order that is fair to organizations.

use std::collections::{HashMap, HashSet, VecDeque};

use base_ids::{ClusterId, OrgId};

/// The queues take turns, one cluster at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum QueueKey {
    /// For changes of access.
    Organization(OrgId),
    /// For changes that can hit all clusters at once, and for the periodic check.
    Background,
}

/// Has each cluster at most once for each key.
#[derive(Debug, Default)]
pub(crate) struct FairQueue {
    /// The keys of `queues`, none of which is empty.
    turns: VecDeque<QueueKey>,
    queues: HashMap<QueueKey, VecDeque<ClusterId>>,
    queued: HashSet<(QueueKey, ClusterId)>,
}

impl FairQueue {
    pub(crate) fn push(&mut self, key: QueueKey, cluster: ClusterId) {
        if !self.queued.insert((key, cluster)) {
            return;
        }
        let queue = self.queues.entry(key).or_default();
        if queue.is_empty() {
            self.turns.push_back(key);
        }
        queue.push_back(cluster);
    }

    pub(crate) fn pop(&mut self) -> Option<ClusterId> {
        let key = self.turns.pop_front()?;
        let queue = self.queues.get_mut(&key)?;
        let cluster = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&key);
        } else {
            self.turns.push_back(key);
        }
        self.queued.remove(&(key, cluster));
        Some(cluster)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    pub(crate) fn clusters(&self) -> impl Iterator<Item = ClusterId> {
        self.queued.iter().map(|(_, cluster)| *cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_queue_delays_another_by_one_cluster() {
        let ids: Vec<ClusterId> = (0..5).map(|_| ClusterId::generate()).collect();
        let organization = QueueKey::Organization(OrgId::generate());
        let mut queue = FairQueue::default();
        for index in [0, 1, 2, 3, 0] {
            queue.push(QueueKey::Background, ids[index]);
        }
        queue.push(organization, ids[4]);
        queue.push(organization, ids[3]);

        let order: Vec<ClusterId> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, [0, 4, 1, 3, 2, 3].map(|index| ids[index]));
        assert!(queue.is_empty() && queue.clusters().next().is_none());
    }
}
