//! Reads pod state for controllers, and builds pods from templates.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvk, Object};
use api_reconcile::{ReconcileAction, ReconcilePlan, SlowStartBatch};
use base_clock::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::ClockReading;
use crate::convert::{self, controller_reference, seconds_between};

/// Maximum pods created or deleted in one reconcile, as upstream. It limits how fast a mistaken `replicas`
/// value takes effect.
pub(crate) const BURST_REPLICAS: usize = 500;
/// Maximum total size of the pods created in one reconcile, because the plan holds them all in memory.
const MAX_BURST_BYTES: usize = 2 << 20;
/// Delay before recreating an object that failed immediately after its creation. Upstream's client is limited
/// to 20 requests per second. Here, nothing else would stop a controller from repeating this thousands of
/// times.
pub(crate) const RECREATE_DELAY: Duration = Duration::from_secs(1);

/// A cached pod together with its state, as used by workload controllers.
#[derive(Clone, Copy)]
pub(crate) struct WorkloadPod<'a> {
    pub object: &'a Arc<Object>,
    pub state: PodState,
    pub deleting: bool,
}

impl<'a> WorkloadPod<'a> {
    pub fn from_objects(cache: &InformerCache, objects: Vec<&'a Arc<Object>>) -> Vec<WorkloadPod<'a>> {
        let read = |object: &'a Arc<Object>| WorkloadPod {
            object,
            state: cache.pod_state(object),
            deleting: cache.is_deleting(object),
        };
        objects.into_iter().map(read).collect()
    }
    pub fn is_active(&self) -> bool {
        !self.deleting && !self.state.is_terminated()
    }
    pub fn is_terminating(&self) -> bool {
        self.deleting && !self.state.is_terminated()
    }
    /// Returns upstream's sort key for scale-down; the lowest is deleted first. `pods_on_node` is the number
    /// of related pods on the same node.
    pub fn deletion_rank(&self, pods_on_node: usize, now: ClockReading) -> impl Ord + use<> {
        // Compare ages on a logarithmic scale, so that a scale-down is spread over pods of similar age.
        let age =
            |timestamp: Timestamp| (now.wall.as_nanosecond() - timestamp.as_nanosecond()).checked_ilog2();
        let PodState { bound, phase, ready, ready_since, deletion_cost, restarts, .. } = self.state;
        let created = age(self.object.header.created);
        let uid = self.object.header.uid;
        (
            bound,
            phase,
            ready,
            deletion_cost,
            Reverse(pods_on_node),
            ready_since.map(age),
            Reverse(restarts),
            created,
            uid,
        )
    }
}

/// The fields that the [`InformerCache`] extracts from each pod, so that a plan over thousands of pods parses
/// none of them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PodState {
    pub phase: PodPhase,
    pub bound: bool,
    pub ready: bool,
    pub evicted: bool,
    pub ready_since: Option<Timestamp>,
    /// The time at which a component other than the kubelet marked the pod as a disruption target.
    pub disrupted_since: Option<Timestamp>,
    /// The sum of the restart counts of all containers.
    pub restarts: i64,
    pub deletion_cost: i32,
    /// The completion index, for pods of an Indexed Job.
    pub index: Option<i64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PodPhase {
    #[default]
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

impl PodState {
    pub fn from_view(view: &PodView) -> PodState {
        let number = |name: &str| view.metadata.annotations.as_ref()?.get(name)?.parse::<i32>().ok();
        let true_condition = |kind: &str| view.condition(kind).filter(|condition| condition.status == "True");
        let disruption = true_condition("DisruptionTarget")
            .filter(|item| item.reason.as_deref() != Some("TerminationByKubelet"));
        let containers = view.status.container_statuses.iter().chain(&view.status.init_container_statuses);
        PodState {
            phase: match view.phase() {
                "Unknown" => PodPhase::Unknown,
                "Running" => PodPhase::Running,
                "Succeeded" => PodPhase::Succeeded,
                "Failed" => PodPhase::Failed,
                _ => PodPhase::Pending,
            },
            bound: !view.node().is_empty(),
            ready: view.is_ready(),
            evicted: view.status.reason.as_deref() == Some("Evicted"),
            ready_since: true_condition("Ready").and_then(|ready| ready.last_transition_time),
            disrupted_since: disruption.and_then(|item| item.last_transition_time),
            restarts: containers.flatten().map(|status| status.restart_count).sum(),
            deletion_cost: number("controller.kubernetes.io/pod-deletion-cost").unwrap_or(0),
            index: number("batch.kubernetes.io/job-completion-index")
                .filter(|index| *index >= 0)
                .map(i64::from),
        }
    }
    pub fn is_terminated(&self) -> bool {
        matches!(self.phase, PodPhase::Succeeded | PodPhase::Failed)
    }
    /// Returns true if the pod has been ready for `min_ready_seconds`. If it is ready but not for long
    /// enough, schedules a requeue in `plan`.
    pub fn is_available(&self, min_ready_seconds: i64, now: ClockReading, plan: &mut ReconcilePlan) -> bool {
        if min_ready_seconds <= 0 {
            return self.ready;
        }
        let Some(since) = self.ready_since else { return false };
        let remaining_seconds = min_ready_seconds - seconds_between(since, now.wall);
        if remaining_seconds > 0 {
            plan.requeue_within(Duration::from_secs(remaining_seconds.unsigned_abs()));
        }
        remaining_seconds <= 0
    }
}

/// The pod fields that controllers need. All other fields are skipped when parsing.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodView {
    pub metadata: PodMeta,
    pub spec: PodSpec,
    pub status: PodStatus,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodMeta {
    pub annotations: Option<std::collections::BTreeMap<String, String>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub node_name: Option<String>,
    pub hostname: Option<String>,
    pub subdomain: Option<String>,
    pub restart_policy: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub phase: Option<String>,
    pub reason: Option<String>,
    #[serde(rename = "podIP")]
    pub pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pub pod_ips: Option<Vec<PodIp>>,
    pub conditions: Option<Vec<PodCondition>>,
    pub container_statuses: Option<Vec<ContainerStatus>>,
    pub init_container_statuses: Option<Vec<ContainerStatus>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodIp {
    pub ip: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodCondition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: Option<String>,
    pub last_transition_time: Option<Timestamp>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerStatus {
    pub restart_count: i64,
}

impl PodView {
    /// Parses a pod. A pod that cannot be parsed is treated as having no status yet.
    pub fn from_object(pod: &Object) -> PodView {
        pod.charge_parse();
        serde_json::from_slice(pod.body()).unwrap_or_default()
    }
    pub fn phase(&self) -> &str {
        self.status.phase.as_deref().unwrap_or("Pending")
    }
    pub fn is_terminated(&self) -> bool {
        matches!(self.phase(), "Succeeded" | "Failed")
    }
    pub fn node(&self) -> &str {
        self.spec.node_name.as_deref().unwrap_or_default()
    }
    /// Returns all pod IPs, with the primary one first.
    pub fn ips(&self) -> Vec<String> {
        let listed = self.status.pod_ips.iter().flatten().map(|item| item.ip.clone());
        let ips: Vec<String> = listed.filter(|ip| !ip.is_empty()).collect();
        if ips.is_empty() {
            self.status.pod_ip.clone().filter(|ip| !ip.is_empty()).into_iter().collect()
        } else {
            ips
        }
    }
    pub fn condition(&self, kind: &str) -> Option<&PodCondition> {
        self.status.conditions.iter().flatten().find(|condition| condition.kind == kind)
    }
    pub fn is_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|ready| ready.status == "True")
    }
}

/// Builds a pod from `template` (a PodTemplateSpec), controlled by `owner`. The API generates its name.
pub(crate) fn from_template(template: Option<&Value>, gvk: &Gvk, owner: &Object) -> Document {
    let empty = Value::Null;
    let template = template.unwrap_or(&empty);
    let mut metadata = serde_json::Map::new();
    for field in ["labels", "annotations", "finalizers"] {
        if let Some(value) = template["metadata"].get(field).filter(|value| !value.is_null()) {
            metadata.insert(field.to_owned(), value.clone());
        }
    }
    metadata.insert("generateName".to_owned(), json!(format!("{}-", owner.header.name)));
    metadata.insert("namespace".to_owned(), json!(owner.header.namespace));
    metadata.insert("ownerReferences".to_owned(), json!([controller_reference(gvk, owner)]));
    let mut pod = Document::default();
    pod.set("apiVersion", "v1");
    pod.set("kind", "Pod");
    pod.set("metadata", metadata);
    pod.set("spec", template.get("spec").cloned().unwrap_or(json!({})));
    pod
}

/// Returns the maximum number of pods that one reconcile may create for `owner`.
pub(crate) fn burst_limit(owner: &Object) -> usize {
    (MAX_BURST_BYTES / owner.body().len()).clamp(1, BURST_REPLICAS)
}

/// Returns true if the object was created in the current second. See [`RECREATE_DELAY`].
pub(crate) fn is_just_created(object: &Object, now: ClockReading) -> bool {
    seconds_between(object.header.created, now.wall) == 0
}

/// Returns an action that creates and deletes pods and records Events on their owner.
pub(crate) fn resize(
    cache: &InformerCache,
    (resource, owner): (ResourceId, &Object),
    creates: Vec<Document>,
    deletes: &[WorkloadPod<'_>],
) -> Option<ReconcileAction> {
    if creates.is_empty() && deletes.is_empty() {
        return None;
    }
    if let Some(warning) =
        creates.first().and_then(|pod| super::owners::selector_mismatch_event(cache, (resource, owner), pod))
    {
        return resize(cache, (resource, owner), Vec::new(), deletes).or(Some(warning));
    }
    let pods = &cache.catalog().get(res::PODS).gvr;
    Some(ReconcileAction::SlowStart(SlowStartBatch {
        regarding: Some(convert::involved_object(&cache.catalog().get(resource).gvk, owner)),
        creates: creates
            .into_iter()
            .map(|pod| (pods.clone(), Some(pod.namespace().to_owned()), pod))
            .collect(),
        deletes: deletes.iter().map(|pod| convert::delete_request(cache, res::PODS, pod.object)).collect(),
        created: ("SuccessfulCreate", "Created pod: "),
        create_failed: ("FailedCreate", "Error creating: "),
        deleted: ("SuccessfulDelete", "Deleted pod: "),
        delete_failed: ("FailedDelete", "Error deleting: "),
    }))
}
