//! A replica with peers exchanges its Raft for a new one in a quiet moment.
//!
//! openraft's rings are nearly 1 MiB of address space, and become memory as commands walk through them. A replica
//! with peers cannot do without Raft, so it begins at their start again. To the group that is a restart that loses
//! nothing and takes no time. So a leader leads on, in its term: unlike after a crash, it has every entry that it
//! ever sent.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use super::{Member, Open, RETRY_PAUSE};
use crate::types::Metrics;

impl Member {
    /// Renews Raft if it has had `uses`, none for a `pause`, and nothing is under way.
    pub(crate) async fn renew(self: &Arc<Self>, uses: u64, pause: Duration) {
        let is_due = |open: &Open| {
            open.uses.load(Ordering::Relaxed) >= uses
                && open.unused_for().is_some_and(|since| since >= pause)
                && is_settled(&open.raft.metrics().borrow_watched())
        };
        if !self.has_peers() || !self.peek().is_some_and(|open| is_due(&open)) {
            return;
        }
        let _door = self.door.write().await;
        if self.is_closed() || self.changing.try_lock().is_err() {
            return;
        }
        let Some(old) = self.open.write().take_if(|open| is_due(open)) else { return };
        let leads = self.leads_in().is_some();
        // From here on the old one has no say in who leads, so its end stops no controller.
        self.replica.next_generation();
        self.shut(Some(old)).await;
        let end = self.replica.log.state(self.replica.group).ok().flatten().and_then(|state| state.last);
        tracing::debug!(tenant = %self.tenant(), leads, "reopening Raft");
        match self.start(leads && end == self.replica.applied()).await {
            Ok(_) => self.awake.renews(),
            Err(error) => {
                tracing::warn!(tenant = %self.tenant(), %error, "failed to reopen Raft; retrying");
                self.resign();
                // No round visits a group without Raft.
                let member = self.clone();
                tokio::spawn(async move {
                    while !member.is_closed() && member.open().await.is_err() {
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                });
            }
        }
    }
}

/// Whether somebody leads, and the whole log is applied and, as far as this replica knows, with all others.
fn is_settled(now: &Metrics) -> bool {
    let mut matched = now.replication.iter().flat_map(|replicas| replicas.values());
    now.running_state.is_ok()
        && now.current_leader.is_some()
        && now.last_applied.map(|id| id.index()) == now.last_log_index
        && matched.all(|matched| *matched == now.last_applied)
        // A leader that begins without any entry sends snapshots.
        && now.purged < now.last_applied
}
