//! Pauses pods while the volume controller takes snapshots of their volumes in turn.
//!
//! A pause freezes the pods' cgroups, because a Block volume has no file system to freeze. The kernel may still complete
//! writes that a pod issued earlier, from the page cache or asynchronously. The pod has not been told that those are
//! durable, so the snapshots together show a state that a loss of power could have left. A flush adds these writes, if
//! it is fast enough.
//!
//! Not here: the protocol ([`api_helpers::write_pause`]), the time limit (`resources::freezer`), and probes
//! (`lifecycle::probing::holds`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_helpers::write_pause::{
    MAX_PAUSE, PauseRequest, PauseState, PauseStatus, REQUEST_ANNOTATION, STATUS_ANNOTATION,
};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use kube::api::{Patch, PatchParams};
use node_volumes::PodVolumes;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::context::KubeletContext;
use crate::events::EventType;
use crate::node::with_timeout;
use crate::pod::PodExt;
use crate::pods::PodManager;
use crate::resources::freezer::FrozenCgroups;

/// Time for each of the two flushes. The first one runs before the pause, so that the second one is short.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for the processes to stop. One that waits for a disk stops only after its system call.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between checks of the cgroups and the pods during a pause.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Delay before the same status is written again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Serves the requests in the Node's annotation, one at a time. Never returns.
pub async fn run(kubelet: Arc<KubeletContext>, pods: PodManager) {
    let mut node = kubelet.cluster.node();
    while node.borrow_and_update().is_none() {
        // The kubelet holds the sender, so this never fails.
        let _ = node.changed().await;
    }

    let status = watch::Sender::new(initial_status(current_request(&kubelet)));
    let publisher = publish_status(&kubelet, status.subscribe());
    let server = PauseServer { kubelet: &kubelet, pods: &pods, status };
    tokio::join!(publisher, server.serve());
}

/// Reports a pause that an earlier kubelet did not complete as interrupted.
fn initial_status(request: Option<PauseRequest>) -> PauseStatus {
    let token = new_token();
    match request.filter(|request| !request.end) {
        Some(request) => {
            let state = PauseState::Failed("the node's agent restarted".to_owned());
            PauseStatus { token, request: request.id, state }
        }
        None => PauseStatus { token, ..PauseStatus::default() },
    }
}

fn new_token() -> String {
    format!("{:016x}", rand::random::<u64>())
}

fn annotation(kubelet: &KubeletContext, key: &str) -> Option<String> {
    let node = kubelet.cluster.node().borrow().clone()?;
    node.metadata.annotations.as_ref()?.get(key).cloned()
}

fn current_request(kubelet: &KubeletContext) -> Option<PauseRequest> {
    serde_json::from_str(&annotation(kubelet, REQUEST_ANNOTATION)?).ok()
}

/// Keeps the Node's annotation equal to `status`. It runs beside the pause, which must not wait for the API server.
async fn publish_status(kubelet: &KubeletContext, mut status: watch::Receiver<PauseStatus>) {
    let nodes = Api::<Node>::all(kubelet.config.client.clone());
    let mut node = kubelet.cluster.node();
    loop {
        node.mark_unchanged();
        let desired = status.borrow_and_update().clone();
        let desired = json!(desired).to_string();

        if annotation(kubelet, STATUS_ANNOTATION).as_ref() != Some(&desired) {
            let patch =
                Patch::Merge(json!({ "metadata": { "annotations": { STATUS_ANNOTATION: desired } } }));
            match with_timeout(nodes.patch(&kubelet.config.node_name, &PatchParams::default(), &patch)).await
            {
                Ok(_) => {}
                // The next change of the Node is its new registration.
                Err(kube::Error::Api(response)) if response.code == 404 => {}
                Err(error) => {
                    tracing::warn!(error = %base_error::chain(&error), "failed to report the pause status; retrying");
                    node.mark_changed();
                }
            }
        }

        let node_changed = async {
            sleep(RETRY_DELAY).await;
            node.changed().await
        };
        tokio::select! {
            _ = status.changed() => {}
            _ = node_changed => {}
        }
    }
}

struct PauseServer<'a> {
    kubelet: &'a KubeletContext,
    pods: &'a PodManager,
    status: watch::Sender<PauseStatus>,
}

impl PauseServer<'_> {
    async fn serve(&self) {
        let mut node = self.kubelet.cluster.node();
        loop {
            node.mark_unchanged();
            let request =
                current_request(self.kubelet).filter(|request| is_new(request, &self.status.borrow()));
            let Some(request) = request else {
                let _ = node.changed().await;
                continue;
            };

            // All responses to one request have the same token, which the next request may already quote.
            let response =
                PauseStatus { token: new_token(), request: request.id.clone(), state: PauseState::Paused };
            let state = match Box::pin(self.pause(&request, &response)).await {
                Ok(()) => PauseState::Completed,
                Err(reason) => PauseState::Failed(reason),
            };
            self.status.send_replace(PauseStatus { state, ..response });
        }
    }

    /// Pauses the pods, publishes `confirmation`, and returns when they run again. An error is the reason why the pause
    /// did not last until the controller ended it.
    async fn pause(&self, request: &PauseRequest, confirmation: &PauseStatus) -> Result<(), String> {
        let kubelet = self.kubelet;
        let pods = self.select_pods(request)?;
        let uids: Vec<String> = pods.iter().map(|pod| pod.uid().to_owned()).collect();
        let paths: Vec<String> = pods.iter().map(|pod| kubelet.cgroups.pod_path(pod)).collect();

        self.flush(&uids).await;
        if self.should_end(request, &uids)? {
            return Err("the request was withdrawn".to_owned());
        }

        let started = Instant::now();
        kubelet.probe_holds.hold_until(&uids, started + MAX_PAUSE);
        let frozen = match FrozenCgroups::freeze(&kubelet.cgroups, &paths, MAX_PAUSE) {
            Ok(frozen) => frozen,
            Err(error) => {
                kubelet.probe_holds.hold_until(&uids, started);
                return Err(format!("failed to freeze the pods: {error}"));
            }
        };

        let hold = async {
            self.wait_until_stopped(&frozen, &paths).await?;
            self.flush(&uids).await;
            self.status.send_replace(confirmation.clone());
            self.wait_for_end(request, &uids, &frozen).await
        };
        let result = timeout(MAX_PAUSE, hold).await.unwrap_or_else(|_| Err(expiry_reason()));
        frozen.thaw().await;
        kubelet.probe_holds.hold_until(&uids, Instant::now());

        self.record_events(&pods, started.elapsed(), &result);
        result
    }

    /// Returns the requested pods, without those that have ended.
    fn select_pods(&self, request: &PauseRequest) -> Result<Vec<Arc<Pod>>, String> {
        let mut selected = Vec::new();
        for uid in &request.pods {
            // An unknown pod may arrive and start during the pause.
            let pod = self.pods.get(uid).ok_or_else(|| format!("the node does not know the pod {uid}"))?;
            if !self.pods.has_stopped(uid) {
                selected.push(pod);
            }
        }
        Ok(selected)
    }

    async fn flush(&self, uids: &[String]) {
        let volumes: Vec<PodVolumes> =
            uids.iter().filter_map(|uid| self.kubelet.volumes.mounted(uid)).collect();
        node_volumes::flush_claims(&volumes, FLUSH_TIMEOUT).await;
    }

    async fn wait_until_stopped(&self, frozen: &FrozenCgroups, paths: &[String]) -> Result<(), String> {
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        loop {
            let processes: BTreeSet<i32> =
                paths.iter().flat_map(|path| self.kubelet.cgroups.processes(path)).collect();
            if frozen.has_stopped(&processes) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(format!(
                    "the pods' processes did not stop within {} s",
                    FREEZE_TIMEOUT.as_secs()
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_for_end(
        &self,
        request: &PauseRequest,
        uids: &[String],
        frozen: &FrozenCgroups,
    ) -> Result<(), String> {
        loop {
            // In this order, the cgroups are known to have been frozen after the controller asked for the end.
            let should_end = self.should_end(request, uids)?;
            if !frozen.is_frozen() {
                return Err(expiry_reason());
            }
            if should_end {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn should_end(&self, request: &PauseRequest, uids: &[String]) -> Result<bool, String> {
        let is_terminating = uids.iter().any(|uid| self.pods.is_terminating(uid));
        should_end(request, current_request(self.kubelet), is_terminating).map_err(str::to_owned)
    }

    fn record_events(&self, pods: &[Arc<Pod>], elapsed: Duration, result: &Result<(), String>) {
        // The guard keeps the limit even if this process was stopped for longer.
        let length_ms = elapsed.min(MAX_PAUSE).as_millis();
        let summary = format!("Paused for {length_ms} ms to take snapshots of its volumes");
        let (kind, message) = match result {
            Ok(()) => (EventType::Normal, summary),
            Err(reason) => (EventType::Warning, format!("{summary}; the pause was interrupted: {reason}")),
        };

        for pod in pods {
            self.kubelet.events.pod(pod, None, kind, "WritesPaused", message.as_str());
        }
    }
}

/// Returns true if `request` has the node's current token, and the controller still waits for it.
fn is_new(request: &PauseRequest, status: &PauseStatus) -> bool {
    request.token == status.token && !request.end
}

/// Returns true if the controller has ended the pause of `accepted`. `current` is the request that the Node has.
///
/// # Errors
/// Returns the reason if the pause must be interrupted. A terminating pod needs its grace period.
fn should_end(
    accepted: &PauseRequest,
    current: Option<PauseRequest>,
    is_terminating: bool,
) -> Result<bool, &'static str> {
    match current.filter(|current| current.id == accepted.id) {
        None => Err("the request was replaced"),
        Some(current) if current.end => Ok(true),
        Some(_) if is_terminating => Err("a pod is terminating"),
        Some(_) => Ok(false),
    }
}

fn expiry_reason() -> String {
    format!("the controller did not end it within {} s", MAX_PAUSE.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(id: &str, token: &str, end: bool) -> PauseRequest {
        PauseRequest { id: id.to_owned(), token: token.to_owned(), end, ..PauseRequest::default() }
    }

    #[test]
    fn a_stale_or_withdrawn_request_pauses_nothing() {
        let status = PauseStatus { token: "t2".to_owned(), ..PauseStatus::default() };
        for (token, end, expected) in
            [("t2", false, true), ("t2", true, false), ("t1", false, false), ("", false, false)]
        {
            assert_eq!(is_new(&request("a", token, end), &status), expected, "{token} {end}");
        }
    }

    #[test]
    fn a_restarted_kubelet_neither_repeats_nor_confirms_a_pause() {
        let token = initial_status(None).token;
        for end in [false, true] {
            let earlier = request("a", &token, end);
            let status = initial_status(Some(earlier.clone()));
            assert!(!is_new(&earlier, &status));
            assert!(status.confirms(&earlier).is_err(), "{status:?}");
        }
    }

    #[test]
    fn only_the_end_of_the_same_request_completes_a_pause() {
        let accepted = request("a", "t1", false);
        for (current, is_terminating, expected) in [
            (Some(request("a", "t1", false)), false, Ok(false)),
            (Some(request("a", "t1", true)), false, Ok(true)),
            (Some(request("a", "t1", true)), true, Ok(true)),
            (Some(request("a", "t1", false)), true, Err("a pod is terminating")),
            (Some(request("b", "t2", true)), false, Err("the request was replaced")),
            (None, false, Err("the request was replaced")),
        ] {
            assert_eq!(should_end(&accepted, current.clone(), is_terminating), expected, "{current:?}");
        }
    }
}
