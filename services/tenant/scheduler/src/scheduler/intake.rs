//! What each list and event means for the cluster as it is known, and for the pods that wait.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Gvk, Object};
use api_placement::{Budget, Change, Configuration, DeviceKind, Labels, Owners, Seen, Stored};
use api_reconcile::{Backoff, EventText, Regarding};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use tenant_client::WatchEvent;

use super::Scheduler;
use crate::sources::{CONFIGURATION, Of, Signal};
use crate::waiting::Key;
use crate::{configuration, state};

const BUDGET: Gvk = Gvk::new("policy", "v1", "PodDisruptionBudget");
/// Objects of a list that are read before others get their turn: about as long as a round.
const LISTED_AT_ONCE: usize = 64;

impl Scheduler {
    pub(super) async fn take_in(&mut self, of: Of, signal: Signal) {
        match signal {
            Signal::Listed(items) => {
                if self.sources.listed(of) {
                    self.forget_unlisted(of, &items);
                }
                for some in items.chunks(LISTED_AT_ONCE) {
                    some.iter().for_each(|object| self.saw(of, object));
                    tokio::task::yield_now().await;
                }
            }
            Signal::Event(WatchEvent::Added(object) | WatchEvent::Modified(object)) => self.saw(of, &object),
            Signal::Event(WatchEvent::Deleted(object)) => self.lost(of, &key(&object)),
            Signal::Event(WatchEvent::Bookmark(_)) => {}
        }
    }

    fn saw(&mut self, of: Of, object: &Arc<Object>) {
        let key = key(object);
        match of {
            Of::Configuration => self.saw_configuration(object),
            Of::Nodes => match self.state.saw_node(object) {
                Seen::New(node) => self.wake(&Change::NodeAdded(&node)),
                Seen::Changed(before, after) => self.wake(&Change::NodeChanged(&before, &after)),
                Seen::Same => {}
            },
            Of::Namespaces => {
                if self.state.cluster.see_namespace(&key.1, Some(&object.header.labels.to_map())) {
                    self.wake(&Change::Namespace);
                }
            }
            Of::Pods => self.saw_pod(key, object),
            Of::Services | Of::ReplicationControllers => {
                let labels =
                    object.field("spec.selector").and_then(|it| serde_json::from_value::<Labels>(it).ok());
                let selector = labels.as_ref().map(Owners::from_labels);
                self.state.cluster.owners.see(of.owner(), &key.0, &key.1, selector);
            }
            Of::ReplicaSets | Of::StatefulSets => {
                let selector = object.field("spec.selector");
                let selector = selector.and_then(|it| serde_json::from_value::<LabelSelector>(it).ok());
                let selector = selector.as_ref().map(Owners::from_selector);
                self.state.cluster.owners.see(of.owner(), &key.0, &key.1, selector);
            }
            Of::Storage(of) => {
                if self.state.saw_storage(of, object) {
                    match of {
                        Stored::Claims => self.wake(&Change::Claim(&key.0, &key.1)),
                        _ => self.wake(&Change::Storage),
                    }
                }
            }
            Of::Devices(of) => {
                if self.state.saw_devices(of, object) {
                    self.wake(&Change::Devices);
                } else if of == DeviceKind::Claims {
                    self.wake(&Change::DeviceClaim(&key.0, &key.1));
                }
            }
            Of::Budgets => {
                if let Ok(budget) = object.view::<PodDisruptionBudget>(&BUDGET) {
                    let name = (key.0.to_string(), key.1.to_string());
                    self.state.cluster.budgets.insert(name, Budget::of(&budget));
                }
            }
        }
    }

    fn saw_configuration(&mut self, object: &Object) {
        match configuration::read(object) {
            Ok(configuration) => self.configure(configuration),
            Err(errors) => {
                let what = format!(
                    "{errors}; until this is fixed, the scheduler keeps the last valid configuration, or \
                     uses the defaults after it restarts or the cluster becomes idle"
                );
                let text = EventText::warning("InvalidConfiguration", what).action("Configuring");
                let map = Regarding {
                    api_version: "v1".to_owned(),
                    kind: "ConfigMap".to_owned(),
                    namespace: object.header.namespace.as_deref().map(str::to_owned),
                    name: object.header.name.to_string(),
                    uid: object.header.uid.to_string(),
                    resource_version: String::new(),
                };
                self.record(map, "default-scheduler", text);
            }
        }
    }
    fn configure(&mut self, configuration: Configuration) {
        if self.configuration == configuration {
            return;
        }
        let (first, most) = configuration.backoff;
        self.waiting.backoff = Backoff { first: Duration::from_secs(first), most: Duration::from_secs(most) };
        self.configuration = configuration;
        self.state.cluster.forget_results();
        self.waiting.release_all();
    }

    fn saw_pod(&mut self, key: Key, object: &Object) {
        if !self.state.is_same_pod(&key, object) {
            self.lost(Of::Pods, &key);
        }
        match self.state.saw_pod(&key, object) {
            state::Change::Wants(pod) => {
                // What an earlier leader, or somebody else, had begun.
                if self.waiting.put(key.clone(), pod.clone()) && !pod.nominated.is_empty() {
                    self.nominate(&key, &pod.nominated);
                }
            }
            state::Change::Withdrawn => {
                self.waiting.remove(&key);
                self.withdraw(&key, "");
            }
            state::Change::Placed(pod) => {
                self.waiting.remove(&key);
                self.withdraw(&key, &pod.node);
                self.wake(&Change::PodPlaced(&pod));
            }
            state::Change::Differs(before, after) => self.wake(&Change::PodChanged(&before, &after)),
            state::Change::Gone(pod) => {
                self.waiting.remove(&key);
                self.wake(&Change::PodGone(&pod));
            }
            state::Change::Nothing => {}
        }
    }

    fn lost(&mut self, of: Of, key: &Key) {
        match of {
            Of::Configuration => self.configure(Configuration::default()),
            Of::Nodes => {
                if let Some(node) = self.state.cluster.lose_node(&key.1) {
                    self.wake(&Change::NodeGone(&node));
                }
            }
            Of::Namespaces => drop(self.state.cluster.see_namespace(&key.1, None)),
            Of::Pods => {
                self.waiting.remove(key);
                if let Some(pod) = self.state.lost_pod(key) {
                    self.wake(&Change::PodGone(&pod));
                }
            }
            Of::Budgets => drop(self.state.cluster.budgets.remove(&(key.0.to_string(), key.1.to_string()))),
            Of::Storage(of) => {
                self.state.cluster.storage.lose(of, &key.0, &key.1);
                // An attachment less makes room for another, and a driver less asks nothing any more.
                if matches!(of, Stored::Attachments | Stored::Drivers | Stored::CsiNodes) {
                    self.wake(&Change::Storage);
                }
            }
            Of::Devices(of) => {
                self.state.cluster.devices.lose(of, &key.0, &key.1);
                self.wake(&Change::Devices);
            }
            Of::Services | Of::ReplicationControllers | Of::ReplicaSets | Of::StatefulSets => {
                self.state.cluster.owners.see(of.owner(), &key.0, &key.1, None);
            }
        }
    }

    /// What a fresh list doesn't show went away while nobody watched.
    fn forget_unlisted(&mut self, of: Of, items: &[Arc<Object>]) {
        let present: HashSet<Key> = items.iter().map(|object| key(object)).collect();
        let global = |name: String| -> Key { (Arc::from(""), name.into()) };
        let cluster = &self.state.cluster;
        let known: Vec<Key> = match of {
            Of::Configuration => vec![(CONFIGURATION.0.into(), CONFIGURATION.1.into())],
            Of::Pods => self.state.placed_keys().into_iter().chain(self.waiting.keys()).collect(),
            Of::Nodes => cluster.node_names().into_iter().map(global).collect(),
            Of::Namespaces => cluster.namespace_names().into_iter().map(global).collect(),
            Of::Budgets => cluster
                .budgets
                .keys()
                .map(|(space, name)| (space.as_str().into(), name.as_str().into()))
                .collect(),
            Of::Devices(of) => {
                let names = cluster.devices.names(of).into_iter();
                names.map(|(space, name)| (space.into(), name.into())).collect()
            }
            Of::Storage(of) => {
                let names = cluster.storage.names(of).into_iter();
                names.map(|(space, name)| (space.into(), name.into())).collect()
            }
            Of::Services | Of::ReplicationControllers | Of::ReplicaSets | Of::StatefulSets => {
                cluster.owners.names(of.owner()).map(|(space, name)| (space.into(), name.into())).collect()
            }
        };
        known.iter().filter(|key| !present.contains(*key)).for_each(|key| self.lost(of, key));
    }

    pub(super) fn wake(&mut self, change: &Change<'_>) {
        self.waiting.wake(change, &self.configuration);
    }
}

fn key(object: &Object) -> Key {
    (object.header.namespace.as_deref().unwrap_or_default().into(), (&*object.header.name).into())
}
