//! The plug-ins for nodes: TaintNodesByCondition, PodTopologyLabels and NodeRestriction.
//!
//! Upstream: `nodetaint`, `podtopologylabels` and `noderestriction` in `plugin/pkg/admission`.

use api_machinery::{Document, Gvr, Status};
use async_trait::async_trait;
use serde_json::{Value, json};

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;

/// Adds the `not-ready` taint to a new node, so that no pods are scheduled on it until the node controller
/// observes that it is ready.
pub(crate) struct TaintNodesByCondition;

#[async_trait]
impl AdmissionPlugin for TaintNodesByCondition {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        _old: Option<&Document>,
    ) -> Result<(), Status> {
        let Some(node) = object.filter(|_| {
            attributes.is_resource("", "nodes") && attributes.operation == AdmissionOperation::Create
        }) else {
            return Ok(());
        };
        let taint = json!({"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"});
        let taints = node.object_mut("spec").entry("taints").or_insert_with(|| json!([]));
        if let Value::Array(taints) = taints {
            let is_same_taint =
                |other: &Value| other["key"] == taint["key"] && other["effect"] == taint["effect"];
            if !taints.iter().any(is_same_taint) {
                taints.push(taint);
            }
        }
        Ok(())
    }
}

/// Copies the zone and region labels of a pod's node to the pod.
pub(crate) struct PodTopologyLabels;

const NODES: Gvr = Gvr::core("nodes");
const TOPOLOGY_LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

#[async_trait]
impl AdmissionPlugin for PodTopologyLabels {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        _old: Option<&Document>,
    ) -> Result<(), Status> {
        let creates = attributes.is_resource_or_subresource("", "pods")
            && attributes.operation == AdmissionOperation::Create;
        let Some(object) = object.filter(|_| creates) else { return Ok(()) };
        let node = match attributes.subresource {
            "" => object.get_str("spec.nodeName"),
            "binding" => object.get_str("target.name"),
            _ => None,
        };
        let Some(node) = node.filter(|node| !node.is_empty()) else { return Ok(()) };
        let Some(node) = attributes.lookup.get(&NODES, None, node) else { return Ok(()) };
        for key in TOPOLOGY_LABELS {
            if let Some(value) = node.header.labels.get(key) {
                object.object_mut("metadata.labels").insert(key.to_owned(), value.into());
            }
        }
        Ok(())
    }
}

/// Limits a kubelet to modifying its own Node, the pods bound to it, and related objects.
pub(crate) struct NodeRestriction;

const PODS: Gvr = Gvr::core("pods");
const NODES_GROUP: &str = "system:nodes";
const NODE_USER_PREFIX: &str = "system:node:";
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

#[async_trait]
impl AdmissionPlugin for NodeRestriction {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        old: Option<&Document>,
    ) -> Result<(), Status> {
        if !attributes.user.is_in_group(NODES_GROUP) {
            return Ok(());
        }
        let node = attributes.user.name.strip_prefix(NODE_USER_PREFIX).unwrap_or_default();
        if node.is_empty() {
            let name = &attributes.user.name;
            return Err(attributes.forbidden(format!("could not determine node from user {name:?}")));
        }
        let object = object.as_deref();
        match (&*attributes.gvr.group, &*attributes.gvr.resource) {
            ("", "pods") => admit_pod(attributes, node, object, old),
            ("", "nodes") => admit_node(attributes, node, object, old),
            ("", "serviceaccounts") if attributes.subresource == "token" => {
                admit_token_request(attributes, node, object)
            }
            ("coordination.k8s.io", "leases") => {
                if attributes.namespace != "kube-node-lease" {
                    return Err(attributes
                        .forbidden("can only access leases in the \"kube-node-lease\" system namespace"));
                }
                if attributes.name != node {
                    return Err(attributes
                        .forbidden("can only access node lease with the same name as the requesting node"));
                }
                Ok(())
            }
            ("storage.k8s.io", "csinodes") if attributes.name != node => {
                Err(attributes.forbidden("can only access CSINode with the same name as the requesting node"))
            }
            ("resource.k8s.io", "resourceslices") if attributes.operation == AdmissionOperation::Create => {
                // The node authorizer checks changes to existing slices. Only admission can see the content
                // of a new one.
                let is_own_slice = object.and_then(|slice| slice.get_str("spec.nodeName")) == Some(node);
                if is_own_slice {
                    return Ok(());
                }
                Err(attributes
                    .forbidden("can only create ResourceSlice with the same NodeName as the requesting node"))
            }
            ("", "persistentvolumeclaims") if attributes.subresource != "status" => {
                Err(attributes.forbidden("may only update PVC status"))
            }
            _ => Ok(()),
        }
    }

    async fn validate(
        &self,
        _attributes: &AdmissionAttributes<'_>,
        _object: Option<&Document>,
        _old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        Ok(Vec::new())
    }
}

fn node_name_of(pod: &Document) -> &str {
    pod.get_str("spec.nodeName").unwrap_or_default()
}

fn admit_pod(
    attributes: &AdmissionAttributes<'_>,
    node: &str,
    object: Option<&Document>,
    old: Option<&Document>,
) -> Result<(), Status> {
    match (attributes.subresource, attributes.operation) {
        ("", AdmissionOperation::Create) => {
            let Some(pod) = object else { return Ok(()) };
            if pod.annotation(MIRROR_ANNOTATION).is_none() {
                return Err(attributes.forbidden(format!(
                    "pod does not have {MIRROR_ANNOTATION:?} annotation, node {node:?} can only create mirror pods"
                )));
            }
            if node_name_of(pod) != node {
                return Err(attributes.forbidden(format!(
                    "node {node:?} can only create pods with spec.nodeName set to itself"
                )));
            }
            match &pod.owners()[..] {
                [owner] if owner.kind == "Node" && owner.name == node => {}
                _ => {
                    return Err(attributes.forbidden(format!(
                        "node {node:?} can only create pods with an owner reference set to itself"
                    )));
                }
            }
            for (path, referenced) in
                [("spec.serviceAccountName", "serviceaccounts"), ("spec.imagePullSecrets", "secrets")]
            {
                let refers = match pod.get(path) {
                    Some(Value::String(text)) => !text.is_empty(),
                    Some(Value::Array(items)) => !items.is_empty(),
                    _ => false,
                };
                if refers {
                    return Err(attributes.forbidden(format!(
                        "node {node:?} can not create pods that reference {referenced}"
                    )));
                }
            }
            if let Some(referenced) = referenced_resource(pod) {
                return Err(attributes
                    .forbidden(format!("node {node:?} can not create pods that reference {referenced}")));
            }
            Ok(())
        }
        ("", AdmissionOperation::Delete) => {
            if old.is_some_and(|pod| node_name_of(pod) != node) {
                return Err(attributes.forbidden(format!(
                    "node {node:?} can only delete pods with spec.nodeName set to itself"
                )));
            }
            Ok(())
        }
        ("", operation) => Err(attributes.forbidden(format!(
            "unexpected operation {:?}, node {node:?} can only create and delete mirror pods",
            operation.as_str()
        ))),
        ("status", _) => {
            if old.is_some_and(|pod| node_name_of(pod) != node) {
                return Err(attributes.forbidden(format!(
                    "node {node:?} can only update pod status for pods with spec.nodeName set to itself"
                )));
            }
            let labels = |document: Option<&Document>| document.map(Document::labels).unwrap_or_default();
            if labels(object) != labels(old) {
                return Err(
                    attributes.forbidden(format!("node {node:?} cannot update labels through pod status"))
                );
            }
            Ok(())
        }
        ("eviction", _) => {
            let pod = attributes.lookup.get(&PODS, Some(attributes.namespace), attributes.name);
            // An unbound pod does not belong to this node either. A missing pod results in a 404 later.
            if pod.is_some_and(|pod| pod.field("spec.nodeName").is_none_or(|bound| bound != node)) {
                return Err(attributes
                    .forbidden(format!("node {node} can only evict pods with spec.nodeName set to itself")));
            }
            Ok(())
        }
        (other, _) => Err(attributes.forbidden(format!(
            "unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"
        ))),
    }
}

/// Returns the resource name of the first API object that the pod refers to, if any. A mirror pod comes from
/// a file on its node and must not refer to any.
fn referenced_resource(pod: &Document) -> Option<&'static str> {
    for volume in pod.get_array("spec.volumes") {
        for (source, referenced) in [
            ("secret", "secrets"),
            ("configMap", "configmaps"),
            ("persistentVolumeClaim", "persistentvolumeclaims"),
            ("ephemeral", "persistentvolumeclaims"),
        ] {
            if volume.get(source).is_some_and(|source| !source.is_null()) {
                return Some(referenced);
            }
        }
        let projected = volume.pointer("/projected/sources").and_then(Value::as_array);
        for source in projected.into_iter().flatten() {
            for (kind, referenced) in [
                ("secret", "secrets"),
                ("configMap", "configmaps"),
                ("serviceAccountToken", "serviceaccounts"),
                ("clusterTrustBundle", "clustertrustbundles"),
                ("podCertificate", "podcertificaterequests"),
            ] {
                if source.get(kind).is_some_and(|source| !source.is_null()) {
                    return Some(referenced);
                }
            }
        }
        // Volume types that have their own Secret, such as cephfs, rbd, iscsi, csi and azureFile.
        let drivers = volume.as_object().into_iter().flat_map(|volume| volume.values());
        for driver in drivers {
            for name in ["secretRef", "nodePublishSecretRef", "secretName"] {
                if driver.get(name).is_some_and(|secret| !secret.is_null()) {
                    return Some("secrets");
                }
            }
        }
    }
    for list in ["spec.containers", "spec.initContainers", "spec.ephemeralContainers"] {
        for container in pod.get_array(list) {
            let items = |name: &str| container.get(name).and_then(Value::as_array).into_iter().flatten();
            let env_sources =
                items("envFrom").chain(items("env").filter_map(|variable| variable.get("valueFrom")));
            for source in env_sources {
                for (kind, referenced) in [
                    ("secretRef", "secrets"),
                    ("secretKeyRef", "secrets"),
                    ("configMapRef", "configmaps"),
                    ("configMapKeyRef", "configmaps"),
                ] {
                    if source.get(kind).is_some_and(|source| !source.is_null()) {
                        return Some(referenced);
                    }
                }
            }
        }
    }
    (!pod.get_array("spec.resourceClaims").is_empty()).then_some("resourceclaims")
}

/// The `kubernetes.io` labels that a kubelet may set, in addition to those under `kubelet.kubernetes.io` and
/// `node.kubernetes.io`.
const KUBELET_LABELS: [&str; 11] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];

fn is_kubelet_label_allowed(key: &str) -> bool {
    let Some((domain, _)) = key.split_once('/') else { return true };
    let is_in_domain = |suffix: &str| domain == suffix || domain.ends_with(&format!(".{suffix}"));
    if !is_in_domain("kubernetes.io") && !is_in_domain("k8s.io") {
        return true;
    }
    KUBELET_LABELS.contains(&key)
        || is_in_domain("kubelet.kubernetes.io")
        || is_in_domain("node.kubernetes.io")
}

fn admit_node(
    attributes: &AdmissionAttributes<'_>,
    node: &str,
    object: Option<&Document>,
    old: Option<&Document>,
) -> Result<(), Status> {
    let requested =
        if attributes.name.is_empty() { object.map_or("", Document::name) } else { attributes.name };
    if requested != node {
        return Err(
            attributes.forbidden(format!("node {node:?} is not allowed to modify node {requested:?}"))
        );
    }
    let Some(new) = object else { return Ok(()) };
    let labels = new.labels();
    let before = old.map(Document::labels).unwrap_or_default();
    let restricted = |key: &str| {
        key.split_once('/').is_some_and(|(domain, _)| {
            domain == "node-restriction.kubernetes.io" || domain.ends_with(".node-restriction.kubernetes.io")
        })
    };
    let changed: Vec<&str> = labels
        .keys()
        .chain(before.keys())
        .filter(|key| labels.get(*key) != before.get(*key))
        .filter(|key| restricted(key) || !is_kubelet_label_allowed(key))
        .map(String::as_str)
        .collect();
    if !changed.is_empty() {
        let label_list = changed.join(", ");
        return Err(attributes.forbidden(match attributes.operation {
            AdmissionOperation::Create => {
                format!("node {node:?} is not allowed to set the following labels: {label_list}")
            }
            _ => format!("is not allowed to modify labels: {label_list}"),
        }));
    }
    if attributes.operation == AdmissionOperation::Update
        && let Some(old) = old
    {
        if attributes.subresource.is_empty() && new.get("spec.taints") != old.get("spec.taints") {
            return Err(attributes.forbidden(format!("node {node:?} is not allowed to modify taints")));
        }
        if new.owners() != old.owners() {
            return Err(
                attributes.forbidden(format!("node {node:?} is not allowed to modify ownerReferences"))
            );
        }
    }
    Ok(())
}

/// A node may request only tokens that are bound to one of its own pods.
fn admit_token_request(
    attributes: &AdmissionAttributes<'_>,
    node: &str,
    object: Option<&Document>,
) -> Result<(), Status> {
    let Some(request) = object else { return Ok(()) };
    let text = |path: &str| request.get_str(path).unwrap_or_default();
    if text("spec.boundObjectRef.kind") != "Pod" || text("spec.boundObjectRef.name").is_empty() {
        return Err(attributes.forbidden("node requested token not bound to a pod"));
    }
    let uid = text("spec.boundObjectRef.uid");
    if uid.is_empty() {
        return Err(attributes.forbidden("node requested token with a pod binding without a uid"));
    }
    let name = text("spec.boundObjectRef.name");
    let Some(pod) = attributes.lookup.get(&PODS, Some(attributes.namespace), name) else {
        return Err(attributes.forbidden(format!("pod {name:?} not found")));
    };
    if pod.header.uid.to_string() != uid {
        return Err(attributes.forbidden(format!("the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated")));
    }
    if pod.field("spec.nodeName").is_none_or(|bound| bound != node) {
        return Err(attributes.forbidden("node requested token bound to a pod scheduled on a different node"));
    }
    Ok(())
}
