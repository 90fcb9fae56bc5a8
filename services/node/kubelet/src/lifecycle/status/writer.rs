//! Brings a pod's status to the API server, off the worker's way.
//!
//! Only the newest status matters: what was overtaken while the API server was busy is never sent. What is sent is
//! the difference to what the API server has, so the kubelet also takes back what others wrote in its place, such as
//! the `Ready: False` of a node that was cut off for a while.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::conditions::is_ours;
use crate::pod::PodExt;
use crate::translate::container::chain;

/// Between two attempts while the API server is away, times the failures so far up to [`SLOWEST`].
const RETRY_AFTER: Duration = Duration::from_millis(500);
const SLOWEST: u32 = 10;

/// A connection that died without a word must not hold a status back for minutes.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// The fields that the kubelet owns, but for conditions.
const OURS: [&str; 14] = [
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

/// The document to write to as it was last seen, and its status; `None` when there is nothing left to write.
type Due = Option<Arc<(Arc<Pod>, PodStatus)>>;

pub struct StatusWriter {
    due: watch::Sender<Due>,
    task: AbortHandle,
}

impl StatusWriter {
    /// For one pod; it writes until it is dropped.
    pub fn start(client: kube::Client) -> StatusWriter {
        let due = watch::Sender::new(None);
        StatusWriter { task: tokio::spawn(keep_writing(client, due.clone())).abort_handle(), due }
    }

    /// Sees to it that `document` comes to have `status`.
    pub fn set(&self, document: Arc<Pod>, status: PodStatus) {
        self.due.send_replace(Some(Arc::new((document, status))));
    }

    /// Waits until the newest status has been taken, `patience` at most. False: it has not.
    pub async fn flush(&self, patience: Duration) -> bool {
        tokio::time::timeout(patience, self.due.subscribe().wait_for(Option::is_none)).await.is_ok()
    }
}

impl Drop for StatusWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn keep_writing(client: kube::Client, due: watch::Sender<Due>) {
    let (mut news, mut stored, mut failures) = (due.subscribe(), Stored::default(), 0);
    loop {
        let Ok(Some(job)) = news.wait_for(Option::is_some).await.map(|job| job.clone()) else { return };
        let (pod, status) = &*job;
        // Boxed, since a request takes kilobytes that an idle pod should not keep.
        match Box::pin(stored.write(&client, pod, status)).await {
            Ok(()) => {
                failures = 0;
                due.send_if_modified(|newest| newest.take_if(|newest| Arc::ptr_eq(newest, &job)).is_some());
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
                failures = SLOWEST.min(failures + 1);
                tokio::time::sleep(RETRY_AFTER * failures).await;
            }
        }
    }
}

/// What the API server has, by its last answer or by the watch, whichever is newer.
#[derive(Default)]
struct Stored {
    revision: u128,
    /// Of the document that the watch last showed.
    watched: u128,
    status: PodStatus,
    /// The patch that led to this. If it is due again, the API server keeps something in its own way.
    sent: String,
}

impl Stored {
    async fn write(&mut self, client: &kube::Client, pod: &Pod, status: &PodStatus) -> Result<(), String> {
        let revision = |pod: &Pod| {
            pod.metadata.resource_version.as_ref().and_then(|text| text.parse().ok()).unwrap_or(0)
        };
        // A watch goes backwards when the cluster was restored from a backup.
        if !(self.watched..=self.revision).contains(&revision(pod)) {
            *self = Stored {
                revision: revision(pod),
                status: pod.status.clone().unwrap_or_default(),
                ..Stored::default()
            };
        }
        self.watched = revision(pod);
        let changes = difference(&self.status, status);
        let patch = json!({ "metadata": { "uid": pod.uid() }, "status": changes });
        let text = patch.to_string();
        if changes.is_empty() || text == self.sent {
            return Ok(());
        }
        let pods = Api::<Pod>::namespaced(client.clone(), pod.namespace());
        let (how, patch) = (PatchParams::default(), Patch::Strategic(patch));
        let answer = tokio::time::timeout(ANSWER_WITHIN, pods.patch_status(pod.name(), &how, &patch)).await;
        match answer.map_err(|late| late.to_string())? {
            Ok(answer) => {
                (self.revision, self.status) = (revision(&answer), answer.status.unwrap_or_default())
            }
            // Deleted meanwhile, another pod of that name, or a status that no repeating makes valid.
            Err(kube::Error::Api(answer)) if matches!(answer.code, 404 | 409 | 422) => {
                tracing::info!(
                    pod = pod.name(),
                    namespace = pod.namespace(),
                    why = answer.message,
                    "dropping pod status that the API server rejected"
                );
            }
            Err(error) => return Err(chain(&error)),
        }
        self.sent = text;
        Ok(())
    }
}

/// The strategic merge patch from `old` to `new`, in what is the kubelet's.
fn difference(old: &PodStatus, new: &PodStatus) -> Map<String, Value> {
    let (was, is) = (json!(old), json!(new));
    let changed = OURS.into_iter().filter(|field| !is[field].is_null() && is[field] != was[field]);
    let mut changes: Map<_, _> = changed.map(|field| (field.to_owned(), is[field].clone())).collect();
    // Addresses are merged by their value: without the directive an old one would stay beside the new.
    for field in ["podIPs", "hostIPs"].into_iter().filter(|field| !was[field].is_null()) {
        if let Some(Value::Array(list)) = changes.get_mut(field) {
            list.push(json!({ "$patch": "replace" }));
        }
    }
    if old.start_time.is_none() && new.start_time.is_some() {
        changes.insert("startTime".to_owned(), is["startTime"].clone());
    }
    let [old, new] = [old, new].map(|status| status.conditions.as_deref().unwrap_or_default());
    let conditions = condition_changes(old, new);
    if !conditions.is_empty() {
        let order = new.iter().map(|one| json!({ "type": one.type_ }));
        changes.insert("$setElementOrder/conditions".to_owned(), order.collect());
        changes.insert("conditions".to_owned(), conditions.into());
    }
    changes
}

/// Conditions are merged by type and field by field: what is to go must be named.
fn condition_changes(old: &[PodCondition], new: &[PodCondition]) -> Vec<Value> {
    let mut changes = Vec::new();
    for one in new.iter().filter(|one| is_ours(one) && !old.contains(one)) {
        let (mut change, before) = (json!(one), json!(old.iter().find(|old| old.type_ == one.type_)));
        for field in ["reason", "message", "lastProbeTime"] {
            if change[field].is_null() && !before[field].is_null() {
                change[field] = Value::Null;
            }
        }
        changes.push(change);
    }
    let gone = old.iter().filter(|old| is_ours(old) && new.iter().all(|one| one.type_ != old.type_));
    changes.extend(gone.map(|old| json!({ "type": old.type_, "$patch": "delete" })));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_takes_back_what_is_no_longer_so_and_leaves_others_alone() {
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
        assert!(difference(&old, &old).is_empty());
        assert_eq!(
            difference(&old, &new)["conditions"],
            json!([{ "type": "Ready", "status": "True", "reason": null }, { "type": "PodResizePending", "$patch": "delete" }])
        );
    }
}
