//! Notices that a machine did not help the pods for which it was added, and remembers it.
//!
//! A new machine is on *trial* for the shapes of those pods; see `ObservedPod::shape`. While one of them waits, the
//! machine counts as starting, whichever taint, label or device is late. A trial that fails is a *miss*, and keeps the pool
//! from adding that machine type for that shape. [`ScaleUpHistory`] holds both, and is stored next to the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_helpers::tolerates;
use api_machinery::{steps, truncate_text};
use api_scheduling::{FitError, NodeInfo, PodInfo, SchedulerPlugin};
use base_backoff::ExponentialBackoff;
use base_clock::{Timestamp, rfc3339};
use base_ids::NodePoolId;
use cloud_controllers::{MachineChoice, NodePoolSpec};
use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Serialize};

use crate::daemons::Daemon;
use crate::objects::{ClusterObjects, ObservedNode, ObservedPod, PodState, digest};
use crate::simulation::{Simulation, is_eligible};
use crate::templates::{PredictedNode, STARTUP_PERIOD, declared_node};

/// Time for which a miss holds. It starts above the default time for which a useless machine stays, and ends where one
/// such machine per attempt costs little.
const MISS_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(600), max: Duration::from_secs(4 * 3600) };

/// These limits keep the stored record at a few tens of kilobytes. A mistake that affects more machines than
/// `MAX_TRIALS` also shows on those that have a trial.
const MAX_TRIALS: usize = 128;
const MAX_MISSES: usize = 128;
const MAX_SHAPES_PER_TRIAL: usize = 16;
const MAX_TAINTS_PER_TRIAL: usize = 8;
const MAX_REASON_BYTES: usize = 256;

/// The pods for which a machine was added.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Trial {
    pub shapes: BTreeSet<u64>,
    /// The shapes whose pods have waited ever since, and have not been on the machine.
    pub waiting: BTreeSet<u64>,
    /// The keys of the unexpected taints that the pool's other nodes had when the machine was added.
    pub earlier_taints: BTreeSet<String>,
}

/// A machine type of a pool that did not help the pods of one shape.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Miss {
    pool: NodePoolId,
    machine_type: String,
    shape: u64,
    /// The value of [`settings_digest`] at the time of the miss.
    settings: u64,
    /// The machines that missed, and whose nodes still exist.
    machines: BTreeSet<String>,
    reason: String,
    /// The number of consecutive attempts that have missed.
    attempts: u32,
    until: Timestamp,
}

/// A miss that a plan has found.
#[derive(Debug)]
pub(crate) struct FoundMiss {
    pub machine: String,
    pub pod: Arc<PodInfo>,
    pub shape: u64,
    pub reason: String,
}

/// The autoscaler's durable memory.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScaleUpHistory {
    /// By the name of the machine.
    trials: BTreeMap<String, Trial>,
    misses: Vec<Miss>,
}

impl ScaleUpHistory {
    /// Starts the trial of a new machine. `other_nodes` are the running nodes of its pool.
    pub(crate) fn start_trial(&mut self, machine: String, shapes: &[u64], other_nodes: &[&ObservedNode]) {
        if self.trials.len() >= MAX_TRIALS {
            return;
        }
        let shapes: BTreeSet<u64> = shapes.iter().copied().take(MAX_SHAPES_PER_TRIAL).collect();
        let taints = other_nodes.iter().flat_map(|node| &node.properties.taints);
        let keys: BTreeSet<&String> =
            taints.filter(|taint| is_unexpected(taint)).map(|taint| &taint.key).collect();
        let earlier_taints = keys.into_iter().take(MAX_TAINTS_PER_TRIAL).cloned().collect();
        self.trials.insert(machine, Trial { waiting: shapes.clone(), shapes, earlier_taints });
    }

    pub(crate) fn trial(&self, machine: &str) -> Option<&Trial> {
        self.trials.get(machine)
    }

    pub(crate) fn end_trial(&mut self, machine: &str) {
        self.trials.remove(machine);
    }

    /// Notes which pods have found a node, and forgets what no longer matters. `machines` are those that stay.
    pub(crate) fn observe(&mut self, objects: &ClusterObjects, machines: &BTreeSet<&str>, now: Timestamp) {
        if self.trials.is_empty() && self.misses.is_empty() {
            return;
        }

        let mut pending: BTreeSet<u64> = BTreeSet::new();
        let mut assigned: BTreeSet<(&str, u64)> = BTreeSet::new();
        for pod in objects.pods.values().filter(|pod| pod.must_move) {
            steps::charge(1);
            match pod.state {
                PodState::Assigned => assigned.insert((pod.info.node.as_str(), pod.shape)),
                PodState::Unschedulable | PodState::Queued => pending.insert(pod.shape),
            };
        }

        self.trials.retain(|name, trial| {
            let Some(node) = objects.node(name) else { return machines.contains(name.as_str()) };
            if node.is_ready {
                trial
                    .waiting
                    .retain(|shape| pending.contains(shape) && !assigned.contains(&(name.as_str(), *shape)));
            }
            // A cordon on a node that has been useful is its owner's decision.
            let is_cordoned = node.properties.unschedulable && trial.waiting != trial.shapes;
            let has_passed = trial.waiting.is_empty() && node.created + STARTUP_PERIOD <= now;
            machines.contains(name.as_str()) && !is_cordoned && !has_passed
        });

        // An expired miss is kept for a while, so that the next one counts as a repetition.
        self.misses.retain_mut(|miss| {
            miss.machines.retain(|name| objects.node(name).is_some());
            let has_helped = miss.machines.iter().any(|name| assigned.contains(&(name.as_str(), miss.shape)));
            !has_helped && miss.until + MISS_BACKOFF.max > now
        });
    }

    /// Forgets the misses of pools that are gone, that have changed, or whose DaemonSets have changed.
    pub(crate) fn forget_outdated_misses(&mut self, pools: &[&NodePoolSpec], daemons: &[Daemon]) {
        self.misses.retain(|miss| {
            let pool = pools.iter().find(|pool| pool.id == miss.pool);
            pool.is_some_and(|pool| settings_digest(pool, &miss.machine_type, daemons) == miss.settings)
        });
    }

    pub(crate) fn record_miss(
        &mut self,
        found: &FoundMiss,
        pool: &NodePoolSpec,
        machine_type: &str,
        daemons: &[Daemon],
        now: Timestamp,
    ) {
        if let Some(trial) = self.trials.get_mut(&found.machine) {
            trial.shapes.remove(&found.shape);
            trial.waiting.remove(&found.shape);
        }

        let is_same = |miss: &Miss| {
            miss.pool == pool.id && miss.machine_type == machine_type && miss.shape == found.shape
        };
        let earlier = self.misses.iter().position(is_same).map(|index| self.misses.remove(index));
        let mut miss = earlier.unwrap_or_else(|| Miss {
            pool: pool.id,
            machine_type: machine_type.to_owned(),
            shape: found.shape,
            settings: settings_digest(pool, machine_type, daemons),
            machines: BTreeSet::new(),
            reason: String::new(),
            attempts: 0,
            until: now,
        });
        miss.machines.insert(found.machine.clone());

        // A wrong prediction shows only when the first node runs, so the machines that were added together
        // have the same fault, and count as one attempt.
        if miss.until <= now {
            miss.attempts = miss.attempts.saturating_add(1);
            miss.until = now + MISS_BACKOFF.after(miss.attempts);
            miss.reason = truncate_text(&found.reason, MAX_REASON_BYTES).to_string();
        }

        self.misses.push(miss);
        if self.misses.len() > MAX_MISSES {
            self.misses.remove(0);
        }
    }

    pub(crate) fn has_missed(&self, machine: &str) -> bool {
        self.misses.iter().any(|miss| miss.machines.contains(machine))
    }

    /// Returns the shapes for which the pool must not add a machine of this type now, each with an explanation.
    pub(crate) fn missed_shapes(
        &self,
        pool: NodePoolId,
        machine_type: &str,
        now: Timestamp,
    ) -> BTreeMap<u64, Arc<str>> {
        let applies =
            |miss: &&Miss| miss.pool == pool && miss.machine_type == machine_type && miss.until > now;
        let explain = |miss: &Miss| {
            let explanation = format!(
                "a machine of type {machine_type} did not help such a pod ({}); the type is tried again at {}, or when \
                 the pod, the pool or its DaemonSets change",
                miss.reason,
                rfc3339(miss.until),
            );
            (miss.shape, Arc::from(explanation))
        };
        self.misses.iter().filter(applies).map(explain).collect()
    }

    /// Returns the first time after `now` at which a miss expires.
    pub(crate) fn next_retry(&self, now: Timestamp) -> Option<Timestamp> {
        self.misses.iter().map(|miss| miss.until).filter(|until| *until > now).min()
    }
}

/// Returns a digest of a pool's spec and of the DaemonSets that select its nodes. It does not depend on real nodes, so a
/// machine that comes or goes cannot end a miss.
fn settings_digest(pool: &NodePoolSpec, machine_type: &str, daemons: &[Daemon]) -> u64 {
    let choice = MachineChoice { machine_type: machine_type.to_owned(), zone: String::new(), spot: false };
    let node = NodeInfo { properties: Arc::new(declared_node(pool, &choice)), ..NodeInfo::default() };
    steps::charge(steps::LARGE_STEP * daemons.len());
    let selecting = daemons.iter().filter(|daemon| is_eligible(&daemon.template, &node));
    let versions: Vec<(&str, i64)> =
        selecting.map(|daemon| (daemon.template.uid.as_str(), daemon.generation)).collect();
    digest(&(&pool.machine_type, &pool.labels, &pool.taints, &pool.config, versions))
}

/// Returns true for a taint that keeps pods away, and that comes from neither a startup, a cordon nor an outage.
fn is_unexpected(taint: &Taint) -> bool {
    taint.effect != "PreferNoSchedule"
        && !api_scheduling::is_startup_taint(&taint.key)
        && !taint.key.starts_with("roadstead.dev/")
        && !["node.kubernetes.io/unschedulable", "node.kubernetes.io/unreachable"]
            .contains(&taint.key.as_str())
}

/// A machine on trial whose node has registered.
#[derive(Debug, Clone)]
pub(crate) struct MachineTrial {
    pub trial: Trial,
    /// The prediction, corrected by the amounts that the node reports.
    pub expected: PredictedNode,
    /// True if the node has had its time to start.
    pub is_overdue: bool,
}

impl MachineTrial {
    /// Returns the shapes whose pods are pending because the node is not as predicted. `assigned` are the node's pods.
    ///
    /// It is no miss if other pods have taken the room, because a second machine helps then.
    pub(crate) fn find_misses(
        &self,
        node: &ObservedNode,
        assigned: &[&ObservedPod],
        simulation: &mut Simulation<'_>,
    ) -> Vec<FoundMiss> {
        let name = &node.properties.name;
        let residents = assigned.iter().filter(|pod| !pod.must_move && !pod.info.is_deleting);
        let residents: Vec<Arc<PodInfo>> = residents.map(|pod| pod.info.clone()).collect();

        // An overdue node is at fault if the predicted one would run the pod.
        let mut overdue_shapes = BTreeSet::new();
        if self.is_overdue {
            let pods: Vec<Arc<PodInfo>> = assigned.iter().map(|pod| pod.info.clone()).collect();
            let filled = simulation.fill(&self.expected, name, &pods, None);
            simulation.undo(&filled);
            overdue_shapes.extend(filled.pods.iter().map(|(group, _)| simulation.groups[*group].shape));
        }

        let mut misses = Vec::new();
        for &shape in &self.trial.shapes {
            steps::charge(simulation.groups.len() + assigned.len());
            let mut groups = simulation.groups.iter().filter(|group| group.shape == shape);
            let Some(pod) = groups.find_map(|group| group.pods.last().copied()) else { continue };
            if assigned.iter().any(|other| other.must_move && other.shape == shape) {
                continue;
            }

            let is_waiting = self.trial.waiting.contains(&shape);
            let rejection = simulation.try_alone(pod, &self.expected, &residents).err();
            let reason = if let Some(rejection) = rejection.filter(|error| node.is_ready && lacks_room(error))
            {
                format!("with only its DaemonSet pods and static pods: {}", describe(rejection))
            } else if is_waiting && overdue_shapes.contains(&shape) {
                self.explain_delay(pod, node, &residents, simulation)
            } else if let Some(taint) = untolerated_taints(pod, node)
                .find(|taint| !is_waiting && self.trial.earlier_taints.contains(&taint.key))
            {
                format!("its node got the taint {}, like the nodes before it", taint.key)
            } else {
                continue;
            };
            misses.push(FoundMiss { machine: name.clone(), pod: Arc::new(pod.clone()), shape, reason });
        }
        misses
    }

    fn explain_delay(
        &self,
        pod: &PodInfo,
        node: &ObservedNode,
        residents: &[Arc<PodInfo>],
        simulation: &mut Simulation<'_>,
    ) -> String {
        let actual = PredictedNode { properties: node.properties.clone(), ..self.expected.clone() };
        let reason = if !node.is_ready {
            "its node is not Ready".to_owned()
        } else if let Some(taint) = untolerated_taints(pod, node).next() {
            format!("its node has the taint {}", taint.key)
        } else {
            match simulation.try_alone(pod, &actual, residents) {
                Ok(()) => "the scheduler has not placed the pod on its node".to_owned(),
                Err(error) => describe(error),
            }
        };
        format!("after {} min: {reason}", STARTUP_PERIOD.as_secs() / 60)
    }
}

/// Returns true if the node itself, or a pod that belongs to it, is in the way. Waiting does not change that.
fn lacks_room(error: &FitError) -> bool {
    let plugins =
        [SchedulerPlugin::NodeResourcesFit, SchedulerPlugin::NodePorts, SchedulerPlugin::NodeVolumeLimits];
    plugins.into_iter().any(|plugin| error.rejected_by.contains(plugin))
        || error.reasons.keys().any(|reason| reason.contains("anti-affinity"))
}

fn untolerated_taints<'a>(pod: &'a PodInfo, node: &'a ObservedNode) -> impl Iterator<Item = &'a Taint> {
    let tolerations = &pod.requirements.tolerations;
    node.properties.taints.iter().filter(move |taint| {
        steps::charge(tolerations.len());
        taint.effect != "PreferNoSchedule"
            && !tolerations.iter().any(|toleration| tolerates(toleration, *taint))
    })
}

/// Returns the scheduler's reasons for rejecting a single node.
pub(crate) fn describe(error: FitError) -> String {
    let FitError { error, pre_filter_reason, reasons, .. } = error;
    let listed = || reasons.keys().map(|reason| &**reason).collect::<Vec<&str>>().join(", ");
    error.or(pre_filter_reason).unwrap_or_else(listed)
}
