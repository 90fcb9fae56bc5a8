//! Controllers for EndpointSlices and Endpoints, which list the addresses behind a Service.
//!
//! [`backends`] reads a Service's pods for both kinds. `slices` writes EndpointSlices, `legacy` writes
//! Endpoints, and `mirror` copies user-managed Endpoints to EndpointSlices.
//!
//! Not here: the endpoints of Services without a selector, which the user manages.

#[cfg(test)]
mod fixtures;
mod hints;
pub(crate) mod legacy;
pub(crate) mod mirror;
pub(crate) mod peers;
pub(crate) mod slices;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use api_helpers::is_sidecar;
use api_machinery::{Document, LabelSelector, Object};
use api_reconcile::{EventText, ReconcileAction, ReconcilePlan};
use base_clock::{Timestamp, rfc3339};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cache::InformerCache;
use crate::catalog::res;
use crate::controller::{ChangeKind, ObjectChange, ObjectKey};
use crate::convert;
use crate::workloads::pods::PodView;

/// Maximum total bytes of ports and labels in the slices of one Service. Every slice repeats them, and pods
/// that resolve a named port differently need separate slices, so a few megabytes of objects could otherwise
/// produce gigabytes.
const MAX_REPEATED_BYTES: usize = 4 << 20;
/// Maximum number of ports in all slices of one Service, which is upstream's limit for one slice. A decoded port takes
/// about 700 bytes, and a reconcile holds up to four copies of it.
const MAX_REPEATED_PORTS: usize = 20_000;
/// The annotation with the time of the change that caused a write. Proxies measure their latency from it.
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The parsed selectors of all Services, to find the Services that a pod change affects without parsing them.
#[derive(Default)]
pub(crate) struct ServiceSelectors {
    /// Sorted, so that a pod is compared only with the Services of its namespace.
    by_service: BTreeMap<ObjectKey, LabelSelector>,
    /// The earliest creation of a Service or readiness change of its pods since its last reconcile.
    trigger_times: HashMap<ObjectKey, Timestamp>,
}

impl ServiceSelectors {
    /// Enqueues the Services that a change affects.
    pub fn keys_for_event(&mut self, change: &ObjectChange<'_>, enqueue: &mut dyn FnMut(ObjectKey)) {
        match change.resource {
            res::SERVICES => {
                let key = ObjectKey::for_object(res::SERVICES, change.object);
                match convert::map_selector(change.object.field("spec.selector").as_ref()) {
                    Some(selector) if change.kind != ChangeKind::Deleted => {
                        self.by_service.insert(key.clone(), selector);
                        if change.kind == ChangeKind::Added {
                            self.trigger_times.insert(key.clone(), change.object.header.created);
                        }
                    }
                    _ => drop(self.by_service.remove(&key)),
                }
                enqueue(key);
            }
            res::PODS => self.keys_for_pod(change, enqueue),
            _ => {}
        }
    }

    fn keys_for_pod(&mut self, change: &ObjectChange<'_>, enqueue: &mut dyn FnMut(ObjectKey)) {
        let namespace = change.object.header.namespace.as_deref().unwrap_or_default();
        let relabeled = change.old.filter(|old| old.header.labels != change.object.header.labels);
        let mut affected = self
            .by_service
            .range(ObjectKey::new(res::SERVICES, namespace, "")..)
            .take_while(|(key, _)| &*key.namespace == namespace)
            .filter(|(_, selector)| {
                relabeled.into_iter().chain([change.object]).any(|pod| selector.may_match(&pod.header.labels))
            })
            .peekable();
        if affected.peek().is_none() {
            return;
        }

        let old = change.old.filter(|_| change.kind == ChangeKind::Modified);
        let has_same_metadata = relabeled.is_none()
            && old.is_some_and(|old| {
                old.header.deleting_since.is_some() == change.object.header.deleting_since.is_some()
            });
        let old = old.map(|old| PodView::from_object(old));
        let new = PodView::from_object(change.object);
        if has_same_metadata && old.as_ref().is_some_and(|old| is_same_endpoint(old, &new)) {
            return;
        }

        let changed_at = readiness_changed_at(&new).filter(|time| {
            change.kind != ChangeKind::Deleted && old.as_ref().and_then(readiness_changed_at) != Some(*time)
        });
        for (key, _) in affected {
            if let Some(time) = changed_at {
                let earliest = self.trigger_times.entry(key.clone()).or_insert(time);
                *earliest = time.min(*earliest);
            }
            enqueue(key.clone());
        }
    }

    /// Returns and forgets the time for [`set_trigger_time`]. Every reconcile of a Service must call it.
    pub fn take_trigger_time(&mut self, key: &ObjectKey) -> Option<Timestamp> {
        self.trigger_times.remove(key)
    }
}

fn readiness_changed_at(pod: &PodView) -> Option<Timestamp> {
    pod.condition("Ready")?.last_transition_time
}

/// Sets the annotation [`TRIGGER_TIME`]. Removes it for a change without a time, such as a pod's deletion,
/// because an old time would appear as a long delay.
fn set_trigger_time(document: &mut Document, time: Option<Timestamp>) {
    let annotations = document.object_mut("metadata.annotations");
    match time {
        Some(time) => annotations.insert(TRIGGER_TIME.to_owned(), json!(rfc3339(time))),
        None => annotations.remove(TRIGGER_TIME),
    };
    if annotations.is_empty() {
        document.remove("metadata.annotations");
    }
}

/// Returns true if two versions of a pod with the same metadata produce the same endpoint.
fn is_same_endpoint(old: &PodView, new: &PodView) -> bool {
    old.is_ready() == new.is_ready()
        && old.is_terminated() == new.is_terminated()
        && old.status.pod_ip == new.status.pod_ip
        && old.ips() == new.ips()
        && old.node() == new.node()
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    pub selector: Option<Value>,
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(rename = "clusterIP")]
    pub cluster_ip: Option<String>,
    pub ip_families: Option<Vec<String>>,
    pub ports: Option<Vec<ServicePort>>,
    pub publish_not_ready_addresses: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServicePort {
    pub name: Option<String>,
    pub protocol: Option<String>,
    pub app_protocol: Option<String>,
    pub port: i64,
    pub target_port: Option<Value>,
}

impl ServicePort {
    /// Returns the name and the protocol of the container port, if the target port is a name.
    fn named_target(&self) -> Option<(&str, &str)> {
        Some((self.target_port.as_ref()?.as_str()?, self.protocol.as_deref().unwrap_or("TCP")))
    }
}

impl ServiceSpec {
    pub fn from_service(service: &Object) -> ServiceSpec {
        #[derive(Deserialize, Default)]
        #[serde(default)]
        struct ServiceBody {
            spec: ServiceSpec,
        }
        serde_json::from_slice::<ServiceBody>(service.body()).unwrap_or_default().spec
    }
    pub fn is_headless(&self) -> bool {
        self.cluster_ip.as_deref() == Some("None")
    }
    pub fn families(&self) -> Vec<&str> {
        match self.ip_families.as_deref() {
            Some(families) if !families.is_empty() => families.iter().map(String::as_str).collect(),
            _ if self.cluster_ip.as_deref().is_some_and(|ip| ip.contains(':')) => vec!["IPv6"],
            _ => vec!["IPv4"],
        }
    }
}

/// One pod behind a Service.
pub(crate) struct ServiceBackend {
    pub ips: Vec<String>,
    pub ready: bool,
    pub terminating: bool,
    pub ports: Arc<EndpointPorts>,
    pub node: String,
    pub zone: Option<String>,
    pub hostname: Option<String>,
    pub target: Value,
}

/// A pod's ports under the Service's port names. Most pods of a Service share one instance.
pub(crate) struct EndpointPorts {
    pub list: Vec<Value>,
    /// The serialized list, used as a grouping key.
    pub text: String,
}

/// Returns the reachable pods that a Service selects. If this controller generates no endpoints for the
/// Service, returns the plan to use instead as the error.
pub(crate) fn backends(
    cache: &InformerCache,
    service: &Arc<Object>,
    spec: &ServiceSpec,
) -> Result<Vec<ServiceBackend>, ReconcilePlan> {
    let selector = convert::map_selector(spec.selector.as_ref()).filter(|_| spec.kind != "ExternalName");
    let selector = selector.ok_or_else(ReconcilePlan::empty)?;

    let label_bytes: usize =
        (&service.header.labels).into_iter().map(|(key, value)| key.len() + value.len()).sum();
    let mut repeated_bytes = 0;
    let mut repeated_ports = 0;
    let targets: HashSet<(&str, &str)> =
        spec.ports.iter().flatten().filter_map(ServicePort::named_target).collect();
    let namespace = service.header.namespace.as_deref().unwrap_or_default();

    let mut backends = Vec::new();
    let mut port_sets = HashMap::new();
    for pod in cache.select(res::PODS, namespace, &selector) {
        let view = PodView::from_object(pod);
        let ips = view.ips();
        if view.is_terminated() || ips.is_empty() {
            continue;
        }

        // A Service can have a thousand ports, so they are resolved once for all pods with the same numbers.
        let mut is_new = false;
        let ports: &Arc<EndpointPorts> =
            port_sets.entry(named_ports(pod, &targets)).or_insert_with_key(|named| {
                is_new = true;
                let list = resolve_ports(spec, named);
                Arc::new(EndpointPorts { text: serde_json::to_string(&list).unwrap_or_default(), list })
            });
        if ports.list.is_empty() && spec.ports.as_ref().is_some_and(|ports| !ports.is_empty()) {
            continue;
        }

        if is_new || backends.len() % slices::MAX_ENDPOINTS_PER_SLICE == 0 {
            repeated_bytes += label_bytes + ports.text.len();
            repeated_ports += ports.list.len();
        }
        if repeated_bytes > MAX_REPEATED_BYTES || repeated_ports > MAX_REPEATED_PORTS {
            let regarding = convert::involved_object(&cache.catalog().get(res::SERVICES).gvk, service);
            let text = "its endpoints would be too large: give the Service fewer ports or labels, or its pods the same port numbers";
            let warning =
                ReconcileAction::Event(regarding, EventText::warning("FailedToUpdateEndpoint", text));
            return Err(ReconcilePlan { actions: vec![warning], requeue_after: None });
        }

        let node = cache.get(res::NODES, "", view.node());
        let in_subdomain = view.spec.subdomain.as_deref() == Some(&*service.header.name);
        backends.push(ServiceBackend {
            ips,
            ready: view.is_ready(),
            terminating: pod.header.deleting_since.is_some(),
            ports: ports.clone(),
            node: view.node().to_owned(),
            zone: node
                .and_then(|node| node.header.labels.get("topology.kubernetes.io/zone").map(str::to_owned)),
            hostname: view.spec.hostname.clone().filter(|name| !name.is_empty() && in_subdomain),
            target: json!({"kind": "Pod", "namespace": namespace, "name": pod.header.name,
                "uid": pod.header.uid.to_string()}),
        });
    }
    Ok(backends)
}

fn resolve_ports(spec: &ServiceSpec, named: &NamedPorts) -> Vec<Value> {
    let mut resolved = Vec::new();
    for port in spec.ports.iter().flatten() {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let number = match &port.target_port {
            None | Some(Value::Null) => Some(port.port),
            Some(Value::Number(number)) if number.as_i64() == Some(0) => Some(port.port),
            Some(Value::Number(number)) => number.as_i64(),
            // `None` when the pod has no port of that name.
            Some(Value::String(name)) => named.get(&(name.clone(), protocol.to_owned())).copied(),
            Some(_) => None,
        };
        let Some(number) = number else { continue };
        let mut entry =
            json!({"name": port.name.clone().unwrap_or_default(), "port": number, "protocol": protocol});
        if let Some(app_protocol) = &port.app_protocol {
            entry["appProtocol"] = json!(app_protocol);
        }
        resolved.push(entry);
    }
    resolved
}

/// Container port numbers by name and protocol.
type NamedPorts = BTreeMap<(String, String), i64>;

/// Returns the pod's ports whose name and protocol are in `targets`. The first of several duplicates wins.
fn named_ports(pod: &Object, targets: &HashSet<(&str, &str)>) -> NamedPorts {
    let mut named = NamedPorts::new();
    if targets.is_empty() {
        return named;
    }
    let spec = pod.field("spec").unwrap_or_default();
    let list = |field: &str| spec[field].as_array().into_iter().flatten();
    let containers = list("containers").chain(list("initContainers").filter(|item| is_sidecar(*item)));
    for port in containers.flat_map(|container| container["ports"].as_array().into_iter().flatten()) {
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        if let (Some(name), Some(number)) = (port["name"].as_str(), port["containerPort"].as_i64())
            && targets.contains(&(name, protocol))
        {
            named.entry((name.to_owned(), protocol.to_owned())).or_insert(number);
        }
    }
    named
}

pub(crate) fn is_family(ip: &str, family: &str) -> bool {
    ip.contains(':') == (family == "IPv6")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::ResourceId;
    use crate::controller::Controller;
    use crate::test_fixture::{ControllerFixture, timestamp_at};

    fn check_trigger_time<C: Controller>(controller: C, written: ResourceId) {
        let mut fixture = fixtures::service(controller, 3);
        let trigger_time = |fixture: &mut ControllerFixture<C>| {
            fixture.reconcile_until_idle();
            fixture.read(written, &fixture.names(written)[0])["metadata"]["annotations"][TRIGGER_TIME].clone()
        };
        assert_eq!(trigger_time(&mut fixture), timestamp_at(0), "the Service's creation");
        for (pod, seconds) in [("p0", 7), ("p1", 5)] {
            let ready =
                json!({"type": "Ready", "status": "False", "lastTransitionTime": timestamp_at(seconds)});
            fixture.edit(res::PODS, pod, json!({"status": {"conditions": [ready]}}));
        }
        assert_eq!(trigger_time(&mut fixture), timestamp_at(5), "the earliest change");
        fixture.remove(res::PODS, "p0");
        assert_eq!(trigger_time(&mut fixture), Value::Null, "a deletion has no time");
    }

    #[test]
    fn writes_have_the_time_of_the_change_that_caused_them() {
        check_trigger_time(legacy::EndpointsController::default(), res::ENDPOINTS);
        check_trigger_time(slices::EndpointSliceController::default(), res::SLICES);
    }
}
