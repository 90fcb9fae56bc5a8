//! Lists and watches resources. Each informer starts when it is first needed.
//!
//! For example, a cluster whose pods have no volumes does not watch volumes. An idle cluster needs three
//! watches, plus one for its configuration.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{FieldSelector, Gvr, Object, Status};
use api_scheduling::{DeviceKind, SchedulerConfiguration, StorageKind};
use base_backoff::ExponentialBackoff;
use futures::stream::{BoxStream, SelectAll, StreamExt};
use tenant_client::{ListOptions, SharedApi, WatchEvent, WatchOptions, WatchStream};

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
    /// Returns the namespace and field selector to watch. Only the configuration is restricted, to a single
    /// object.
    fn scope(self) -> (Option<String>, FieldSelector) {
        if self != WatchedResource::Configuration {
            return (None, FieldSelector::default());
        }
        let (namespace, name) = CONFIGURATION;
        let fields = FieldSelector::parse(&format!("metadata.name={name}")).unwrap_or_default();
        (Some(namespace.to_owned()), fields)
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

pub(crate) enum InformerEvent {
    Listed(Vec<Arc<Object>>),
    Event(WatchEvent),
}

#[derive(Default)]
pub(crate) struct InformerSet {
    streams: SelectAll<BoxStream<'static, (WatchedResource, InformerEvent)>>,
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
        self.streams.push(list_and_watch(api.clone(), resource).map(move |event| (resource, event)).boxed());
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
    pub async fn next(&mut self) -> Option<(WatchedResource, InformerEvent)> {
        self.streams.next().await
    }
}

enum InformerState {
    List,
    Stopped,
    Watch(u64),
    Follow(WatchStream, u64),
}

const RETRY_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(100), max: Duration::from_secs(30) };

/// Lists and watches one resource forever, with retries.
fn list_and_watch(api: SharedApi, resource: WatchedResource) -> impl futures::Stream<Item = InformerEvent> {
    let (namespace, fields) = resource.scope();
    futures::stream::unfold((InformerState::List, 0u32), move |(mut step, mut failures)| {
        let api = api.clone();
        let gvr = resource.gvr();
        let list =
            ListOptions { namespace: namespace.clone(), fields: fields.clone(), ..ListOptions::default() };
        let watch =
            WatchOptions { namespace: namespace.clone(), fields: fields.clone(), ..WatchOptions::default() };

        async move {
            loop {
                let failed = match step {
                    InformerState::List => match api.list(&gvr, list.clone()).await {
                        Ok(list) => {
                            return Some((
                                InformerEvent::Listed(list.items),
                                (InformerState::Watch(list.revision), 0),
                            ));
                        }
                        // If the scheduler's permission to read its configuration was removed, use the
                        // defaults.
                        Err(status) if status.code == 403 && resource == WatchedResource::Configuration => {
                            return Some((InformerEvent::Listed(Vec::new()), (InformerState::Stopped, 0)));
                        }
                        Err(status) => (InformerState::List, status),
                    },
                    InformerState::Stopped => return None,
                    InformerState::Watch(after) => {
                        match api.watch(&gvr, WatchOptions { after, ..watch.clone() }).await {
                            Ok(stream) => {
                                step = InformerState::Follow(stream, after);
                                continue;
                            }
                            Err(status) if status.code == 410 => {
                                step = InformerState::List;
                                continue;
                            }
                            Err(status) => (InformerState::Watch(after), status),
                        }
                    }
                    InformerState::Follow(mut stream, after) => match stream.next().await {
                        Some(Ok(event)) => {
                            let after = match &event {
                                WatchEvent::Added(object)
                                | WatchEvent::Modified(object)
                                | WatchEvent::Deleted(object) => object.header.revision.max(after),
                                WatchEvent::Bookmark(revision) => after.max(*revision),
                            };
                            return Some((
                                InformerEvent::Event(event),
                                (InformerState::Follow(stream, after), 0),
                            ));
                        }
                        Some(Err(status)) if status.code == 410 => {
                            step = InformerState::List;
                            continue;
                        }
                        Some(Err(status)) => (InformerState::Watch(after), status),
                        None => (InformerState::Watch(after), Status::timeout("the watch ended")),
                    },
                };

                failures = failures.saturating_add(1);
                tracing::debug!(
                    resource = %gvr,
                    error = %base_error::chain(&failed.1),
                    "failed to list or watch; retrying"
                );
                tokio::time::sleep(RETRY_BACKOFF.after(failures)).await;
                step = failed.0;
            }
        }
    })
}
