//! Collects the clusters whose usage may have changed.
//!
//! Not here: recording the usage (`manager-billing`).

use std::collections::BTreeSet;

use base_ids::{CellId, ClusterId};
use parking_lot::Mutex;

use crate::LifecycleState;

/// Maximum number of queued IDs that only a cell vouches for. The meter's scan finds the clusters beyond it.
const MAX_UNVERIFIED: usize = 1000;

/// The clusters that the meter must inspect. It has at most one entry per cluster.
#[derive(Debug, Default)]
pub struct MeterQueue {
    changed: Mutex<BTreeSet<ClusterId>>,
    /// Clusters without a route to the cell that has named them. They are being created or deleted, or do not exist.
    unverified: Mutex<BTreeSet<ClusterId>>,
}

impl MeterQueue {
    /// Returns the queued clusters, and empties the queue.
    pub fn take(&self) -> Vec<ClusterId> {
        let mut changed = std::mem::take(&mut *self.changed.lock());
        changed.append(&mut self.unverified.lock());
        changed.into_iter().collect()
    }

    fn add_unverified(&self, cluster: ClusterId) {
        let mut unverified = self.unverified.lock();
        if unverified.len() < MAX_UNVERIFIED {
            unverified.insert(cluster);
        }
    }
}

/// Reports that the rows or the health of `clusters` have changed. A manager that takes the lease later inspects all
/// clusters anyway.
pub fn notify<'a>(state: &LifecycleState, clusters: impl IntoIterator<Item = &'a ClusterId>) {
    if state.lease.is_held() {
        state.meter.changed.lock().extend(clusters);
    }
}

/// Like [`notify`], for the clusters in a report of `cell`, which can name any number of them.
pub(crate) fn notify_reported(state: &LifecycleState, cell: CellId, clusters: &[ClusterId]) {
    if !state.lease.is_held() {
        return;
    }
    for cluster in clusters {
        if state.routes.cells(*cluster).contains(&cell) {
            state.meter.changed.lock().insert(*cluster);
        } else {
            state.meter.add_unverified(*cluster);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invented_clusters_do_not_pile_up() {
        let queue = MeterQueue::default();
        for _ in 0..2 * MAX_UNVERIFIED {
            queue.add_unverified(ClusterId::generate());
        }
        assert_eq!(queue.take().len(), MAX_UNVERIFIED);
        assert!(queue.take().is_empty());
    }
}
