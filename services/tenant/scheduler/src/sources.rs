//! What is listed and watched, from the moment somebody needs it.
//!
//! A cluster whose pods have no volumes has no watch on volumes: an idle cluster costs three watches, and one
//! for its configuration.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{FieldSelector, Gvr, Object, Status};
use api_placement::{DeviceKind, Stored};
use api_reconcile::Backoff;
use futures::stream::{BoxStream, SelectAll, StreamExt};
use tenant_client::{ListOptions, SharedApi, WatchEvent, WatchOptions, WatchStream};

/// Namespace and name of the ConfigMap with a KubeSchedulerConfiguration.
pub(crate) const CONFIGURATION: (&str, &str) = ("kube-system", "kube-scheduler");

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Of {
    /// The ConfigMap that says how to decide.
    Configuration,
    Pods,
    Nodes,
    Namespaces,
    Services,
    ReplicationControllers,
    ReplicaSets,
    StatefulSets,
    Budgets,
    Storage(Stored),
    Devices(DeviceKind),
}

impl Of {
    fn gvr(self) -> Gvr {
        match self {
            Of::Configuration => Gvr::core("configmaps"),
            Of::Pods => Gvr::core("pods"),
            Of::Nodes => Gvr::core("nodes"),
            Of::Namespaces => Gvr::core("namespaces"),
            Of::Services => Gvr::core("services"),
            Of::ReplicationControllers => Gvr::core("replicationcontrollers"),
            Of::ReplicaSets => Gvr::new("apps", "v1", "replicasets"),
            Of::StatefulSets => Gvr::new("apps", "v1", "statefulsets"),
            Of::Budgets => Gvr::new("policy", "v1", "poddisruptionbudgets"),
            Of::Storage(Stored::Claims) => Gvr::core("persistentvolumeclaims"),
            Of::Storage(Stored::Volumes) => Gvr::core("persistentvolumes"),
            Of::Storage(Stored::Classes) => Gvr::new("storage.k8s.io", "v1", "storageclasses"),
            Of::Storage(Stored::CsiNodes) => Gvr::new("storage.k8s.io", "v1", "csinodes"),
            Of::Storage(Stored::Drivers) => Gvr::new("storage.k8s.io", "v1", "csidrivers"),
            Of::Storage(Stored::Capacities) => Gvr::new("storage.k8s.io", "v1", "csistoragecapacities"),
            Of::Storage(Stored::Attachments) => Gvr::new("storage.k8s.io", "v1", "volumeattachments"),
            Of::Devices(DeviceKind::Classes) => Gvr::new("resource.k8s.io", "v1", "deviceclasses"),
            Of::Devices(DeviceKind::Slices) => Gvr::new("resource.k8s.io", "v1", "resourceslices"),
            Of::Devices(DeviceKind::Claims) => crate::claims::CLAIMS,
        }
    }
    /// One object, for the configuration: namespace and field selector.
    fn scope(self) -> (Option<String>, FieldSelector) {
        if self != Of::Configuration {
            return (None, FieldSelector::default());
        }
        let (namespace, name) = CONFIGURATION;
        let fields = FieldSelector::parse(&format!("metadata.name={name}")).unwrap_or_default();
        (Some(namespace.to_owned()), fields)
    }
    /// The kind, for what says which pods belong together.
    pub fn owner(self) -> &'static str {
        match self {
            Of::ReplicationControllers => "ReplicationController",
            Of::ReplicaSets => "ReplicaSet",
            Of::StatefulSets => "StatefulSet",
            _ => "Service",
        }
    }
    /// Of a controller's kind, when its selector says which pods belong together.
    pub fn kind(kind: &str) -> Option<Of> {
        match kind {
            "ReplicationController" => Some(Of::ReplicationControllers),
            "ReplicaSet" => Some(Of::ReplicaSets),
            "StatefulSet" => Some(Of::StatefulSets),
            _ => None,
        }
    }
}

pub(crate) enum Signal {
    Listed(Vec<Arc<Object>>),
    Event(WatchEvent),
}

#[derive(Default)]
pub(crate) struct Sources {
    streams: SelectAll<BoxStream<'static, (Of, Signal)>>,
    /// With whether the first list is here.
    wanted: Vec<(Of, bool)>,
}

impl Sources {
    /// True when it is known; else it soon will be.
    pub fn want(&mut self, api: &SharedApi, of: Of) -> bool {
        if let Some((_, listed)) = self.wanted.iter().find(|(one, _)| *one == of) {
            return *listed;
        }
        self.wanted.push((of, false));
        self.streams.push(source(api.clone(), of).map(move |signal| (of, signal)).boxed());
        false
    }
    /// False while something that was asked for is on its way.
    pub fn are_listed(&self) -> bool {
        self.wanted.iter().all(|(_, listed)| *listed)
    }
    /// True when it was known before, so that what is missing in the new list is gone.
    pub fn listed(&mut self, of: Of) -> bool {
        let known = self.wanted.iter_mut().find(|(one, _)| *one == of);
        known.is_some_and(|(_, listed)| std::mem::replace(listed, true))
    }
    pub async fn next(&mut self) -> Option<(Of, Signal)> {
        self.streams.next().await
    }
}

enum Step {
    List,
    Never,
    Watch(u64),
    Follow(WatchStream, u64),
}

const RETRY: Backoff = Backoff { first: Duration::from_millis(100), most: Duration::from_secs(30) };

/// One resource, listed and watched for ever.
fn source(api: SharedApi, what: Of) -> impl futures::Stream<Item = Signal> {
    let (namespace, fields) = what.scope();
    futures::stream::unfold((Step::List, 0u32), move |(mut step, mut failures)| {
        let (api, of) = (api.clone(), what.gvr());
        let list =
            ListOptions { namespace: namespace.clone(), fields: fields.clone(), ..ListOptions::default() };
        let watch =
            WatchOptions { namespace: namespace.clone(), fields: fields.clone(), ..WatchOptions::default() };
        async move {
            loop {
                let failed = match step {
                    Step::List => match api.list(&of, list.clone()).await {
                        Ok(list) => {
                            return Some((Signal::Listed(list.items), (Step::Watch(list.revision), 0)));
                        }
                        // Who takes the scheduler's right to be configured away wants it as it is.
                        Err(status) if status.code == 403 && what == Of::Configuration => {
                            return Some((Signal::Listed(Vec::new()), (Step::Never, 0)));
                        }
                        Err(status) => (Step::List, status),
                    },
                    Step::Never => return None,
                    Step::Watch(after) => {
                        match api.watch(&of, WatchOptions { after, ..watch.clone() }).await {
                            Ok(stream) => {
                                step = Step::Follow(stream, after);
                                continue;
                            }
                            Err(status) if status.code == 410 => {
                                step = Step::List;
                                continue;
                            }
                            Err(status) => (Step::Watch(after), status),
                        }
                    }
                    Step::Follow(mut stream, after) => match stream.next().await {
                        Some(Ok(event)) => {
                            let after = match &event {
                                WatchEvent::Added(object)
                                | WatchEvent::Modified(object)
                                | WatchEvent::Deleted(object) => object.header.revision.max(after),
                                WatchEvent::Bookmark(revision) => after.max(*revision),
                            };
                            return Some((Signal::Event(event), (Step::Follow(stream, after), 0)));
                        }
                        Some(Err(status)) if status.code == 410 => {
                            step = Step::List;
                            continue;
                        }
                        Some(Err(status)) => (Step::Watch(after), status),
                        None => (Step::Watch(after), Status::timeout("the watch ended")),
                    },
                };
                failures = failures.saturating_add(1);
                tracing::debug!(resource = %of, status = %failed.1, "failed to list or watch; retrying");
                tokio::time::sleep(RETRY.after(failures)).await;
                step = failed.0;
            }
        }
    })
}
