//! Gives grown objects to the planners of a node: the service proxy, the DNS zone and the policy compiler.
//!
//! The planners are pure, so nothing reaches the kernel. The objects skip validation, which only adds inputs.

use std::collections::HashSet;
use std::hint::black_box;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use node_dns::zone::ClusterZone;
use node_policy::model::{Labels, LocalPod, PodGroup, PolicyInputs};
use node_proxy::ProxyNodeConfig;
use node_proxy::model::{ServiceModel, SliceModel};
use node_proxy::rules::RuleTable;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cases::GrowthCase;
use crate::measure::{Cost, Growth, StepCosts, find_growth};

const NAMESPACE: &str = "blue";

/// Returns true if a planner reads the kind that `case` grows.
pub fn is_planned(case: &GrowthCase) -> bool {
    let kinds = ["Service.v1 ", "EndpointSlice.", "NetworkPolicy.", "Pod.v1 /metadata/labels"];
    kinds.iter().any(|kind| case.name.starts_with(kind))
}

/// Returns the costs of the planners that grow too fast with `case`.
pub fn search(case: &GrowthCase, sizes: &[usize]) -> Vec<Growth> {
    find_growth(sizes, |bytes, _| {
        let mut objects = case.objects(case.count_for(bytes), 1);
        NodeObjects::with(objects.pop().unwrap_or_default()).map(|objects| objects.plan()).unwrap_or_default()
    })
}

/// A pod on the node, with a Service and a policy that select it.
struct NodeObjects {
    pod: Pod,
    service: Service,
    slice: EndpointSlice,
    policy: NetworkPolicy,
}

impl NodeObjects {
    /// Puts `grown` in the place of its kind. Returns `None` if a node could not decode it.
    fn with(grown: Value) -> Option<NodeObjects> {
        let service = json!({ "spec": { "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"], "ports": [{ "name": "a", "port": 80 }] } });
        let slice = json!({
            "metadata": { "labels": { "kubernetes.io/service-name": "web" } },
            "addressType": "IPv4",
            "endpoints": [{ "addresses": ["10.244.0.9"] }],
            "ports": [{ "name": "a", "port": 80 }],
        });
        let pod = json!({ "spec": { "containers": [] }, "status": { "podIPs": [{ "ip": "10.244.0.9" }] } });
        let policy =
            json!({ "spec": { "podSelector": {}, "ingress": [{ "from": [{ "podSelector": {} }] }] } });
        Some(NodeObjects {
            pod: decode("Pod", pod, &grown)?,
            service: decode("Service", service, &grown)?,
            slice: decode("EndpointSlice", slice, &grown)?,
            policy: decode("NetworkPolicy", policy, &grown)?,
        })
    }

    fn plan(&self) -> StepCosts {
        vec![
            ("proxy".to_owned(), Cost::of(|| self.plan_proxy())),
            ("DNS".to_owned(), Cost::of(|| self.plan_dns())),
            ("policy".to_owned(), Cost::of(|| self.plan_policy())),
        ]
    }

    fn plan_proxy(&self) {
        let service = ServiceModel::from_service(&self.service);
        let Some((service, (key, slice))) = service.zip(SliceModel::from_endpoint_slice(&self.slice, "node"))
        else {
            return;
        };
        let rules = node_proxy::compile::compile(&key, &service, &[&slice], &ProxyNodeConfig::default());
        let mut table = RuleTable::new("growth", Vec::new());
        black_box(table.update(vec![(key, Some(rules))]).transaction("growth"));
    }

    fn plan_dns(&self) {
        let mut zone = ClusterZone::new("cluster.local", Vec::new());
        zone.update_service(&self.service);
        zone.update_slice(&self.slice);
        black_box(zone);
    }

    fn plan_policy(&self) {
        let Some(pod) = LocalPod::from_pod(&self.pod) else { return };
        let cidr = "10.244.0.0/24".parse().expect("a valid CIDR");
        let mut inputs = PolicyInputs { pod_cidrs: vec![cidr], ..PolicyInputs::default() };
        let nothing = HashSet::new();
        inputs.policies.mark_synced(&nothing);
        inputs.groups.mark_synced(&nothing);
        inputs.namespaces.mark_synced(&nothing);
        inputs.pods.mark_synced(&nothing);

        let key = pod.key.clone();
        let group = PodGroup { identity: pod.identity.clone(), addresses: pod.addresses.clone() };
        inputs.namespaces.set((String::new(), NAMESPACE.to_owned()), Some(Labels::new()));
        inputs.policies.set(key.clone(), self.policy.spec.clone());
        inputs.groups.set(key.clone(), Some(group));
        inputs.pods.set(key, Some(pod));
        black_box(node_policy::compile(&inputs).expect("all watches are synced").transaction(None));
    }
}

/// Decodes `object`, with the fields of `grown` if that is of the same kind.
fn decode<T: DeserializeOwned>(kind: &str, mut object: Value, grown: &Value) -> Option<T> {
    if grown["kind"] == kind {
        json_patch::merge(&mut object, grown);
    }
    json_patch::merge(
        &mut object,
        &json!({ "metadata": { "namespace": NAMESPACE, "name": "web", "uid": "1" } }),
    );
    serde_json::from_value(object).ok()
}
