//! Mirrors user-managed Endpoints to EndpointSlices, because Service proxies read only slices.
//!
//! Only Services without a selector are mirrored. For the others, `slices` already writes EndpointSlices.
//!
//! Upstream: `pkg/controller/endpointslicemirroring`.

mod repack;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use api_machinery::{Document, Object};
use api_reconcile::{EventText, ReconcileAction, ReconcilePlan};
use serde_json::{Map, Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;

use super::MAX_REPEATED_BYTES;
use super::slices::{MANAGED_BY, SERVICE_NAME, ports_key};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
/// Annotations that describe the Endpoints object itself and are not mirrored.
const OWN_ANNOTATIONS: [&str; 2] =
    ["endpoints.kubernetes.io/last-change-trigger-time", "kubectl.kubernetes.io/last-applied-configuration"];
/// Maximum addresses mirrored per subset, as upstream. This is also the API's limit for one slice.
const MAX_ADDRESSES: usize = 1000;

#[derive(Default)]
pub struct EndpointSliceMirroringController;

impl Controller for EndpointSliceMirroringController {
    fn name(&self) -> &'static str {
        "endpointslicemirroring-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::ENDPOINTS, res::SERVICES, res::SLICES]
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let header = &change.object.header;
        let namespace = header.namespace.as_deref().unwrap_or_default();
        match change.resource {
            // A Service and its Endpoints share their name.
            res::ENDPOINTS | res::SERVICES => {
                enqueue(ObjectKey::new(res::ENDPOINTS, namespace, &header.name))
            }
            _ => {
                if is_mirror(change.object)
                    && let Some(service) = header.labels.get(SERVICE_NAME)
                {
                    enqueue(ObjectKey::new(res::ENDPOINTS, namespace, service));
                }
            }
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        let existing = cache
            .in_namespace(res::SLICES, &key.namespace)
            .filter(|slice| is_mirror(slice) && !cache.is_deleting(slice))
            .filter(|slice| slice.header.labels.get(SERVICE_NAME).is_some_and(|name| *name == *key.name));
        let mut mirrors: BTreeMap<_, Vec<&Arc<Object>>> = BTreeMap::new();
        for slice in existing {
            let [family, ports] =
                ["addressType", "ports"].map(|field| slice.field(field).unwrap_or_default());
            let ports = ports_key(ports.as_array().map_or(&[][..], Vec::as_slice));
            mirrors.entry((family.as_str().unwrap_or_default().to_owned(), ports)).or_default().push(slice);
        }

        let source = cache.get_by_key(key).filter(|endpoints| {
            let service = cache.get(res::SERVICES, &key.namespace, &key.name);
            let has_no_selector = service.is_some_and(|service| {
                convert::map_selector(service.field("spec.selector").as_ref()).is_none()
            });
            has_no_selector && !cache.is_deleting(endpoints) && should_mirror(endpoints)
        });

        let mut plan = ReconcilePlan::empty();
        if let Some(endpoints) = source {
            let slices = desired_slices(endpoints);
            let (labels, annotations) = labels_and_annotations(endpoints);
            if slices.len() * (labels.to_string().len() + annotations.to_string().len()) > MAX_REPEATED_BYTES
            {
                let regarding = convert::involved_object(&cache.catalog().get(res::ENDPOINTS).gvk, endpoints);
                let text = "its EndpointSlices would be too large: give the Endpoints fewer subsets, labels or annotations";
                plan.push(ReconcileAction::Event(
                    regarding,
                    EventText::warning("FailedToMirrorEndpoints", text),
                ));
                return plan;
            }

            for desired in slices {
                let matching = mirrors.get_mut(&(desired.family.to_owned(), ports_key(&desired.ports)));
                match matching.and_then(Vec::pop) {
                    Some(slice) => plan.actions.extend(desired.update(cache, endpoints, slice)),
                    None => plan.push(desired.create(cache, endpoints)),
                }
            }
        }

        for slice in mirrors.into_values().flatten() {
            plan.push(ReconcileAction::Delete(convert::delete_request(cache, res::SLICES, slice)));
        }
        plan
    }
}

fn is_mirror(slice: &Object) -> bool {
    slice.header.labels.get(MANAGED_BY).is_some_and(|manager| manager == MANAGER)
}

fn should_mirror(endpoints: &Object) -> bool {
    let skipped = endpoints.header.labels.get(SKIP_MIRROR_LABEL).is_some_and(|value| value == "true");
    let annotations = endpoints.field("metadata.annotations").unwrap_or_default();
    !skipped && annotations.get(LEADER_ANNOTATION).is_none()
}

struct DesiredSlice {
    family: &'static str,
    ports: Vec<Value>,
    endpoints: Vec<Value>,
}

/// Returns one slice per address family and set of ports, or one empty placeholder slice if there are no
/// addresses.
fn desired_slices(endpoints: &Object) -> Vec<DesiredSlice> {
    let mut groups: BTreeMap<(&'static str, String), DesiredSlice> = BTreeMap::new();
    let subsets = endpoints.field("subsets").unwrap_or_default();
    let subsets = subsets.as_array().map_or(&[][..], Vec::as_slice);
    let repacked = repack::repack(subsets);

    for subset in repacked.as_deref().unwrap_or(subsets) {
        let ports: Vec<Value> = subset["ports"].as_array().into_iter().flatten().map(slice_port).collect();

        let mut families: BTreeMap<&'static str, Vec<Value>> = BTreeMap::new();
        for (family, endpoint) in
            addresses(subset).take(MAX_ADDRESSES).filter_map(|(address, ready)| endpoint(address, ready))
        {
            families.entry(family).or_default().push(endpoint);
        }

        for (family, endpoints) in families {
            let group = groups.entry((family, json!(ports).to_string())).or_insert_with(|| DesiredSlice {
                family,
                ports: ports.clone(),
                endpoints: Vec::new(),
            });
            let free_slots = MAX_ADDRESSES - group.endpoints.len();
            group.endpoints.extend(endpoints.into_iter().take(free_slots));
        }
    }

    if groups.is_empty() {
        return vec![DesiredSlice { family: "IPv4", ports: Vec::new(), endpoints: Vec::new() }];
    }
    groups.into_values().collect()
}

/// Returns the addresses of a subset with their readiness, the ready ones first.
fn addresses(subset: &Value) -> impl Iterator<Item = (&Value, bool)> {
    let lists = [("addresses", true), ("notReadyAddresses", false)].into_iter();
    lists.flat_map(|(list, ready)| {
        subset[list].as_array().into_iter().flatten().map(move |address| (address, ready))
    })
}

fn slice_port(port: &Value) -> Value {
    let mut converted = json!({
        "name": port["name"].as_str().unwrap_or_default(),
        "port": port["port"],
        "protocol": port["protocol"].as_str().unwrap_or("TCP"),
    });
    if let Some(protocol) = port["appProtocol"].as_str() {
        converted["appProtocol"] = json!(protocol);
    }
    converted
}

fn endpoint(address: &Value, ready: bool) -> Option<(&'static str, Value)> {
    let ip: IpAddr = address["ip"].as_str()?.parse().ok()?;
    let mut converted = json!({"addresses": [ip.to_string()], "conditions": {"ready": ready}});
    for name in ["targetRef", "nodeName", "hostname"] {
        if let Some(value) = address.get(name).filter(|value| *value != "" && !value.is_null()) {
            converted[name] = value.clone();
        }
    }
    Some((if ip.is_ipv6() { "IPv6" } else { "IPv4" }, converted))
}

impl DesiredSlice {
    fn update(
        &self,
        cache: &InformerCache,
        endpoints: &Object,
        slice: &Arc<Object>,
    ) -> Option<ReconcileAction> {
        let resource = cache.catalog().get(res::SLICES);
        let mut document = convert::document(resource, slice)?;
        let (labels, annotations) = labels_and_annotations(endpoints);
        let is_unchanged = document.get_array("endpoints") == self.endpoints
            && document.get("metadata.labels") == Some(&labels)
            && document.get("metadata.annotations").cloned().unwrap_or_else(|| json!({})) == annotations;
        if is_unchanged {
            return None;
        }
        document.set("metadata.labels", labels);
        document.set("metadata.annotations", annotations);
        document.set("endpoints", self.endpoints.clone());
        Some(ReconcileAction::Update { gvr: resource.gvr.clone(), subresource: None, object: document })
    }

    fn create(&self, cache: &InformerCache, endpoints: &Object) -> ReconcileAction {
        let gvk = &cache.catalog().get(res::ENDPOINTS).gvk;
        let namespace = endpoints.header.namespace.as_deref().unwrap_or_default();
        let (labels, annotations) = labels_and_annotations(endpoints);
        let value = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {
                "generateName": format!("{}-", endpoints.header.name), "namespace": namespace,
                "labels": labels, "annotations": annotations,
                "ownerReferences": [convert::controller_reference(gvk, endpoints)],
            },
            "addressType": self.family, "endpoints": self.endpoints, "ports": self.ports,
        });
        ReconcileAction::Create {
            gvr: cache.catalog().get(res::SLICES).gvr.clone(),
            namespace: Some(namespace.to_owned()),
            object: Document::from_value(value).unwrap_or_default(),
        }
    }
}

fn labels_and_annotations(endpoints: &Object) -> (Value, Value) {
    let mut labels: Map<String, Value> =
        endpoints.header.labels.iter().map(|(key, value)| (key.to_owned(), json!(value))).collect();
    labels.insert(SERVICE_NAME.to_owned(), json!(endpoints.header.name));
    labels.insert(MANAGED_BY.to_owned(), json!(MANAGER));
    let annotations = endpoints.field("metadata.annotations").unwrap_or_default();
    let annotations = annotations.as_object().cloned().unwrap_or_default();
    let mirrored = annotations.into_iter().filter(|(key, _)| !OWN_ANNOTATIONS.contains(&key.as_str()));
    (labels.into(), Value::Object(mirrored.collect()))
}

#[cfg(test)]
mod tests;
