//! Records Events about the NetworkPolicies and Services that need more of this node than their namespace may have.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base_clock::SystemClock;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Api, ObjectMeta, PostParams};
use node_client::watch::ObjectKey;
use tokio::sync::watch;
use tracing::warn;

use super::NetworkComponents;

/// Minimum interval between the Events of a namespace, so that a changing object cannot cause a flood.
const MIN_EVENT_INTERVAL: Duration = Duration::from_secs(5);

/// The texts of the Events about one kind.
pub struct RejectedKind {
    api_version: &'static str,
    kind: &'static str,
    component: &'static str,
    reason: &'static str,
    /// Returns the message for a node and the number of the namespace's rejected objects.
    message: fn(&str, usize) -> String,
    /// True if all nodes reject the same objects. The first to report one then speaks for all.
    is_cluster_wide: bool,
}

pub const POLICIES: RejectedKind = RejectedKind {
    api_version: "networking.k8s.io/v1",
    kind: "NetworkPolicy",
    component: "network-policy",
    reason: "PolicyTooLarge",
    message: |node, count| {
        format!(
            "The namespace's NetworkPolicies need more rules, addresses or memory than it may have on node {node}. The \
             largest of them ({count} in all) isolate their pods there, and allow less than they say. Merge or remove \
             some rules."
        )
    },
    is_cluster_wide: false,
};

pub const SERVICES: RejectedKind = RejectedKind {
    api_version: "v1",
    kind: "Service",
    component: "kube-proxy",
    reason: "ServiceTooLarge",
    message: |_, count| {
        format!(
            "The namespace's Services need more rules than it may have on a node. The largest of them ({count} in all) \
             refuse connections. Use fewer ports or external IPs, or turn off session affinity."
        )
    },
    is_cluster_wide: true,
};

/// Records an Event in each namespace whose rejected objects have changed.
pub async fn report(
    NetworkComponents { config, watch_clients, .. }: NetworkComponents,
    kind: &'static RejectedKind,
    mut rejected: watch::Receiver<BTreeSet<ObjectKey>>,
) {
    let mut reported = BTreeMap::new();
    while rejected.changed().await.is_ok() {
        let mut by_namespace = BTreeMap::<String, Vec<String>>::new();
        for (namespace, name) in rejected.borrow_and_update().iter() {
            by_namespace.entry(namespace.clone()).or_default().push(name.clone());
        }

        for (namespace, names) in &by_namespace {
            if reported.get(namespace) == Some(names) {
                continue;
            }
            let events = Api::<Event>::namespaced(watch_clients.as_node.clone(), namespace);
            match events.create(&PostParams::default(), &kind.event(&config.name, namespace, names)).await {
                Ok(_) => {}
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(error) => {
                    warn!(namespace, reason = kind.reason, error = %base_error::chain(&error), "failed to record an Event");
                }
            }
        }

        reported = by_namespace;
        tokio::time::sleep(MIN_EVENT_INTERVAL).await;
    }
}

impl RejectedKind {
    /// Returns an Event about the first of the rejected objects `names`.
    fn event(&self, node: &str, namespace: &str, names: &[String]) -> Event {
        let now = Some(Time(SystemClock::shared().now()));
        let name = names.first().filter(|_| self.is_cluster_wide).map(|first| format!("{first}.too-large"));
        Event {
            metadata: ObjectMeta {
                name,
                generate_name: Some(format!("{}-", self.component)),
                ..ObjectMeta::default()
            },
            involved_object: ObjectReference {
                api_version: Some(self.api_version.to_owned()),
                kind: Some(self.kind.to_owned()),
                namespace: Some(namespace.to_owned()),
                name: names.first().cloned(),
                ..ObjectReference::default()
            },
            type_: Some("Warning".to_owned()),
            reason: Some(self.reason.to_owned()),
            message: Some((self.message)(node, names.len())),
            source: Some(EventSource {
                component: Some(self.component.to_owned()),
                host: Some(node.to_owned()),
            }),
            count: Some(1),
            first_timestamp: now.clone(),
            last_timestamp: now,
            ..Event::default()
        }
    }
}
