//! The DaemonSet controller, which runs one pod on each eligible node.
//!
//! Pods are pinned to their node by affinity and bound by the scheduler, so that the scheduling rules exist
//! only once. An update either deletes old pods first (`maxUnavailable`) or starts new pods next to them
//! (`maxSurge`, KEP-1591).
//!
//! Upstream: `pkg/controller/daemon`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Object, steps};
use api_reconcile::{EventText, ReconcileAction, ReconcilePlan};
use api_scheduling::{NodeInfo, PodInfo, check_daemon_eligibility};
use base_backoff::ExponentialBackoff;
use serde_json::{Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert::{self, set_count};

use super::owners;
use super::pods::{self, BURST_REPLICAS, PodPhase, WorkloadPod};
use super::revisions::{REVISION_HASH_LABEL, RevisionHistory};

const REQUIRED_AFFINITY_PATH: &str =
    "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution";
/// The taint of a node whose daemons are being stopped before its machine is deleted or rebooted. A new pod would be
/// killed without its hooks, so no toleration applies.
const SHUTTING_DOWN_TAINT: &str = "roadstead.dev/shutting-down";
/// Backoff between replacements of a terminated pod on one node, whose kubelet may reject every pod. Same
/// values as upstream.
const REPLACE_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(1), max: Duration::from_secs(900) };

#[derive(Default)]
pub struct DaemonSetController {
    /// Nodes parsed for the scheduling checks. Empty while there are no DaemonSets.
    nodes: HashMap<Box<str>, NodeInfo>,
    /// By DaemonSet and node: the number of consecutive replacements of terminated pods, and the time of the
    /// last one.
    replaced: HashMap<ObjectKey, HashMap<String, (u32, Duration)>>,
}

impl Controller for DaemonSetController {
    fn name(&self) -> &'static str {
        "daemon-set-controller"
    }
    fn event_source(&self) -> &'static str {
        "daemonset-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::DAEMON_SETS, res::PODS, res::NODES, res::REVISIONS]
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let new = change.object;
        let old = change.old.filter(|_| change.kind != ChangeKind::Deleted);
        if change.resource == res::DAEMON_SETS
            && old.is_none_or(|old| old.header.generation != new.header.generation)
        {
            self.replaced.remove(&ObjectKey::for_object(change.resource, new));
        }
        if cache.count(res::DAEMON_SETS) == 0 {
            self.nodes = HashMap::new();
        } else if change.resource != res::NODES {
            owners::enqueue_owners(cache, change, res::DAEMON_SETS, enqueue);
        } else if old.is_none_or(|old| {
            old.header.labels != new.header.labels || old.field("spec") != new.field("spec")
        }) {
            self.nodes.remove(&new.header.name);
            cache.all(res::DAEMON_SETS).for_each(|set| enqueue(ObjectKey::for_object(res::DAEMON_SETS, set)));
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        self.plan_pods(cache, key, now).unwrap_or_else(|prerequisite_plan| prerequisite_plan)
    }
}

impl DaemonSetController {
    /// Plans the pods. `Err` holds a plan that must be executed first, such as adopting pods or creating a
    /// revision.
    fn plan_pods(
        &mut self,
        cache: &InformerCache,
        key: &ObjectKey,
        now: ClockReading,
    ) -> Result<ReconcilePlan, ReconcilePlan> {
        let (object, set) = convert::get_with_document(cache, key)
            .filter(|(set, _)| !cache.is_deleting(set))
            .ok_or_else(ReconcilePlan::empty)?;
        let pods = WorkloadPod::from_objects(
            cache,
            owners::claim(cache, (key.resource, object), res::PODS, |_| true, now)?,
        );
        let history = RevisionHistory::load(cache, (key.resource, object), &set, now)?;
        let template = template(cache, object, &set, &history.newest.label);
        let pod_info =
            template.view().map(|pod| PodInfo::from_pod(&pod)).map_err(|_| ReconcilePlan::empty())?;
        let min_ready = set.get_i64("spec.minReadySeconds").unwrap_or(0);
        let mut plan = ReconcilePlan::empty();
        let mut changes = PodChanges::default();
        let mut by_node: BTreeMap<Arc<str>, Vec<DaemonPod<'_>>> = BTreeMap::new();
        // A finalizer may keep a pod that has ended, but that pod holds nothing on its node.
        for &pod in pods.iter().filter(|pod| !(pod.state.is_terminated() && pod.deleting)) {
            let node = target_node_name(cache, pod.object);
            if pod.state.is_terminated() && self.may_replace(key, &node, now, &mut plan) {
                plan.push(ReconcileAction::Event(
                    convert::involved_object(&cache.catalog().get(key.resource).gvk, object),
                    terminated_event(key, pod, &node),
                ));
                changes.deletes.push(pod);
            }
            let available = pod.is_active() && pod.state.is_available(min_ready, now, &mut plan);
            let is_new = pod.object.header.labels.get(REVISION_HASH_LABEL) == Some(&history.newest.label);
            by_node.entry(node).or_default().push(DaemonPod { pod, available, is_new });
        }

        let mut targets = Vec::new();
        let mut outdated_elsewhere = Vec::new();
        let mut misscheduled = 0;
        for node in cache.all(res::NODES) {
            let mut daemons = by_node.remove(&*node.header.name).unwrap_or_default();
            let is_vacant = daemons.is_empty();
            let is_being_vacated = daemons.iter().all(|daemon| daemon.pod.deleting);
            daemons.retain(|daemon| daemon.pod.is_active());
            // Prefer to keep available pods, then bound pods, then the oldest.
            daemons.sort_by_key(|candidate| {
                (!candidate.available, !candidate.pod.state.bound, candidate.pod.object.header.created)
            });
            let (should_run, may_stay) = self.node_eligibility(&pod_info, node);
            if should_run {
                targets.push(TargetNode { node: &node.header.name, daemons, is_vacant, is_being_vacated });
            } else {
                misscheduled += usize::from(!daemons.is_empty());
                changes.deletes.extend(daemons.iter().filter(|_| !may_stay).map(|daemon| daemon.pod));
                outdated_elsewhere.extend(daemons.into_iter().filter(|daemon| may_stay && !daemon.is_new));
            }
        }

        // Delete unbound pods of deleted nodes. The pod garbage collector deletes bound ones after its
        // quarantine.
        let orphaned = by_node.values().flatten().map(|daemon| daemon.pod);
        changes.deletes.extend(orphaned.filter(|pod| pod.is_active() && !pod.state.bound));
        changes.converge(&targets, &outdated_elsewhere, UpdateStrategy::from_daemon_set(&set, targets.len()));
        changes.deletes.truncate(BURST_REPLICAS);

        plan.actions.extend(convert::write_status(
            cache,
            key.resource,
            &set,
            status(&set, &targets, misscheduled),
        ));
        let creates = changes.creates.iter().take(pods::burst_limit(object)).map(|node| {
            let mut pod = template.clone();
            let name = json!({"key": "metadata.name", "operator": "In", "values": [node]});
            pod.set(REQUIRED_AFFINITY_PATH, json!({"nodeSelectorTerms": [{"matchFields": [name]}]}));
            pod
        });
        plan.push_concurrent(history.prune(cache, &set, &pods, ""));
        plan.actions.extend(pods::resize(cache, (key.resource, object), creates.collect(), &changes.deletes));
        Ok(plan)
    }

    fn may_replace(
        &mut self,
        key: &ObjectKey,
        node: &str,
        now: ClockReading,
        plan: &mut ReconcilePlan,
    ) -> bool {
        let nodes = self.replaced.entry(key.clone()).or_default();
        steps::charge(nodes.len());
        let (count, last_replaced_at) = nodes.entry(node.to_owned()).or_default();
        let wait = REPLACE_BACKOFF.after(*count);
        let elapsed = now.mono.saturating_sub(*last_replaced_at);
        if elapsed < wait {
            plan.requeue_within(wait - elapsed);
            return false;
        }
        *count = if elapsed > 2 * REPLACE_BACKOFF.max { 1 } else { count.saturating_add(1) };
        *last_replaced_at = now.mono;
        nodes.retain(|_, (_, last_replaced_at)| {
            now.mono.saturating_sub(*last_replaced_at) <= 2 * REPLACE_BACKOFF.max
        });
        true
    }

    /// Returns whether a daemon pod should run on the node, and whether an existing one may keep running.
    fn node_eligibility(&mut self, pod_info: &PodInfo, node: &Object) -> (bool, bool) {
        let name = &node.header.name;
        if !self.nodes.contains_key(name) {
            let Ok(mut document) = node.to_document() else { return (false, true) };
            document.clear_status();
            let Ok(view) = document.view() else { return (false, true) };
            self.nodes.insert(name.clone(), NodeInfo::from_node(&view));
        }
        let admission = check_daemon_eligibility(pod_info, &self.nodes[name]);
        let is_selected = admission.selected && (pod_info.node.is_empty() || *pod_info.node == **name);
        let is_shutting_down = self.nodes[name].taints.iter().any(|taint| taint.key == SHUTTING_DOWN_TAINT);
        (is_selected && admission.may_start && !is_shutting_down, is_selected && admission.may_stay)
    }
}

struct DaemonPod<'a> {
    pod: WorkloadPod<'a>,
    available: bool,
    is_new: bool,
}

/// A node that should run the daemon.
struct TargetNode<'a> {
    node: &'a str,
    /// The active daemon pods, in order of preference.
    daemons: Vec<DaemonPod<'a>>,
    /// True if the node has no daemon pod at all, not even a terminating one that could hold host ports or
    /// files.
    is_vacant: bool,
    /// True if all of its daemon pods are terminating. A daemon that surges can run beside them.
    is_being_vacated: bool,
}

/// The update strategy, with the maximum number of nodes that may be updating at once.
#[derive(Clone, Copy)]
enum UpdateStrategy {
    OnDelete,
    Replace(usize),
    Surge(usize),
}

impl UpdateStrategy {
    fn from_daemon_set(set: &Document, nodes: usize) -> UpdateStrategy {
        let max = |field: &str| {
            let value = set.get(&format!("spec.updateStrategy.rollingUpdate.{field}"));
            convert::int_or_percent(value, nodes as i64, true)
                .and_then(|max| usize::try_from(max).ok())
                .unwrap_or(0)
        };
        match (set.get_str("spec.updateStrategy.type"), max("maxSurge")) {
            (Some("OnDelete"), _) => UpdateStrategy::OnDelete,
            (_, 0) => UpdateStrategy::Replace(max("maxUnavailable").max(1)),
            (_, surge) => UpdateStrategy::Surge(surge),
        }
    }
}

#[derive(Default)]
struct PodChanges<'a> {
    creates: Vec<&'a str>,
    deletes: Vec<WorkloadPod<'a>>,
}

impl<'a> PodChanges<'a> {
    /// `outdated_elsewhere` are the old pods on nodes that may keep a pod but get no new one. A rolling update
    /// deletes them without a replacement.
    fn converge(
        &mut self,
        targets: &[TargetNode<'a>],
        outdated_elsewhere: &[DaemonPod<'a>],
        strategy: UpdateStrategy,
    ) {
        // Collect the available old pods, and count the nodes that are being updated.
        let mut serving = Vec::new();
        let mut in_progress = 0;
        let surges = matches!(strategy, UpdateStrategy::Surge(_));

        for target in targets {
            let Some((best, rest)) = target.daemons.split_first() else {
                let has_room = if surges { target.is_being_vacated } else { target.is_vacant };
                self.creates.extend(has_room.then_some(target.node));
                in_progress += usize::from(!surges);
                continue;
            };

            let counterpart = rest.iter().position(|daemon| surges && daemon.is_new != best.is_new);
            let surplus = rest.iter().enumerate().filter(|(index, _)| Some(*index) != counterpart);
            self.deletes.extend(surplus.map(|(_, daemon)| daemon.pod));
            in_progress += usize::from(!surges && !best.available);

            if let Some(index) = counterpart {
                let (old, new) = if best.is_new { (&rest[index], best) } else { (best, &rest[index]) };
                if new.available || !old.pod.state.ready {
                    self.deletes.push(old.pod);
                }
                in_progress += 1;
            } else if surges && !rest.is_empty() {
                // The template has changed again. Delete the previous surge pod before creating the next.
                in_progress += 1;
            } else if !best.is_new {
                match strategy {
                    UpdateStrategy::OnDelete => {}
                    _ if best.available => serving.push((target.node, best.pod)),
                    UpdateStrategy::Replace(_) => self.deletes.push(best.pod),
                    UpdateStrategy::Surge(_) => self.creates.push(target.node),
                }
            }
        }

        let next_to_update = |max: usize| serving.iter().take(max.saturating_sub(in_progress));
        let elsewhere = |available: bool| {
            outdated_elsewhere
                .iter()
                .filter(move |daemon| daemon.available == available)
                .map(|daemon| daemon.pod)
        };
        let max_deleted_elsewhere = match strategy {
            UpdateStrategy::OnDelete => return,
            UpdateStrategy::Replace(max) => {
                self.deletes.extend(next_to_update(max).map(|(_, pod)| *pod));
                max.saturating_sub(in_progress + serving.len())
            }
            UpdateStrategy::Surge(max) => {
                self.creates.extend(next_to_update(max).map(|(node, _)| *node));
                // Each of these pods stands in for one node whose own pod is not available yet.
                let unserved =
                    targets.iter().filter(|target| !target.daemons.iter().any(|daemon| daemon.available));
                elsewhere(true).count().saturating_sub(unserved.count())
            }
        };
        self.deletes.extend(elsewhere(false).chain(elsewhere(true).take(max_deleted_elsewhere)));
    }
}

fn status(set: &Document, targets: &[TargetNode<'_>], misscheduled: usize) -> Value {
    let count = |predicate: fn(&DaemonPod<'_>) -> bool| {
        targets.iter().filter(|target| target.daemons.first().is_some_and(predicate)).count() as i64
    };
    let desired = targets.len() as i64;
    let available = count(|item| item.available);
    let mut status = set.status().cloned().unwrap_or(json!({}));
    set_count(&mut status, "desiredNumberScheduled", desired, true);
    set_count(&mut status, "currentNumberScheduled", count(|_| true), true);
    set_count(&mut status, "numberMisscheduled", misscheduled as i64, true);
    set_count(&mut status, "numberReady", count(|item| item.pod.state.ready), true);
    set_count(&mut status, "updatedNumberScheduled", count(|item| item.is_new), false);
    set_count(&mut status, "numberAvailable", available, false);
    set_count(&mut status, "numberUnavailable", desired - available, false);
    set_count(&mut status, "observedGeneration", set.generation(), false);
    status
}

/// Returns the node that a pod is bound or pinned to.
fn target_node_name(cache: &InformerCache, pod: &Object) -> Arc<str> {
    cache.node_of(pod).cloned().unwrap_or_else(|| {
        let required = pod.field(REQUIRED_AFFINITY_PATH).unwrap_or_default();
        required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0].as_str().unwrap_or_default().into()
    })
}

fn terminated_event(set: &ObjectKey, pod: WorkloadPod<'_>, node: &str) -> EventText {
    let description = format!("daemon pod {}/{} on node {node}", set.namespace, pod.object.header.name);
    match pod.state.phase {
        PodPhase::Failed => {
            EventText::warning("FailedDaemonPod", format!("Found failed {description}, will try to kill it"))
        }
        _ => EventText::normal(
            "SucceededDaemonPod",
            format!("Found succeeded {description}, will try to delete it"),
        ),
    }
}

/// Builds the daemon pod without its node affinity. Adds tolerations, because daemons must also run on
/// unhealthy nodes.
fn template(cache: &InformerCache, object: &Object, set: &Document, hash: &str) -> Document {
    let mut pod =
        pods::from_template(set.get("spec.template"), &cache.catalog().get(res::DAEMON_SETS).gvk, object);
    let labels = pod.object_mut("metadata.labels");
    labels.insert(REVISION_HASH_LABEL.to_owned(), json!(hash));
    if let Some(generation) = set.annotation("deprecated.daemonset.template.generation") {
        labels.insert("pod-template-generation".to_owned(), json!(generation));
    }

    let mut tolerations = pod.get_array("spec.tolerations").to_vec();
    let mut tolerate = |key: &str, effect: &str| {
        let toleration =
            json!({"key": format!("node.kubernetes.io/{key}"), "operator": "Exists", "effect": effect});
        tolerations.retain(|existing| {
            ["key", "operator", "effect"].iter().any(|field| existing[field] != toleration[field])
        });
        tolerations.push(toleration);
    };

    tolerate("not-ready", "NoExecute");
    tolerate("unreachable", "NoExecute");
    for key in ["disk-pressure", "memory-pressure", "pid-pressure", "unschedulable"] {
        tolerate(key, "NoSchedule");
    }
    if pod.get("spec.hostNetwork") == Some(&Value::Bool(true)) {
        tolerate("network-unavailable", "NoSchedule");
    }
    pod.set("spec.tolerations", tolerations);
    pod
}

#[cfg(test)]
mod tests;
