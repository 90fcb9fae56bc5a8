//! Lists and watches resources. Each informer starts when it is first needed.
//!
//! For example, a cluster whose pods have no volumes does not watch volumes. An idle cluster needs three
//! watches, plus one for its configuration.

use api_machinery::{FieldSelector, Gvr};
use api_scheduling::{DeviceKind, SchedulerConfiguration, StorageKind};
use futures::stream::{SelectAll, StreamExt};
use tenant_client::{ListOptions, ResourceWatcher, SharedApi, WatchTarget, WatchUpdate};

/// Namespace and name of the ConfigMap with a KubeSchedulerConfiguration.
pub(crate) const CONFIGURATION: (&str, &str) = SchedulerConfiguration::CONFIG_MAP;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum WatchedResource {
    /// The ConfigMap with the scheduler configuration.
    Configuration,
    Pods,
    Nodes,
    Namespaces,
    Services,
    ReplicationControllers,
    ReplicaSets,
    StatefulSets,
    Budgets,
    Storage(StorageKind),
    Devices(DeviceKind),
}

impl WatchedResource {
    fn gvr(self) -> Gvr {
        match self {
            WatchedResource::Configuration => Gvr::core("configmaps"),
            WatchedResource::Pods => Gvr::core("pods"),
            WatchedResource::Nodes => Gvr::core("nodes"),
            WatchedResource::Namespaces => Gvr::core("namespaces"),
            WatchedResource::Services => Gvr::core("services"),
            WatchedResource::ReplicationControllers => Gvr::core("replicationcontrollers"),
            WatchedResource::ReplicaSets => Gvr::new("apps", "v1", "replicasets"),
            WatchedResource::StatefulSets => Gvr::new("apps", "v1", "statefulsets"),
            WatchedResource::Budgets => Gvr::new("policy", "v1", "poddisruptionbudgets"),
            WatchedResource::Storage(StorageKind::Claims) => Gvr::core("persistentvolumeclaims"),
            WatchedResource::Storage(StorageKind::Volumes) => Gvr::core("persistentvolumes"),
            WatchedResource::Storage(StorageKind::Classes) => {
                Gvr::new("storage.k8s.io", "v1", "storageclasses")
            }
            WatchedResource::Storage(StorageKind::CsiNodes) => Gvr::new("storage.k8s.io", "v1", "csinodes"),
            WatchedResource::Storage(StorageKind::Drivers) => Gvr::new("storage.k8s.io", "v1", "csidrivers"),
            WatchedResource::Storage(StorageKind::Capacities) => {
                Gvr::new("storage.k8s.io", "v1", "csistoragecapacities")
            }
            WatchedResource::Storage(StorageKind::Attachments) => {
                Gvr::new("storage.k8s.io", "v1", "volumeattachments")
            }
            WatchedResource::Devices(DeviceKind::Classes) => {
                Gvr::new("resource.k8s.io", "v1", "deviceclasses")
            }
            WatchedResource::Devices(DeviceKind::Slices) => {
                Gvr::new("resource.k8s.io", "v1", "resourceslices")
            }
            WatchedResource::Devices(DeviceKind::TaintRules) => {
                Gvr::new("resource.k8s.io", "v1", "devicetaintrules")
            }
            WatchedResource::Devices(DeviceKind::Claims) => crate::claims::CLAIMS,
        }
    }
    /// Returns the kind name of a resource whose selector groups pods for default spreading.
    pub fn owner_kind(self) -> &'static str {
        match self {
            WatchedResource::ReplicationControllers => "ReplicationController",
            WatchedResource::ReplicaSets => "ReplicaSet",
            WatchedResource::StatefulSets => "StatefulSet",
            _ => "Service",
        }
    }
    /// Returns the resource for a controller kind whose selector groups pods for default spreading.
    pub fn from_owner_kind(kind: &str) -> Option<WatchedResource> {
        match kind {
            "ReplicationController" => Some(WatchedResource::ReplicationControllers),
            "ReplicaSet" => Some(WatchedResource::ReplicaSets),
            "StatefulSet" => Some(WatchedResource::StatefulSets),
            _ => None,
        }
    }
}

impl WatchTarget for WatchedResource {
    type Key = WatchedResource;

    fn key(&self) -> WatchedResource {
        *self
    }
    /// Only the configuration is restricted, to a single object.
    fn request(&self) -> (Gvr, ListOptions) {
        let mut options = ListOptions::default();
        if *self == WatchedResource::Configuration {
            let (namespace, name) = CONFIGURATION;
            options.namespace = Some(namespace.to_owned());
            options.fields = FieldSelector::parse(&format!("metadata.name={name}")).unwrap_or_default();
        }
        (self.gvr(), options)
    }
    /// If the scheduler's permission to read its configuration was removed, it uses the defaults.
    fn is_optional(&self) -> bool {
        *self == WatchedResource::Configuration
    }
}

#[derive(Default)]
pub(crate) struct InformerSet {
    streams: SelectAll<ResourceWatcher<WatchedResource>>,
    /// The started informers, each with a flag that is true once its first list has arrived.
    started: Vec<(WatchedResource, bool)>,
}

impl InformerSet {
    /// Starts the informer if it is not running. Returns true if it has synced.
    pub fn ensure_started(&mut self, api: &SharedApi, resource: WatchedResource) -> bool {
        if let Some((_, listed)) = self.started.iter().find(|(started, _)| *started == resource) {
            return *listed;
        }
        self.started.push((resource, false));
        self.streams.push(ResourceWatcher::new(api.clone(), resource));
        false
    }
    /// Returns true if all started informers have synced.
    pub fn all_synced(&self) -> bool {
        self.started.iter().all(|(_, listed)| *listed)
    }
    /// Marks the informer as synced. Returns true if it had synced before, in which case objects missing from
    /// the new list were deleted.
    pub fn mark_synced(&mut self, resource: WatchedResource) -> bool {
        let entry = self.started.iter_mut().find(|(started, _)| *started == resource);
        entry.is_some_and(|(_, listed)| std::mem::replace(listed, true))
    }
    pub async fn next(&mut self) -> Option<(WatchedResource, WatchUpdate)> {
        self.streams.next().await
    }
}
