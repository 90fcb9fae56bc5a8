//! The loop that keeps the kernel's table what the policies say.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use node_network::{CommandError, nft};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use crate::compile::compile;
use crate::model::{Cluster, LocalPod};
use crate::ruleset::{Chain, Ruleset, TABLE};

/// How often the table is looked for, while there is one: a firewall that is reloaded may flush it.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// After a transaction that failed; the next one builds the table anew.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The policies of one node. Clones are handles on the same one: [`update`](Self::update) it with what the API
/// says, in any order, and [`run`](Self::run) it.
#[derive(Clone, Default)]
pub struct Enforcer {
    cluster: Arc<Mutex<Cluster>>,
    /// Changes told, and how many of them the kernel holds.
    told: watch::Sender<u64>,
    applied: watch::Sender<u64>,
}

impl Enforcer {
    /// Changes what is known; `change` says whether it did.
    pub fn update(&self, change: impl FnOnce(&mut Cluster) -> bool) {
        let changed = change(&mut self.cluster.lock());
        if changed {
            self.told.send_modify(|count| *count += 1);
        }
    }

    /// `pod` has got `addresses`. Resolves when its policies are in force for them.
    pub fn protect(&self, pod: &Pod, addresses: Vec<IpAddr>) -> impl Future<Output = ()> + Send + use<> {
        if let Some(pod) = LocalPod::of(pod) {
            self.update(|cluster| {
                cluster.add_sandbox(LocalPod { addresses, ..pod });
                true
            });
        }
        let enforcer = self.clone();
        async move { enforcer.synced().await }
    }

    /// Waits until the kernel holds all that was told so far.
    pub async fn synced(&self) {
        let wanted = *self.told.borrow();
        // The sender is ours, and so outlives the wait.
        let _ = self.applied.subscribe().wait_for(|applied| *applied >= wanted).await;
    }

    /// Waits until something is so of the cluster. `is_so` must change nothing.
    pub async fn until(&self, is_so: impl Fn(&mut Cluster) -> bool) {
        let _ = self.told.subscribe().wait_for(|_| is_so(&mut self.cluster.lock())).await;
    }

    /// Keeps the table for ever. That of an earlier run stays in force until everything is known, and this one
    /// when it is dropped.
    pub async fn run(&self) {
        let mut told = self.told.subscribe();
        let mut present: Option<Ruleset> = None;
        let mut check = tokio::time::interval(CHECK_EVERY);
        check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let count = *told.borrow_and_update();
            let wanted = compile(&self.cluster.lock());
            if let Some(wanted) = wanted {
                if let Err(error) = nft::apply(&wanted.transaction(present.as_ref())).await {
                    warn!(%error, "failed to apply NetworkPolicy rules with nft");
                    if present.take().is_none() {
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                    continue;
                }
                present = Some(wanted);
                self.applied.send_replace(count);
            }
            loop {
                tokio::select! {
                    _ = told.changed() => break,
                    _ = check.tick(), if present.as_ref().is_some_and(|table| !table.is_empty()) => {}
                }
                if !nft::has_chain(TABLE, Chain::Forward.name()).await {
                    warn!("NetworkPolicy rules were removed externally; rebuilding them");
                    present = None;
                    break;
                }
            }
        }
    }

    /// Removes the table, there or not.
    pub async fn remove() -> Result<(), CommandError> {
        nft::remove(TABLE).await
    }
}
