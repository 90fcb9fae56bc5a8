//! Predicts the pods that DaemonSets will have on a new node.
//!
//! A template does not show what a pod requests: LimitRanges, RuntimeClasses, webhooks and policies change the pod when
//! it is created. Each DaemonSet's pod is therefore created with a dry run, and compared with its newest real pod.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_helpers::ResourceSum;
use api_machinery::{Document, Object, steps};
use api_scheduling::{NodeInfo, PodInfo};
use base_clock::{SharedClock, Timestamp};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use tenant_client::SharedApi;

use crate::PAUSE_FACTOR;
use crate::objects::{ClusterObjects, ObservedPod, PODS, parse};
use crate::simulation::is_eligible;

/// Time for which the result of a dry run is reused. No watch reports that a webhook behaves differently.
const DRY_RUN_LIFETIME: Duration = Duration::from_secs(60);

/// Time that all dry runs together may delay a plan. It is twice the default timeout of a webhook.
const DRY_RUNS_TIMEOUT: Duration = Duration::from_secs(20);

/// After dry runs that took longer, the watched objects are too old for a plan.
const SLOW_DRY_RUNS: Duration = Duration::from_secs(1);

/// Maximum concurrent dry runs, so that a cluster's webhooks get no burst of requests.
const MAX_CONCURRENT_DRY_RUNS: usize = 8;

/// A DaemonSet, and the pod that it would have on a new node.
pub(crate) struct Daemon {
    pub generation: i64,
    /// The pod before admission. The DaemonSet controller chooses nodes by this one.
    pub template: PodInfo,
    /// The pod after admission, with the UID of the DaemonSet.
    pub pod: PodInfo,
}

impl Daemon {
    pub(crate) fn runs_on(&self, node: &NodeInfo) -> bool {
        is_eligible(&self.template, node) && is_eligible(&self.pod, node)
    }
}

struct DryRun {
    generation: i64,
    /// `None` if no dry run has succeeded.
    pod: Option<PodInfo>,
    /// The time since which neither the DaemonSet nor the settings of admission have changed.
    unchanged_since: Timestamp,
    /// Monotonic time.
    expires_at: Duration,
}

/// The results of dry runs, by the UID of the DaemonSet.
#[derive(Default)]
pub(crate) struct DaemonDryRuns {
    results: BTreeMap<String, DryRun>,
    /// The value of `ClusterObjects::admission_changes` for which the results hold.
    admission_changes: u64,
    paused_until: Duration,
}

impl DaemonDryRuns {
    /// Repeats the dry runs that are missing or outdated. Returns false if that took so long that the caller must read
    /// its watches before it plans.
    pub(crate) async fn refresh(
        &mut self,
        api: &SharedApi,
        clock: &SharedClock,
        objects: &ClusterObjects,
    ) -> bool {
        let started = clock.monotonic();
        if started < self.paused_until {
            return true;
        }

        let mut previous = std::mem::take(&mut self.results);
        if self.admission_changes != objects.admission_changes {
            self.admission_changes = objects.admission_changes;
            previous.clear();
        }

        let mut requests: Vec<BoxFuture<'static, (String, Option<PodInfo>)>> = Vec::new();
        for set in objects.daemon_sets() {
            let uid = set.header.uid.to_string();
            let generation = set.header.generation;
            let kept = previous.remove(&uid).filter(|result| result.generation == generation);
            let mut result = kept.unwrap_or_else(|| DryRun {
                generation,
                pod: None,
                unchanged_since: clock.now(),
                expires_at: started,
            });
            if result.expires_at <= started {
                result.expires_at = started + DRY_RUN_LIFETIME;
                requests.push(dry_run(api.clone(), set.clone()).boxed());
            }
            self.results.insert(uid, result);
        }

        let deadline = tokio::time::Instant::now() + DRY_RUNS_TIMEOUT;
        let mut responses = futures::stream::iter(requests).buffer_unordered(MAX_CONCURRENT_DRY_RUNS).boxed();
        while let Ok(Some((uid, pod))) = tokio::time::timeout_at(deadline, responses.next()).await {
            if let Some(result) = self.results.get_mut(&uid).filter(|_| pod.is_some()) {
                result.pod = pod;
            }
        }

        let duration = clock.monotonic().saturating_sub(started);
        if duration > SLOW_DRY_RUNS {
            self.paused_until = clock.monotonic() + duration * PAUSE_FACTOR;
        }
        duration <= SLOW_DRY_RUNS
    }

    /// Returns the best prediction for each DaemonSet.
    pub(crate) fn predict(&self, objects: &ClusterObjects) -> Vec<Daemon> {
        let mut newest: BTreeMap<(&str, &str), &ObservedPod> = BTreeMap::new();
        for pod in objects.pods.values().filter(|pod| !pod.info.is_deleting) {
            steps::charge(1);
            if let Some((_, name)) = pod.info.owner.as_ref().filter(|(kind, _)| kind == "DaemonSet") {
                let known = newest.entry((pod.info.namespace.as_str(), name.as_str())).or_insert(pod);
                if pod.created > known.created {
                    *known = pod;
                }
            }
        }

        let to_daemon = |set: &Arc<Object>| {
            // A template that names its node has no pod on a new one.
            let template = template_pod(set).filter(|pod| pod.node.is_empty())?;
            let generation = set.header.generation;
            let result = self.results.get(&template.uid).filter(|result| result.generation == generation);
            let admitted = result.and_then(|result| Some((result.pod.as_ref()?, result.unchanged_since)));
            let mut pod = admitted.map_or(&template, |(pod, _)| pod).clone();
            pod.uid.clone_from(&template.uid);

            // A webhook may treat dry runs or the DaemonSet controller differently. An older pod proves nothing about
            // the next one, but is still a better guess than the template.
            if let Some(real) = newest.get(&(template.namespace.as_str(), &*set.header.name))
                && admitted.is_none_or(|(_, since)| real.created > since)
            {
                Arc::make_mut(&mut pod.requirements).requests.raise_to(&real.info.requirements.requests);
            }
            Some(Daemon { generation, template, pod })
        };
        objects.daemon_sets().filter_map(to_daemon).collect()
    }
}

/// Returns the DaemonSet's UID, and its pod after admission if that succeeds.
async fn dry_run(api: SharedApi, set: Arc<Object>) -> (String, Option<PodInfo>) {
    let uid = set.header.uid.to_string();
    base_fair_cpu::yield_if_overdue().await;
    let Some(pod) = pod_document(&set) else { return (uid, None) };

    match api.create_dry_run(&PODS, set.header.namespace.as_deref(), pod).await {
        Ok(admitted) => (uid, parse::<Pod>(&admitted).map(|pod| PodInfo::from_pod(&pod))),
        Err(status) => {
            tracing::debug!(error = %base_error::chain(&status), "failed to admit a DaemonSet's pod in a dry run");
            (uid, None)
        }
    }
}

/// Returns the request with which a pod of the DaemonSet is created.
fn pod_document(set: &Object) -> Option<Document> {
    let template = set.field("spec.template")?;
    let name = &*set.header.name;
    let uid = set.header.uid.to_string();
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": name, "uid": uid, "controller": true});
    let mut metadata = json!({
        "generateName": format!("{name}-"), "namespace": set.header.namespace, "ownerReferences": [owner],
    });
    for field in ["labels", "annotations"] {
        if let Some(value) = template["metadata"].get(field) {
            metadata[field] = value.clone();
        }
    }
    Document::from_value(
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]}),
    )
}

fn template_pod(set: &Object) -> Option<PodInfo> {
    let mut pod: Pod = serde_json::from_value(pod_document(set)?.into_value()).ok()?;
    pod.metadata.uid = Some(set.header.uid.to_string());

    // Requests default to limits in pods, but not in templates.
    let spec = pod.spec.as_mut()?;
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    for resources in containers.filter_map(|container| container.resources.as_mut()) {
        let mut requests = resources.limits.clone().unwrap_or_default();
        requests.extend(resources.requests.take().unwrap_or_default());
        resources.requests = Some(requests);
    }
    Some(PodInfo::from_pod(&pod))
}
