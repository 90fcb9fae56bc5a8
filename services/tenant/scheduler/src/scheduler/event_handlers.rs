//! Applies lists and watch events to the scheduler's cache and queue.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Gvk, Object, steps};
use api_reconcile::{EventText, InvolvedObject, MAX_PLAN_CPU_TIME};
use api_scheduling::{
    ClusterEvent, DeviceKind, DisruptionBudget, Labels, NodeUpdate, OwnerSelectors, SchedulerConfiguration,
    StorageKind,
};
use base_backoff::ExponentialBackoff;
use base_fair_cpu::{work_limit, yield_if_overdue};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use tenant_client::{WatchEvent, WatchUpdate};

use super::{Scheduler, WATCH_TIME_SLICE};
use crate::informers::{CONFIGURATION, WatchedResource};
use crate::queue::ObjectKey;
use crate::state;

const BUDGET: Gvk = Gvk::new("policy", "v1", "PodDisruptionBudget");

impl Scheduler {
    pub(super) async fn handle_informer_event(&mut self, source: WatchedResource, event: WatchUpdate) {
        match event {
            WatchUpdate::Listed { items, .. } => {
                if self.informers.mark_synced(source) {
                    let unlisted = self.unlisted_keys(source, &items);
                    for key in unlisted {
                        self.apply_change(|scheduler| scheduler.on_delete(source, &key)).await;
                    }
                }

                // Yield by time and not by count. Each yield waits behind all requests of a busy cluster, and most
                // objects of a relist take less than a microsecond.
                let mut yield_at = self.clock.monotonic() + WATCH_TIME_SLICE;
                for object in items {
                    self.apply_change(|scheduler| scheduler.on_update(source, &object)).await;
                    if self.clock.monotonic() >= yield_at {
                        tokio::task::yield_now().await;
                        yield_at = self.clock.monotonic() + WATCH_TIME_SLICE;
                    }
                }
            }
            WatchUpdate::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
                self.apply_change(|scheduler| scheduler.on_update(source, &object)).await;
            }
            WatchUpdate::Event(WatchEvent::Deleted(object)) => {
                self.apply_change(|scheduler| scheduler.on_delete(source, &key(&object))).await;
            }
            WatchUpdate::Event(WatchEvent::Bookmark(_)) => {}
        }
    }

    /// Panics if `handle` takes too long, because the cache is then incomplete. The host restarts a control loop that
    /// has panicked.
    async fn apply_change(&mut self, handle: impl FnOnce(&mut Scheduler)) {
        if steps::run_until(work_limit(MAX_PLAN_CPU_TIME), || handle(self)).is_err() {
            let message = "a change of a pod or node is too expensive for the scheduler";
            self.api.log_error("scheduler", message);
            panic!("{message}");
        }
        yield_if_overdue().await;
    }

    fn on_update(&mut self, source: WatchedResource, object: &Arc<Object>) {
        let key = key(object);
        match source {
            WatchedResource::Configuration => self.on_configuration_update(object),
            WatchedResource::Nodes => match self.state.update_node(object) {
                NodeUpdate::New(node) => self.requeue_for(&ClusterEvent::NodeAdded(&node)),
                NodeUpdate::Changed(before, after) => {
                    self.requeue_for(&ClusterEvent::NodeChanged(&before, &after))
                }
                NodeUpdate::Unchanged => {}
            },
            WatchedResource::Namespaces => {
                if self.state.cluster.update_namespace(&key.1, Some(&object.header.labels.to_map())) {
                    self.requeue_for(&ClusterEvent::Namespace);
                }
            }
            WatchedResource::Pods => self.on_pod_update(key, object),
            WatchedResource::Services | WatchedResource::ReplicationControllers => {
                let labels = object
                    .field("spec.selector")
                    .and_then(|value| serde_json::from_value::<Labels>(value).ok());
                let selector = labels.as_ref().map(OwnerSelectors::from_labels);
                self.state.cluster.owners.update(source.owner_kind(), &key.0, &key.1, selector);
            }
            WatchedResource::ReplicaSets | WatchedResource::StatefulSets => {
                let selector = object.field("spec.selector");
                let selector = selector.and_then(|value| serde_json::from_value::<LabelSelector>(value).ok());
                let selector = selector.as_ref().map(OwnerSelectors::from_selector);
                self.state.cluster.owners.update(source.owner_kind(), &key.0, &key.1, selector);
            }
            WatchedResource::Storage(source) => {
                if self.state.update_storage(source, object) {
                    match source {
                        StorageKind::Claims => self.requeue_for(&ClusterEvent::Claim(&key.0, &key.1)),
                        _ => self.requeue_for(&ClusterEvent::Storage),
                    }
                }
            }
            WatchedResource::Devices(source) => {
                if self.state.update_devices(source, object) {
                    self.on_devices_change(source);
                } else if source == DeviceKind::Claims {
                    self.requeue_for(&ClusterEvent::DeviceClaim(&key.0, &key.1));
                }
            }
            WatchedResource::Budgets => {
                if let Ok(budget) = object.view::<PodDisruptionBudget>(&BUDGET) {
                    let name = (key.0.to_string(), key.1.to_string());
                    self.state.cluster.budgets.insert(name, DisruptionBudget::from_pdb(&budget));
                }
            }
        }
    }

    fn on_devices_change(&mut self, kind: DeviceKind) {
        if kind == DeviceKind::Classes {
            self.state.cluster.clear_results();
            self.requeue_for(&ClusterEvent::DeviceClasses);
        } else {
            self.requeue_for(&ClusterEvent::Devices);
        }
    }

    fn on_configuration_update(&mut self, object: &Object) {
        let parse = |text: &[u8]| api_wire::yaml::read(text).map(|parsed| parsed.value);
        match SchedulerConfiguration::from_config_map(object, parse) {
            Ok(configuration) => self.configure(configuration),
            Err(errors) => {
                let message = format!(
                    "{errors}; until this is fixed, the scheduler keeps the last valid configuration, or \
                     uses the defaults after it restarts or the cluster becomes idle"
                );
                let text = EventText::warning("InvalidConfiguration", message).action("Configuring");
                let config_map = InvolvedObject {
                    api_version: "v1".to_owned(),
                    kind: "ConfigMap".to_owned(),
                    namespace: object.header.namespace.as_deref().map(str::to_owned),
                    name: object.header.name.to_string(),
                    uid: object.header.uid.to_string(),
                    resource_version: String::new(),
                };
                self.record(config_map, "default-scheduler", text);
            }
        }
    }
    fn configure(&mut self, configuration: SchedulerConfiguration) {
        if self.configuration == configuration {
            return;
        }
        let (initial, max) = configuration.backoff;
        self.queue.backoff =
            ExponentialBackoff { initial: Duration::from_secs(initial), max: Duration::from_secs(max) };
        self.configuration = configuration;
        self.state.cluster.clear_results();
        self.queue.release_all();
    }

    fn on_pod_update(&mut self, key: ObjectKey, object: &Object) {
        if !self.state.is_same_pod(&key, object) {
            self.on_delete(WatchedResource::Pods, &key);
        }

        match self.state.update_pod(&key, object) {
            state::PodUpdate::Pending(pod) => {
                // Continue a preemption that an earlier leader or another component started.
                if self.queue.add_or_update(key.clone(), pod.clone()) && !pod.nominated.is_empty() {
                    self.nominate(&key, &pod.nominated);
                }
            }
            state::PodUpdate::NotSchedulable => {
                self.queue.remove(&key);
                self.remove_nomination(&key, "");
            }
            state::PodUpdate::Assigned(pod) => {
                self.queue.remove(&key);
                self.remove_nomination(&key, &pod.node);
                self.requeue_for(&ClusterEvent::PodAssigned(&pod));
            }
            state::PodUpdate::Modified(before, after) => {
                self.requeue_for(&ClusterEvent::PodChanged(&before, &after))
            }
            state::PodUpdate::Removed(pod) => {
                self.queue.remove(&key);
                self.requeue_for(&ClusterEvent::PodDeleted(&pod));
            }
            state::PodUpdate::Unchanged => {}
        }
    }

    fn on_delete(&mut self, source: WatchedResource, key: &ObjectKey) {
        match source {
            WatchedResource::Configuration => self.configure(SchedulerConfiguration::default()),
            WatchedResource::Nodes => {
                if let Some(node) = self.state.cluster.remove_node(&key.1) {
                    self.requeue_for(&ClusterEvent::NodeDeleted(&node));
                }
            }
            WatchedResource::Namespaces => drop(self.state.cluster.update_namespace(&key.1, None)),
            WatchedResource::Pods => {
                self.queue.remove(key);
                if let Some(pod) = self.state.remove_pod(key) {
                    self.requeue_for(&ClusterEvent::PodDeleted(&pod));
                }
            }
            WatchedResource::Budgets => {
                drop(self.state.cluster.budgets.remove(&(key.0.to_string(), key.1.to_string())))
            }
            WatchedResource::Storage(source) => {
                self.state.cluster.storage.remove(source, &key.0, &key.1);
                // A deleted attachment frees a volume slot, and a deleted driver or CSINode no longer imposes
                // restrictions.
                if matches!(source, StorageKind::Attachments | StorageKind::Drivers | StorageKind::CsiNodes) {
                    self.requeue_for(&ClusterEvent::Storage);
                }
            }
            WatchedResource::Devices(source) => {
                self.state.cluster.devices.remove(source, &key.0, &key.1);
                self.on_devices_change(source);
            }
            WatchedResource::Services
            | WatchedResource::ReplicationControllers
            | WatchedResource::ReplicaSets
            | WatchedResource::StatefulSets => {
                self.state.cluster.owners.update(source.owner_kind(), &key.0, &key.1, None);
            }
        }
    }

    /// Returns the cached objects that are missing from a new list. They were deleted while the watch was down.
    fn unlisted_keys(&self, source: WatchedResource, items: &[Arc<Object>]) -> Vec<ObjectKey> {
        let present: HashSet<(&str, &str)> = items
            .iter()
            .map(|object| (object.header.namespace.as_deref().unwrap_or_default(), &*object.header.name))
            .collect();

        let cluster_scoped = |name: String| -> ObjectKey { (Arc::from(""), name.into()) };
        let cluster = &self.state.cluster;
        let cached: Vec<ObjectKey> = match source {
            WatchedResource::Configuration => vec![(CONFIGURATION.0.into(), CONFIGURATION.1.into())],
            WatchedResource::Pods => {
                self.state.assigned_keys().into_iter().chain(self.queue.keys()).collect()
            }
            WatchedResource::Nodes => cluster.node_names().into_iter().map(cluster_scoped).collect(),
            WatchedResource::Namespaces => {
                cluster.namespace_names().into_iter().map(cluster_scoped).collect()
            }
            WatchedResource::Budgets => cluster
                .budgets
                .keys()
                .map(|(namespace, name)| (namespace.as_str().into(), name.as_str().into()))
                .collect(),
            WatchedResource::Devices(source) => {
                let names = cluster.devices.names(source).into_iter();
                names.map(|(namespace, name)| (namespace.into(), name.into())).collect()
            }
            WatchedResource::Storage(source) => {
                let names = cluster.storage.names(source).into_iter();
                names.map(|(namespace, name)| (namespace.into(), name.into())).collect()
            }
            WatchedResource::Services
            | WatchedResource::ReplicationControllers
            | WatchedResource::ReplicaSets
            | WatchedResource::StatefulSets => cluster
                .owners
                .names(source.owner_kind())
                .map(|(namespace, name)| (namespace.into(), name.into()))
                .collect(),
        };

        cached.into_iter().filter(|key| !present.contains(&(&*key.0, &*key.1))).collect()
    }

    pub(super) fn requeue_for(&mut self, change: &ClusterEvent<'_>) {
        self.queue.requeue_for(change, &self.configuration);
    }
}

fn key(object: &Object) -> ObjectKey {
    (object.header.namespace.as_deref().unwrap_or_default().into(), (&*object.header.name).into())
}
