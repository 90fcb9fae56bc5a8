//! One pod's worker: look, plan, act, tell; and again.
//!
//! Every wake-up (a changed document, a container that ended, a probe's verdict, a timer) leads to the same loop.
//! What takes long (pulls, hooks, graceful stops) runs beside it and leaves its result in [`Memory`].
//! Acting is in [`super::execute`], deciding in [`super::plan`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::execute::{execute, field};
use super::memory::{End, Memory};
use super::observed::{Exited, Observed, look};
use super::plan::{self, Action, Plan};
use super::probing::schedule::{ProbeKind, keep_probing};
use super::recall::{self, recall};
use super::status::writer::StatusWriter;
use super::status::{self, Facts};
use crate::admission;
use crate::events::Kind;
use crate::hardware::grant::may_resize;
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::resources::resize::{Allocation, InProgress};
use crate::shared::Shared;
use crate::translate::container::chain;

/// The longest a worker sleeps: whatever was missed is found then.
const RESYNC: Duration = Duration::from_secs(60);

/// Pause after a round that got nowhere, so that a runtime that is away is not hammered.
const AFTER_FAILURE: Duration = Duration::from_millis(500);

/// What is wanted of this pod.
#[derive(Debug, Clone)]
pub struct Desired {
    pub pod: Arc<Pod>,
    /// The document no longer exists.
    pub gone: bool,
    /// Where the status of a static pod goes, while the cluster has a mirror of it.
    pub mirror: Option<Arc<Pod>>,
}

/// What a worker last saw, for the kubelet's server.
#[derive(Debug, Clone, Default)]
pub struct View {
    pub seen: Observed,
    pub status: PodStatus,
}

/// How others reach a worker.
pub struct Handle {
    pub desired: watch::Sender<Desired>,
    pub nudge: Arc<Notify>,
    pub view: watch::Receiver<View>,
    pub memory: Arc<Mutex<Memory>>,
}

pub struct Worker {
    pub shared: Arc<Shared>,
    pub memory: Arc<Mutex<Memory>>,
    pub nudge: Arc<Notify>,
    pub status: StatusWriter,
    /// By the monotonic clock.
    pub deletion_asked: Option<Duration>,
    /// By container id.
    pub probers: HashMap<(String, ProbeKind), AbortHandle>,
    /// By container name.
    pub pulls: HashMap<String, AbortHandle>,
    beside: JoinSet<()>,
    desired: watch::Receiver<Desired>,
    /// As it was in the last round.
    document: Arc<Pod>,
    allocation: Allocation,
    view: watch::Sender<View>,
    exited: Exited,
    /// The pod was taken over, admitted or refused.
    received: bool,
}

enum Round {
    /// Something was done: look again at once.
    Progress,
    Wait(Duration),
    Finished,
}

impl Worker {
    /// A worker for a new pod, and the handle to reach it.
    pub fn new(shared: Arc<Shared>, pod: Arc<Pod>) -> (Worker, Handle) {
        let (desired_to, desired) = watch::channel(Desired { pod: pod.clone(), gone: false, mirror: None });
        let (view, view_from) = watch::channel(View::default());
        let handle =
            Handle { desired: desired_to, nudge: Arc::default(), view: view_from, memory: Arc::default() };
        let allocation = Allocation::reported(&pod);
        // At once, so that no newcomer is given its room.
        if pod.is_acknowledged() && !pod.is_terminal() {
            shared.ledger.restore(&allocation.applied_to(&pod));
        }
        let worker = Worker {
            status: StatusWriter::start(shared.config.client.clone()),
            memory: handle.memory.clone(),
            nudge: handle.nudge.clone(),
            deletion_asked: None,
            probers: HashMap::new(),
            pulls: HashMap::new(),
            beside: JoinSet::new(),
            desired,
            document: pod,
            allocation,
            view,
            exited: Exited::new(),
            received: false,
            shared,
        };
        (worker, handle)
    }

    /// Ends when nothing is left of the pod.
    pub async fn run(mut self, pods: &Pods) {
        loop {
            let mut room = self.shared.ledger.changes();
            // Boxed, since a round takes many kilobytes that an idle pod should not keep.
            let again = match Box::pin(self.round(pods)).await {
                Round::Progress => continue,
                Round::Finished => break,
                Round::Wait(again) => again,
            };
            let wants_room = self.memory.lock().resize_pending.is_some();
            tokio::select! {
                Ok(()) = self.desired.changed() => {}
                Ok(()) = room.changed(), if wants_room => {}
                Some(_) = self.beside.join_next() => {}
                () = self.nudge.notified() => {}
                () = tokio::time::sleep(again) => {}
            }
        }
    }

    /// Runs a task beside the worker, which looks again when it is done. It ends with the worker at the latest.
    pub fn beside(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.beside.spawn(task)
    }

    async fn round(&mut self, pods: &Pods) -> Round {
        let desired = self.desired.borrow_and_update().clone();
        let (shared, document) = (self.shared.clone(), &desired.pod);
        let stalled = |what: &str, error: &dyn std::error::Error| {
            tracing::warn!(
                pod = document.name(),
                namespace = document.namespace(),
                error = chain(error),
                "{what}"
            );
            Round::Wait(AFTER_FAILURE)
        };
        let mut seen = match look(&shared.cri, document.uid(), &shared.around.logs, &mut self.exited).await {
            Ok(seen) => seen,
            Err(error) => return stalled("failed to read the pod's state from the runtime", &error),
        };
        if !self.received
            && let Err(error) = self.receive(pods, &self.working_copy(&desired), &seen).await
        {
            return stalled("failed to get the Node for pod admission", &error);
        }
        self.follow(document);
        self.allocate(document);
        let pod = &Arc::new(self.working_copy(&desired));
        let now = shared.config.clock.now();
        if let Some(told) = &pod.status {
            recall(&mut seen, told, now);
        }
        let (plan, status) = self.decide(pod, &seen, now);
        keep_probing(self, pod, &seen);
        self.tell(&desired, &seen, status);

        if desired.gone && plan.actions == [Action::ConfirmDeletion] {
            return if self.remove_traces(pod, &seen).await {
                Round::Finished
            } else {
                Round::Wait(AFTER_FAILURE)
            };
        }
        for action in &plan.actions {
            tracing::debug!(pod = pod.name(), namespace = pod.namespace(), ?action, "executing action");
            // What comes after a step that failed was planned for a world where it didn't.
            if !execute(self, pod, &seen, action).await {
                return Round::Wait(AFTER_FAILURE);
            }
        }
        if !plan.actions.is_empty() {
            return Round::Progress;
        }
        let timer =
            plan.again_at.map_or(RESYNC, |at| Duration::try_from(at.duration_since(now)).unwrap_or_default());
        Round::Wait(timer.clamp(Duration::from_millis(10), RESYNC))
    }

    /// The pod as this node has it: with the resources it was allocated, and the status it was last given, behind
    /// which the API server may lag.
    fn working_copy(&self, desired: &Desired) -> Pod {
        let mut pod = self.allocation.applied_to(&desired.pod);
        if desired.gone {
            pod.metadata.deletion_timestamp.get_or_insert(Time(Timestamp::UNIX_EPOCH));
        }
        let told = &self.view.borrow().status;
        if told.phase.is_some() {
            pod.status = Some(status::merged(&pod, told));
        }
        pod
    }

    /// Takes over a pod from an earlier kubelet, or decides on a new one.
    async fn receive(&mut self, pods: &Pods, pod: &Pod, seen: &Observed) -> Result<(), kube::Error> {
        let shared = &self.shared;
        if pod.is_acknowledged() || pod.is_terminal() || pod.is_deleted() {
            // In the ledger already, or in need of nothing.
        } else if !seen.sandboxes.is_empty() {
            shared.ledger.restore(pod);
        } else if let Some(refusal) = admission::admit(shared, pods, pod).await? {
            shared.events.pod(pod, None, Kind::Warning, &refusal.reason, &refusal.message);
            self.memory.lock().end =
                Some(End { message: format!("Pod was rejected: {}", refusal.message), ..refusal });
        }
        recall::adopt(pod, seen, &mut self.memory.lock());
        self.received = true;
        Ok(())
    }

    /// Drops the waiting that a change of the document has made pointless.
    fn follow(&mut self, new: &Arc<Pod>) {
        let old = std::mem::replace(&mut self.document, new.clone());
        let mut memory = self.memory.lock();
        for ((_, old), (_, new)) in old.containers().zip(new.containers()) {
            if old.image != new.image {
                self.pulls.remove(&new.name).inspect(|pull| pull.abort());
                memory.images.remove(&new.name);
            }
            if old != new {
                memory.restarts.remove(&new.name);
            }
        }
        if old.metadata.labels != new.metadata.labels || old.metadata.annotations != new.metadata.annotations
        {
            memory.refresh_volumes();
        }
    }

    /// Asks for room if the document wants other resources than the pod has.
    fn allocate(&mut self, document: &Pod) {
        let (shared, mut memory) = (&self.shared, self.memory.lock());
        let (wanted, waited) = (Allocation::desired(document), memory.resize_pending.take());
        if memory.ending_since.is_some() {
            return;
        }
        if !wanted.is_same(&self.allocation) {
            let allowed =
                may_resize(&self.allocation.applied_to(document), document, &shared.config.machine.pinning);
            if let Err(pending) =
                allowed.and_then(|()| shared.ledger.resize(document, &admission::allocatable(shared)))
            {
                if waited.as_ref() != Some(&pending) {
                    let message = format!("Pod resize {}: {}", pending.reason, pending.message);
                    shared.events.pod(
                        document,
                        None,
                        Kind::Warning,
                        &format!("Resize{}", pending.reason),
                        message,
                    );
                }
                memory.resize_pending = Some(pending);
                return;
            }
            shared.events.pod(document, None, Kind::Normal, "ResizeStarted", "Pod resize started");
            memory.resize_in_progress =
                Some(InProgress { generation: document.metadata.generation, trouble: None });
            memory.refresh_volumes();
        }
        self.allocation = wanted;
    }

    /// Brings the memory up to this look, and makes plan and status of one and the same state of it.
    fn decide(&self, pod: &Pod, seen: &Observed, now: Timestamp) -> (Plan, PodStatus) {
        let (shared, mut memory) = (&self.shared, self.memory.lock());
        memory.follow_clock(now, shared.config.clock.monotonic());
        memory.forget_gone(seen);
        if !plan::is_ending(pod, seen, &memory) && plan::deadline(pod).is_some_and(|deadline| deadline <= now)
        {
            let end =
                End::new("DeadlineExceeded", "Pod was active on the node longer than the specified deadline");
            shared.events.pod(pod, None, Kind::Normal, &end.reason, &end.message);
            memory.end = Some(end);
        }
        if plan::is_ending(pod, seen, &memory) {
            memory.ending_since.get_or_insert(now);
            self.pulls.values().for_each(AbortHandle::abort);
        }
        let plan = plan::plan(pod, seen, &memory, now);
        for (name, _) in plan.waiting.iter().filter(|(_, (reason, _))| reason == "CrashLoopBackOff") {
            let whose = format!("{}_{}({})", pod.name(), pod.namespace(), pod.uid());
            let message = format!("Back-off restarting failed container {name} in pod {whose}");
            shared.events.pod(pod, field(pod, name), Kind::Warning, "BackOff", message);
        }
        let status = status::status(pod, seen, &memory, &plan, &Facts { host_ips: shared.host_ips(), now });
        (plan, status)
    }

    /// Tells the cluster and the server what this look found.
    fn tell(&self, desired: &Desired, seen: &Observed, status: PodStatus) {
        // Before the scheduler hears of it and sends the next pod.
        if desired.gone || matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            self.shared.ledger.release(desired.pod.uid());
        }
        let document = if desired.pod.is_static() { desired.mirror.as_ref() } else { Some(&desired.pod) };
        if let Some(document) = document.filter(|_| !desired.gone) {
            self.status.set(document.clone(), status.clone());
        }
        self.view.send_replace(View { seen: seen.clone(), status });
    }

    /// The last traces of a pod whose document is gone. False: try again.
    async fn remove_traces(&mut self, pod: &Pod, seen: &Observed) -> bool {
        for sandbox in &seen.sandboxes {
            if let Err(error) = self.shared.cri.remove_pod_sandbox(&sandbox.id).await {
                tracing::warn!(pod = pod.name(), %error, "failed to remove sandbox; will retry");
                return false;
            }
        }
        // Containers whose sandbox went before them.
        for one in &seen.containers {
            if let Err(error) = self.shared.cri.remove_container(&one.id).await {
                tracing::debug!(pod = pod.name(), %error, "failed to remove container; it may already be removed");
            }
        }
        self.shared.cluster.forget_pod(pod.uid());
        let logs = crate::translate::sandbox::log_folder(&self.shared.around.logs, pod);
        let (volumes, uid) = (self.shared.volumes.clone(), pod.uid().to_owned());
        let removed = tokio::task::spawn_blocking(move || {
            volumes.remove(&uid)?;
            match std::fs::remove_dir_all(&logs) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            }
        });
        match removed.await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::warn!(pod = pod.name(), %error, "failed to remove the pod's directory; will retry");
                false
            }
            Err(error) => {
                tracing::warn!(pod = pod.name(), %error, "failed to join the task that removes the pod's directory");
                false
            }
        }
    }
}
