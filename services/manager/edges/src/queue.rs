//! The clusters whose entries must be read again, in an order that is fair to organizations.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};

use base_ids::{ClusterId, OrgId};

/// The queues take turns, and each has at most one cluster in progress.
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
    /// The keys that have a waiting cluster, and none in progress.
    turns: VecDeque<QueueKey>,
    /// Has the keys that are in `turns` or have a cluster in progress.
    queues: HashMap<QueueKey, VecDeque<ClusterId>>,
    queued: HashSet<(QueueKey, ClusterId)>,
}

impl FairQueue {
    pub(crate) fn push(&mut self, key: QueueKey, cluster: ClusterId) {
        if !self.queued.insert((key, cluster)) {
            return;
        }
        match self.queues.entry(key) {
            Entry::Occupied(queue) => queue.into_mut().push_back(cluster),
            Entry::Vacant(queue) => {
                queue.insert(VecDeque::from([cluster]));
                self.turns.push_back(key);
            }
        }
    }

    /// Takes the next cluster. Its key has no further turn until [`FairQueue::finish`].
    pub(crate) fn pop(&mut self) -> Option<(QueueKey, ClusterId)> {
        let key = self.turns.pop_front()?;
        let cluster = self.queues.get_mut(&key)?.pop_front()?;
        self.queued.remove(&(key, cluster));
        Some((key, cluster))
    }

    pub(crate) fn finish(&mut self, key: QueueKey) {
        if self.queues.get(&key).is_some_and(|queue| !queue.is_empty()) {
            self.turns.push_back(key);
        } else {
            self.queues.remove(&key);
        }
    }

    /// Returns the waiting clusters.
    pub(crate) fn clusters(&self) -> impl Iterator<Item = ClusterId> {
        self.queued.iter().map(|(_, cluster)| *cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_long_queue_nor_a_slow_cluster_delays_another_key() {
        let ids: Vec<ClusterId> = (0..4).map(|_| ClusterId::generate()).collect();
        let background = QueueKey::Background;
        let organization = QueueKey::Organization(OrgId::generate());
        let mut queue = FairQueue::default();
        for index in [0, 1, 0] {
            queue.push(background, ids[index]);
        }
        assert_eq!(queue.pop(), Some((background, ids[0])));

        for id in &ids[1..] {
            queue.push(organization, *id);
            assert_eq!(queue.pop(), Some((organization, *id)));
            assert_eq!(queue.pop(), None);
            queue.finish(organization);
        }

        queue.finish(background);
        assert_eq!(queue.pop(), Some((background, ids[1])));
        queue.finish(background);
        assert!(queue.pop().is_none() && queue.clusters().next().is_none() && queue.queues.is_empty());
    }
}
