//! The scheduler's state: the observed cluster, plus the pods that are assumed or nominated.

use std::collections::HashMap;
use std::sync::Arc;

use api_machinery::{Gvk, JsonCursor, Object};
use api_scheduling::{DeviceKind, NodeUpdate, PodInfo, ScheduleResult, SchedulerCache, StorageKind};
use serde::de::DeserializeOwned;

use crate::decode;
use crate::queue::ObjectKey;

#[derive(Default)]
pub(crate) struct SchedulerState {
    pub cluster: SchedulerCache,
    /// Pods that are bound to a node or assumed to be.
    assigned: HashMap<ObjectKey, AssignedPod>,
    /// Nominated pods, each with its nominated node.
    nominated: HashMap<ObjectKey, (Arc<PodInfo>, String)>,
}

struct AssignedPod {
    pod: Arc<PodInfo>,
    /// True until the binding is observed.
    assumed: bool,
    /// The generation that was last parsed. While it is unchanged, only the labels can affect scheduling.
    generation: i64,
    /// The revision that was last observed, so that a relist parses only the pods that have changed.
    revision: Option<u64>,
}

/// The effect of a pod update on the scheduler.
#[derive(Debug)]
pub(crate) enum PodUpdate {
    /// The pod needs a node.
    Pending(Arc<PodInfo>),
    /// The pod must not be scheduled, or no longer.
    NotSchedulable,
    /// The pod was assigned to a node.
    Assigned(Arc<PodInfo>),
    /// An assigned pod changed. Holds the old and the new state.
    Modified(Arc<PodInfo>, Arc<PodInfo>),
    /// The pod no longer uses its node.
    Removed(Arc<PodInfo>),
    Unchanged,
}

impl SchedulerState {
    pub fn update_pod(&mut self, key: &ObjectKey, object: &Object) -> PodUpdate {
        let revision = Some(object.header.revision);
        if self.assigned.get(key).is_some_and(|cached| cached.revision == revision) {
            return PodUpdate::Unchanged;
        }

        // Most events need only these two fields.
        let [spec, status] = JsonCursor::new(object.body()).pick(["spec", "status"]);
        if matches!(&*status.at("phase").text(), "Succeeded" | "Failed") {
            return self.remove_pod(key).map_or(PodUpdate::NotSchedulable, PodUpdate::Removed);
        }

        let node = spec.at("nodeName").text();
        let generation = object.header.generation;
        if let Some(cached) = self.assigned.get_mut(key) {
            // An assumed pod stays assumed until the binding request completes.
            if cached.assumed && node.is_empty() {
                let is_deleting = object.header.deleting_since.is_some();
                return if is_deleting { PodUpdate::NotSchedulable } else { PodUpdate::Unchanged };
            }

            let unchanged = cached.pod.is_deleting == object.header.deleting_since.is_some()
                && cached.pod.node == node
                && cached.generation == generation
                && object.header.labels == cached.pod.labels;
            if unchanged {
                cached.revision = revision;
                let was_assumed = std::mem::replace(&mut cached.assumed, false);
                return if was_assumed {
                    PodUpdate::Assigned(cached.pod.clone())
                } else {
                    PodUpdate::Unchanged
                };
            }
        }

        let Some(mut pod) = decode::pod(object) else { return PodUpdate::Unchanged };
        self.cluster.intern_requirements(&mut pod);
        let pod = Arc::new(pod);
        if pod.node.is_empty() {
            let is_blocked = pod.is_deleting || pod.gated;
            return if is_blocked { PodUpdate::NotSchedulable } else { PodUpdate::Pending(pod) };
        }

        let before = self.remove_assigned(key);
        // A resize completes through a status change, which does not change the generation. Such a pod is
        // therefore parsed on every event.
        let is_settled =
            before.as_ref().is_none_or(|cached| cached.assumed || cached.generation == generation);
        let generation = if is_settled && !pod.is_resizing { generation } else { -1 };
        self.assigned
            .insert(key.clone(), AssignedPod { pod: pod.clone(), assumed: false, generation, revision });
        self.cluster.add_pod(pod.clone());

        match before {
            Some(before) if !before.assumed => PodUpdate::Modified(before.pod, pod),
            _ => PodUpdate::Assigned(pod),
        }
    }

    /// Removes the pod. Returns its last state if it was assigned or nominated.
    pub fn remove_pod(&mut self, key: &ObjectKey) -> Option<Arc<PodInfo>> {
        let nominee = self.remove_nomination(key);
        self.remove_assigned(key).map(|assigned| assigned.pod).or(nominee)
    }

    /// Counts the pod as running on the chosen node before the API confirms the binding.
    pub fn assume(&mut self, key: &ObjectKey, pod: &PodInfo, placement: &ScheduleResult) {
        self.remove_assigned(key);
        let pod = Arc::new(PodInfo { node: placement.node.clone(), nominated: String::new(), ..pod.clone() });
        let generation = pod.generation;
        self.cluster.storage.assume(&placement.volumes);
        self.cluster.devices.assume(&pod.uid, &placement.claims);
        self.assigned
            .insert(key.clone(), AssignedPod { pod: pod.clone(), assumed: true, generation, revision: None });
        self.cluster.add_pod(pod);
    }
    /// Reverts `assume` after a failed binding.
    pub fn forget(&mut self, key: &ObjectKey, pod: &PodInfo, placement: &ScheduleResult) {
        self.cluster.storage.forget(&placement.volumes);
        if self.assigned.get(key).is_some_and(|assigned| assigned.assumed && assigned.pod.uid == pod.uid) {
            self.remove_assigned(key);
        }
    }

    /// Nominates the pod for `node`, where other pods are being preempted for it.
    pub fn nominate(&mut self, key: &ObjectKey, pod: Arc<PodInfo>, node: &str) {
        self.remove_nomination(key);
        self.nominated.insert(key.clone(), (pod.clone(), node.to_owned()));
        self.cluster.nominate(pod, node);
    }
    /// Marks or unmarks a pod as a victim before the API shows it as terminating, so that no further victims
    /// are chosen meanwhile.
    pub fn set_victim(&mut self, victim: &PodInfo, is_victim: bool) {
        let key: ObjectKey = (victim.namespace.as_str().into(), victim.name.as_str().into());
        let Some(assigned) = self.assigned.get_mut(&key).filter(|assigned| assigned.pod.uid == victim.uid)
        else {
            return;
        };
        self.cluster.remove_pod(&assigned.pod);
        assigned.pod = Arc::new(PodInfo { is_victim, ..(*assigned.pod).clone() });
        self.cluster.add_pod(assigned.pod.clone());
    }
    /// Removes the pod's nomination. Returns the pod with `node` set to the nominated node.
    pub fn remove_nomination(&mut self, key: &ObjectKey) -> Option<Arc<PodInfo>> {
        let (pod, node) = self.nominated.remove(key)?;
        self.cluster.remove_nomination(&pod.uid, &node);
        Some(Arc::new(PodInfo { node, ..(*pod).clone() }))
    }
    /// Returns false if the pod cached under `key` has another UID. A relist does not show the deletion in
    /// between.
    pub fn is_same_pod(&self, key: &ObjectKey, object: &Object) -> bool {
        let cached = self
            .assigned
            .get(key)
            .map(|assigned| &assigned.pod)
            .or_else(|| Some(&self.nominated.get(key)?.0));
        cached.is_none_or(|cached| cached.uid.parse() == Ok(object.header.uid))
    }

    pub fn update_node(&mut self, object: &Object) -> NodeUpdate {
        decode::node(object).map_or(NodeUpdate::Unchanged, |node| self.cluster.update_node(node))
    }

    /// Updates a storage object. Returns false if it cannot be decoded.
    pub fn update_storage(&mut self, resource: StorageKind, object: &Object) -> bool {
        fn read<T: DeserializeOwned>(object: &Object, gvk: Gvk, update: impl FnOnce(&T)) -> bool {
            object.view::<T>(&gvk).map(|decoded| update(&decoded)).is_ok()
        }
        let storage = &mut self.cluster.storage;
        let gvk = |kind: &'static str| Gvk::new("storage.k8s.io", "v1", kind);
        match resource {
            StorageKind::Claims => {
                read(object, Gvk::new("", "v1", "PersistentVolumeClaim"), |it| storage.update_claim(it))
            }
            StorageKind::Volumes => {
                read(object, Gvk::new("", "v1", "PersistentVolume"), |it| storage.update_volume(it))
            }
            StorageKind::Classes => read(object, gvk("StorageClass"), |it| storage.update_class(it)),
            StorageKind::CsiNodes => read(object, gvk("CSINode"), |it| storage.update_csi_node(it)),
            StorageKind::Drivers => read(object, gvk("CSIDriver"), |it| storage.update_driver(it)),
            StorageKind::Capacities => {
                read(object, gvk("CSIStorageCapacity"), |it| storage.update_capacity(it))
            }
            StorageKind::Attachments => {
                read(object, gvk("VolumeAttachment"), |it| storage.update_attachment(it))
            }
        }
    }

    /// Updates a DeviceClass, ResourceSlice or ResourceClaim. Returns true if more devices may be available.
    pub fn update_devices(&mut self, resource: DeviceKind, object: &Object) -> bool {
        let devices = &mut self.cluster.devices;
        let gvk = |kind: &'static str| Gvk::new("resource.k8s.io", "v1", kind);
        match resource {
            DeviceKind::Classes => {
                object.view(&gvk("DeviceClass")).map(|decoded| devices.update_class(decoded)).is_ok()
            }
            DeviceKind::Slices => {
                object.view(&gvk("ResourceSlice")).map(|decoded| devices.update_slice(decoded)).is_ok()
            }
            DeviceKind::TaintRules => {
                object.view(&gvk("DeviceTaintRule")).map(|decoded| devices.update_taint_rule(decoded)).is_ok()
            }
            DeviceKind::Claims => {
                object.view(&gvk("ResourceClaim")).is_ok_and(|decoded| devices.update_claim(decoded))
            }
        }
    }

    pub fn assigned_keys(&self) -> Vec<ObjectKey> {
        self.assigned.keys().cloned().collect()
    }

    fn remove_assigned(&mut self, key: &ObjectKey) -> Option<AssignedPod> {
        let assigned = self.assigned.remove(key)?;
        self.cluster.remove_pod(&assigned.pod);
        Some(assigned)
    }
}
