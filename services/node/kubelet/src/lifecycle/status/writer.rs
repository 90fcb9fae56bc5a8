//! Writes a pod's status to the API server in the background.
//!
//! Only the newest status is sent; older ones that are superseded while a write is in progress are skipped.
//! The patch is the difference from the API server's copy, so the kubelet also reverts changes that others
//! made to its fields, such as `Ready: False` after the node was unreachable.
//!
//! Upstream: `pkg/kubelet/status/status_manager.go`.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::conditions::is_kubelet_owned;
use crate::pod::PodExt;

/// Base delay between attempts. It is multiplied by the number of consecutive failures, up to
/// [`MAX_BACKOFF_FACTOR`].
const RETRY_BASE_DELAY: Duration = Duration::from_millis(500);
const MAX_BACKOFF_FACTOR: u32 = 10;

/// Timeout of one write, so that a silently dropped connection does not delay a status for minutes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The status fields that the kubelet owns, except conditions.
const KUBELET_FIELDS: [&str; 14] = [
    "phase",
    "reason",
    "message",
    "observedGeneration",
    "qosClass",
    "hostIP",
    "hostIPs",
    "podIP",
    "podIPs",
    "initContainerStatuses",
    "containerStatuses",
    "ephemeralContainerStatuses",
    "allocatedResources",
    "resources",
];

/// The last observed Pod and the status to write to it. `None` if no write is pending.
type PendingStatus = Option<Arc<(Arc<Pod>, PodStatus)>>;

pub struct StatusWriter {
    pending: watch::Sender<PendingStatus>,
    task: AbortHandle,
}

impl StatusWriter {
    /// Starts a writer for one pod. It runs until it is dropped.
    pub fn start(client: kube::Client) -> StatusWriter {
        let pending = watch::Sender::new(None);
        StatusWriter { task: tokio::spawn(write_loop(client, pending.clone())).abort_handle(), pending }
    }

    /// Schedules a write of `status` to `api_pod`, replacing any pending write.
    pub fn set(&self, api_pod: Arc<Pod>, status: PodStatus) {
        self.pending.send_replace(Some(Arc::new((api_pod, status))));
    }

    /// Waits at most `timeout` for the newest status to be written. Returns false on timeout.
    pub async fn flush(&self, timeout: Duration) -> bool {
        tokio::time::timeout(timeout, self.pending.subscribe().wait_for(Option::is_none)).await.is_ok()
    }
}

impl Drop for StatusWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn write_loop(client: kube::Client, pending: watch::Sender<PendingStatus>) {
    let mut updates = pending.subscribe();
    let mut stored = ServerStatus::default();
    let mut failures = 0;

    loop {
        let Ok(Some(job)) = updates.wait_for(Option::is_some).await.map(|job| job.clone()) else { return };
        let (pod, status) = &*job;
        // Boxed, because the request future takes kilobytes that an idle pod should not hold.
        match Box::pin(stored.write(&client, pod, status)).await {
            Ok(()) => {
                failures = 0;
                pending
                    .send_if_modified(|newest| newest.take_if(|newest| Arc::ptr_eq(newest, &job)).is_some());
            }
            Err(error) => {
                if failures == 0 {
                    tracing::warn!(
                        pod = pod.name(),
                        namespace = pod.namespace(),
                        error,
                        "failed to update pod status; retrying"
                    );
                }
                failures = MAX_BACKOFF_FACTOR.min(failures + 1);
                tokio::time::sleep(RETRY_BASE_DELAY * failures).await;
            }
        }
    }
}

/// The API server's copy of the status, from the last response or the watch, whichever is newer.
#[derive(Default)]
struct ServerStatus {
    revision: u128,
    /// The revision that the watch last delivered.
    watched_revision: u128,
    status: PodStatus,
    /// The last patch sent. If the same patch is computed again, the API server stores some field
    /// differently, and the patch is not resent.
    last_patch: String,
}

impl ServerStatus {
    async fn write(&mut self, client: &kube::Client, pod: &Pod, status: &PodStatus) -> Result<(), String> {
        let revision = |pod: &Pod| {
            pod.metadata.resource_version.as_ref().and_then(|text| text.parse().ok()).unwrap_or(0)
        };

        // A watch goes backwards when the cluster was restored from a backup.
        if !(self.watched_revision..=self.revision).contains(&revision(pod)) {
            *self = ServerStatus {
                revision: revision(pod),
                status: pod.status.clone().unwrap_or_default(),
                ..ServerStatus::default()
            };
        }
        self.watched_revision = revision(pod);

        let changes = status_patch(&self.status, status);
        let patch = json!({ "metadata": { "uid": pod.uid() }, "status": changes });
        let text = patch.to_string();
        if changes.is_empty() || text == self.last_patch {
            return Ok(());
        }

        let pods = Api::<Pod>::namespaced(client.clone(), pod.namespace());
        let params = PatchParams::default();
        let patch = Patch::Strategic(patch);
        let response =
            tokio::time::timeout(WRITE_TIMEOUT, pods.patch_status(pod.name(), &params, &patch)).await;
        match response.map_err(|elapsed| elapsed.to_string())? {
            Ok(response) => {
                (self.revision, self.status) = (revision(&response), response.status.unwrap_or_default())
            }
            Err(kube::Error::Api(response)) if is_permanent(response.code, &response.message) => {
                tracing::info!(
                    pod = pod.name(),
                    namespace = pod.namespace(),
                    why = response.message,
                    "dropping pod status that the API server rejected"
                );
            }
            Err(error) => return Err(base_error::chain(&error).to_string()),
        }

        self.last_patch = text;
        Ok(())
    }
}

/// Returns true if the pod was deleted or replaced, or the status is invalid or too large. Retries would then only keep
/// the pod from being deleted.
fn is_permanent(code: u16, message: &str) -> bool {
    // As in upstream, the store's refusal has neither a code nor a reason of its own.
    matches!(code, 404 | 409 | 413 | 422) || message == "etcdserver: request is too large"
}

/// Returns the strategic merge patch from `old` to `new` for the fields that the kubelet owns.
fn status_patch(old: &PodStatus, new: &PodStatus) -> Map<String, Value> {
    let old_json = json!(old);
    let new_json = json!(new);
    let changed = KUBELET_FIELDS
        .into_iter()
        .filter(|field| !new_json[field].is_null() && new_json[field] != old_json[field]);
    let mut changes: Map<_, _> = changed.map(|field| (field.to_owned(), new_json[field].clone())).collect();
    // Address lists are merged by value. Without this directive, an old address would remain next to the new
    // one.
    for field in ["podIPs", "hostIPs"].into_iter().filter(|field| !old_json[field].is_null()) {
        if let Some(Value::Array(list)) = changes.get_mut(field) {
            list.push(json!({ "$patch": "replace" }));
        }
    }
    if old.start_time.is_none() && new.start_time.is_some() {
        changes.insert("startTime".to_owned(), new_json["startTime"].clone());
    }
    let [old, new] = [old, new].map(|status| status.conditions.as_deref().unwrap_or_default());
    let conditions = condition_changes(old, new);
    if !conditions.is_empty() {
        let order = new.iter().map(|condition| json!({ "type": condition.type_ }));
        changes.insert("$setElementOrder/conditions".to_owned(), order.collect());
        changes.insert("conditions".to_owned(), conditions.into());
    }
    changes
}

/// Conditions are merged by type and then by field, so removals must be explicit.
fn condition_changes(old: &[PodCondition], new: &[PodCondition]) -> Vec<Value> {
    let mut changes = Vec::new();
    for condition in new.iter().filter(|condition| is_kubelet_owned(condition) && !old.contains(condition)) {
        let mut change = json!(condition);
        let before = json!(old.iter().find(|old| old.type_ == condition.type_));
        for field in ["reason", "message", "lastProbeTime"] {
            if change[field].is_null() && !before[field].is_null() {
                change[field] = Value::Null;
            }
        }
        changes.push(change);
    }
    let removed = old
        .iter()
        .filter(|old| is_kubelet_owned(old) && new.iter().all(|condition| condition.type_ != old.type_));
    changes.extend(removed.map(|old| json!({ "type": old.type_, "$patch": "delete" })));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pod is deleted only once its final status has been flushed.
    #[tokio::test(start_paused = true)]
    async fn only_a_status_that_can_never_be_stored_is_given_up() {
        for (code, message, is_given_up) in [
            (413, "Request entity too large", true),
            (500, "etcdserver: request is too large", true),
            (500, "etcdserver: leader changed", false),
        ] {
            let refuse = tower::service_fn(move |_| async move {
                let status =
                    json!({ "kind": "Status", "status": "Failure", "code": code, "message": message });
                http::Response::builder()
                    .status(code)
                    .body(kube::client::Body::from(status.to_string().into_bytes()))
            });
            let writer = StatusWriter::start(kube::Client::new(refuse, "default"));

            let pod = json!({ "metadata": { "namespace": "default", "name": "web" } });
            let status = PodStatus { phase: Some("Failed".to_owned()), ..PodStatus::default() };
            writer.set(Arc::new(serde_json::from_value(pod).unwrap()), status);
            assert_eq!(writer.flush(Duration::from_secs(60)).await, is_given_up, "{message}");
        }
    }

    #[test]
    fn patch_removes_stale_fields_and_keeps_foreign_conditions() {
        let status = |conditions: Value| {
            serde_json::from_value(json!({ "phase": "Running", "conditions": conditions })).unwrap()
        };
        let old = status(json!([
            { "type": "Ready", "status": "False", "reason": "ContainersNotReady" },
            { "type": "PodResizePending", "status": "True" },
            { "type": "example.org/gate", "status": "True" },
        ]));
        let new = status(
            json!([{ "type": "Ready", "status": "True" }, { "type": "example.org/gate", "status": "False" }]),
        );
        assert!(status_patch(&old, &old).is_empty());
        assert_eq!(
            status_patch(&old, &new)["conditions"],
            json!([{ "type": "Ready", "status": "True", "reason": null }, { "type": "PodResizePending", "$patch": "delete" }])
        );
    }
}
