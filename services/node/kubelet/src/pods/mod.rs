//! Which pods this node has: those of the cluster by a watch, static ones from [`manifests`], and a worker for each.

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

use self::manifests::Manifests;
use crate::lifecycle::memory::End;
use crate::lifecycle::worker::{Desired, Handle, View, Worker};
use crate::pod::PodExt;
use crate::shared::Shared;
use crate::translate::container::chain;

/// How often the folder of static pods is read.
const READ_EVERY: Duration = Duration::from_secs(2);

/// After a failure of the watch, times the failures in a row up to [`SLOWEST`]; half of it by chance, so that a
/// cluster's nodes do not come back all at once.
const WATCH_AGAIN_AFTER: Duration = Duration::from_millis(500);
const SLOWEST: u32 = 20;

/// All pods of this node. Cheap to clone.
#[derive(Clone)]
pub struct Pods {
    shared: Arc<Shared>,
    table: Arc<Mutex<Table>>,
    /// Asks for a look at the runtime before it is due.
    relist: Arc<Notify>,
}

/// All by uid.
#[derive(Default)]
struct Table {
    workers: HashMap<String, Handle>,
    mirrors: HashMap<String, Arc<Pod>>,
    /// Pods of the runtime that nobody wants and that are being removed.
    orphans: BTreeSet<String>,
    /// The cluster's first answer is in: what isn't in the table is not wanted.
    synced: bool,
}

impl Pods {
    /// Static pods start at once, the others when the cluster answers.
    pub fn start(shared: Arc<Shared>) -> Pods {
        let pods = Pods { shared: shared.clone(), table: Arc::default(), relist: Arc::default() };
        let config = &shared.config;
        let mut manifests =
            Manifests::new(&config.root_dir.join(&config.pods.static_pod_path), &config.node_name);
        // Before anybody can take them for orphans.
        pods.replace_static(manifests.read());
        shared.tasks.spawn(pods.clone().follow_files(manifests));
        shared.tasks.spawn(pods.clone().keep_mirrors());
        shared.tasks.spawn(pods.clone().follow_cluster());
        shared.tasks.spawn(pods.clone().follow_exits());
        shared.tasks.spawn(pods.clone().follow_runtime());
        pods
    }

    /// The pod of that name with what its worker last saw.
    pub fn find(&self, namespace: &str, name: &str) -> Option<(Arc<Pod>, View)> {
        let table = self.table.lock();
        let found = table.workers.values().filter_map(|worker| {
            let pod = worker.desired.borrow().pod.clone();
            (pod.namespace() == namespace && pod.name() == name).then(|| (pod, worker.view.borrow().clone()))
        });
        // Of two with one name, one is going; the newer is meant.
        found.max_by_key(|(pod, _)| pod.metadata.creation_timestamp.as_ref().map(|at| at.0))
    }

    pub fn all(&self) -> Vec<(Arc<Pod>, View)> {
        let table = self.table.lock();
        let mut all: Vec<_> = table
            .workers
            .values()
            .map(|one| (one.desired.borrow().pod.clone(), one.view.borrow().clone()))
            .collect();
        all.sort_by(|(a, _), (b, _)| (a.namespace(), a.name()).cmp(&(b.namespace(), b.name())));
        all
    }

    /// Ends a pod for a reason of the node's. It has begun when this returns; the future waits until the pod is over.
    pub fn end(&self, uid: &str, end: End) -> impl Future<Output = ()> + Send + use<> {
        let view = self.table.lock().workers.get(uid).map(|worker| {
            worker.memory.lock().end.get_or_insert(end);
            worker.nudge.notify_one();
            worker.view.clone()
        });
        async move {
            let Some(mut view) = view else { return };
            // A worker that has finished has left nothing running either.
            let _ = view
                .wait_for(|view| matches!(view.status.phase.as_deref(), Some("Succeeded" | "Failed")))
                .await;
        }
    }

    /// Whether the scheduler may count the pod's room as free. No, while that is not known.
    pub fn has_ended(&self, uid: &str) -> bool {
        let table = self.table.lock();
        table.workers.get(uid).map_or(table.synced, |worker| {
            let is_over =
                matches!(worker.view.borrow().status.phase.as_deref(), Some("Succeeded" | "Failed"));
            let desired = worker.desired.borrow();
            is_over || desired.gone || desired.pod.is_terminal()
        })
    }

    pub fn is_synced(&self) -> bool {
        self.table.lock().synced
    }

    async fn follow_cluster(self) {
        let mine = format!("spec.nodeName={}", self.shared.config.node_name);
        let api = Api::<Pod>::all(self.shared.config.client.clone());
        let mut watch = watcher(api, watcher::Config::default().fields(&mine)).boxed();
        let (mut listed, mut failures) = (Vec::new(), 0);
        while let Some(event) = watch.next().await {
            // A list is announced before it is tried.
            if !matches!(event, Ok(watcher::Event::Init) | Err(_)) {
                failures = 0;
            }
            match event {
                Ok(watcher::Event::Init) => listed.clear(),
                Ok(watcher::Event::InitApply(pod)) => listed.push(pod),
                Ok(watcher::Event::InitDone) => self.replace_all(std::mem::take(&mut listed)),
                Ok(watcher::Event::Apply(pod)) => self.apply(pod),
                Ok(watcher::Event::Delete(pod)) => self.lose(pod),
                Err(error) => {
                    tracing::warn!(error = chain(&error), "failed to watch pods; restarting the watch");
                    failures = SLOWEST.min(failures + 1);
                    tokio::time::sleep(
                        (WATCH_AGAIN_AFTER * failures).mul_f32(0.5 + rand::random::<f32>() / 2.0),
                    )
                    .await;
                }
            }
        }
    }

    async fn follow_files(self, mut manifests: Manifests) {
        loop {
            tokio::time::sleep(READ_EVERY).await;
            self.replace_static(manifests.read());
        }
    }

    fn replace_all(&self, mut pods: Vec<Pod>) {
        let is_listed = |uid: &str| pods.iter().any(|pod| pod.uid() == uid);
        self.keep_only(|pod| pod.is_static() || is_listed(pod.uid()));
        self.table.lock().mirrors.retain(|uid, _| is_listed(uid));
        // Those that run already have the first claim to the node.
        pods.sort_by_key(|pod| {
            (!pod.is_acknowledged(), pod.metadata.creation_timestamp.as_ref().map(|at| at.0))
        });
        pods.into_iter().for_each(|pod| self.apply(pod));
        self.table.lock().synced = true;
        self.relist.notify_one();
    }

    fn replace_static(&self, pods: Vec<Arc<Pod>>) {
        self.keep_only(|known| !known.is_static() || pods.iter().any(|pod| pod.uid() == known.uid()));
        for pod in pods {
            // A new version waits for the end of the old, whose ports and files it will want.
            let has_name = |known: &Pod| known.is_static() && known.is_namesake(&pod);
            let is_taken =
                self.table.lock().workers.values().any(|worker| has_name(&worker.desired.borrow().pod));
            if !is_taken {
                self.want(pod);
            }
        }
    }

    fn apply(&self, mut pod: Pod) {
        // Often the larger half of a document, and of no use here.
        pod.metadata.managed_fields = None;
        if mirror::mirrored(&pod).is_none() {
            return self.want(Arc::new(pod));
        }
        self.table.lock().mirrors.insert(pod.uid().to_owned(), Arc::new(pod));
        self.pair_mirrors();
    }

    fn want(&self, pod: Arc<Pod>) {
        let uid = pod.uid().to_owned();
        if pod.is_terminal() {
            self.shared.ledger.release(&uid);
        }
        let mut table = self.table.lock();
        if let Some(worker) = table.workers.get(&uid) {
            worker.desired.send_replace(Desired { pod, gone: false, mirror: None });
            return;
        }
        let (worker, handle) = Worker::new(self.shared.clone(), pod);
        table.workers.insert(uid.clone(), handle);
        let pods = self.clone();
        self.shared.tasks.spawn(async move {
            worker.run(&pods).await;
            pods.table.lock().workers.remove(&uid);
        });
    }

    /// The pod's room is free at once, as it is to the scheduler, whose next pod may be right behind.
    fn lose(&self, pod: Pod) {
        self.shared.ledger.release(pod.uid());
        let mut table = self.table.lock();
        table.mirrors.remove(pod.uid());
        if let Some(worker) = table.workers.get(pod.uid()) {
            worker.desired.send_replace(Desired { pod: Arc::new(pod), gone: true, mirror: None });
        }
    }

    fn keep_only(&self, is_wanted: impl Fn(&Pod) -> bool) {
        for (uid, worker) in &self.table.lock().workers {
            if worker.desired.send_if_modified(|desired| {
                !is_wanted(&desired.pod) && !std::mem::replace(&mut desired.gone, true)
            }) {
                self.shared.ledger.release(uid);
            }
        }
    }
}
