//! PodDisruptionBudgets: how many pods may be evicted now.
//!
//! The API server spends what is written here; so it is written only from what is known, and zero when the
//! wanted number cannot be known. Also here, as upstream: a pod's condition DisruptionTarget is taken back when the
//! deletion that it announced never comes (KEP-3329).

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use api_machinery::{Document, Object};
use api_reconcile::{Action, EventText, Plan};
use base_clock::rfc3339;
use serde_json::{Map, Value, json};

use crate::agenda::Timers;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, News, Now};
use crate::convert;
use crate::workloads::pods::Pod;
use crate::world::World;

/// A disruption that was granted and never happened is forgotten after this.
const GRANT_SECONDS: i64 = 120;
/// No watch tells when the scale of a custom resource changes, or can be read again.
const ASK_AGAIN: Duration = Duration::from_secs(30);
/// Resources whose scale is in the world.
const SCALED: [ResourceId; 4] =
    [res::REPLICA_SETS, res::REPLICATION_CONTROLLERS, res::STATEFUL_SETS, res::DEPLOYMENTS];

#[derive(Default)]
pub struct Budgets {
    scales: HashMap<Key, Scales>,
}

/// By path, as the API just answered; for one round.
type Scales = HashMap<String, Result<Value, String>>;

/// Why the number of pods that there should be is not known.
enum Unknown {
    Ask(Vec<Action>),
    Failed(String),
}

impl Controller for Budgets {
    fn name(&self) -> &'static str {
        "disruption-controller"
    }
    fn source(&self) -> &'static str {
        "controllermanager"
    }
    fn timers(&self, _world: &World, _now: Now) -> Timers {
        Timers::Stored
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[
            res::BUDGETS,
            res::PODS,
            res::REPLICA_SETS,
            res::REPLICATION_CONTROLLERS,
            res::STATEFUL_SETS,
            res::DEPLOYMENTS,
        ]
    }
    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let header = &change.object.header;
        let is_rescaled = change.old.is_none_or(|old| old.header.generation != header.generation);
        if change.of == res::BUDGETS {
            wake(Key::of(res::BUDGETS, change.object));
        } else if change.of == res::PODS {
            if world.state(change.object).disrupted_since.is_some() {
                wake(Key::of(res::PODS, change.object));
            }
            for pod in change.old.into_iter().chain([change.object]) {
                world.selecting(res::BUDGETS, pod).for_each(|budget| wake(Key::of(res::BUDGETS, budget)));
            }
        } else if is_rescaled || change.kind == ChangeKind::Gone {
            let budgets = world.within(res::BUDGETS, header.namespace.as_deref().unwrap_or_default());
            budgets.for_each(|budget| wake(Key::of(res::BUDGETS, budget)));
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        if key.of == res::PODS {
            return world.at(key).and_then(|pod| take_back(world, pod, now)).unwrap_or_default();
        }
        let scales = self.scales.remove(key).unwrap_or_default();
        let Some((object, budget)) = convert::open(world, key) else { return Plan::nothing() };
        let selected =
            world.selector(object).map(|selector| world.select(res::PODS, &key.namespace, selector));
        let pods = Pod::all(world, selected.into_iter().flatten().collect());
        let mut plan = if scales.is_empty() { Plan::nothing() } else { Plan::after(ASK_AGAIN) };
        let mut status = budget.status().cloned().unwrap_or(json!({}));
        let mut note = pods.is_empty().then(|| EventText::normal("NoPods", "No matching pods found"));
        let (allowed, reason, message) = match wanted(world, &budget, &pods, &scales, &mut note) {
            Err(Unknown::Ask(questions)) => return Plan::of(questions),
            Err(Unknown::Failed(why)) => {
                let text = format!("Failed to calculate the number of expected pods: {why}");
                note = Some(EventText::warning("CalculateExpectedPodCountFailed", text));
                (0, "SyncFailed", why)
            }
            Ok((expected, desired)) => {
                let granted = grants(world, &budget, now, &mut plan);
                let is_healthy = |pod: &&Pod<'_>| {
                    pod.state.ready && !pod.deleting && !granted.contains_key(&*pod.object.header.name)
                };
                let healthy = pods.iter().filter(is_healthy).count() as i64;
                status["currentHealthy"] = json!(healthy);
                status["desiredHealthy"] = json!(desired);
                status["expectedPods"] = json!(expected);
                convert::set_unless_empty(&mut status, "disruptedPods", granted);
                let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };
                (allowed, if allowed > 0 { "SufficientPods" } else { "InsufficientPods" }, String::new())
            }
        };
        status["disruptionsAllowed"] = json!(allowed);
        status["observedGeneration"] = json!(budget.generation());
        let mut conditions = budget.get_array("status.conditions").to_vec();
        let state = if allowed > 0 { "True" } else { "False" };
        convert::set_condition(
            &mut conditions,
            "DisruptionAllowed",
            state,
            reason,
            &message,
            now.wall,
            false,
        );
        for condition in conditions.iter_mut().filter(|one| one["type"] == "DisruptionAllowed") {
            condition["observedGeneration"] = json!(budget.generation());
        }
        status["conditions"] = Value::Array(conditions);
        if let Some(write) = convert::write_status(world, key.of, &budget, status) {
            let about = convert::regarding(&world.catalog().get(key.of).gvk, object);
            plan.push(write);
            plan.actions.extend(note.map(|text| Action::Event(about, text)));
        }
        plan
    }

    fn learn(&mut self, key: &Key, news: &News) {
        if let News::Read { path, answer } = news {
            let scale = match answer {
                Ok(bytes) => serde_json::from_slice(bytes).map_err(|cause| cause.to_string()),
                Err(status) => Err(status.message.clone()),
            };
            self.scales.entry(key.clone()).or_default().insert(path.clone(), scale);
        }
    }
}

/// How many pods there should be, and how many of them healthy.
fn wanted(
    world: &World,
    budget: &Document,
    pods: &[Pod<'_>],
    scales: &Scales,
    note: &mut Option<EventText>,
) -> Result<(i64, i64), Unknown> {
    let (most, least) = (budget.get("spec.maxUnavailable"), budget.get("spec.minAvailable"));
    if most.is_none() && !least.is_some_and(Value::is_string) {
        return Ok(least.and_then(Value::as_i64).map_or((0, 0), |least| (pods.len() as i64, least)));
    }
    if pods.iter().any(|pod| pod.object.controller().is_none()) {
        let text = format!(
            "Pods selected by this PodDisruptionBudget (selector: {}) were found to be unmanaged. As a result, the \
             status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account \
             for these pods please set \".spec.minAvailable\" field of the PDB to an integer value.",
            budget.get("spec.selector").unwrap_or(&Value::Null)
        );
        *note = Some(EventText::warning("UnmanagedPods", text));
    }
    let expected = expected(world, budget.namespace(), pods, scales)?;
    let share = |value| convert::int_or_percent(value, expected, true);
    Ok((expected, share(most).map(|most| (expected - most).max(0)).or(share(least)).unwrap_or(expected)))
}

/// The sum of the scales of the pods' controllers.
fn expected(world: &World, namespace: &str, pods: &[Pod<'_>], scales: &Scales) -> Result<i64, Unknown> {
    let owners =
        pods.iter().filter_map(|pod| pod.object.controller().map(|owner| (&owner.uid, (owner, pod))));
    let (mut sizes, mut paths) = (BTreeMap::new(), Vec::new());
    for (mut owner, pod) in owners.collect::<BTreeMap<_, _>>().into_values() {
        let nobody = || Unknown::Failed(format!("found no controllers for pod {:?}", pod.object.header.name));
        // A deployment's scale counts, not that of its ReplicaSets, which sum to more during a rollout.
        let above = world.owner(namespace, owner).and_then(|set| set.controller());
        if let Some(above) = above.filter(|above| owner.kind == "ReplicaSet" && above.kind == "Deployment") {
            owner = above;
        }
        let of = world.catalog().by_kind(&owner.api_version, &owner.kind).ok_or_else(nobody)?;
        let gvr = &world.catalog().get(of).gvr;
        let replicas = if SCALED.contains(&of) {
            world.owner(namespace, owner).ok_or_else(nobody)?.field("spec.replicas")
        } else if ["", "apps", "batch"].contains(&&*gvr.group) {
            return Err(Unknown::Failed(format!(
                "{} does not implement the scale subresource",
                gvr.group_resource()
            )));
        } else if owner.name.contains(['/', '?', '%', '#']) {
            // Whoever made the pod chose this name, and must not choose the path with it.
            return Err(nobody());
        } else {
            let path = format!(
                "/apis/{}/namespaces/{namespace}/{}/{}/scale",
                gvr.api_version(),
                gvr.resource,
                owner.name
            );
            let answer = scales.get(&path);
            paths.push(path);
            match answer {
                Some(Ok(scale)) if scale["metadata"]["uid"] != owner.uid => return Err(nobody()),
                Some(Ok(scale)) => Some(scale["spec"]["replicas"].clone()),
                Some(Err(why)) => return Err(Unknown::Failed(why.clone())),
                None => None,
            }
        };
        sizes.insert(
            &owner.uid,
            replicas.and_then(|replicas| replicas.as_i64()).unwrap_or(0).clamp(0, i32::MAX.into()),
        );
    }
    if paths.iter().any(|path| !scales.contains_key(path)) {
        return Err(Unknown::Ask(paths.into_iter().map(|path| Action::Read { path }).collect()));
    }
    Ok(sizes.values().sum())
}

/// What stays of `status.disruptedPods`: evictions that were granted, and may still come.
fn grants(world: &World, budget: &Document, now: Now, plan: &mut Plan) -> Map<String, Value> {
    let mut granted =
        budget.get("status.disruptedPods").and_then(Value::as_object).cloned().unwrap_or_default();
    granted.retain(|name, since| {
        let pod = world.get(res::PODS, budget.namespace(), name).filter(|pod| !world.is_deleting(pod));
        let (Some(pod), Some(since)) = (pod, convert::time(Some(since))) else { return false };
        let left = GRANT_SECONDS - convert::seconds_between(since, now.wall);
        if left > 0 {
            plan.again(Duration::from_secs(left.unsigned_abs()));
        } else {
            let text = format!(
                "Pod was expected by PDB {}/{} to be deleted but it wasn't",
                budget.namespace(),
                budget.name()
            );
            let about = convert::regarding(&world.catalog().get(res::PODS).gvk, pod);
            plan.push(Action::Event(about, EventText::warning("NotDeleted", text)));
        }
        left > 0
    });
    granted
}

fn take_back(world: &World, pod: &Object, now: Now) -> Option<Plan> {
    let state = Some(world.state(pod)).filter(|state| !state.is_over() && !world.is_deleting(pod))?;
    let left = GRANT_SECONDS - convert::seconds_between(state.disrupted_since?, now.wall);
    if left > 0 {
        return Some(Plan::after(Duration::from_secs(left.unsigned_abs())));
    }
    let pod = convert::document(world.catalog().get(res::PODS), pod)?;
    let mut status = pod.status()?.clone();
    let condition =
        status["conditions"].as_array_mut()?.iter_mut().find(|one| one["type"] == "DisruptionTarget")?;
    *condition =
        json!({"type": "DisruptionTarget", "status": "False", "lastTransitionTime": rfc3339(now.wall)});
    Some(Plan::of(vec![convert::write_status(world, res::PODS, &pod, status)?]))
}

#[cfg(test)]
mod tests;
