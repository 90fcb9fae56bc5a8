//! The autoscaler's view of a cluster's objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::{Gvk, Gvr, LabelSelector, Object, steps};
use api_scheduling::{NodeProperties, OwnerSelectors, PodInfo, SchedulerCache};
use base_clock::Timestamp;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::{CSINode, StorageClass};
use serde::de::DeserializeOwned;
use tenant_client::WatchEvent;

use crate::list_watch::WatchUpdate;
use crate::machines::needs_eviction;

pub(super) const PODS: Gvr = Gvr::core("pods");

/// The annotations of upstream's cluster-autoscaler, which charts already set.
pub(super) const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
pub(super) const SCALE_DOWN_DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";

/// The number of listed objects that are parsed before yielding. It takes about a millisecond.
const LIST_BATCH_SIZE: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WatchedKind {
    Pods,
    Nodes,
    Namespaces,
    DaemonSets,
    Budgets,
    Claims,
    Volumes,
    Classes,
    CsiNodes,
}

/// The resources besides pods. They are watched only while there is a pending pod or an autoscaled machine.
pub(super) const SECONDARY_WATCHES: [(WatchedKind, Gvr); 8] = [
    (WatchedKind::Nodes, Gvr::core("nodes")),
    (WatchedKind::Namespaces, Gvr::core("namespaces")),
    (WatchedKind::DaemonSets, Gvr::new("apps", "v1", "daemonsets")),
    (WatchedKind::Budgets, Gvr::new("policy", "v1", "poddisruptionbudgets")),
    (WatchedKind::Claims, Gvr::core("persistentvolumeclaims")),
    (WatchedKind::Volumes, Gvr::core("persistentvolumes")),
    (WatchedKind::Classes, Gvr::new("storage.k8s.io", "v1", "storageclasses")),
    (WatchedKind::CsiNodes, Gvr::new("storage.k8s.io", "v1", "csinodes")),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PodState {
    /// The pod is bound to a node, or waits there for the victims of its preemption.
    Assigned,
    Unschedulable,
    /// The scheduler has not decided yet.
    Queued,
}

/// A pod that occupies a node or needs one.
#[derive(Debug, Clone)]
pub(super) struct ObservedPod {
    pub info: Arc<PodInfo>,
    pub state: PodState,
    /// True if the pod would need another node after its own is removed.
    pub must_move: bool,
    pub safe_to_evict: Option<bool>,
    pub created: Timestamp,
}

impl ObservedPod {
    /// Returns `None` for a pod that has finished, or that no new node would help.
    pub(super) fn from_object(object: &Object) -> Option<ObservedPod> {
        let pod: Pod = parse(object)?;
        let status = pod.status.as_ref();
        if matches!(status.and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed")) {
            return None;
        }

        let mut info = PodInfo::from_pod(&pod);
        let must_move = !info.is_deleting && needs_eviction(object);
        if info.node.is_empty() {
            if !must_move || info.gated {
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
            info: Arc::new(info),
            state,
            must_move,
            safe_to_evict,
            created: object.header.created,
        })
    }
}

/// Compares only the fields that can change and that affect a plan.
impl PartialEq for ObservedPod {
    fn eq(&self, other: &ObservedPod) -> bool {
        let left = &self.info;
        let right = &other.info;
        (self.state, self.must_move, self.safe_to_evict)
            == (other.state, other.must_move, other.safe_to_evict)
            && (&left.uid, &left.node, &left.labels) == (&right.uid, &right.node, &right.labels)
            && left.requirements == right.requirements
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct ObservedNode {
    pub properties: NodeProperties,
    pub uid: String,
    pub is_ready: bool,
    /// True once the cloud controllers have set the provider ID, together with the pool's labels.
    pub is_initialized: bool,
    pub is_scale_down_disabled: bool,
    pub created: Timestamp,
}

impl ObservedNode {
    pub(super) fn from_object(object: &Object) -> Option<ObservedNode> {
        let node: Node = parse(object)?;
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let annotation = node.metadata.annotations.as_ref().and_then(|all| all.get(SCALE_DOWN_DISABLED));
        Some(ObservedNode {
            // Images only affect scores.
            properties: NodeProperties { images: Default::default(), ..NodeProperties::from_node(&node) },
            uid: object.header.uid.to_string(),
            is_ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
            is_initialized: node.spec.as_ref().is_some_and(|spec| spec.provider_id.is_some()),
            is_scale_down_disabled: annotation.is_some_and(|value| value == "true"),
            created: object.header.created,
        })
    }
}

/// A PodDisruptionBudget.
#[derive(Debug)]
pub(super) struct ObservedBudget {
    pub namespace: String,
    pub name: String,
    pub selector: LabelSelector,
    pub allows_disruption: bool,
}

/// Namespace and name.
type ObjectKey = (String, String);

/// The watched objects. Pods and nodes change often and are stored parsed. The others are parsed for each plan.
#[derive(Default)]
pub(super) struct ClusterObjects {
    pub pods: BTreeMap<ObjectKey, ObservedPod>,
    pub nodes: BTreeMap<ObjectKey, ObservedNode>,
    /// A kind has an entry once it has been listed.
    others: BTreeMap<WatchedKind, BTreeMap<ObjectKey, Arc<Object>>>,
}

impl ClusterObjects {
    /// Applies a list or an event. Returns true if it may change the plan.
    pub(super) async fn apply(&mut self, kind: WatchedKind, update: WatchUpdate) -> bool {
        match update {
            WatchUpdate::Listed(items) => {
                self.others.insert(kind, BTreeMap::new());
                match kind {
                    WatchedKind::Pods => self.pods.clear(),
                    WatchedKind::Nodes => self.nodes.clear(),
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
    pub(super) fn store(&mut self, kind: WatchedKind, object: &Arc<Object>, exists: bool) -> bool {
        let key = key_of(object);
        let object = exists.then_some(object);
        match kind {
            WatchedKind::Pods => {
                replace(&mut self.pods, key, object.and_then(|pod| ObservedPod::from_object(pod)))
            }
            WatchedKind::Nodes => {
                replace(&mut self.nodes, key, object.and_then(|node| ObservedNode::from_object(node)))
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
    pub(super) fn is_synced(&self) -> bool {
        self.others.len() > SECONDARY_WATCHES.len()
    }

    pub(super) fn forget_secondary(&mut self) {
        self.nodes.clear();
        self.others.retain(|kind, _| *kind == WatchedKind::Pods);
    }

    pub(super) fn has_unschedulable_pods(&self) -> bool {
        self.pods.values().any(|pod| pod.state == PodState::Unschedulable)
    }

    pub(super) fn node(&self, name: &str) -> Option<&ObservedNode> {
        self.nodes.get(&(String::new(), name.to_owned()))
    }

    fn all(&self, kind: WatchedKind) -> impl Iterator<Item = &Arc<Object>> {
        self.others.get(&kind).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns a scheduler cache with the namespaces, the storage objects and the assigned pods, but without nodes.
    pub(super) fn to_scheduler_cache(&self) -> SchedulerCache {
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

    /// Returns the pod that each DaemonSet would create.
    pub(super) fn daemon_pods(&self) -> Vec<PodInfo> {
        let to_pod = |set: DaemonSet| {
            let template = set.spec?.template;
            let mut pod =
                Pod { metadata: template.metadata.unwrap_or_default(), spec: template.spec, status: None };
            // Requests default to limits in pods, but not in templates.
            for resources in
                pod.spec.as_mut()?.containers.iter_mut().filter_map(|item| item.resources.as_mut())
            {
                let mut requests = resources.limits.clone().unwrap_or_default();
                requests.extend(resources.requests.take().unwrap_or_default());
                resources.requests = Some(requests);
            }
            (pod.metadata.namespace, pod.metadata.uid) = (set.metadata.namespace, set.metadata.uid);
            Some(PodInfo {
                owner: Some(("DaemonSet".to_owned(), set.metadata.name?)),
                ..PodInfo::from_pod(&pod)
            })
        };
        self.parsed::<DaemonSet>(WatchedKind::DaemonSets).filter_map(to_pod).collect()
    }

    pub(super) fn budgets(&self) -> Vec<ObservedBudget> {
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

pub(super) fn key_of(object: &Object) -> ObjectKey {
    (object.header.namespace.as_deref().unwrap_or_default().to_owned(), object.header.name.to_string())
}

fn parse<T: k8s_openapi::Resource + DeserializeOwned>(object: &Object) -> Option<T> {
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
