//! Publishes a cluster's links in the ConfigMaps of [`api_helpers::links`].
//!
//! `carriers` chooses the nodes that dial the edges, `targets` resolves a link to pods, and `policies` tells whether
//! NetworkPolicies admit it. Each linked Service has its own key and writes only its own entries, so one that is
//! expensive to resolve does not keep the others out of date.
//!
//! Not here: the tunnels (`node-links`), and who may open a link (the manager and the edges).

mod carriers;
mod policies;
mod targets;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_helpers::links::{
    DATA_KEY, LinkEdge, LinkTargets, LinkTunnels, NAMESPACE, TARGETS_CONFIG_MAP, TUNNELS_CONFIG_MAP,
    URLS_CONFIG_MAP, URLS_LABEL, read_config_map, url_variable,
};
use api_machinery::{LabelSelector, Object};
use api_reconcile::{ReconcileAction, ReconcilePlan};
use futures::stream::{self, BoxStream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;

use self::carriers::LinkNode;
use self::targets::LinkResolver;
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::cluster::defaults::CLUSTER_DEFAULTS;
use crate::cluster::network::ClusterNetwork;
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::draft::{ObjectDraft, create};

/// Time for which a leaving carrier stays beside its replacement. A node needs a few round trips to dial the edges.
const HANDOVER_TIME: Duration = Duration::from_secs(2);

/// Maximum number of pods of all links together. Their entries then fill a third of a ConfigMap.
const MAX_PODS: usize = 4096;
/// Maximum number of pods of one link, all of which are parsed when one changes. They can take more traffic than three
/// carriers bring.
const MAX_PODS_PER_LINK: usize = 256;

/// The links of a cluster. They come from the manager, and are not among the cluster's objects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkSettings {
    pub cluster_id: String,
    pub links: Vec<LinkSpec>,
    pub edges: Vec<LinkEdge>,
}

/// A link, and the Service's port that it leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkSpec {
    pub id: String,
    pub name: String,
    pub url: String,
    pub namespace: String,
    pub service: String,
    /// A number or a name.
    pub port: String,
}

impl LinkSpec {
    /// Returns the target as edges and nodes compare it, such as `web/api:80`.
    pub fn target(&self) -> String {
        format!("{}/{}:{}", self.namespace, self.service, self.port)
    }

    fn service_key(&self) -> ObjectKey {
        ObjectKey::new(res::SERVICES, &self.namespace, &self.service)
    }

    fn leads_to(&self, service: &ObjectKey) -> bool {
        self.namespace == *service.namespace && self.service == *service.name
    }
}

pub struct LinkController {
    settings: watch::Receiver<Arc<LinkSettings>>,
    network: ClusterNetwork,
    has_custom_pod_network: bool,
    /// The selector that each linked Service had at its last plan, so that a change of a pod needs no parsing.
    selectors: HashMap<ObjectKey, LabelSelector>,
    /// The time at which the present list of carriers was first observed.
    carriers_observed_at: Duration,
}

impl LinkController {
    pub fn new(
        settings: watch::Receiver<Arc<LinkSettings>>,
        network: ClusterNetwork,
        has_custom_pod_network: bool,
    ) -> LinkController {
        LinkController {
            settings,
            network,
            has_custom_pod_network,
            selectors: HashMap::new(),
            carriers_observed_at: Duration::ZERO,
        }
    }

    fn plan_tunnels(
        &self,
        cache: &InformerCache,
        settings: &LinkSettings,
        now: ClockReading,
    ) -> ReconcilePlan {
        let handover_left = (self.carriers_observed_at + HANDOVER_TIME).saturating_sub(now.mono);
        let current: LinkTunnels = published(cache, TUNNELS_CONFIG_MAP);
        let choice = carriers::choose(cache, &current.carriers, handover_left.is_zero());

        let tunnels = LinkTunnels {
            cluster_id: settings.cluster_id.clone(),
            edges: settings.edges.clone(),
            carriers: choice.names,
        };
        ReconcilePlan {
            actions: publish(cache, TUNNELS_CONFIG_MAP, &tunnels),
            requeue_after: Some(handover_left).filter(|left| choice.is_handing_over && !left.is_zero()),
        }
    }

    /// Resolves the links to one Service.
    fn plan_service(
        &mut self,
        cache: &InformerCache,
        settings: &LinkSettings,
        key: &ObjectKey,
    ) -> ReconcilePlan {
        let links: Vec<&LinkSpec> = settings.links.iter().filter(|link| link.leads_to(key)).collect();
        if links.is_empty() {
            return ReconcilePlan::empty();
        }

        let service = targets::read_service(cache, key);
        match &service {
            Ok(service) => self.selectors.insert(key.clone(), service.selector.clone()),
            Err(_) => self.selectors.remove(key),
        };

        let resolver = LinkResolver {
            cache,
            network: &self.network,
            has_custom_pod_network: self.has_custom_pod_network,
            max_pods: (MAX_PODS / settings.links.len()).clamp(1, MAX_PODS_PER_LINK),
        };
        let mut targets = published_targets(cache, settings);
        targets.links.retain(|entry| links.iter().all(|link| link.id != entry.id));
        targets.links.extend(links.iter().map(|link| resolver.resolve(link, &service)));
        targets.links.sort_by(|left, right| left.id.cmp(&right.id));
        ReconcilePlan::from_actions(publish(cache, TARGETS_CONFIG_MAP, &targets))
    }

    /// Removes the entries of deleted links.
    fn plan_pruning(&mut self, cache: &InformerCache, settings: &LinkSettings) -> ReconcilePlan {
        self.selectors.retain(|key, _| settings.links.iter().any(|link| link.leads_to(key)));
        if cache.get(res::CONFIG_MAPS, NAMESPACE, TARGETS_CONFIG_MAP).is_none() {
            return ReconcilePlan::empty();
        }
        ReconcilePlan::from_actions(publish(cache, TARGETS_CONFIG_MAP, &published_targets(cache, settings)))
    }
}

impl Controller for LinkController {
    /// A webhook or a quota must not keep a link on the address of a pod that is gone.
    fn name(&self) -> &'static str {
        CLUSTER_DEFAULTS
    }
    fn event_source(&self) -> &'static str {
        "link-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[
            res::CONFIG_MAPS,
            res::DEFINITIONS,
            res::NAMESPACES,
            res::NETWORK_POLICIES,
            res::NODES,
            res::PODS,
            res::SERVICES,
        ]
    }
    /// The keys of all Services write the same ConfigMap.
    fn workers(&self) -> usize {
        1
    }

    fn external_keys(&self) -> Option<BoxStream<'static, ObjectKey>> {
        let mut settings = self.settings.clone();
        let has_links = !settings.borrow_and_update().links.is_empty();
        if has_links {
            settings.mark_changed();
        }

        let changes = stream::unfold(settings, |mut settings| async move {
            settings.changed().await.ok()?;
            let keys = all_keys(&settings.borrow_and_update());
            Some((stream::iter(keys), settings))
        });
        Some(changes.flatten().boxed())
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let settings = self.settings.borrow().clone();
        let header = &change.object.header;
        let namespace = header.namespace.as_deref().unwrap_or_default();
        let is_modified = change.kind == ChangeKind::Modified;
        let links_in_namespace = settings.links.iter().filter(|link| link.namespace == namespace);

        match (change.resource, namespace, &*header.name) {
            (res::CONFIG_MAPS, _, URLS_CONFIG_MAP) => enqueue(urls_key()),
            (res::CONFIG_MAPS, NAMESPACE, TUNNELS_CONFIG_MAP) => {
                self.carriers_observed_at = now.mono;
                enqueue(node_map_key(TUNNELS_CONFIG_MAP));
            }
            // Only this controller modifies the data.
            (res::CONFIG_MAPS, NAMESPACE, TARGETS_CONFIG_MAP) if is_modified => {
                enqueue(node_map_key(TARGETS_CONFIG_MAP));
            }
            (res::CONFIG_MAPS, NAMESPACE, TARGETS_CONFIG_MAP) => {
                all_keys(&settings).into_iter().for_each(enqueue)
            }
            _ if settings.links.is_empty() => {}

            (res::PODS, ..) => {
                let may_select = |selector: &LabelSelector| {
                    change
                        .old
                        .into_iter()
                        .chain([change.object])
                        .any(|pod| selector.may_match(&pod.header.labels))
                };
                let services = links_in_namespace.map(LinkSpec::service_key);
                services.filter(|key| self.selectors.get(key).is_some_and(may_select)).for_each(enqueue);
            }
            (res::SERVICES, _, name) => {
                links_in_namespace
                    .filter(|link| link.service == name)
                    .map(LinkSpec::service_key)
                    .for_each(enqueue);
            }
            (res::NETWORK_POLICIES, ..) => links_in_namespace.map(LinkSpec::service_key).for_each(enqueue),
            (res::NODES, ..) => {
                let old = change.old.filter(|_| is_modified);
                if old.is_none_or(|old| LinkNode::from_object(old) != LinkNode::from_object(change.object)) {
                    all_keys(&settings).into_iter().for_each(enqueue);
                }
            }
            // The hint about NetworkPolicies depends on these two.
            (res::NAMESPACES, _, NAMESPACE) => all_keys(&settings).into_iter().for_each(enqueue),
            (res::DEFINITIONS, ..) if !is_modified => all_keys(&settings).into_iter().for_each(enqueue),
            (res::NAMESPACES, _, name) if settings.links.iter().any(|link| link.namespace == name) => {
                enqueue(urls_key());
            }
            _ => {}
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let settings = self.settings.borrow().clone();
        match (key.resource, &*key.name) {
            (res::SERVICES, _) => self.plan_service(cache, &settings, key),
            (_, URLS_CONFIG_MAP) => plan_urls(cache, &settings),
            _ if settings.links.is_empty() => {
                self.selectors.clear();
                ReconcilePlan::from_actions(Vec::from_iter(withdraw(cache, key)))
            }
            (_, TUNNELS_CONFIG_MAP) => self.plan_tunnels(cache, &settings, now),
            _ => self.plan_pruning(cache, &settings),
        }
    }
}

fn node_map_key(name: &str) -> ObjectKey {
    ObjectKey::new(res::CONFIG_MAPS, NAMESPACE, name)
}

/// Returns the one key for the URLs in all namespaces.
fn urls_key() -> ObjectKey {
    ObjectKey::new(res::CONFIG_MAPS, "", URLS_CONFIG_MAP)
}

/// The tunnels come first, because the nodes need the longest to act on them.
fn all_keys(settings: &LinkSettings) -> Vec<ObjectKey> {
    let mut keys = vec![node_map_key(TUNNELS_CONFIG_MAP)];
    keys.extend(settings.links.iter().map(LinkSpec::service_key));
    keys.extend([node_map_key(TARGETS_CONFIG_MAP), urls_key()]);
    keys
}

/// Returns the content of a ConfigMap for nodes, or the default if there is none.
fn published<T: DeserializeOwned + Default>(cache: &InformerCache, name: &str) -> T {
    cache.get(res::CONFIG_MAPS, NAMESPACE, name).and_then(|map| read_config_map(map)).unwrap_or_default()
}

/// Returns the published entries of the links that still exist.
fn published_targets(cache: &InformerCache, settings: &LinkSettings) -> LinkTargets {
    let ids: BTreeSet<&str> = settings.links.iter().map(|link| link.id.as_str()).collect();
    let mut targets: LinkTargets = published(cache, TARGETS_CONFIG_MAP);
    targets.links.retain(|entry| ids.contains(entry.id.as_str()));
    targets
}

/// Returns the write, if any, that gives a ConfigMap for nodes this content.
fn publish(cache: &InformerCache, name: &str, content: &impl Serialize) -> Vec<ReconcileAction> {
    // Serializing cannot fail, because all keys are strings.
    let data = json!({DATA_KEY: serde_json::to_string(content).unwrap_or_default()});
    Vec::from_iter(write_data(cache, &node_map_key(name), json!({}), data))
}

/// Returns the write, if any, that gives a ConfigMap this data. A new one gets `labels`.
fn write_data(cache: &InformerCache, key: &ObjectKey, labels: Value, data: Value) -> Option<ReconcileAction> {
    let Some(map) = ObjectDraft::load(cache, key) else {
        let metadata = json!({"name": *key.name, "namespace": *key.namespace, "labels": labels});
        return Some(create(cache, res::CONFIG_MAPS, json!({"metadata": metadata, "data": data})));
    };
    (map.get("data") != Some(&data)).then(|| map.replace_data(cache, data))
}

/// Deletes a ConfigMap, and empties it if a finalizer keeps it.
fn withdraw(cache: &InformerCache, key: &ObjectKey) -> Option<ReconcileAction> {
    let map = ObjectDraft::load(cache, key)?;
    if !cache.is_deleting(map.object) {
        return Some(ReconcileAction::Delete(convert::delete_request(cache, res::CONFIG_MAPS, map.object)));
    }

    let has_data = map.get("data").and_then(Value::as_object).is_some_and(|data| !data.is_empty());
    (has_data && map.object.header.deleting_since.is_some()).then(|| map.replace_data(cache, json!({})))
}

/// Publishes all URLs in each namespace that has a link, and withdraws them from the others.
fn plan_urls(cache: &InformerCache, settings: &LinkSettings) -> ReconcilePlan {
    let data: Value =
        settings.links.iter().map(|link| (url_variable(&link.name), link.url.as_str())).collect();
    let linked: BTreeSet<&str> = settings.links.iter().map(|link| link.namespace.as_str()).collect();

    let mut actions = Vec::new();
    for namespace in cache.all(res::NAMESPACES).filter(|namespace| !cache.is_deleting(namespace)) {
        let name = &*namespace.header.name;
        let key = ObjectKey::new(res::CONFIG_MAPS, name, URLS_CONFIG_MAP);
        let is_users_own = cache.get_by_key(&key).is_some_and(|map| !is_published_urls(map));

        actions.extend(match (linked.contains(name), is_users_own) {
            (true, false) => write_data(cache, &key, json!({URLS_LABEL: name}), data.clone()),
            (true, true) => ObjectDraft::load(cache, &key).map(|map| {
                let message = "The URLs of the cluster's links are not published in this namespace, because this \
                               ConfigMap has their name. Delete it to get them.";
                map.warning_event("LinkURLsNotPublished", message)
            }),
            (false, false) => withdraw(cache, &key),
            (false, true) => None,
        });
    }
    ReconcilePlan::from_actions(actions)
}

fn is_published_urls(map: &Object) -> bool {
    map.header.labels.get(URLS_LABEL) == map.header.namespace.as_deref()
}
