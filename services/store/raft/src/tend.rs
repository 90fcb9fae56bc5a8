//! Which groups are looked after, and when.
//!
//! Groups have no timers, so the host looks at them: whether the leader is there, a change of members half done, a
//! checkpoint due. A look at each of a thousand quiet groups twenty times a second took a tenth of a processor. So a
//! round visits those that something has stirred; and all of them when a cell that one relies on has come or gone.
//!
//! Not here: what is made of a look (`peers`), and elections (`election`).

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base_ids::{CellId, TenantId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Host;
use crate::member::{Member, RETRY_PAUSE, Raft};
use crate::message::Request;
use crate::peers::Step;
use crate::transport::{Standing, Transport};

const ROUND: Duration = Duration::from_millis(50);
/// Between two rounds that visit all groups, for what comes with time alone: an old log, an overdue snapshot.
const FULL_ROUND: Duration = Duration::from_secs(2);
const PROBE_PATIENCE: Duration = Duration::from_secs(1);

/// Groups whose Raft is open: what the host's rounds look at, so that those at rest cost them nothing.
#[derive(Default)]
pub(crate) struct Awake {
    /// Counted, since a member that closes may overlap with its successor.
    open: Mutex<HashMap<TenantId, u32>>,
    stirred: Mutex<HashSet<TenantId>>,
    renewals: AtomicU64,
}

impl Awake {
    pub(crate) fn tenants(&self) -> Vec<TenantId> {
        self.open.lock().keys().copied().collect()
    }

    pub(crate) fn wakes(&self, tenant: TenantId) {
        *self.open.lock().entry(tenant).or_default() += 1;
    }

    pub(crate) fn rests(&self, tenant: TenantId) {
        let mut open = self.open.lock();
        match open.get_mut(&tenant) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(open.remove(&tenant)),
        }
    }

    pub(crate) fn renews(&self) {
        self.renewals.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }

    /// Has the next round visit the group.
    pub(crate) fn stir(&self, tenant: TenantId) {
        self.stirred.lock().insert(tenant);
    }
}

/// How cells stood when groups were left alone because of it.
type Premises = HashSet<(CellId, Standing)>;

/// Runs as long as the host lives.
pub(crate) async fn run(host: Weak<Host>, awake: Arc<Awake>, transport: Arc<dyn Transport>) {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut premises, mut next_full) = (Premises::new(), Instant::now());
    loop {
        rounds.tick().await;
        let Some(host) = host.upgrade() else { return };
        let (now, mut due) = (Instant::now(), std::mem::take(&mut *awake.stirred.lock()));
        if now >= next_full || premises.iter().any(|(cell, then)| transport.standing(*cell) != *then) {
            premises.clear();
            next_full = now + FULL_ROUND;
            due.extend(awake.tenants());
        }
        for member in due.into_iter().filter_map(|tenant| host.opened(tenant)) {
            member.tend(now, &*transport, &mut premises);
        }
    }
}

impl Member {
    /// One look. It is no use of Raft, which would then never rest.
    fn tend(self: &Arc<Self>, now: Instant, transport: &dyn Transport, premises: &mut Premises) {
        // Its campaign stirs it when it ends.
        if self.campaigning.try_lock().is_err() {
            return;
        }
        let Some(open) = self.peek() else { return };
        // A storage error ends Raft, even one that passes, as a snapshot does that finds the disk full.
        if open.raft.metrics().borrow_watched().running_state.is_err() {
            if now >= open.started + RETRY_PAUSE {
                self.discard(&open);
                let member = self.clone();
                tokio::spawn(async move { member.open().await.map(drop) });
            }
            return self.stir();
        }
        self.checkpoint_if_due();
        let leads = self.leads_in().is_some();
        if (leads && self.replica.is_sole_voter()) || self.is_ousted() {
            return;
        }
        if leads {
            self.settle(&open.raft);
        }
        self.resume_replication(&open.raft, transport, premises);
        self.give_up_overdue(now);
        self.tend_leader(&open.raft, now, premises);
    }

    fn tend_leader(self: &Arc<Self>, raft: &Raft, now: Instant, premises: &mut Premises) {
        let view = self.view(raft);
        let leader = view.leader.map(|(_, leader)| leader).filter(|leader| *leader != view.me);
        match self.beliefs.step(view, now) {
            Step::Nothing => {
                let cell = leader.and_then(|leader| self.replica.seat(leader));
                return premises.extend(cell.map(|cell| (cell, view.standing)));
            }
            Step::Wait => {}
            Step::Campaign => {
                let member = self.clone();
                tokio::spawn(async move {
                    member.campaign().await;
                    member.stir();
                });
            }
            Step::Probe => {
                let member = self.clone();
                tokio::spawn(async move {
                    // What it says is noted by `ask`; a late answer is none.
                    tokio::time::timeout(PROBE_PATIENCE, member.ask(leader?, Request::ReadIndex)).await.ok()
                });
            }
        }
        self.stir();
    }

    /// Ends the long back-off towards replicas whose cells are back.
    fn resume_replication(&self, raft: &Raft, transport: &dyn Transport, premises: &mut Premises) {
        self.beliefs.absent.lock().retain(|&replica, &mut cell| {
            let is_down = transport.standing(cell) == Standing::Down;
            if is_down {
                premises.insert((cell, Standing::Down));
            } else {
                let raft = raft.clone();
                tokio::spawn(async move { raft.trigger().reset_backoff([replica]).await });
            }
            is_down && self.replica.seat(replica).is_some()
        });
    }
}
