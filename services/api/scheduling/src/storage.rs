//! The scheduler's cache of PersistentVolumeClaims, PersistentVolumes and the objects that restrict their
//! topology.

use std::collections::{HashMap, HashSet};

use api_machinery::{LabelSelector as Selector, Quantity, steps};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSINodeDriver, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use crate::model::{Labels, NodeProperties, PodInfo};
use crate::plugins::node_affinity::NodeAffinityMatcher;
use crate::plugins::volume_binding::VolumeWrite;
use crate::selector::compile;

/// Namespace and name.
pub type NamespacedName = (String, String);

/// The kinds of objects in the storage cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StorageKind {
    Claims,
    Volumes,
    Classes,
    CsiNodes,
    Drivers,
    Capacities,
    Attachments,
}

impl StorageKind {
    pub const ALL: [StorageKind; 7] = [
        StorageKind::Claims,
        StorageKind::Volumes,
        StorageKind::Classes,
        StorageKind::CsiNodes,
        StorageKind::Drivers,
        StorageKind::Capacities,
        StorageKind::Attachments,
    ];
}

#[derive(Debug, Default)]
pub struct StorageCache {
    /// True if nodes are scored by their storage capacity, as from Kubernetes 1.37.
    pub scores_capacity: bool,
    pub(crate) claims: HashMap<NamespacedName, ClaimInfo>,
    pub(crate) volumes: HashMap<String, VolumeInfo>,
    pub(crate) classes: HashMap<String, ClassInfo>,
    pub(crate) csi_nodes: HashMap<String, CsiNode>,
    pub(crate) drivers: HashMap<String, DriverInfo>,
    pub(crate) capacities: HashMap<NamespacedName, CapacityInfo>,
    pub(crate) attachments: HashMap<String, AttachmentInfo>,
    /// The number of assigned pods that use each claim.
    pub(crate) uses: HashMap<NamespacedName, usize>,
    /// Decisions that are not yet observed in the API: the claim for each volume, and the selected node for
    /// each claim.
    pub(crate) assumed_volumes: HashMap<String, NamespacedName>,
    pub(crate) assumed_nodes: HashMap<NamespacedName, String>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ClaimInfo {
    pub uid: String,
    pub owners: Vec<String>,
    /// The name of the bound volume, or empty if there is none.
    pub volume: String,
    pub is_bound: bool,
    pub is_lost: bool,
    pub is_deleting: bool,
    pub class: String,
    pub size: i64,
    pub modes: Vec<String>,
    pub volume_mode: String,
    pub attributes: String,
    pub selector: Option<Selector>,
    pub selected_node: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct VolumeInfo {
    pub labels: Labels,
    pub node_affinity: Option<NodeAffinityMatcher>,
    /// The `claimRef`: namespace and name, and the UID, which may be empty.
    pub claim: Option<(NamespacedName, String)>,
    pub class: String,
    pub size: i64,
    pub modes: Vec<String>,
    pub volume_mode: String,
    pub attributes: String,
    pub is_available: bool,
    pub is_deleting: bool,
    /// CSI driver and handle.
    pub csi: Option<(String, String)>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ClassInfo {
    pub provisioner: String,
    /// True for `WaitForFirstConsumer`: volumes are bound only after the first pod that uses them has a node.
    pub waits_for_consumer: Option<bool>,
    /// `allowedTopologies`, as terms of label keys and values. An empty list allows all nodes.
    pub topologies: Vec<Vec<(String, Vec<String>)>>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct CsiNode {
    pub drivers: HashSet<String>,
    pub limits: HashMap<String, i64>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct DriverInfo {
    pub reports_capacity: bool,
    pub must_be_on_node: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CapacityInfo {
    pub class: String,
    pub nodes: Option<Selector>,
    pub max_volume_size: Option<i64>,
    pub free_bytes: i64,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AttachmentInfo {
    pub node: String,
    pub attacher: String,
    pub volume: String,
}

const BIND_COMPLETED_ANNOTATION: &str = "pv.kubernetes.io/bind-completed";
const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";
const LEGACY_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

impl StorageCache {
    pub fn update_claim(&mut self, claim: &PersistentVolumeClaim) {
        let meta = &claim.metadata;
        let spec = claim.spec.clone().unwrap_or_default();
        let annotation =
            |name: &str| meta.annotations.as_ref().and_then(|annotations| annotations.get(name)).cloned();
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        let volume = spec.volume_name.unwrap_or_default();
        let requests = spec.resources.and_then(|resources| resources.requests);

        let info = ClaimInfo {
            uid: meta.uid.clone().unwrap_or_default(),
            owners: meta.owner_references.iter().flatten().map(|owner| owner.uid.clone()).collect(),
            is_bound: !volume.is_empty() && annotation(BIND_COMPLETED_ANNOTATION).is_some(),
            is_lost: phase == Some("Lost"),
            is_deleting: meta.deletion_timestamp.is_some(),
            class: annotation(LEGACY_CLASS_ANNOTATION).or(spec.storage_class_name).unwrap_or_default(),
            size: requests.as_ref().map_or(0, |requests| bytes(requests.get("storage"))),
            modes: distinct(spec.access_modes.unwrap_or_default()),
            volume_mode: spec.volume_mode.unwrap_or_else(|| "Filesystem".to_owned()),
            attributes: spec.volume_attributes_class_name.unwrap_or_default(),
            selector: spec.selector.as_ref().map(compile),
            selected_node: annotation(SELECTED_NODE_ANNOTATION),
            volume,
        };

        let name = (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default());
        if info.selected_node.is_some() || info.is_bound {
            self.assumed_nodes.remove(&name);
        }
        self.claims.insert(name, info);
    }
    pub fn update_volume(&mut self, volume: &PersistentVolume) {
        let meta = &volume.metadata;
        let spec = volume.spec.clone().unwrap_or_default();
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        let required = spec.node_affinity.and_then(|affinity| affinity.required);
        let old_class = meta
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(LEGACY_CLASS_ANNOTATION))
            .cloned();
        let name = meta.name.clone().unwrap_or_default();

        let info = VolumeInfo {
            labels: meta.labels.clone().unwrap_or_default(),
            node_affinity: required.as_ref().map(NodeAffinityMatcher::from_node_selector),
            claim: spec.claim_ref.map(|claim| {
                let name = (claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
                (name, claim.uid.unwrap_or_default())
            }),
            class: old_class.or(spec.storage_class_name).unwrap_or_default(),
            size: spec.capacity.as_ref().map_or(0, |capacity| bytes(capacity.get("storage"))),
            modes: distinct(spec.access_modes.unwrap_or_default()),
            volume_mode: spec.volume_mode.unwrap_or_else(|| "Filesystem".to_owned()),
            attributes: spec.volume_attributes_class_name.unwrap_or_default(),
            is_available: phase == Some("Available"),
            is_deleting: meta.deletion_timestamp.is_some(),
            csi: spec.csi.map(|csi| (csi.driver, csi.volume_handle)),
        };

        if info.claim.is_some() {
            self.assumed_volumes.remove(&name);
        }
        self.volumes.insert(name, info);
    }
    pub fn update_class(&mut self, class: &StorageClass) {
        let info = ClassInfo {
            provisioner: class.provisioner.clone(),
            waits_for_consumer: class.volume_binding_mode.as_ref().map(|mode| mode == "WaitForFirstConsumer"),
            topologies: class.allowed_topologies.iter().flatten().map(topology_requirements).collect(),
        };
        self.classes.insert(class.metadata.name.clone().unwrap_or_default(), info);
    }
    pub fn update_csi_node(&mut self, node: &CSINode) {
        let drivers = &node.spec.drivers;
        let limit = |csi_driver: &CSINodeDriver| {
            Some((csi_driver.name.clone(), i64::from(csi_driver.allocatable.as_ref()?.count?)))
        };
        let info = CsiNode {
            drivers: drivers.iter().map(|driver| driver.name.clone()).collect(),
            limits: drivers.iter().filter_map(limit).collect(),
        };
        self.csi_nodes.insert(node.metadata.name.clone().unwrap_or_default(), info);
    }
    pub fn update_driver(&mut self, driver: &CSIDriver) {
        let info = DriverInfo {
            reports_capacity: driver.spec.storage_capacity.unwrap_or(false),
            must_be_on_node: driver.spec.prevent_pod_scheduling_if_missing.unwrap_or(false),
        };
        self.drivers.insert(driver.metadata.name.clone().unwrap_or_default(), info);
    }
    pub fn update_capacity(&mut self, capacity: &CSIStorageCapacity) {
        let meta = &capacity.metadata;
        let max = capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref());
        let info = CapacityInfo {
            class: capacity.storage_class_name.clone(),
            nodes: capacity.node_topology.as_ref().map(compile),
            free_bytes: bytes(capacity.capacity.as_ref()),
            max_volume_size: max.map(|max| bytes(Some(max))),
        };
        let name = (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default());
        self.capacities.insert(name, info);
    }
    pub fn update_attachment(&mut self, attachment: &VolumeAttachment) {
        let spec = &attachment.spec;
        let Some(volume) = spec.source.persistent_volume_name.clone() else { return };
        let info = AttachmentInfo { node: spec.node_name.clone(), attacher: spec.attacher.clone(), volume };
        self.attachments.insert(attachment.metadata.name.clone().unwrap_or_default(), info);
    }

    /// Records the writes as if the API had already applied them.
    pub fn assume(&mut self, writes: &[VolumeWrite]) {
        for write in writes {
            match write {
                VolumeWrite::Bind { volume, claim, .. } => {
                    self.assumed_volumes.insert(volume.clone(), claim.clone());
                }
                VolumeWrite::Provision { claim, node } => {
                    self.assumed_nodes.insert(claim.clone(), node.clone());
                }
            }
        }
    }
    /// Reverts `assume` for writes that failed.
    pub fn forget(&mut self, writes: &[VolumeWrite]) {
        for write in writes {
            match write {
                VolumeWrite::Bind { volume, .. } => drop(self.assumed_volumes.remove(volume)),
                VolumeWrite::Provision { claim, .. } => drop(self.assumed_nodes.remove(claim)),
            }
        }
    }

    pub fn remove(&mut self, kind: StorageKind, namespace: &str, name: &str) {
        let namespaced_name = (namespace.to_owned(), name.to_owned());
        match kind {
            StorageKind::Claims => drop(self.claims.remove(&namespaced_name)),
            StorageKind::Volumes => drop(self.volumes.remove(name)),
            StorageKind::Classes => drop(self.classes.remove(name)),
            StorageKind::CsiNodes => drop(self.csi_nodes.remove(name)),
            StorageKind::Drivers => drop(self.drivers.remove(name)),
            StorageKind::Capacities => drop(self.capacities.remove(&namespaced_name)),
            StorageKind::Attachments => drop(self.attachments.remove(name)),
        }
    }
    pub fn names(&self, kind: StorageKind) -> Vec<NamespacedName> {
        fn cluster_scoped_names<T>(map: &HashMap<String, T>) -> Vec<NamespacedName> {
            map.keys().map(|name| (String::new(), name.clone())).collect()
        }
        match kind {
            StorageKind::Claims => self.claims.keys().cloned().collect(),
            StorageKind::Capacities => self.capacities.keys().cloned().collect(),
            StorageKind::Volumes => cluster_scoped_names(&self.volumes),
            StorageKind::Classes => cluster_scoped_names(&self.classes),
            StorageKind::CsiNodes => cluster_scoped_names(&self.csi_nodes),
            StorageKind::Drivers => cluster_scoped_names(&self.drivers),
            StorageKind::Attachments => cluster_scoped_names(&self.attachments),
        }
    }

    /// Updates claim usage when a pod is added to (`delta` = 1) or removed from (`delta` = -1) a node.
    pub(crate) fn adjust_claim_usage(&mut self, pod: &PodInfo, delta: isize) {
        for claim in &pod.requirements.claims {
            let name = (pod.namespace.clone(), claim.name.clone());
            let uses = self.uses.entry(name.clone()).or_default();
            *uses = uses.saturating_add_signed(delta);
            if *uses == 0 {
                self.uses.remove(&name);
            }
        }
    }

    /// Returns the CSI driver and a unique ID for the claim's volume, or for the volume that will be
    /// provisioned for it.
    pub(crate) fn attachable_volume(&self, name: &NamespacedName) -> Option<(&str, String)> {
        steps::charge(steps::LARGE_STEP);
        let claim = self.claims.get(name)?;
        match self.volumes.get(&claim.volume) {
            Some(volume) => volume.csi.as_ref().map(|(driver, handle)| (driver.as_str(), handle.clone())),
            None => {
                let class = self.classes.get(&claim.class)?;
                Some((class.provisioner.as_str(), format!("{}/{}", name.0, name.1)))
            }
        }
    }
}

impl ClassInfo {
    pub fn allows_node(&self, node: &NodeProperties) -> bool {
        let holds = |(key, values): &(String, Vec<String>)| {
            steps::charge(1 + values.len());
            node.labels.get(key).is_some_and(|value| values.contains(value))
        };
        self.topologies.is_empty() || self.topologies.iter().any(|term| term.iter().all(holds))
    }
}

fn topology_requirements(term: &TopologySelectorTerm) -> Vec<(String, Vec<String>)> {
    let expressions = term.match_label_expressions.iter().flatten();
    expressions.map(|expression| (expression.key.clone(), expression.values.clone())).collect()
}

fn bytes(quantity: Option<&Text>) -> i64 {
    quantity.and_then(|Text(text)| Quantity::parse(text).ok()).map_or(0, |quantity| quantity.value())
}

/// Removes duplicates, which the API allows in any number.
fn distinct(mut modes: Vec<String>) -> Vec<String> {
    modes.sort_unstable();
    modes.dedup();
    modes
}
