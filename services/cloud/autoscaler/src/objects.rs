//! The autoscaler's view of a cluster's objects.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use api_machinery::{Gvk, Gvr, LabelSelector, Object, steps};
use api_scheduling::{NodeProperties, OwnerSelectors, PodInfo, SchedulerCache, SchedulerConfiguration};
use base_clock::Timestamp;
use cloud_controllers::{POOL_MARKS_ANNOTATION, SAFE_TO_EVICT, SCALE_DOWN_DISABLED, needs_eviction};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSINodeDriver, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use serde::de::DeserializeOwned;
use tenant_client::{WatchEvent, WatchUpdate};

pub(crate) const PODS: Gvr = Gvr::core("pods");

pub(crate) const DEFAULT_SCHEDULER: &str = "default-scheduler";

/// The number of listed objects that are parsed before yielding. It takes about a millisecond.
const LIST_BATCH_SIZE: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WatchedKind {
    Pods,
    Nodes,
    Namespaces,
    DaemonSets,
    Budgets,
    Claims,
    Volumes,
    Classes,
    CsiNodes,
    CsiDrivers,
    Capacities,
    Attachments,
    /// A resource with which admission changes pods. Its objects are not kept.
    Admission(&'static str),
}

const fn admission(group: &'static str, resource: &'static str) -> (WatchedKind, Gvr) {
    (WatchedKind::Admission(resource), Gvr::new(group, "v1", resource))
}

/// The resources besides pods. They are watched only while there is a pending pod or an autoscaled machine.
pub(crate) const SECONDARY_WATCHES: [(WatchedKind, Gvr); 16] = [
    (WatchedKind::Nodes, Gvr::core("nodes")),
    (WatchedKind::Namespaces, Gvr::core("namespaces")),
    (WatchedKind::DaemonSets, Gvr::new("apps", "v1", "daemonsets")),
    (WatchedKind::Budgets, Gvr::new("policy", "v1", "poddisruptionbudgets")),
    (WatchedKind::Claims, Gvr::core("persistentvolumeclaims")),
    (WatchedKind::Volumes, Gvr::core("persistentvolumes")),
    (WatchedKind::Classes, Gvr::new("storage.k8s.io", "v1", "storageclasses")),
    (WatchedKind::CsiNodes, Gvr::new("storage.k8s.io", "v1", "csinodes")),
    (WatchedKind::CsiDrivers, Gvr::new("storage.k8s.io", "v1", "csidrivers")),
    (WatchedKind::Capacities, Gvr::new("storage.k8s.io", "v1", "csistoragecapacities")),
    (WatchedKind::Attachments, Gvr::new("storage.k8s.io", "v1", "volumeattachments")),
    admission("", "limitranges"),
    admission("node.k8s.io", "runtimeclasses"),
    admission("admissionregistration.k8s.io", "mutatingwebhookconfigurations"),
    admission("admissionregistration.k8s.io", "mutatingadmissionpolicies"),
    admission("admissionregistration.k8s.io", "mutatingadmissionpolicybindings"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PodState {
    /// The pod is bound to a node, or waits there for the victims of its preemption.
    Assigned,
    Unschedulable,
    /// The scheduler has not decided yet, or the pod has scheduling gates.
    Queued,
}

/// A pod that occupies a node or needs one.
#[derive(Debug, Clone)]
pub(crate) struct ObservedPod {
    pub info: Arc<PodInfo>,
    pub state: PodState,
    /// True if the pod would need another node after its own is removed.
    pub must_move: bool,
    pub safe_to_evict: Option<bool>,
    /// A digest of everything that decides on which nodes the pod fits. Its name, images and owner do not count, so its
    /// successors and the pods of a CronJob's next Job have the same shape.
    pub shape: u64,
    pub created: Timestamp,
}

impl ObservedPod {
    /// Returns `None` for a pod that has finished, or that no new node would help.
    pub(crate) fn from_object(object: &Object) -> Option<ObservedPod> {
        let pod: Pod = parse(object)?;
        let status = pod.status.as_ref();
        if matches!(status.and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed")) {
            return None;
        }

        let mut info = PodInfo::from_pod(&pod);
        let must_move = !info.is_deleting && needs_eviction(object);
        if info.node.is_empty() {
            if !must_move {
                return None;
            }
            info.node = std::mem::take(&mut info.nominated);
        }

        let mut conditions = status.into_iter().flat_map(|status| status.conditions.iter().flatten());
        let is_unschedulable = conditions.any(|condition| {
            condition.type_ == "PodScheduled"
                && condition.status == "False"
                && condition.reason.as_deref() == Some("Unschedulable")
        });
        let state = match (info.node.is_empty(), is_unschedulable) {
            (false, _) => PodState::Assigned,
            (true, true) => PodState::Unschedulable,
            (true, false) => PodState::Queued,
        };

        let annotation = pod.metadata.annotations.as_ref().and_then(|all| all.get(SAFE_TO_EVICT));
        let safe_to_evict = annotation.and_then(|value| value.parse().ok());
        Some(ObservedPod {
            shape: shape_of(&info),
            info: Arc::new(info),
            state,
            must_move,
            safe_to_evict,
            created: object.header.created,
        })
    }

    /// Returns the reason why the simulation cannot tell where the pod would run, if there is one.
    pub(crate) fn unpredictable_because(&self, schedulers: &SchedulerConfiguration) -> Option<String> {
        let info = &self.info;
        if info.gated {
            Some("has scheduling gates".to_owned())
        } else if schedulers.profile(&info.scheduler).is_none() {
            Some(format!(
                "uses the scheduler {}, whose decisions the autoscaler cannot predict",
                info.scheduler
            ))
        } else if !info.device_claims.is_empty() {
            Some("has ResourceClaims, and the autoscaler cannot predict the devices of a node".to_owned())
        } else {
            None
        }
    }

    /// Returns true if the pod has no node, and the default scheduler is not about to look for one.
    pub(crate) fn is_held_back(&self) -> bool {
        let info = &self.info;
        self.state == PodState::Queued
            && (info.gated || info.scheduler != DEFAULT_SCHEDULER || !info.device_claims.is_empty())
    }
}

fn shape_of(pod: &PodInfo) -> u64 {
    let mut requirements = (*pod.requirements).clone();
    requirements.images.clear();
    // The claim of an ephemeral volume is named after its pod.
    requirements.claims.iter_mut().filter(|claim| claim.ephemeral).for_each(|claim| claim.name.clear());
    digest(&(&pod.namespace, &pod.scheduler, requirements, &pod.inter_pod))
}

/// Returns a digest that is the same in all processes of one release. `value` must contain no hash maps.
pub(crate) fn digest(value: &dyn Debug) -> u64 {
    struct HashWriter(DefaultHasher);

    impl Write for HashWriter {
        fn write_str(&mut self, text: &str) -> std::fmt::Result {
            self.0.write(text.as_bytes());
            Ok(())
        }
    }

    let mut writer = HashWriter(DefaultHasher::new());
    write!(writer, "{value:?}").map_or(0, |()| writer.0.finish())
}

/// Compares only the fields that can change and that affect a plan.
impl PartialEq for ObservedPod {
    fn eq(&self, other: &ObservedPod) -> bool {
        let left = &self.info;
        let right = &other.info;
        (self.state, self.must_move, self.safe_to_evict, left.gated)
            == (other.state, other.must_move, other.safe_to_evict, right.gated)
            && (&left.uid, &left.node, &left.labels) == (&right.uid, &right.node, &right.labels)
            && left.requirements == right.requirements
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ObservedNode {
    pub properties: NodeProperties,
    pub uid: String,
    pub is_ready: bool,
    /// True once the cloud controllers have set the provider ID, together with the pool's labels.
    pub is_initialized: bool,
    /// The annotation that says which labels and taints of its pool the node has been given.
    pub pool_marks: Option<String>,
    pub is_scale_down_disabled: bool,
    pub created: Timestamp,
}

impl ObservedNode {
    pub(crate) fn from_object(object: &Object) -> Option<ObservedNode> {
        let node: Node = parse(object)?;
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let annotation = |key: &str| node.metadata.annotations.as_ref().and_then(|all| all.get(key));
        Some(ObservedNode {
            // Images only affect scores.
            properties: NodeProperties { images: Default::default(), ..NodeProperties::from_node(&node) },
            uid: object.header.uid.to_string(),
            is_ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
            is_initialized: node.spec.as_ref().is_some_and(|spec| spec.provider_id.is_some()),
            pool_marks: annotation(POOL_MARKS_ANNOTATION).cloned(),
            is_scale_down_disabled: annotation(SCALE_DOWN_DISABLED).is_some_and(|value| value == "true"),
            created: object.header.created,
        })
    }

    /// Returns true if the kubelet has reported the node's resources.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_ready && self.properties.allocatable.pods > 0
    }
}

/// A PodDisruptionBudget.
#[derive(Debug)]
pub(crate) struct ObservedBudget {
    pub namespace: String,
    pub name: String,
    pub selector: LabelSelector,
    pub allows_disruption: bool,
}

/// Namespace and name.
type ObjectKey = (String, String);

/// The watched objects. Pods and nodes change often and are stored parsed. The others are parsed for each plan.
#[derive(Default)]
pub(crate) struct ClusterObjects {
    pub pods: BTreeMap<ObjectKey, ObservedPod>,
    pub nodes: BTreeMap<ObjectKey, ObservedNode>,
    /// Grows whenever a setting of admission may have changed.
    pub admission_changes: u64,
    /// A kind has an entry once it has been listed.
    others: BTreeMap<WatchedKind, BTreeMap<ObjectKey, Arc<Object>>>,
}

impl ClusterObjects {
    /// Applies a list or an event. Returns true if it may change the plan.
    pub(crate) async fn apply(&mut self, kind: WatchedKind, update: WatchUpdate) -> bool {
        match update {
            WatchUpdate::Listed { items, .. } => {
                self.others.insert(kind, BTreeMap::new());
                match kind {
                    WatchedKind::Pods => self.pods.clear(),
                    WatchedKind::Nodes => self.nodes.clear(),
                    WatchedKind::Admission(_) => self.admission_changes += 1,
                    _ => {}
                }
                for batch in items.chunks(LIST_BATCH_SIZE) {
                    for object in batch {
                        base_fair_cpu::yield_if_overdue().await;
                        self.store(kind, object, true);
                    }
                    tokio::task::yield_now().await;
                }
                true
            }
            WatchUpdate::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
                self.store(kind, &object, true)
            }
            WatchUpdate::Event(WatchEvent::Deleted(object)) => self.store(kind, &object, false),
            WatchUpdate::Event(WatchEvent::Bookmark(_)) => false,
        }
    }

    /// Stores or removes an object. Returns true if it may change the plan.
    pub(crate) fn store(&mut self, kind: WatchedKind, object: &Arc<Object>, exists: bool) -> bool {
        let key = key_of(object);
        let object = exists.then_some(object);
        match kind {
            WatchedKind::Pods => {
                replace(&mut self.pods, key, object.and_then(|pod| ObservedPod::from_object(pod)))
            }
            WatchedKind::Nodes => {
                replace(&mut self.nodes, key, object.and_then(|node| ObservedNode::from_object(node)))
            }
            WatchedKind::Admission(_) => {
                self.admission_changes += 1;
                true
            }
            _ => {
                let stored = self.others.entry(kind).or_default();
                match object {
                    Some(object) => stored.insert(key, object.clone()),
                    None => stored.remove(&key),
                };
                true
            }
        }
    }

    /// Returns true if pods and all secondary resources have been listed.
    pub(crate) fn is_synced(&self) -> bool {
        self.others.len() > SECONDARY_WATCHES.len()
    }

    pub(crate) fn forget_secondary(&mut self) {
        self.nodes.clear();
        self.others.retain(|kind, _| *kind == WatchedKind::Pods);
    }

    pub(crate) fn has_unschedulable_pods(&self) -> bool {
        self.pods.values().any(|pod| pod.state == PodState::Unschedulable)
    }

    pub(crate) fn node(&self, name: &str) -> Option<&ObservedNode> {
        self.nodes.get(&(String::new(), name.to_owned()))
    }

    fn all(&self, kind: WatchedKind) -> impl Iterator<Item = &Arc<Object>> {
        self.others.get(&kind).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns a scheduler cache with the namespaces, the storage objects and the assigned pods, but without nodes.
    pub(crate) fn to_scheduler_cache(&self) -> SchedulerCache {
        let mut cache = SchedulerCache::default();
        for namespace in self.all(WatchedKind::Namespaces) {
            cache.update_namespace(&namespace.header.name, Some(&namespace.header.labels.to_map()));
        }
        let storage = &mut cache.storage;
        self.parsed::<PersistentVolumeClaim>(WatchedKind::Claims)
            .for_each(|claim| storage.update_claim(&claim));
        self.parsed::<PersistentVolume>(WatchedKind::Volumes)
            .for_each(|volume| storage.update_volume(&volume));
        self.parsed::<StorageClass>(WatchedKind::Classes).for_each(|class| storage.update_class(&class));
        self.parsed::<CSINode>(WatchedKind::CsiNodes).for_each(|node| storage.update_csi_node(&node));
        self.parsed::<CSIDriver>(WatchedKind::CsiDrivers).for_each(|driver| storage.update_driver(&driver));
        self.parsed::<CSIStorageCapacity>(WatchedKind::Capacities)
            .for_each(|capacity| storage.update_capacity(&capacity));
        self.parsed::<VolumeAttachment>(WatchedKind::Attachments)
            .for_each(|attachment| storage.update_attachment(&attachment));
        for pod in self.pods.values().filter(|pod| pod.state == PodState::Assigned) {
            steps::charge(1);
            cache.add_pod(pod.info.clone());
        }
        cache
    }

    fn parsed<T: k8s_openapi::Resource + DeserializeOwned>(
        &self,
        kind: WatchedKind,
    ) -> impl Iterator<Item = T> {
        self.all(kind).filter_map(|object| parse::<T>(object))
    }

    /// Returns the DaemonSets that still create pods.
    pub(crate) fn daemon_sets(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.all(WatchedKind::DaemonSets).filter(|set| set.header.deleting_since.is_none())
    }

    /// Returns the mirrors of static pods, by node.
    pub(crate) fn static_pods(&self) -> BTreeMap<&str, Vec<Arc<PodInfo>>> {
        let mut by_node: BTreeMap<&str, Vec<Arc<PodInfo>>> = BTreeMap::new();
        for pod in self.pods.values().filter(|pod| !pod.must_move && is_static(&pod.info)) {
            by_node.entry(&pod.info.node).or_default().push(pod.info.clone());
        }
        by_node
    }

    /// Returns the entries of a node's CSINode.
    pub(crate) fn csi_drivers(&self, node: &str) -> Vec<CSINodeDriver> {
        let csi_nodes = self.others.get(&WatchedKind::CsiNodes);
        let object = csi_nodes.and_then(|all| all.get(&(String::new(), node.to_owned())));
        object.and_then(|object| parse::<CSINode>(object)).map(|node| node.spec.drivers).unwrap_or_default()
    }

    pub(crate) fn budgets(&self) -> Vec<ObservedBudget> {
        let convert = |budget: PodDisruptionBudget| {
            Some(ObservedBudget {
                namespace: budget.metadata.namespace?,
                name: budget.metadata.name?,
                selector: OwnerSelectors::from_selector(&budget.spec?.selector?),
                allows_disruption: budget.status.and_then(|status| status.disruptions_allowed) > Some(0),
            })
        };
        self.parsed::<PodDisruptionBudget>(WatchedKind::Budgets).filter_map(convert).collect()
    }
}

/// Returns true for the mirror of a static pod, whose owner is its Node.
pub(crate) fn is_static(pod: &PodInfo) -> bool {
    pod.owner.as_ref().is_some_and(|(kind, _)| kind == "Node")
}

pub(crate) fn key_of(object: &Object) -> ObjectKey {
    (object.header.namespace.as_deref().unwrap_or_default().to_owned(), object.header.name.to_string())
}

pub(crate) fn parse<T: k8s_openapi::Resource + DeserializeOwned>(object: &Object) -> Option<T> {
    object.view(&Gvk::new(T::GROUP, T::VERSION, T::KIND)).ok()
}

/// Sets or removes an entry. Returns true if that changed the map.
fn replace<T: PartialEq>(map: &mut BTreeMap<ObjectKey, T>, key: ObjectKey, value: Option<T>) -> bool {
    let is_changed = map.get(&key) != value.as_ref();
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
    is_changed
}
