//! Finds the pods that a fork will run, and the volumes that must share a zone.

use std::collections::HashMap;
use std::sync::Arc;

use api_machinery::json::text;
use api_machinery::{Document, Object};
use api_scheduling::{Labels, PodInfo};
use base_fair_cpu::pace;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use store_mvcc::{EntryMap, StoreKey, StoredEntry, WriteOp};

use crate::disjoint_sets::DisjointSets;
use crate::{RestorePlan, entries_of, new_entry, parse_document, parse_object};

/// After this many pods, each further workload counts with one. Nearly 200 full machines hold as many.
const MAX_PODS: usize = 20_000;

/// The collection and the kind of everything that runs pods.
const WORKLOAD_KINDS: [(&str, &str); 8] = [
    ("cronjobs", "CronJob"),
    ("daemonsets", "DaemonSet"),
    ("deployments", "Deployment"),
    ("jobs", "Job"),
    ("pods", "Pod"),
    ("replicasets", "ReplicaSet"),
    ("replicationcontrollers", "ReplicationController"),
    ("statefulsets", "StatefulSet"),
];

/// The fields that admission adds to, for a RuntimeClass, a LimitRange, a namespace's selector or a sidecar.
const ADMITTED_FIELDS: [&str; 5] =
    ["spec.nodeSelector", "spec.tolerations", "spec.overhead", "spec.containers", "spec.initContainers"];

const DEPLOYMENT_REVISION: &str = "deployment.kubernetes.io/revision";

/// One pod of a workload. It has the index of one of its copied volumes, if it has any.
pub(super) type Replica = Option<usize>;

/// A workload other than a DaemonSet.
pub(super) struct Workload {
    pub key: StoreKey,
    pub pod: PodInfo,
    /// True if its pods require other pods nearby.
    pub has_pod_affinity: bool,
    pub running: Vec<Replica>,
    /// The pods with volumes that start only after the workload is resumed or scaled up.
    pub idle: Vec<Replica>,
}

/// The parts of a fork's objects that decide where its pods can run.
pub(super) struct ForkWorkloads {
    pub workloads: Vec<Workload>,
    pub daemons: Vec<PodInfo>,
    pub namespaces: Vec<(String, Labels)>,
    /// The sets of volumes that pods mount together.
    pub volume_groups: DisjointSets,
    /// The index of each copied volume, by its claim's `namespace/name`.
    volumes: HashMap<String, usize>,
    pod_count: usize,
}

impl ForkWorkloads {
    pub(super) fn read(plan: &RestorePlan, past: &EntryMap) -> ForkWorkloads {
        let claims = plan.volumes.iter().map(|volume| volume.claim.clone());
        let mut found = ForkWorkloads {
            workloads: Vec::new(),
            daemons: Vec::new(),
            namespaces: Vec::new(),
            volume_groups: DisjointSets::new(plan.volumes.len()),
            volumes: claims.zip(0..).collect(),
            pod_count: 0,
        };
        let source_pods = SourcePods::read(past);

        // The plan of a fork writes every object, because even a default one gets the UID of its source.
        for op in &plan.ops {
            pace();
            let WriteOp::Put { key, value, .. } = op else { continue };
            let read = || parse_document(&new_entry(key.clone(), value.clone()));
            if &*key.collection == "namespaces" {
                found.namespaces.extend(read().map(|namespace| (key.name.to_string(), namespace.labels())));
            } else if let Some((_, kind)) = WORKLOAD_KINDS.iter().find(|(name, _)| *name == &*key.collection)
                && let Some(object) = read().filter(|object| !is_covered_by_owner(kind, object))
            {
                let sample = source_pods.sample_of(&object);
                found.add(key, kind, object, sample);
            }
        }

        for entry in source_pods.of_operators {
            if let Some(mut pod) = parse_document(entry) {
                pod.remove("spec.nodeName");
                found.add(&entry.key, "Pod", pod, None);
            }
        }
        found
    }

    /// Adds a workload of a built-in `kind`. `sample` is a pod that the source has made from its template.
    fn add(&mut self, key: &StoreKey, kind: &str, mut object: Document, sample: Option<Document>) {
        object.set("kind", kind);
        let Some(pod) = predict_pod(&object, sample).filter(|_| !api_copy::has_finished(&object)) else {
            return;
        };
        let Some(info) = to_pod_info(&pod) else { return };

        let is_running = api_copy::is_active(&object) && !info.gated;
        if kind == "DaemonSet" {
            self.daemons.extend(is_running.then_some(info));
            return;
        }

        let replicas = if is_running { object.get_i64("spec.replicas").unwrap_or(1) } else { 0 };
        let count =
            usize::try_from(replicas).unwrap_or(0).min(MAX_PODS.saturating_sub(self.pod_count).max(1));
        self.pod_count += count;

        let claims = crate::claims_of(&pod);
        let shared =
            self.volume_groups.join(claims.iter().filter_map(|claim| self.volumes.get(claim).copied()));
        let mut running = Vec::new();
        let mut idle = Vec::new();
        for index in 0.. {
            pace();
            let own = self.own_volumes(&object, index);
            let is_idle = index >= count;
            if is_idle && own.is_empty() && (index > 0 || shared.is_none()) {
                break;
            }
            let replica = self.volume_groups.join(own.into_iter().chain(shared));
            if is_idle { idle.push(replica) } else { running.push(replica) }
        }

        if !running.is_empty() || !idle.is_empty() {
            let terms =
                pod.get_array("spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution");
            let has_pod_affinity = !terms.is_empty();
            self.workloads.push(Workload { key: key.clone(), pod: info, has_pod_affinity, running, idle });
        }
    }

    /// Returns the copied volumes that the pod `index` of a StatefulSet has from the claim templates.
    fn own_volumes(&self, set: &Document, index: usize) -> Vec<usize> {
        let ordinal = set.get_i64("spec.ordinals.start").unwrap_or(0).saturating_add(index as i64);
        let claim = |template: &Value| {
            format!("{}/{}-{}-{ordinal}", set.namespace(), text(&template["metadata"]["name"]), set.name())
        };
        let claims = set.get_array("spec.volumeClaimTemplates").iter().map(claim);
        claims.filter_map(|claim| self.volumes.get(&claim).copied()).collect()
    }
}

/// Returns true if the object's pods are counted with its controller, or among the pods of operators.
fn is_covered_by_owner(kind: &str, object: &Document) -> bool {
    let controller = object.owners().into_iter().find(|owner| owner.controller == Some(true));
    controller.is_some_and(|owner| kind == "Pod" || (kind == "ReplicaSet" && owner.kind == "Deployment"))
}

/// Returns a pod of the workload, as it is after defaults and admission.
fn predict_pod(workload: &Document, sample: Option<Document>) -> Option<Document> {
    let spec_path = api_copy::pod_spec_path(workload.kind())?;
    let labels = workload.get(&format!("{}metadata.labels", spec_path.strip_suffix("spec")?));

    let mut pod = Document::default();
    pod.set("metadata.namespace", workload.namespace());
    pod.set("metadata.labels", labels.cloned().unwrap_or_default());
    pod.set("spec", workload.get(spec_path)?.clone());
    if let Some(mut sample) = sample {
        for path in ADMITTED_FIELDS {
            pod.set(path, sample.remove(path).unwrap_or_default());
        }
    }
    tenant_registry::default_pod(&mut pod);
    Some(pod)
}

/// Leaves out the claims, devices and features, which a simulated node does not have.
fn to_pod_info(pod: &Document) -> Option<PodInfo> {
    let mut info = PodInfo::from_pod(&pod.view::<Pod>().ok()?);
    info.device_claims.clear();

    let requirements = Arc::make_mut(&mut info.requirements);
    requirements.claims.clear();
    requirements.features.clear();
    Some(info)
}

/// The source's pods that have a controller. A fork does not copy them.
struct SourcePods<'a> {
    /// One pod for each UID of a built-in workload and revision of its template. Most kinds have only the empty one.
    samples: HashMap<(String, String), &'a StoredEntry>,
    /// The pods of custom resources. Their operators create them again in the fork.
    of_operators: Vec<&'a StoredEntry>,
}

impl<'a> SourcePods<'a> {
    fn read(past: &'a EntryMap) -> SourcePods<'a> {
        let mut pods = SourcePods { samples: HashMap::new(), of_operators: Vec::new() };
        for entry in entries_of(past, "pods") {
            let pod = parse_object(entry).filter(|pod| pod.header.deleting_since.is_none());
            let Some((pod, owner)) = pod.as_ref().and_then(|pod| Some((pod, pod.controller()?))) else {
                continue;
            };

            let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
            if api_copy::is_built_in_group(group) {
                let revision =
                    pod.header.labels.get("controller-revision-hash").filter(|_| owner.kind == "StatefulSet");
                pods.samples.insert((owner.uid.clone(), revision.unwrap_or_default().to_owned()), &**entry);
            } else {
                pods.of_operators.push(&**entry);
            }
        }

        for set in entries_of(past, "replicasets").filter_map(|entry| parse_object(entry)) {
            let sample = pods.samples.get(&(set.header.uid.to_string(), String::new())).copied();
            if let Some((sample, owner)) = sample.zip(set.controller()) {
                pods.samples.insert((owner.uid.clone(), deployment_revision(&set)), sample);
            }
        }
        pods
    }

    fn sample_of(&self, workload: &Document) -> Option<Document> {
        let revision = workload.get_str("status.updateRevision").or(workload.annotation(DEPLOYMENT_REVISION));
        let key = (workload.uid().to_owned(), revision.unwrap_or_default().to_owned());
        parse_document(self.samples.get(&key)?)
    }
}

fn deployment_revision(set: &Object) -> String {
    let annotations = set.field("metadata.annotations").unwrap_or_default();
    text(&annotations[DEPLOYMENT_REVISION]).to_owned()
}
