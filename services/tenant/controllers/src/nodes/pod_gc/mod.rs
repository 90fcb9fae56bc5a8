//! Removes pods that no kubelet will ever report the end of, and ended pods when there are too many.
//!
//! Source: "Garbage collection of Pods" in the Pod Lifecycle concept page; KEP-2268 for nodes that are out of service.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use api_machinery::Object;
use api_reconcile::{Action, Deletion, Plan};
use base_clock::rfc3339;
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::workloads::pods::BURST;
use crate::world::World;

/// A node that registers anew within this keeps its pods, as upstream.
const QUARANTINE: Duration = Duration::from_secs(40);
/// Upstream's `--terminated-pod-gc-threshold`.
const MOST_ENDED: usize = 12_500;

pub struct PodCollector {
    orphaned_since: HashMap<Key, Duration>,
    out_of_service: HashSet<Box<str>>,
    most_ended: usize,
}

impl Default for PodCollector {
    fn default() -> PodCollector {
        PodCollector {
            orphaned_since: HashMap::new(),
            out_of_service: HashSet::new(),
            most_ended: MOST_ENDED,
        }
    }
}

impl Controller for PodCollector {
    fn name(&self) -> &'static str {
        "pod-garbage-collector"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::PODS, res::NODES]
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let header = &change.object.header;
        if change.of == res::NODES {
            self.out_of_service.remove(&header.name);
            if change.kind != ChangeKind::Gone && is_out_of_service(change.object) {
                self.out_of_service.insert(header.name.clone());
            } else if change.kind == ChangeKind::Changed {
                return;
            }
            world.pods_on(&header.name).for_each(|pod| wake(Key::of(res::PODS, pod)));
        } else if change.kind == ChangeKind::Gone {
            self.orphaned_since.remove(&Key::of(res::PODS, change.object));
        } else {
            if is_orphan(world, change.object) || self.is_stuck(world, change.object) {
                wake(Key::of(res::PODS, change.object));
            }
            if world.count(res::PODS) > self.most_ended {
                // The key without a name stands for all ended pods.
                wake(Key::new(res::PODS, "", ""));
            }
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let mut plan = Plan::nothing();
        if key.name.is_empty() {
            let ended =
                world.all(res::PODS).filter(|pod| world.state(pod).is_over() && !world.is_deleting(pod));
            let mut ended: Vec<_> = ended.collect();
            let surplus = ended.len().saturating_sub(self.most_ended).min(BURST);
            ended.sort_by_cached_key(|pod| (!world.state(pod).evicted, pod.header.created));
            plan.each(ended[..surplus].iter().map(|pod| remove(world, pod)));
            return plan;
        }
        let Some(pod) = world.at(key) else { return plan };
        let mut status = json!({"phase": "Failed"});
        if is_orphan(world, pod) {
            let until = *self.orphaned_since.entry(key.clone()).or_insert(now.mono) + QUARANTINE;
            if until > now.mono {
                return Plan::after(until - now.mono);
            }
            status["conditions"] = json!([{"type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC",
                "message": "PodGC: node no longer exists", "lastTransitionTime": rfc3339(now.wall)}]);
        } else {
            self.orphaned_since.remove(key);
            if !self.is_stuck(world, pod) {
                return plan;
            }
        }
        if !world.state(pod).is_over() {
            // Whoever waits for the pod's end (a Job) must see that it did not succeed.
            plan.push(convert::patch_pod_status(world, pod, status));
        } else if pod.field("metadata.deletionGracePeriodSeconds").is_some_and(|seconds| seconds == 0) {
            // Asked for already: it waits for its finalizers.
            return plan;
        }
        plan.push(remove(world, pod));
        plan
    }
}

impl PodCollector {
    /// It is being deleted, and has no kubelet to finish that.
    fn is_stuck(&self, world: &World, pod: &Object) -> bool {
        pod.header.deleting_since.is_some()
            && world.node_of(pod).is_none_or(|node| self.out_of_service.contains(&**node))
    }
}

fn is_orphan(world: &World, pod: &Object) -> bool {
    world.node_of(pod).is_some_and(|node| world.get(res::NODES, "", node).is_none())
}

fn is_out_of_service(node: &Object) -> bool {
    let any = |path: &str, is: fn(&Value) -> bool| {
        node.field(path).iter().filter_map(Value::as_array).flatten().any(is)
    };
    any("spec.taints", |taint| taint["key"] == "node.kubernetes.io/out-of-service")
        && !any("status.conditions", |one| one["type"] == "Ready" && one["status"] == "True")
}

fn remove(world: &World, pod: &Object) -> Action {
    Action::Delete(Deletion { grace_period_seconds: Some(0), ..convert::deletion(world, res::PODS, pod) })
}

#[cfg(test)]
mod tests;
