//! Computes the status of PodDisruptionBudgets: how many pods may currently be evicted.
//!
//! The API server grants evictions based on this status, so it allows zero disruptions if the expected pod
//! count cannot be determined. As upstream, this controller also resets a pod's DisruptionTarget condition if
//! the announced deletion never happens (KEP-3329).
//!
//! Upstream: `pkg/controller/disruption`.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use api_machinery::{Document, Object};
use api_reconcile::{EventText, ReconcileAction, ReconcilePlan};
use base_clock::rfc3339;
use serde_json::{Map, Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ActionResult, ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::pending_work::TimerKind;
use crate::workloads::pods::WorkloadPod;

/// Time after which a granted disruption that never happened expires.
const DISRUPTION_TIMEOUT_SECONDS: i64 = 120;
/// Polling interval for the scale of custom resources. No watch reports when it changes or becomes readable
/// again.
const SCALE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Resources whose scale can be read from the cache.
const CACHED_SCALE_RESOURCES: [ResourceId; 4] =
    [res::REPLICA_SETS, res::REPLICATION_CONTROLLERS, res::STATEFUL_SETS, res::DEPLOYMENTS];

#[derive(Default)]
pub struct DisruptionController {
    scales: HashMap<ObjectKey, ScaleResponses>,
}

/// The latest scale responses by request path. Used for one reconcile only.
type ScaleResponses = HashMap<String, Result<Value, String>>;

/// The reason why the expected pod count is not available.
enum ExpectedCountError {
    NeedsScaleReads(Vec<ReconcileAction>),
    Failed(String),
}

impl Controller for DisruptionController {
    fn name(&self) -> &'static str {
        "disruption-controller"
    }
    fn event_source(&self) -> &'static str {
        "controllermanager"
    }
    fn timer_kind(&self, _cache: &InformerCache, _now: ClockReading) -> TimerKind {
        TimerKind::Stored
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
    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let header = &change.object.header;
        let is_rescaled = change.old.is_none_or(|old| old.header.generation != header.generation);
        if change.resource == res::BUDGETS {
            enqueue(ObjectKey::for_object(res::BUDGETS, change.object));
        } else if change.resource == res::PODS {
            if cache.pod_state(change.object).disrupted_since.is_some() {
                enqueue(ObjectKey::for_object(res::PODS, change.object));
            }
            for pod in change.old.into_iter().chain([change.object]) {
                cache
                    .selecting(res::BUDGETS, pod)
                    .for_each(|budget| enqueue(ObjectKey::for_object(res::BUDGETS, budget)));
            }
        } else if is_rescaled || change.kind == ChangeKind::Deleted {
            let budgets = cache.in_namespace(res::BUDGETS, header.namespace.as_deref().unwrap_or_default());
            budgets.for_each(|budget| enqueue(ObjectKey::for_object(res::BUDGETS, budget)));
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        if key.resource == res::PODS {
            return cache
                .get_by_key(key)
                .and_then(|pod| reset_stale_disruption_target(cache, pod, now))
                .unwrap_or_default();
        }

        let scales = self.scales.remove(key).unwrap_or_default();
        let Some((object, budget)) = convert::get_with_document(cache, key) else {
            return ReconcilePlan::empty();
        };
        let selected =
            cache.selector(object).map(|selector| cache.select(res::PODS, &key.namespace, selector));
        let pods = WorkloadPod::from_objects(cache, selected.into_iter().flatten().collect());

        let mut plan = if scales.is_empty() {
            ReconcilePlan::empty()
        } else {
            ReconcilePlan::after(SCALE_POLL_INTERVAL)
        };

        let mut status = budget.status().cloned().unwrap_or(json!({}));
        let mut event = pods.is_empty().then(|| EventText::normal("NoPods", "No matching pods found"));
        let (allowed, reason, message) =
            match expected_and_desired(cache, &budget, &pods, &scales, &mut event) {
                Err(ExpectedCountError::NeedsScaleReads(requests)) => {
                    return ReconcilePlan::from_actions(requests);
                }
                Err(ExpectedCountError::Failed(error)) => {
                    let text = format!("Failed to calculate the number of expected pods: {error}");
                    event = Some(EventText::warning("CalculateExpectedPodCountFailed", text));
                    (0, "SyncFailed", error)
                }
                Ok((expected, desired)) => {
                    let granted = pending_disruptions(cache, &budget, now, &mut plan);
                    let is_healthy = |pod: &&WorkloadPod<'_>| {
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
        for condition in conditions.iter_mut().filter(|item| item["type"] == "DisruptionAllowed") {
            condition["observedGeneration"] = json!(budget.generation());
        }
        status["conditions"] = Value::Array(conditions);

        if let Some(write) = convert::write_status(cache, key.resource, &budget, status) {
            let regarding = convert::involved_object(&cache.catalog().get(key.resource).gvk, object);
            plan.push(write);
            plan.actions.extend(event.map(|text| ReconcileAction::Event(regarding, text)));
        }
        plan
    }

    fn on_result(&mut self, key: &ObjectKey, result: &ActionResult) {
        if let ActionResult::Read { path, response } = result {
            let scale = match response {
                Ok(bytes) => base_json::from_slice(bytes).map_err(|cause| cause.to_string()),
                Err(status) => Err(status.message.clone()),
            };
            self.scales.entry(key.clone()).or_default().insert(path.clone(), scale);
        }
    }
}

/// Returns the expected number of pods and the number that must be healthy.
fn expected_and_desired(
    cache: &InformerCache,
    budget: &Document,
    pods: &[WorkloadPod<'_>],
    scales: &ScaleResponses,
    event: &mut Option<EventText>,
) -> Result<(i64, i64), ExpectedCountError> {
    let max_unavailable = budget.get("spec.maxUnavailable");
    let min_available = budget.get("spec.minAvailable");
    if max_unavailable.is_none() && !min_available.is_some_and(Value::is_string) {
        return Ok(min_available
            .and_then(Value::as_i64)
            .map_or((0, 0), |min_available| (pods.len() as i64, min_available)));
    }

    if pods.iter().any(|pod| pod.object.controller().is_none()) {
        let text = format!(
            "Pods selected by this PodDisruptionBudget (selector: {}) were found to be unmanaged. As a result, the \
             status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account \
             for these pods please set \".spec.minAvailable\" field of the PDB to an integer value.",
            budget.get("spec.selector").unwrap_or(&Value::Null)
        );
        *event = Some(EventText::warning("UnmanagedPods", text));
    }

    let expected = expected_scale(cache, budget.namespace(), pods, scales)?;
    let resolve_count = |value| convert::int_or_percent(value, expected, true);
    Ok((
        expected,
        resolve_count(max_unavailable)
            .map(|max_unavailable| (expected - max_unavailable).max(0))
            .or(resolve_count(min_available))
            .unwrap_or(expected),
    ))
}

/// Returns the sum of the scales of the pods' controllers.
fn expected_scale(
    cache: &InformerCache,
    namespace: &str,
    pods: &[WorkloadPod<'_>],
    scales: &ScaleResponses,
) -> Result<i64, ExpectedCountError> {
    let owners =
        pods.iter().filter_map(|pod| pod.object.controller().map(|owner| (&owner.uid, (owner, pod))));

    let mut replicas_by_owner = BTreeMap::new();
    let mut paths = Vec::new();
    for (mut owner, pod) in owners.collect::<BTreeMap<_, _>>().into_values() {
        let no_controller = || {
            ExpectedCountError::Failed(format!("found no controllers for pod {:?}", pod.object.header.name))
        };

        // Use the Deployment's scale. The scales of its ReplicaSets add up to more during a rollout.
        let parent = cache.owner(namespace, owner).and_then(|set| set.controller());
        if let Some(parent) =
            parent.filter(|parent| owner.kind == "ReplicaSet" && parent.kind == "Deployment")
        {
            owner = parent;
        }

        let resource = cache.catalog().by_kind(&owner.api_version, &owner.kind).ok_or_else(no_controller)?;
        let gvr = &cache.catalog().get(resource).gvr;
        let replicas = if CACHED_SCALE_RESOURCES.contains(&resource) {
            cache.owner(namespace, owner).ok_or_else(no_controller)?.field("spec.replicas")
        } else if ["", "apps", "batch"].contains(&&*gvr.group) {
            return Err(ExpectedCountError::Failed(format!(
                "{} does not implement the scale subresource",
                gvr.group_resource()
            )));
        } else if owner.name.contains(['/', '?', '%', '#']) {
            // The pod's creator controls this name, and must not be able to change the request path with it.
            return Err(no_controller());
        } else {
            let path = format!(
                "/apis/{}/namespaces/{namespace}/{}/{}/scale",
                gvr.api_version(),
                gvr.resource,
                owner.name
            );
            let response = scales.get(&path);
            paths.push(path);
            match response {
                Some(Ok(scale)) if scale["metadata"]["uid"] != owner.uid => return Err(no_controller()),
                Some(Ok(scale)) => Some(scale["spec"]["replicas"].clone()),
                Some(Err(reason)) => return Err(ExpectedCountError::Failed(reason.clone())),
                None => None,
            }
        };

        replicas_by_owner.insert(
            &owner.uid,
            replicas.and_then(|replicas| replicas.as_i64()).unwrap_or(0).clamp(0, i32::MAX.into()),
        );
    }

    if paths.iter().any(|path| !scales.contains_key(path)) {
        return Err(ExpectedCountError::NeedsScaleReads(
            paths.into_iter().map(|path| ReconcileAction::Read { path }).collect(),
        ));
    }
    Ok(replicas_by_owner.values().sum())
}

/// Returns the entries of `status.disruptedPods` to keep: granted evictions that may still happen.
fn pending_disruptions(
    cache: &InformerCache,
    budget: &Document,
    now: ClockReading,
    plan: &mut ReconcilePlan,
) -> Map<String, Value> {
    let mut granted =
        budget.get("status.disruptedPods").and_then(Value::as_object).cloned().unwrap_or_default();
    granted.retain(|name, since| {
        let pod = cache.get(res::PODS, budget.namespace(), name).filter(|pod| !cache.is_deleting(pod));
        let (Some(pod), Some(since)) = (pod, convert::parse_time(Some(since))) else { return false };
        let remaining_seconds = DISRUPTION_TIMEOUT_SECONDS - convert::seconds_between(since, now.wall);
        if remaining_seconds > 0 {
            plan.requeue_within(Duration::from_secs(remaining_seconds.unsigned_abs()));
        } else {
            let text = format!(
                "Pod was expected by PDB {}/{} to be deleted but it wasn't",
                budget.namespace(),
                budget.name()
            );
            let regarding = convert::involved_object(&cache.catalog().get(res::PODS).gvk, pod);
            plan.push(ReconcileAction::Event(regarding, EventText::warning("NotDeleted", text)));
        }
        remaining_seconds > 0
    });
    granted
}

fn reset_stale_disruption_target(
    cache: &InformerCache,
    pod: &Object,
    now: ClockReading,
) -> Option<ReconcilePlan> {
    let state =
        Some(cache.pod_state(pod)).filter(|state| !state.is_terminated() && !cache.is_deleting(pod))?;
    let remaining_seconds =
        DISRUPTION_TIMEOUT_SECONDS - convert::seconds_between(state.disrupted_since?, now.wall);
    if remaining_seconds > 0 {
        return Some(ReconcilePlan::after(Duration::from_secs(remaining_seconds.unsigned_abs())));
    }
    let pod = convert::document(cache.catalog().get(res::PODS), pod)?;
    let mut status = pod.status()?.clone();
    let condition =
        status["conditions"].as_array_mut()?.iter_mut().find(|item| item["type"] == "DisruptionTarget")?;
    *condition =
        json!({"type": "DisruptionTarget", "status": "False", "lastTransitionTime": rfc3339(now.wall)});
    Some(ReconcilePlan::from_actions(vec![convert::write_status(cache, res::PODS, &pod, status)?]))
}

#[cfg(test)]
mod tests;
