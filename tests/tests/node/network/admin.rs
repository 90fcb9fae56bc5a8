//! Tests AdminNetworkPolicies, from the installation of their CRDs to their deletion.

use anyhow::Result;
use dev_testkit::{Kubectl, TestFleet};
use serde_json::{Value, json};

use super::{WAIT_TIMEOUT, apply, wait_for_no_trace, wait_for_reachability, wait_until};

const GROUP: &str = "policy.networking.k8s.io";

pub fn enforced_while_crds_exist(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    let pods =
        |app: &str| json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": app}}}});
    for (kind, action) in [("BaselineAdminNetworkPolicy", "Deny"), ("AdminNetworkPolicy", "Allow")] {
        apply(kubectl, &definition(kind))?;
        kubectl.ok("wait crds --all --for=condition=Established")?;
        let spec = json!({"subject": pods("web"), "ingress": [{"action": action, "from": [pods("client")]}]});
        let version = format!("{GROUP}/v1alpha1");
        apply(
            kubectl,
            &json!({"apiVersion": version, "kind": kind, "metadata": {"name": "default"}, "spec": spec}),
        )?;
        wait_for_reachability(kubectl, "web 80", action == "Allow")?;
    }
    kubectl.ok("delete crds --all")?;
    wait_until(WAIT_TIMEOUT, "the EndpointSlices still exist", || {
        Ok(!kubectl.ok("get endpointslices -A -o name")?.contains("policy"))
    })?;
    wait_for_no_trace(fleet, &["roadstead-policies"])
}

fn definition(kind: &str) -> Value {
    let plural = kind.to_lowercase().replace("policy", "policies");
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": GROUP, "scope": "Cluster", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema}],
        },
    })
}
