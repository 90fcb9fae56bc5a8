//! The host's tick loop, which decides which groups to check and when.
//!
//! Groups have no timers, so the host checks whether the leader is alive, a membership change is incomplete,
//! or a checkpoint is due. Checking a thousand quiet groups twenty times per second took a tenth of a CPU. A
//! tick therefore visits only groups that are marked dirty. It visits all groups when the status of a cell
//! that any group depends on changes. Without either, there is no tick.
//!
//! Not here: the decisions (`failure_detector`), and elections (`election`).

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::RaftHost;
use crate::failure_detector::DetectorAction;
use crate::member::{RETRY_PAUSE, Raft, RaftMember};
use crate::transport::{PeerStatus, PeerTransport};

/// Interval between the ticks for groups that stay dirty.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between ticks that visit all groups, for conditions that depend only on time: an old log, a
/// stalled snapshot or a due comparison.
const FULL_TICK_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The groups whose Raft instance is open. The host's periodic tasks visit only these, so suspended groups
/// cost nothing.
#[derive(Default)]
pub(crate) struct ActiveGroups {
    /// A count per tenant, because a closing member may overlap with its successor.
    open: Mutex<HashMap<ClusterId, u32>>,
    dirty: Mutex<HashSet<ClusterId>>,
    became_dirty: Notify,
}

impl ActiveGroups {
    pub(crate) fn tenants(&self) -> Vec<ClusterId> {
        self.open.lock().keys().copied().collect()
    }

    pub(crate) fn mark_opened(&self, tenant: ClusterId) {
        *self.open.lock().entry(tenant).or_default() += 1;
    }

    pub(crate) fn mark_closed(&self, tenant: ClusterId) {
        let mut open = self.open.lock();
        match open.get_mut(&tenant) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(open.remove(&tenant)),
        }
    }

    /// Schedules the group for the next tick.
    pub(crate) fn mark_dirty(&self, tenant: ClusterId) {
        self.dirty.lock().insert(tenant);
        self.became_dirty.notify_one();
    }
}

/// The cell statuses on which the decision to skip groups was based.
type AssumedStatuses = HashSet<(CellId, PeerStatus)>;

/// Runs the tick loop until the host is dropped.
pub(crate) async fn run(
    host: Weak<RaftHost>,
    active_groups: Arc<ActiveGroups>,
    transport: Arc<dyn PeerTransport>,
) {
    let mut assumed = AssumedStatuses::new();
    let mut full_tick = pin!(base_ticks::tick(FULL_TICK_INTERVAL));
    let mut earliest = Instant::now();
    loop {
        let dirty = async {
            if Instant::now() < earliest {
                tokio::time::sleep_until(earliest).await;
            }
            active_groups.became_dirty.notified().await;
        };
        // A failure is acted on at once. Otherwise one of the remaining cells could win all elections with a head start.
        let is_full = tokio::select! {
            biased;
            () = &mut full_tick => true,
            () = transport.status_changed() => false,
            () = dirty => false,
        };

        let Some(host) = host.upgrade() else { return };
        let now = Instant::now();
        earliest = now + TICK_INTERVAL;
        let mut due = std::mem::take(&mut *active_groups.dirty.lock());
        if is_full || assumed.iter().any(|(cell, status)| transport.peer_status(*cell) != *status) {
            assumed.clear();
            full_tick.set(base_ticks::tick(FULL_TICK_INTERVAL));
            due.extend(active_groups.tenants());
        }
        for member in due.into_iter().filter_map(|tenant| host.opened_member(tenant)) {
            member.tick(now, &*transport, &mut assumed);
        }
    }
}

impl RaftMember {
    /// Checks this group once. It does not count as a use of Raft, or the instance would never be suspended.
    fn tick(self: &Arc<Self>, now: Instant, transport: &dyn PeerTransport, assumed: &mut AssumedStatuses) {
        // The campaign marks the group dirty when it ends.
        if self.campaign_lock.try_lock().is_err() {
            return;
        }

        let Some(open) = self.raft_if_open() else { return };
        // Any storage error stops Raft, even a temporary one such as a full disk during a snapshot.
        if open.raft.metrics().borrow_watched().running_state.is_err() {
            if now >= open.started + RETRY_PAUSE {
                self.discard_raft(&open);
                let member = self.clone();
                tokio::spawn(async move { member.open().await.map(drop) });
            }
            return self.mark_dirty();
        }

        self.checkpoint_if_due();
        let leads = self.leader_term().is_some();
        if (leads && self.replica.is_sole_voter()) || self.is_removed() {
            return;
        }
        if leads {
            self.repair_membership_if_needed(&open.raft);
            self.resend_commit(&open.raft, now, assumed);
        }

        self.resume_replication(&open.raft, transport, assumed);
        self.compare_if_due(now);
        self.discard_stalled_snapshot(now);
        self.check_leader(&open.raft, now, assumed);
    }

    fn check_leader(self: &Arc<Self>, raft: &Raft, now: Instant, assumed: &mut AssumedStatuses) {
        let view = self.view(raft);
        let leader = view.leader.map(|(_, leader)| leader).filter(|leader| *leader != view.me);
        match self.failure_detector.step(view, now) {
            DetectorAction::Nothing => {
                let cell = leader.and_then(|leader| self.replica.cell_of(leader));
                return assumed.extend(cell.map(|cell| (cell, view.leader_status)));
            }
            DetectorAction::Wait => {}
            DetectorAction::Campaign => {
                let member = self.clone();
                tokio::spawn(async move {
                    member.campaign().await;
                    member.mark_dirty();
                });
            }
            DetectorAction::Probe => {
                let member = self.clone();
                tokio::spawn(async move {
                    // The response is recorded in the failure detector. A late response is ignored.
                    tokio::time::timeout(PROBE_TIMEOUT, member.ask_for_read_position(leader?)).await.ok()
                });
            }
        }

        self.mark_dirty();
    }

    /// Sends the commit index again to followers whose last message has failed. openraft repeats only entries, so the
    /// watches on such a follower would miss the last write until the next one.
    fn resend_commit(&self, raft: &Raft, now: Instant, assumed: &mut AssumedStatuses) {
        let followers = &self.links.followers;
        for replica in followers.failed() {
            let Some(cell) = self.replica.cell_of(replica) else { continue };
            if self.peer_status(replica) == PeerStatus::Down {
                assumed.insert((cell, PeerStatus::Down));
            } else if followers.take_retry(replica, now) {
                let raft = raft.clone();
                tokio::spawn(async move { raft.trigger().heartbeat().await });
            }
        }
    }

    /// Resets the replication backoff for replicas whose cells are up again.
    fn resume_replication(&self, raft: &Raft, transport: &dyn PeerTransport, assumed: &mut AssumedStatuses) {
        self.failure_detector.down_replicas.lock().retain(|&replica, &mut cell| {
            let is_down = transport.peer_status(cell) == PeerStatus::Down;
            if is_down {
                assumed.insert((cell, PeerStatus::Down));
            } else {
                let raft = raft.clone();
                tokio::spawn(async move { raft.trigger().reset_backoff([replica]).await });
            }
            is_down && self.replica.cell_of(replica).is_some()
        });
    }
}
