//! Restores the objects that upstream's API server maintains for itself: the system namespaces, the default
//! ServiceCIDR and two ConfigMaps in `kube-system`. Without them, nodes cannot renew their Leases, Services get no
//! addresses, and aggregated API servers cannot authenticate requests.
//!
//! Not here: the `kubernetes` Service (`endpoint`), and the default roles, APIServices and flow control objects,
//! which the API server reconciles.
//!
//! Upstream: `systemnamespaces`, `defaultservicecidr`, `clusterauthenticationtrust` and `legacytokentracking` in
//! `pkg/controlplane/controller`.

#[cfg(test)]
mod tests;

use api_reconcile::{ReconcileAction, ReconcilePlan};
use base_clock::Timestamp;
use serde_json::{Map, Value, json};

use super::defaults::CLUSTER_DEFAULTS;
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ClockReading, Controller, ObjectChange, ObjectKey};
use crate::draft::{ObjectDraft, create};

const NAMESPACE: &str = "kube-system";
pub(crate) const AUTHENTICATION_CONFIG_MAP: &str = "extension-apiserver-authentication";
pub(crate) const TOKEN_TRACKING_CONFIG_MAP: &str = "kube-apiserver-legacy-service-account-token-tracking";

/// The resource, namespace and name of each object.
const OBJECTS: [(ResourceId, &str, &str); 7] = [
    (res::NAMESPACES, "", "default"),
    (res::NAMESPACES, "", "kube-node-lease"),
    (res::NAMESPACES, "", "kube-public"),
    (res::NAMESPACES, "", NAMESPACE),
    (res::SERVICE_CIDRS, "", "kubernetes"),
    (res::CONFIG_MAPS, NAMESPACE, AUTHENTICATION_CONFIG_MAP),
    (res::CONFIG_MAPS, NAMESPACE, TOKEN_TRACKING_CONFIG_MAP),
];

/// The lists in the authentication ConfigMap, each with the item that the API server's proxy needs.
const REQUEST_HEADER_LISTS: [(&str, &str); 5] = [
    ("requestheader-allowed-names", "front-proxy-client"),
    ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
    ("requestheader-group-headers", "X-Remote-Group"),
    ("requestheader-uid-headers", "X-Remote-Uid"),
    ("requestheader-username-headers", "X-Remote-User"),
];

/// The cluster-specific contents of the system objects. They must match those that the cluster was created with.
#[derive(Debug, Clone)]
pub struct SystemObjects {
    pub client_ca_pem: String,
    pub front_proxy_ca_pem: String,
    /// The ranges of the default ServiceCIDR.
    pub service_cidrs: Vec<String>,
}

pub struct SystemObjectsController {
    /// `None` disables the controller.
    objects: Option<SystemObjects>,
}

impl SystemObjectsController {
    pub fn new(objects: Option<SystemObjects>) -> SystemObjectsController {
        SystemObjectsController { objects }
    }
}

impl Controller for SystemObjectsController {
    fn name(&self) -> &'static str {
        CLUSTER_DEFAULTS
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NAMESPACES, res::SERVICE_CIDRS, res::CONFIG_MAPS]
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let header = &change.object.header;
        let changed = (change.resource, header.namespace.as_deref().unwrap_or_default(), &*header.name);
        // An object that is missing at the start causes no event, so each event enqueues all of them.
        if OBJECTS.contains(&changed) {
            for (resource, namespace, name) in OBJECTS {
                enqueue(ObjectKey::new(resource, namespace, name));
            }
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        let Some(objects) = &self.objects else { return ReconcilePlan::empty() };
        let metadata = json!({"name": &*key.name});
        let action = match key.resource {
            res::CONFIG_MAPS => plan_config_map(cache, key, objects),
            _ if cache.get_by_key(key).is_some() => None,
            res::SERVICE_CIDRS => {
                let cidr = json!({"metadata": metadata, "spec": {"cidrs": objects.service_cidrs}});
                Some(create(cache, key.resource, cidr))
            }
            _ => Some(create(cache, key.resource, json!({"metadata": metadata}))),
        };
        ReconcilePlan::from_actions(action.into_iter().collect())
    }
}

fn plan_config_map(
    cache: &InformerCache,
    key: &ObjectKey,
    objects: &SystemObjects,
) -> Option<ReconcileAction> {
    let existing = ObjectDraft::load(cache, key);
    let observed =
        existing.as_ref().and_then(|map| map.get("data")?.as_object().cloned()).unwrap_or_default();
    let mut data = observed.clone();
    if &*key.name == AUTHENTICATION_CONFIG_MAP {
        add_authentication_settings(&mut data, objects);
    } else if format!("{}T00:00:00Z", text(&data, "since")).parse::<Timestamp>().is_err() {
        // The use of tokens is tracked from the cluster's creation.
        let created = cache.get(res::NAMESPACES, "", NAMESPACE)?.header.created;
        data.insert("since".to_owned(), created.strftime("%F").to_string().into());
    }
    let Some(map) = existing else {
        let metadata = json!({"name": &*key.name, "namespace": NAMESPACE});
        return Some(create(cache, res::CONFIG_MAPS, json!({"metadata": metadata, "data": data})));
    };
    if data == observed || cache.is_deleting(map.object) {
        return None;
    }
    Some(map.replace_data(cache, data))
}

/// Adds the cluster's CAs and header names. As upstream, it keeps those that the cluster's owner has added.
fn add_authentication_settings(data: &mut Map<String, Value>, objects: &SystemObjects) {
    for (key, pem) in [
        ("client-ca-file", &objects.client_ca_pem),
        ("requestheader-client-ca-file", &objects.front_proxy_ca_pem),
    ] {
        if !text(data, key).contains(pem.trim()) {
            let bundle = format!("{}\n{}", pem.trim(), text(data, key));
            data.insert(key.to_owned(), bundle.into());
        }
    }
    for (key, required) in REQUEST_HEADER_LISTS {
        let mut items: Vec<String> = serde_json::from_str(text(data, key)).unwrap_or_default();
        if !items.iter().any(|item| item == required) {
            items.push(required.to_owned());
            data.insert(key.to_owned(), Value::from(items).to_string().into());
        }
    }
}

fn text<'a>(data: &'a Map<String, Value>, key: &str) -> &'a str {
    data.get(key).and_then(Value::as_str).unwrap_or_default()
}
