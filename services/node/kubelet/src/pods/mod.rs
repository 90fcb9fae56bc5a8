//! Tracks this node's pods, from an API watch and from static [`manifests`], and runs a worker for each.

pub mod local_api;
mod manifest_url;
mod manifests;
mod mirror;
mod relist;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::runtime::watcher;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::manifests::ManifestDirectory;
use crate::context::KubeletContext;
use crate::events::EventType;
use crate::lifecycle::worker::{DesiredPod, PodSnapshot, PodWorker, WorkerHandle};
use crate::lifecycle::worker_state::PodTermination;
use crate::pod::PodExt;
use crate::shares;

/// Interval between scans of the static pod directory.
const MANIFEST_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Base delay after a watch failure. It is multiplied by the number of consecutive failures, up to
/// [`MAX_BACKOFF_FACTOR`]. Jitter removes up to half, so that nodes do not all reconnect at once.
const WATCH_RETRY_BASE_DELAY: Duration = Duration::from_millis(500);
const MAX_BACKOFF_FACTOR: u32 = 20;

/// A page is decoded at once, and one Pod can take over 100 MiB until it has been refused.
const LIST_PAGE_SIZE: u32 = 8;

/// The pods of this node and their workers. Clones share their state.
#[derive(Clone)]
pub struct PodManager {
    kubelet: Arc<KubeletContext>,
    table: Arc<Mutex<PodTable>>,
    /// Triggers an early relist of the runtime.
    relist: Arc<Notify>,
}

/// All maps are keyed by pod UID.
#[derive(Default)]
struct PodTable {
    workers: HashMap<String, WorkerHandle>,
    mirrors: HashMap<String, Arc<Pod>>,
    /// Pods that exist only in the runtime and are being removed.
    orphans: BTreeSet<String>,
    /// True once the initial list has been received. From then on, a pod that is not in the table should not
    /// run.
    synced: bool,
}

impl PodManager {
    /// Starts static pods immediately, and other pods when they are received from the API server.
    pub fn start(kubelet: Arc<KubeletContext>) -> PodManager {
        let pods = PodManager { kubelet: kubelet.clone(), table: Arc::default(), relist: Arc::default() };
        let config = &kubelet.config;
        let download = config.pods.static_pod_url.clone().map(|url| {
            let file = config.root_dir.join(manifest_url::DOWNLOAD_FILE);
            kubelet.tasks.spawn(manifest_url::poll(url, config.pods.clone(), file.clone()));
            file
        });
        let mut manifests = ManifestDirectory::new(
            &config.root_dir.join(&config.pods.static_pod_path),
            download,
            &config.node_name,
        );
        // Load them before they can be mistaken for orphans.
        pods.replace_static(manifests.read());
        kubelet.tasks.spawn(pods.clone().watch_manifests(manifests));
        kubelet.tasks.spawn(pods.clone().reconcile_mirrors());
        kubelet.tasks.spawn(pods.clone().watch_api_server());
        kubelet.tasks.spawn(pods.clone().watch_exits());
        kubelet.tasks.spawn(pods.clone().run_relist());
        pods
    }

    /// Returns the pod with this name and its worker's last snapshot.
    pub fn find(&self, namespace: &str, name: &str) -> Option<(Arc<Pod>, PodSnapshot)> {
        let table = self.table.lock();
        let matching = table.workers.values().filter_map(|worker| {
            let pod = worker.desired.borrow().pod.clone();
            (pod.namespace() == namespace && pod.name() == name)
                .then(|| (pod, worker.snapshot.borrow().clone()))
        });
        // If two pods have the same name, the older one is being deleted.
        matching.max_by_key(|(pod, _)| pod.metadata.creation_timestamp.as_ref().map(|time| time.0))
    }

    pub fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.table.lock().workers.get(uid).map(|worker| worker.desired.borrow().pod.clone())
    }

    pub fn all(&self) -> Vec<(Arc<Pod>, PodSnapshot)> {
        let table = self.table.lock();
        let mut pods: Vec<_> = table
            .workers
            .values()
            .map(|worker| (worker.desired.borrow().pod.clone(), worker.snapshot.borrow().clone()))
            .collect();
        pods.sort_by(|(a, _), (b, _)| (a.namespace(), a.name()).cmp(&(b.namespace(), b.name())));
        pods
    }

    /// Terminates a pod on the node's behalf. Termination starts immediately; the returned future waits for a
    /// terminal phase.
    pub fn terminate(
        &self,
        uid: &str,
        termination: PodTermination,
    ) -> impl Future<Output = ()> + Send + use<> {
        let snapshot = self.table.lock().workers.get(uid).map(|worker| {
            worker.state.lock().terminate(termination);
            worker.wake.notify_one();
            worker.snapshot.clone()
        });
        async move {
            let Some(mut snapshot) = snapshot else { return };
            // If the worker has exited, nothing is running either.
            let _ = snapshot
                .wait_for(|snapshot| matches!(snapshot.status.phase.as_deref(), Some("Succeeded" | "Failed")))
                .await;
        }
    }

    /// Returns true if the scheduler may consider the pod's resources free. Returns false while that is
    /// unknown.
    pub fn has_terminated(&self, uid: &str) -> bool {
        let table = self.table.lock();
        table.workers.get(uid).map_or(table.synced, |worker| {
            let is_terminal =
                matches!(worker.snapshot.borrow().status.phase.as_deref(), Some("Succeeded" | "Failed"));
            let desired = worker.desired.borrow();
            is_terminal || desired.removed || desired.pod.is_terminal()
        })
    }

    /// Returns true if the pod has terminated and none of its containers is still running.
    pub fn has_stopped(&self, uid: &str) -> bool {
        let table = self.table.lock();
        table.workers.get(uid).map_or(table.synced && !table.orphans.contains(uid), |worker| {
            let snapshot = worker.snapshot.borrow();
            matches!(snapshot.status.phase.as_deref(), Some("Succeeded" | "Failed"))
                && snapshot.observed.running().next().is_none()
        })
    }

    /// Returns true if the node has rejected the pod or has begun to terminate it.
    pub fn has_termination(&self, uid: &str) -> bool {
        self.table.lock().workers.get(uid).is_some_and(|worker| worker.state.lock().termination.is_some())
    }

    /// Returns true if the pod is deleted or unknown, or the node has begun to terminate it.
    pub fn is_terminating(&self, uid: &str) -> bool {
        let is_deleted = self.table.lock().workers.get(uid).is_none_or(|worker| {
            let desired = worker.desired.borrow();
            desired.removed || desired.pod.is_deleted()
        });
        is_deleted || self.has_termination(uid)
    }

    /// Returns the result of the pod's last sync. It is empty before the first one, and for an unknown pod.
    pub fn snapshot(&self, uid: &str) -> PodSnapshot {
        self.table.lock().workers.get(uid).map(|worker| worker.snapshot.borrow().clone()).unwrap_or_default()
    }

    /// Makes the pod's worker sync, if it has one.
    pub fn wake(&self, uid: &str) {
        if let Some(worker) = self.table.lock().workers.get(uid) {
            worker.wake.notify_one();
        }
    }

    pub fn is_synced(&self) -> bool {
        self.table.lock().synced
    }

    async fn watch_api_server(self) {
        let node_selector = format!("spec.nodeName={}", self.kubelet.config.node_name);
        let api = Api::<Pod>::all(self.kubelet.config.client.clone());
        let config = watcher::Config::default().fields(&node_selector).page_size(LIST_PAGE_SIZE);
        let mut watch = watcher(api, config).boxed();

        let mut listed = Vec::new();
        let mut failures = 0;
        while let Some(event) = watch.next().await {
            // `Init` is emitted before the list is attempted, so it does not indicate success.
            if !matches!(event, Ok(watcher::Event::Init) | Err(_)) {
                failures = 0;
            }

            match event {
                Ok(watcher::Event::Init) => listed.drain(..).for_each(|pod| self.release_if_untracked(&pod)),
                Ok(watcher::Event::InitApply(pod)) => listed.push(self.charge(pod)),
                Ok(watcher::Event::InitDone) => self.replace_all(std::mem::take(&mut listed)),
                Ok(watcher::Event::Apply(pod)) => self.apply(self.charge(pod)),
                Ok(watcher::Event::Delete(pod)) => self.handle_deletion(self.charge(pod)),
                Err(error) => {
                    tracing::warn!(error = %base_error::chain(&error), "failed to watch pods; restarting the watch");
                    failures = MAX_BACKOFF_FACTOR.min(failures + 1);
                    tokio::time::sleep(
                        (WATCH_RETRY_BASE_DELAY * failures).mul_f32(0.5 + rand::random::<f32>() / 2.0),
                    )
                    .await;
                }
            }
        }
    }

    async fn watch_manifests(self, mut manifests: ManifestDirectory) {
        // The container statuses of pods whose files were removed and written again, so that restart counts continue.
        let mut earlier = HashMap::new();
        loop {
            tokio::time::sleep(MANIFEST_SCAN_INTERVAL).await;
            for pod in manifests.take_removed() {
                // A pod that runs only once must start from nothing.
                if pod
                    .spec()
                    .is_some_and(|spec| matches!(spec.restart_policy.as_deref(), None | Some("Always")))
                {
                    earlier.insert(
                        pod.uid().to_owned(),
                        self.snapshot(pod.uid()).status.container_statuses.clone(),
                    );
                }
                self.keep_only(|existing| existing.uid() != pod.uid());
            }

            let mut pods = manifests.read();
            earlier.retain(|uid, _| pods.iter().any(|pod| pod.uid() == uid));
            for pod in &mut pods {
                if let Some(statuses) = earlier.get(pod.uid()) {
                    Arc::make_mut(pod).status.get_or_insert_default().container_statuses.clone_from(statuses);
                }
            }
            self.replace_static(pods);
        }
    }

    fn replace_all(&self, mut pods: Vec<Pod>) {
        let is_listed = |uid: &str| pods.iter().any(|pod| pod.uid() == uid);
        self.keep_only(|pod| pod.is_static() || is_listed(pod.uid()));
        self.table.lock().mirrors.retain(|uid, _| is_listed(uid));
        // Pods that are already running get their resources first.
        pods.sort_by_key(|pod| {
            (!pod.is_acknowledged(), pod.metadata.creation_timestamp.as_ref().map(|time| time.0))
        });
        pods.into_iter().for_each(|pod| self.apply(pod));
        self.table.lock().synced = true;
        self.relist.notify_one();
    }

    fn replace_static(&self, pods: Vec<Arc<Pod>>) {
        self.keep_only(|existing| {
            !existing.is_static() || pods.iter().any(|pod| pod.uid() == existing.uid())
        });
        for pod in pods {
            // A new version waits for the old one to terminate, because it needs the same ports and files.
            let has_name = |existing: &Pod| existing.is_static() && existing.has_same_name(&pod);
            let is_taken =
                self.table.lock().workers.values().any(|worker| has_name(&worker.desired.borrow().pod));
            if !is_taken {
                self.upsert(pod);
            }
        }
    }

    /// Charges a received Pod to its namespace, and returns the object to keep. A pod that does not fit is replaced by
    /// a placeholder. One that has been admitted keeps running, without the update that made it too large.
    fn charge(&self, mut pod: Pod) -> Pod {
        // Managed fields are often more than half of the object, and are not used here.
        pod.metadata.managed_fields = None;
        if mirror::mirrored_uid(&pod).is_some() {
            return pod;
        }

        let tracked = self.get(pod.uid());
        if let Some(reason) = tracked.as_deref().and_then(shares::refusal) {
            return shares::placeholder(pod, reason.to_owned());
        }

        let has_started = pod.status.as_ref().is_some_and(|status| status.container_statuses.is_some());
        let is_admitted = tracked.is_some() || has_started || (pod.is_acknowledged() && !pod.is_terminal());
        let Err(reason) = self.kubelet.shares.charge_object(&pod) else { return pod };
        if !is_admitted {
            return shares::placeholder(pod, reason);
        }

        if tracked.is_some_and(|earlier| shares::undo_growth(&mut pod, &earlier)) {
            let message = format!("The node ignores an update of the pod, because {reason}");
            self.kubelet.events.pod(&pod, None, EventType::Warning, "PodTooLarge", message);
        }
        pod
    }

    /// Releases the charges of a pod that has no worker to do so.
    fn release_if_untracked(&self, pod: &Pod) {
        if !self.table.lock().workers.contains_key(pod.uid()) {
            self.kubelet.shares.release(pod.uid());
        }
    }

    fn apply(&self, pod: Pod) {
        if mirror::mirrored_uid(&pod).is_none() {
            return self.upsert(Arc::new(pod));
        }
        self.table.lock().mirrors.insert(pod.uid().to_owned(), Arc::new(pod));
        self.pair_mirrors();
    }

    fn upsert(&self, pod: Arc<Pod>) {
        let uid = pod.uid().to_owned();
        if pod.is_terminal() {
            self.kubelet.ledger.release(&uid);
        }
        if pod.is_terminal() || pod.is_deleted() {
            self.kubelet.csi.mark_terminating(&uid);
        }
        let mut table = self.table.lock();
        if let Some(worker) = table.workers.get(&uid) {
            worker.desired.send_replace(DesiredPod { pod, removed: false, mirror: None });
            return;
        }
        let (worker, handle) = PodWorker::new(self.kubelet.clone(), pod);
        table.workers.insert(uid.clone(), handle);
        self.kubelet.pod_changes.send_replace(());
        let pods = self.clone();
        self.kubelet.tasks.spawn(async move {
            worker.run(&pods).await;
            pods.table.lock().workers.remove(&uid);
            pods.kubelet.shares.release(&uid);
            pods.kubelet.pod_changes.send_replace(());
        });
    }

    /// Handles a deleted pod. Its resources are released immediately, because the scheduler may already be
    /// binding another pod.
    fn handle_deletion(&self, pod: Pod) {
        self.kubelet.ledger.release(pod.uid());
        self.release_if_untracked(&pod);
        let mut table = self.table.lock();
        table.mirrors.remove(pod.uid());
        if let Some(worker) = table.workers.get(pod.uid()) {
            worker.desired.send_replace(DesiredPod { pod: Arc::new(pod), removed: true, mirror: None });
        }
    }

    fn keep_only(&self, should_keep: impl Fn(&Pod) -> bool) {
        for (uid, worker) in &self.table.lock().workers {
            if worker.desired.send_if_modified(|desired| {
                !should_keep(&desired.pod) && !std::mem::replace(&mut desired.removed, true)
            }) {
                self.kubelet.ledger.release(uid);
            }
        }
    }
}
