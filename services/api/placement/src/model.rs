//! Pods and nodes as the rules see them.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;
use std::sync::Arc;

use api_machinery::LabelSelector as Selector;
use k8s_openapi::api::core::v1::{
    Node, Pod, PodAffinityTerm, PodSpec, Taint, Toleration, TopologySpreadConstraint, Volume,
};

use crate::plugins::dynamic_resources::DeviceClaim;
use crate::plugins::node_affinity::Drawn;
use crate::plugins::node_declared_features;
use crate::plugins::resources_fit::Resources;
use crate::selector::{Whom, compile, narrow};

pub type Labels = BTreeMap<String, String>;

/// A host port a pod takes: address (`0.0.0.0` for all), protocol, number.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Port {
    pub ip: String,
    pub protocol: String,
    pub port: i32,
}

#[derive(Debug, Clone, Default)]
pub struct PodInfo {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub labels: Labels,
    /// Empty until assigned.
    pub node: String,
    /// Where others were asked to make room for it.
    pub nominated: String,
    pub scheduler: String,
    /// Not to be placed before its gates are gone.
    pub gated: bool,
    pub is_deleting: bool,
    /// It leaves to make room for a more important one.
    pub is_victim: bool,
    /// Its node is changing what it gives it.
    pub is_resizing: bool,
    pub generation: i64,
    /// Seconds since 1970; `i64::MAX` for one that did not start.
    pub started: i64,
    /// Kind and name of what controls it.
    pub owner: Option<(String, String)>,
    /// What it asks of a node by itself. Pods of one template share it, and with it what was found out.
    pub needs: Arc<Needs>,
    /// What it asks because of other pods.
    pub relations: Arc<Relations>,
    /// Not among its `needs`, since pods of one template differ in them.
    pub device_claims: Vec<DeviceClaim>,
}

/// What a pod asks of a node, whoever else is there.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Needs {
    pub requests: Resources,
    /// The same for scoring: see [`Resources::scored_for`].
    pub scored: Resources,
    /// By number.
    pub ports: Vec<Port>,
    pub tolerations: Vec<Toleration>,
    pub(crate) drawn: Drawn,
    pub images: Vec<String>,
    pub containers: usize,
    pub claims: Vec<Claim>,
    /// By id.
    pub disks: Vec<Disk>,
    /// What its node has to declare.
    pub features: Vec<&'static str>,
    pub priority: i32,
    pub may_preempt: bool,
}

/// A PersistentVolumeClaim of the pod's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    pub name: String,
    /// Made for this pod alone, after it.
    pub ephemeral: bool,
}

/// A disk named in the pod itself, which one machine can have at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    pub id: String,
    /// Several may read.
    pub read_only: bool,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Relations {
    pub(crate) towards: Vec<Term>,
    pub(crate) away: Vec<Term>,
    /// With weights, which are negative for pods to be kept away from.
    pub(crate) preferred: Vec<(Term, i64)>,
    pub(crate) spread: Vec<Constraint>,
}

/// One term of inter-pod affinity.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Term {
    pub key: String,
    pub whom: Whom,
}

/// One topology spread constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Constraint {
    pub key: String,
    pub max_skew: i64,
    pub hard: bool,
    pub min_domains: i64,
    pub selector: Option<Selector>,
    pub honors_affinity: bool,
    pub honors_taints: bool,
}

impl PodInfo {
    pub fn of(pod: &Pod) -> PodInfo {
        let empty = PodSpec::default();
        let spec = pod.spec.as_ref().unwrap_or(&empty);
        let meta = &pod.metadata;
        let status = pod.status.as_ref();
        let namespace = meta.namespace.clone().unwrap_or_default();
        let labels = meta.labels.clone().unwrap_or_default();
        let mut owners = meta.owner_references.iter().flatten();
        let mut conditions = status.into_iter().flat_map(|status| status.conditions.iter().flatten());
        let started = status.and_then(|status| status.start_time.as_ref());
        PodInfo {
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            node: spec.node_name.clone().unwrap_or_default(),
            nominated: status.and_then(|status| status.nominated_node_name.clone()).unwrap_or_default(),
            scheduler: spec.scheduler_name.clone().unwrap_or_else(|| "default-scheduler".to_owned()),
            gated: spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()),
            is_deleting: meta.deletion_timestamp.is_some(),
            is_victim: meta.deletion_timestamp.is_some()
                && conditions.clone().any(|one| {
                    one.type_ == "DisruptionTarget"
                        && one.status == "True"
                        && one.reason.as_deref() == Some("PreemptionByScheduler")
                }),
            is_resizing: conditions.any(|one| one.type_.starts_with("PodResize")),
            generation: meta.generation.unwrap_or(0),
            started: started.map_or(i64::MAX, |time| time.0.as_second()),
            owner: owners
                .find(|owner| owner.controller == Some(true))
                .map(|owner| (owner.kind.clone(), owner.name.clone())),
            device_claims: DeviceClaim::all_of(pod, spec),
            needs: Arc::new(Needs::of(pod, spec)),
            relations: Arc::new(Relations::of(spec, &namespace, &labels)),
            namespace,
            labels,
        }
    }
    pub fn priority(&self) -> i32 {
        self.needs.priority
    }
    /// It says nothing of where its like should be, so that profiles do.
    pub fn spreads_by_default(&self) -> bool {
        self.relations.spread.is_empty()
    }
    /// Whose loss weighs more: higher priority first, then who runs longer.
    pub(crate) fn importance(&self) -> (std::cmp::Reverse<i32>, i64) {
        (std::cmp::Reverse(self.priority()), self.started)
    }
}

impl Needs {
    fn of(pod: &Pod, spec: &PodSpec) -> Needs {
        let volumes = || spec.volumes.iter().flatten();
        let containers = || spec.init_containers.iter().flatten().chain(&spec.containers);
        let mounted = volumes().filter_map(|volume| volume.image.as_ref()?.reference.clone());
        let mut disks: Vec<Disk> = volumes().flat_map(disks).collect();
        disks.sort_by(|one, other| one.id.cmp(&other.id));
        Needs {
            requests: Resources::requested_by(pod, spec),
            scored: Resources::scored_for(pod, spec),
            ports: ports(spec),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
            drawn: Drawn::of(spec),
            images: containers().filter_map(|container| container.image.clone()).chain(mounted).collect(),
            containers: containers().count(),
            claims: volumes().filter_map(|volume| claim(pod, volume)).collect(),
            disks,
            features: node_declared_features::needed_by(spec),
            priority: spec.priority.unwrap_or(0),
            may_preempt: spec.preemption_policy.as_deref() != Some("Never"),
        }
    }
}

fn ports(spec: &PodSpec) -> Vec<Port> {
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars = sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let containers = spec.containers.iter().chain(sidecars);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let mut ports: Vec<Port> = ports
        .filter_map(|port| {
            let number = port.host_port.filter(|number| *number > 0)?;
            let ip = port.host_ip.clone().filter(|ip| !ip.is_empty()).unwrap_or_else(|| "0.0.0.0".to_owned());
            let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
            Some(Port { ip, protocol, port: number })
        })
        .collect();
    ports.sort_by_key(|port| port.port);
    ports
}

fn claim(pod: &Pod, volume: &Volume) -> Option<Claim> {
    if let Some(claim) = &volume.persistent_volume_claim {
        return Some(Claim { name: claim.claim_name.clone(), ephemeral: false });
    }
    volume.ephemeral.as_ref()?;
    let name = format!("{}-{}", pod.metadata.name.as_deref().unwrap_or_default(), volume.name);
    Some(Claim { name, ephemeral: true })
}

fn disks(volume: &Volume) -> Vec<Disk> {
    let mut disks = Vec::new();
    let mut add = |id: String, read_only: Option<bool>| {
        disks.push(Disk { id, read_only: read_only.unwrap_or(false) });
    };
    if let Some(disk) = &volume.gce_persistent_disk {
        add(format!("gce/{}", disk.pd_name), disk.read_only);
    }
    if let Some(disk) = &volume.aws_elastic_block_store {
        add(format!("aws/{}", disk.volume_id), None);
    }
    if let Some(disk) = &volume.iscsi {
        add(format!("iscsi/{}", disk.iqn), disk.read_only);
    }
    if let Some(disk) = &volume.rbd {
        // One monitor in common makes it the same image.
        let pool = disk.pool.as_deref().unwrap_or("rbd");
        for monitor in &disk.monitors {
            add(format!("rbd/{monitor}/{pool}/{}", disk.image), disk.read_only);
        }
    }
    disks
}

impl Relations {
    fn of(spec: &PodSpec, namespace: &str, labels: &Labels) -> Relations {
        let affinity = spec.affinity.as_ref();
        let towards = affinity.and_then(|one| one.pod_affinity.as_ref());
        let away = affinity.and_then(|one| one.pod_anti_affinity.as_ref());
        let term = |term: &PodAffinityTerm| Term::of(term, namespace, labels);
        let wished = towards.iter().flat_map(|one| {
            one.preferred_during_scheduling_ignored_during_execution.iter().flatten().map(|term| (term, 1))
        });
        let shunned = away.iter().flat_map(|one| {
            one.preferred_during_scheduling_ignored_during_execution.iter().flatten().map(|term| (term, -1))
        });
        let required = towards.iter().flat_map(|one| {
            one.required_during_scheduling_ignored_during_execution.iter().flatten().map(term)
        });
        let refused = away.iter().flat_map(|one| {
            one.required_during_scheduling_ignored_during_execution.iter().flatten().map(term)
        });
        Relations {
            towards: required.collect(),
            away: refused.collect(),
            preferred: wished
                .chain(shunned)
                .map(|(one, sign)| (term(&one.pod_affinity_term), i64::from(one.weight) * sign))
                .collect(),
            spread: spec
                .topology_spread_constraints
                .iter()
                .flatten()
                .map(|one| Constraint::of(one, labels))
                .collect(),
        }
    }
    pub(crate) fn has_terms(&self) -> bool {
        !(self.towards.is_empty() && self.away.is_empty() && self.preferred.is_empty())
    }
}

impl Term {
    fn of(term: &PodAffinityTerm, namespace: &str, labels: &Labels) -> Term {
        let mut namespaces = term.namespaces.clone().unwrap_or_default();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.push(namespace.to_owned());
        }
        namespaces.sort_unstable();
        let mut selector = term.label_selector.as_ref().map(compile);
        narrow(&mut selector, term.match_label_keys.as_ref(), labels, true);
        narrow(&mut selector, term.mismatch_label_keys.as_ref(), labels, false);
        let namespace_selector = term.namespace_selector.as_ref().map(compile);
        Term { key: term.topology_key.clone(), whom: Whom { namespaces, namespace_selector, selector } }
    }
}

impl Constraint {
    pub fn of(one: &TopologySpreadConstraint, labels: &Labels) -> Constraint {
        let mut selector = one.label_selector.as_ref().map(compile);
        narrow(&mut selector, one.match_label_keys.as_ref(), labels, true);
        Constraint {
            key: one.topology_key.clone(),
            max_skew: i64::from(one.max_skew),
            hard: one.when_unsatisfiable == "DoNotSchedule",
            min_domains: i64::from(one.min_domains.unwrap_or(1)),
            selector,
            honors_affinity: one.node_affinity_policy.as_deref() != Some("Ignore"),
            honors_taints: one.node_taints_policy.as_deref() == Some("Honor"),
        }
    }
}

/// What a node says of itself.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeFacts {
    pub name: String,
    pub labels: Labels,
    pub taints: Vec<Taint>,
    pub unschedulable: bool,
    pub allocatable: Resources,
    /// Size in bytes by every name of the image.
    pub images: HashMap<String, i64>,
    /// `status.declaredFeatures`
    pub features: Vec<String>,
}

impl NodeFacts {
    pub fn of(node: &Node) -> NodeFacts {
        let (spec, status) = (node.spec.as_ref(), node.status.as_ref());
        let allocatable = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
        let images = status.into_iter().flat_map(|status| status.images.iter().flatten());
        let images = images.flat_map(|image| {
            let size = image.size_bytes.unwrap_or(0);
            image.names.iter().flatten().map(move |name| (name.clone(), size))
        });
        NodeFacts {
            name: node.metadata.name.clone().unwrap_or_default(),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: spec.and_then(|spec| spec.taints.clone()).unwrap_or_default(),
            unschedulable: spec.and_then(|spec| spec.unschedulable).unwrap_or(false),
            allocatable: allocatable.map(Resources::from_list).unwrap_or_default(),
            images: images.collect(),
            features: status.and_then(|status| status.declared_features.clone()).unwrap_or_default(),
        }
    }
}

/// A node with the pods on it. Cheap to clone: preemption tries things out on copies.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    pub facts: Arc<NodeFacts>,
    /// On this node, or assumed to be on it soon.
    pub pods: Vec<Arc<PodInfo>>,
    /// Those that others make room for here.
    pub nominees: Vec<Arc<PodInfo>>,
    pub requested: Resources,
    pub scored: Resources,
}

impl Deref for NodeInfo {
    type Target = NodeFacts;
    fn deref(&self) -> &NodeFacts {
        &self.facts
    }
}

impl NodeInfo {
    pub fn of(node: &Node) -> NodeInfo {
        NodeInfo { facts: Arc::new(NodeFacts::of(node)), ..NodeInfo::default() }
    }
    pub fn add(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.needs.requests);
        self.scored.add(&pod.needs.scored);
        self.pods.push(pod);
    }
    pub fn remove(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let at = self.pods.iter().position(|pod| pod.uid == uid)?;
        let pod = self.pods.swap_remove(at);
        self.requested.subtract(&pod.needs.requests);
        self.scored.subtract(&pod.needs.scored);
        Some(pod)
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use crate::cluster::Cluster;
    use serde_json::{Value, json};

    /// A pod in namespace `d` with this spec; `labels`, `namespace`, `owner` and `status` may stand in it too.
    pub fn pod(name: &str, mut spec: Value) -> PodInfo {
        let mut take = |key: &str, otherwise: Value| {
            spec.as_object_mut().and_then(|spec| spec.remove(key)).unwrap_or(otherwise)
        };
        let labels = take("labels", json!({}));
        let namespace = take("namespace", json!("d"));
        let status = take("status", json!({}));
        let owners = take("owner", json!([]));
        if spec.get("containers").is_none() {
            spec["containers"] = json!([]);
        }
        let value = json!({"metadata": {"name": name, "namespace": namespace, "uid": name, "labels": labels,
            "ownerReferences": owners}, "spec": spec, "status": status});
        PodInfo::of(&serde_json::from_value(value).unwrap())
    }
    pub fn asks(cpu: &str) -> Value {
        json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]})
    }
    /// `labels`, `taints`, `unschedulable`, `allocatable`, `images`, `features`; roomy unless it says otherwise.
    pub fn node(name: &str, what: Value) -> NodeInfo {
        let mut labels = what.get("labels").cloned().unwrap_or(json!({}));
        if labels.get("kubernetes.io/hostname").is_none() {
            labels["kubernetes.io/hostname"] = json!(name);
        }
        let room = json!({"cpu": "100", "memory": "100Gi", "pods": "110"});
        let value = json!({
            "metadata": {"name": name, "labels": labels},
            "spec": {"taints": what.get("taints").cloned().unwrap_or(json!([])),
                "unschedulable": what.get("unschedulable").cloned().unwrap_or(json!(false))},
            "status": {"allocatable": what.get("allocatable").cloned().unwrap_or(room),
                "declaredFeatures": what["features"],
                "images": what.get("images").cloned().unwrap_or(json!([]))},
        });
        NodeInfo::of(&serde_json::from_value(value).unwrap())
    }
    /// With the pods that were added to the nodes.
    pub fn cluster(nodes: Vec<NodeInfo>) -> Cluster {
        let mut cluster = Cluster::default();
        for node in nodes {
            cluster.see_node((*node.facts).clone());
            for pod in node.pods {
                cluster.put(Arc::new(PodInfo { node: node.facts.name.clone(), ..(*pod).clone() }));
            }
        }
        cluster
    }
}
