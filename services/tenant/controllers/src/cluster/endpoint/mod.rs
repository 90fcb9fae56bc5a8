//! Recreates the Service `kubernetes` and its endpoints after deletion. `kubectl delete all --all` deletes
//! it, and every in-cluster client depends on it. The initial objects are created with the cluster.

use std::net::Ipv4Addr;

use api_machinery::Document;
use api_reconcile::{ReconcileAction, ReconcilePlan};
use serde_json::{Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ClockReading, Controller, ObjectChange, ObjectKey};

const NAME: &str = "kubernetes";
const NAMESPACE: &str = "default";

/// The controller name for writes that upstream's API server makes itself. See [`crate::identity`].
pub(crate) const API_SERVER: &str = "apiserver";

pub struct KubernetesServiceController {
    address: Ipv4Addr,
    endpoint: (Ipv4Addr, u16),
}

impl KubernetesServiceController {
    /// `address` is the Service's cluster IP. `endpoint` is the IP address and port of the API server.
    pub fn new(address: Ipv4Addr, endpoint: (Ipv4Addr, u16)) -> KubernetesServiceController {
        KubernetesServiceController { address, endpoint }
    }

    fn desired_objects(&self) -> [(ResourceId, Value); 3] {
        let (endpoint, port) = self.endpoint;
        [
            (
                res::SERVICES,
                json!({"apiVersion": "v1", "kind": "Service",
                    "metadata": {"name": NAME, "namespace": NAMESPACE,
                        "labels": {"component": "apiserver", "provider": "kubernetes"}},
                    "spec": {"clusterIP": self.address, "type": "ClusterIP", "sessionAffinity": "None",
                        "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack",
                        "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": port}]}}),
            ),
            (
                res::ENDPOINTS,
                json!({"apiVersion": "v1", "kind": "Endpoints",
                    "metadata": {"name": NAME, "namespace": NAMESPACE,
                        "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
                    "subsets": [{"addresses": [{"ip": endpoint}],
                        "ports": [{"name": "https", "port": port, "protocol": "TCP"}]}]}),
            ),
            (
                res::SLICES,
                json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                    "metadata": {"name": NAME, "namespace": NAMESPACE,
                        "labels": {"kubernetes.io/service-name": NAME}},
                    "addressType": "IPv4",
                    "endpoints": [{"addresses": [endpoint], "conditions": {"ready": true}}],
                    "ports": [{"name": "https", "port": port, "protocol": "TCP"}]}),
            ),
        ]
    }
}

impl Controller for KubernetesServiceController {
    fn name(&self) -> &'static str {
        API_SERVER
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NAMESPACES, res::SERVICES, res::ENDPOINTS, res::SLICES]
    }
    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let header = &change.object.header;
        let is_relevant = match change.resource {
            res::NAMESPACES => &*header.name == NAMESPACE,
            _ => &*header.name == NAME && header.namespace.as_deref() == Some(NAMESPACE),
        };
        if is_relevant {
            enqueue(ObjectKey::new(res::NAMESPACES, "", NAMESPACE));
        }
    }
    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        if cache.get_by_key(key).is_none() {
            return ReconcilePlan::empty();
        }
        let missing = self
            .desired_objects()
            .into_iter()
            .filter(|(resource, _)| cache.get(*resource, NAMESPACE, NAME).is_none());
        let creations = missing.filter_map(|(resource, value)| {
            let object = Document::from_value(value)?;
            let resource = cache.catalog().get(resource).gvr.clone();
            Some(ReconcileAction::Create { gvr: resource, namespace: Some(NAMESPACE.to_owned()), object })
        });
        ReconcilePlan::from_actions(creations.collect())
    }
}

#[cfg(test)]
mod tests;
