//! Inputs in which two parts grow together. Growing either part alone does not show a cost that is their product.
//!
//! Not here: products that a work limit bounds. They are quadratic up to that limit, and have unit tests.

use serde_json::{Map, Value, json};

use crate::cases::{GrowthCase, address};

/// Returns all hand-written cases.
pub fn cases() -> Vec<GrowthCase> {
    vec![
        GrowthCase::new("product: label value, matchLabelKeys", |count| {
            let term =
                json!({"topologyKey": "zone", "labelSelector": {}, "matchLabelKeys": vec!["a"; count]});
            let affinity = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
            let mut pod = pod(json!({"containers": containers(0), "affinity": affinity}));
            pod["metadata"]["labels"] = json!({"a": long(count, 4)});
            vec![pod]
        }),
        GrowthCase::new("product: token volume name, containers", |count| {
            let volume = json!({"name": format!("kube-api-access-{}", long(count, 32)), "emptyDir": {}});
            vec![pod(json!({"containers": containers(count), "volumes": [volume]}))]
        }),
        GrowthCase::new("product: resource claims, containers with unknown claims", |count| {
            let container = |index: usize| json!({"name": name(index), "image": "web", "resources": {"claims": [{"name": name(2 * index)}]}});
            let claims = list(count, |index| json!({"name": name(index), "resourceClaimName": "a"}));
            vec![pod(json!({"containers": list(count, container), "resourceClaims": claims}))]
        }),
        GrowthCase::new("product: owner name, controller references", |count| {
            let owner = |index: usize| {
                let owner_name = if index == 0 { long(count, 64) } else { name(index) };
                json!({"apiVersion": "v1", "kind": "Pod", "name": owner_name, "uid": name(index), "controller": true})
            };
            let metadata = json!({"name": "$NAME", "ownerReferences": list(count, owner)});
            vec![json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})]
        }),
        GrowthCase::new("product: quota scopes, containers", |count| {
            let spec = json!({"hard": {"pods": "1000"}, "scopes": vec!["BestEffort"; count + 1]});
            let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "$NAME"}, "spec": spec});
            vec![quota, pod(json!({"containers": containers(count)}))]
        }),
        GrowthCase::new("product: host addresses of two pods", |count| {
            let with_ports = |pod_name: &str, parity: usize| {
                let port = |index: usize| json!({"containerPort": 1 + index % 65_535, "hostPort": 80, "hostIP": address(2 * index + parity)});
                let mut pod =
                    pod(json!({"containers": [{"name": "c", "image": "web", "ports": list(count, port)}]}));
                pod["metadata"]["name"] = json!(pod_name);
                pod
            };
            vec![with_ports("$NAME-first", 0), with_ports("$NAME", 1)]
        }),
        GrowthCase::new("product: aggregation selectors, rules", |count| {
            let api_version = "rbac.authorization.k8s.io/v1";
            let labels = json!({"aggregate": "$NAME"});
            let selectors = list(count, |_| json!({"matchLabels": labels}));
            let rules =
                list(count, |index| json!({"apiGroups": [""], "resources": [name(index)], "verbs": ["get"]}));
            vec![
                json!({"apiVersion": api_version, "kind": "ClusterRole", "metadata": {"name": "$NAME-all"},
                    "aggregationRule": {"clusterRoleSelectors": selectors}}),
                json!({"apiVersion": api_version, "kind": "ClusterRole",
                    "metadata": {"name": "$NAME", "labels": labels}, "rules": rules}),
            ]
        }),
        GrowthCase::new("product: map key, unknown fields below it", |count| {
            let fields: Map<String, Value> = (0..count).map(|index| (name(index), json!(0))).collect();
            let schema = json!({"type": "object", "additionalProperties": {"type": "object"}});
            custom_object(schema, json!({(long(count, 16)): fields}))
        }),
    ]
}

pub(crate) fn name(index: usize) -> String {
    format!("n{index:06}")
}

/// Returns a string that grows by `bytes` for each element.
fn long(count: usize, bytes: usize) -> String {
    "a".repeat(1 + count * bytes)
}

/// Returns a list of `count + 1` items, so that it is not empty in the seed.
pub(crate) fn list(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..=count).map(item).collect()
}

pub(crate) fn containers(count: usize) -> Value {
    list(count, |index| json!({"name": name(index), "image": "web"}))
}

pub(crate) fn pod(spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "$NAME"}, "spec": spec})
}

/// Returns a CRD whose `spec` has `schema`, and an object of it.
fn custom_object(schema: Value, spec: Value) -> Vec<Value> {
    let root = json!({"type": "object", "properties": {"spec": schema}});
    vec![
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "widgets.$NAME.example.com"},
            "spec": {"group": "$NAME.example.com", "scope": "Namespaced",
                "names": {"plural": "widgets", "kind": "Widget"},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": root}}]}}),
        json!({"apiVersion": "$NAME.example.com/v1", "kind": "Widget", "metadata": {"name": "$NAME"}, "spec": spec}),
    ]
}
