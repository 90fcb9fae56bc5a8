//! What controllers read of a pod, and how they make one.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvk, Object};
use api_reconcile::{Action, Plan, Spread};
use base_clock::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::Now;
use crate::convert::{self, controller_reference, seconds_between};
use crate::world::World;

/// Pods made or deleted in one round, as upstream: a wrong number in `replicas` should take a while.
pub(crate) const BURST: usize = 500;
/// And what their templates may come to together, since a plan holds them all.
const BURST_BYTES: usize = 2 << 20;
/// The pause before something that went wrong as soon as it was made is made again. Upstream's client is held to 20
/// requests a second; nothing else would keep a loop here from doing that thousands of times.
pub(crate) const MOMENT: Duration = Duration::from_secs(1);

/// One pod, as a workload's plan sees it.
#[derive(Clone, Copy)]
pub(crate) struct Pod<'a> {
    pub object: &'a Arc<Object>,
    pub state: PodState,
    pub deleting: bool,
}

impl<'a> Pod<'a> {
    pub fn all(world: &World, objects: Vec<&'a Arc<Object>>) -> Vec<Pod<'a>> {
        let read = |object: &'a Arc<Object>| Pod {
            object,
            state: world.state(object),
            deleting: world.is_deleting(object),
        };
        objects.into_iter().map(read).collect()
    }
    pub fn is_active(&self) -> bool {
        !self.deleting && !self.state.is_over()
    }
    pub fn is_terminating(&self) -> bool {
        self.deleting && !self.state.is_over()
    }
    /// Upstream's order of who goes first when there are too many. `crowd` is how many siblings share its node.
    pub fn usefulness(&self, crowd: usize, now: Now) -> impl Ord + use<> {
        // Ages within a power of two of each other count as equal, so that a scale-down spreads over cohorts.
        let age = |at: Timestamp| (now.wall.as_nanosecond() - at.as_nanosecond()).checked_ilog2();
        let PodState { bound, phase, ready, ready_since, deletion_cost, restarts, .. } = self.state;
        let (created, uid) = (age(self.object.header.created), self.object.header.uid);
        (
            bound,
            phase,
            ready,
            deletion_cost,
            Reverse(crowd),
            ready_since.map(age),
            Reverse(restarts),
            created,
            uid,
        )
    }
}

/// What the [`World`] keeps of each pod beside its header, so that a plan over thousands parses none.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PodState {
    pub phase: Phase,
    pub bound: bool,
    pub ready: bool,
    pub evicted: bool,
    pub ready_since: Option<Timestamp>,
    /// Since when somebody other than its kubelet has meant to delete it.
    pub disrupted_since: Option<Timestamp>,
    /// Of all its containers together.
    pub restarts: i64,
    pub deletion_cost: i32,
    /// In an indexed Job.
    pub index: Option<i64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    #[default]
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

impl PodState {
    pub fn of(view: &PodView) -> PodState {
        let number = |name: &str| view.metadata.annotations.as_ref()?.get(name)?.parse::<i32>().ok();
        let holds = |kind: &str| view.condition(kind).filter(|condition| condition.status == "True");
        let disruption =
            holds("DisruptionTarget").filter(|one| one.reason.as_deref() != Some("TerminationByKubelet"));
        let containers = view.status.container_statuses.iter().chain(&view.status.init_container_statuses);
        PodState {
            phase: match view.phase() {
                "Unknown" => Phase::Unknown,
                "Running" => Phase::Running,
                "Succeeded" => Phase::Succeeded,
                "Failed" => Phase::Failed,
                _ => Phase::Pending,
            },
            bound: !view.node().is_empty(),
            ready: view.is_ready(),
            evicted: view.status.reason.as_deref() == Some("Evicted"),
            ready_since: holds("Ready").and_then(|ready| ready.last_transition_time),
            disrupted_since: disruption.and_then(|one| one.last_transition_time),
            restarts: containers.flatten().map(|status| status.restart_count).sum(),
            deletion_cost: number("controller.kubernetes.io/pod-deletion-cost").unwrap_or(0),
            index: number("batch.kubernetes.io/job-completion-index").filter(|at| *at >= 0).map(i64::from),
        }
    }
    pub fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Succeeded | Phase::Failed)
    }
    /// Ready for `min_ready_seconds`. If time alone is missing, `plan` looks again then.
    pub fn is_available(&self, min_ready_seconds: i64, now: Now, plan: &mut Plan) -> bool {
        if min_ready_seconds <= 0 {
            return self.ready;
        }
        let Some(since) = self.ready_since else { return false };
        let left = min_ready_seconds - seconds_between(since, now.wall);
        if left > 0 {
            plan.again(Duration::from_secs(left.unsigned_abs()));
        }
        left <= 0
    }
}

/// The few fields that decide anything; everything else of a pod is skipped unparsed.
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
    /// A pod that cannot be read counts as one that has no status yet.
    pub fn of(pod: &Object) -> PodView {
        serde_json::from_slice(pod.body()).unwrap_or_default()
    }
    pub fn phase(&self) -> &str {
        self.status.phase.as_deref().unwrap_or("Pending")
    }
    pub fn is_over(&self) -> bool {
        matches!(self.phase(), "Succeeded" | "Failed")
    }
    pub fn node(&self) -> &str {
        self.spec.node_name.as_deref().unwrap_or_default()
    }
    /// All addresses, the main one first.
    pub fn ips(&self) -> Vec<String> {
        let listed = self.status.pod_ips.iter().flatten().map(|one| one.ip.clone());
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

/// A pod as `template` (a PodTemplateSpec) says, controlled by `owner`. The API names it.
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

/// How many pods of `owner` one round may make.
pub(crate) fn burst(owner: &Object) -> usize {
    (BURST_BYTES / owner.body().len()).clamp(1, BURST)
}

/// Made in this very second; see [`MOMENT`].
pub(crate) fn is_brand_new(object: &Object, now: Now) -> bool {
    seconds_between(object.header.created, now.wall) == 0
}

/// Creates and deletes of pods, with the Events that their owner gets for them.
pub(crate) fn resize(
    world: &World,
    (of, owner): (ResourceId, &Object),
    creates: Vec<Document>,
    deletes: &[Pod<'_>],
) -> Option<Action> {
    if creates.is_empty() && deletes.is_empty() {
        return None;
    }
    if let Some(warning) =
        creates.first().and_then(|pod| super::owners::refuse_stray(world, (of, owner), pod))
    {
        return resize(world, (of, owner), Vec::new(), deletes).or(Some(warning));
    }
    let pods = &world.catalog().get(res::PODS).gvr;
    Some(Action::Spread(Spread {
        regarding: Some(convert::regarding(&world.catalog().get(of).gvk, owner)),
        creates: creates
            .into_iter()
            .map(|pod| (pods.clone(), Some(pod.namespace().to_owned()), pod))
            .collect(),
        deletes: deletes.iter().map(|pod| convert::deletion(world, res::PODS, pod.object)).collect(),
        created: ("SuccessfulCreate", "Created pod: "),
        create_failed: ("FailedCreate", "Error creating: "),
        deleted: ("SuccessfulDelete", "Deleted pod: "),
        delete_failed: ("FailedDelete", "Error deleting: "),
    }))
}
