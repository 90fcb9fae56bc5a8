//! The eye on the runtime (upstream's PLEG): wakes the workers of containers that ended by themselves, and removes
//! pods that nobody wants any more.
//!
//! containerd tells of each end as it happens. Lists find what was missed, and stand in while it tells nothing.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use node_runtime::CriError;
use node_runtime::cri::{ContainerState, PodSandboxState};

use super::Pods;
use crate::lifecycle::observed::label;
use crate::pod::DEFAULT_GRACE_S;

/// Between lists while events come.
const RELIST: Duration = Duration::from_secs(10);

/// Between attempts to subscribe, each of which brings a list about.
const RESUBSCRIBE: Duration = Duration::from_secs(1);

/// CRI is asked this often whether it knows of an end yet, after 2, 4, 8 … milliseconds.
const CONFIRMATIONS: u32 = 10;

/// Ids and states of sandboxes and containers, by the uid of their pod.
type States = BTreeMap<String, BTreeMap<String, i32>>;

impl Pods {
    pub(super) async fn follow_exits(self) {
        loop {
            if let Ok(mut exits) = self.shared.cri.exits().await {
                while let Some(id) = exits.next().await {
                    self.shared.tasks.spawn(self.clone().confirm_exit(id));
                }
            }
            tokio::time::sleep(RESUBSCRIBE).await;
            self.relist.notify_one();
        }
    }

    async fn confirm_exit(self, id: String) {
        let cri = &self.shared.cri;
        for attempt in 1..=CONFIRMATIONS {
            tokio::time::sleep(Duration::from_millis(1 << attempt)).await;
            let (ended, labels) = if let Ok(container) = cri.container_status(&id).await {
                (container.state() == ContainerState::ContainerExited, container.labels)
            } else if let Ok(sandbox) = cri.pod_sandbox_status(&id).await {
                (sandbox.state() == PodSandboxState::SandboxNotready, sandbox.labels)
            } else {
                return;
            };
            if let Some(uid) = labels.get(label::POD_UID).filter(|_| ended) {
                self.table.lock().workers.get(uid).inspect(|worker| worker.nudge.notify_one());
                return;
            }
        }
    }

    pub(super) async fn follow_runtime(self) {
        let mut known = States::new();
        loop {
            let Ok(seen) = self.list().await else {
                tokio::time::sleep(RESUBSCRIBE).await;
                continue;
            };
            self.compare(&known, &seen);
            known = seen;
            // Asked for or due: all the same.
            let _ = tokio::time::timeout(RELIST, self.relist.notified()).await;
        }
    }

    async fn list(&self) -> Result<States, CriError> {
        let cri = &self.shared.cri;
        let (sandboxes, containers) =
            tokio::try_join!(cri.list_pod_sandboxes(HashMap::new()), cri.list_containers(HashMap::new()))?;
        let sandboxes = sandboxes.into_iter().map(|one| (one.labels, one.id, one.state));
        let mut states = States::new();
        for (mut labels, id, state) in
            sandboxes.chain(containers.into_iter().map(|one| (one.labels, one.id, one.state)))
        {
            if let Some(uid) = labels.remove(label::POD_UID) {
                states.entry(uid).or_default().insert(id, state);
            }
        }
        Ok(states)
    }

    fn compare(&self, known: &States, seen: &States) {
        let mut table = self.table.lock();
        for (_, worker) in table.workers.iter().filter(|(uid, _)| known.get(*uid) != seen.get(*uid)) {
            worker.nudge.notify_one();
        }
        for uid in seen.keys() {
            if table.synced && !table.workers.contains_key(uid) && table.orphans.insert(uid.clone()) {
                let (pods, uid) = (self.clone(), uid.clone());
                self.shared.tasks.spawn(async move {
                    if let Err(error) = pods.remove_orphan(&uid).await {
                        tracing::warn!(uid, %error, "failed to remove orphaned pod; will retry");
                    }
                    pods.table.lock().orphans.remove(&uid);
                });
            }
        }
    }

    /// A pod in the runtime whose document went while we were away.
    async fn remove_orphan(&self, uid: &str) -> Result<(), CriError> {
        tracing::info!(uid, "removing orphaned pod");
        let cri = &self.shared.cri;
        let labels = HashMap::from([(label::POD_UID.to_owned(), uid.to_owned())]);
        let (sandboxes, containers) =
            tokio::try_join!(cri.list_pod_sandboxes(labels.clone()), cri.list_containers(labels))?;
        let stops = containers.iter().map(|one| {
            let grace_s = one.annotations.get(label::GRACE).and_then(|grace| grace.parse().ok());
            cri.stop_container(&one.id, grace_s.unwrap_or(DEFAULT_GRACE_S))
        });
        futures::future::try_join_all(stops).await?;
        for sandbox in sandboxes {
            cri.stop_pod_sandbox(&sandbox.id).await?;
            cri.remove_pod_sandbox(&sandbox.id).await?;
        }
        if let Err(error) = self.shared.cgroups.remove_orphan(uid) {
            tracing::warn!(uid, %error, "failed to remove the cgroup of an orphaned pod");
        }
        Ok(())
    }
}
