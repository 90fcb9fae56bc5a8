//! Decides which objects can move to another cluster, and removes what ties them to their source.

use std::collections::HashSet;

use api_machinery::json::{items, text};
use serde::Serialize;
use serde_json::Value;

/// Holds an object's owner references without their UIDs, with which the garbage collector would delete the copy.
pub(crate) const OWNERS_ANNOTATION: &str = "roadstead.dev/exported-owners";

/// The kinds that describe a cluster's own machines, addresses and history.
const CLUSTER_STATE_KINDS: [&str; 12] = [
    "CSINode",
    "CSIStorageCapacity",
    "CertificateSigningRequest",
    "Event",
    "IPAddress",
    "Lease",
    "LeaseCandidate",
    "PodCertificateRequest",
    "ResourceSlice",
    "ServiceCIDR",
    "StorageVersionMigration",
    "VolumeAttachment",
];

/// The kinds that a controller creates again. Other owned objects, such as Secrets, may hold state.
const GENERATED_KINDS: [&str; 6] =
    ["ControllerRevision", "EndpointSlice", "Job", "Pod", "ReplicaSet", "ResourceClaim"];

/// The result of copying one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TransferOutcome {
    Copied,
    /// The target has an object with this name, which was not changed.
    Exists,
    /// Every cluster creates its own.
    Generated,
    Skipped,
    Failed,
}

impl TransferOutcome {
    pub fn as_str(self) -> &'static str {
        match self {
            TransferOutcome::Copied => "copied",
            TransferOutcome::Exists => "exists",
            TransferOutcome::Generated => "generated",
            TransferOutcome::Skipped => "skipped",
            TransferOutcome::Failed => "failed",
        }
    }
}

/// One line of the report.
#[derive(Debug, Serialize)]
pub struct TransferResult {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub outcome: TransferOutcome,
    pub detail: String,
}

impl TransferResult {
    pub fn new(object: &Value, outcome: TransferOutcome, detail: impl Into<String>) -> TransferResult {
        let (kind, namespace, name) = identity(object);
        let kind = kind.to_owned();
        let namespace = namespace.to_owned();
        let name = name.to_owned();
        TransferResult { kind, namespace, name, outcome, detail: detail.into() }
    }
}

/// Returns the kind, the namespace and the name.
pub(crate) fn identity(object: &Value) -> (&str, &str, &str) {
    (text(&object["kind"]), text(&object["metadata"]["namespace"]), text(&object["metadata"]["name"]))
}

/// Returns the kind, or an empty string if it is not one of Kubernetes. A custom kind can also be named `Service`.
pub(crate) fn built_in_kind(object: &Value) -> &str {
    let group = text(&object["apiVersion"]).split_once('/').map_or("", |(group, _)| group);
    if !group.contains('.') || group.ends_with(".k8s.io") { text(&object["kind"]) } else { "" }
}

/// Returns what the copy of `object` lacks, or an empty string.
pub fn caveat(object: &Value) -> &'static str {
    match built_in_kind(object) {
        "PersistentVolumeClaim" if object["spec"]["volumeName"].is_null() => {
            "the volume's data is not copied"
        }
        "PersistentVolume" => "uses the same storage as the source, with the reclaim policy Retain",
        "Service" if object["spec"]["type"] == "LoadBalancer" => "gets a new external address",
        _ => "",
    }
}

/// Returns the objects to copy, in their portable form, and a result for each of the others.
pub fn select(objects: Vec<Value>, include_kube_system: bool) -> (Vec<Value>, Vec<TransferResult>) {
    let mut services = HashSet::new();
    let mut volumes = HashSet::new();
    for object in &objects {
        let (_, namespace, name) = identity(object);
        match built_in_kind(object) {
            "Service" if object["spec"]["selector"].is_object() => {
                services.insert(format!("{namespace}/{name}"))
            }
            "PersistentVolume" if exclusion(object, true).is_none() => volumes.insert(name.to_owned()),
            _ => false,
        };
    }

    let mut selected = Vec::new();
    let mut results = Vec::new();
    for mut object in objects {
        let (_, namespace, name) = identity(&object);
        if built_in_kind(&object) == "Endpoints" && services.contains(&format!("{namespace}/{name}")) {
            results.push(TransferResult::new(&object, TransferOutcome::Generated, ""));
        } else if let Some((outcome, reason)) = exclusion(&object, include_kube_system) {
            results.push(TransferResult::new(&object, outcome, reason));
        } else {
            make_portable(&mut object, &volumes);
            selected.push(object);
        }
    }

    selected.sort_by_key(stage);
    (selected, results)
}

/// Returns the reason why `object` is not copied.
fn exclusion(object: &Value, include_kube_system: bool) -> Option<(TransferOutcome, &'static str)> {
    let (kind, (_, namespace, name), metadata) =
        (built_in_kind(object), identity(object), &object["metadata"]);
    let labels = &metadata["labels"];
    let annotations = &metadata["annotations"];

    let has_controller = items(&metadata["ownerReferences"]).iter().any(|owner| owner["controller"] == true);
    let is_generated = CLUSTER_STATE_KINDS.contains(&kind)
        || (has_controller && GENERATED_KINDS.contains(&kind))
        || matches!(namespace, "kube-public" | "kube-node-lease")
        || labels["kubernetes.io/bootstrapping"].is_string()
        || labels["kube-aggregator.kubernetes.io/automanaged"].is_string()
        || annotations["apf.kubernetes.io/autoupdate-spec"] == "true"
        || match kind {
            "Namespace" => matches!(name, "kube-system" | "kube-public" | "kube-node-lease"),
            "ConfigMap" => name == "kube-root-ca.crt",
            "ClusterTrustBundle" => name.starts_with("kubernetes.io:"),
            "PriorityClass" => name.starts_with("system-"),
            "ClusterRole" | "ClusterRoleBinding" => name.starts_with("roadstead:"),
            "Service" | "Endpoints" | "EndpointSlice" => (namespace, name) == ("default", "kubernetes"),
            _ => false,
        };
    if is_generated {
        return Some((TransferOutcome::Generated, ""));
    }

    let is_finished = |condition: &Value| {
        matches!(text(&condition["type"]), "Complete" | "Failed") && condition["status"] == "True"
    };
    let reason = match kind {
        "Node" => "machines must join the new cluster themselves",
        _ if metadata["deletionTimestamp"].is_string() => "is being deleted",
        _ if namespace == "kube-system" && !include_kube_system => {
            "is in kube-system; see --include-kube-system"
        }
        "Secret"
            if matches!(
                text(&object["type"]),
                "kubernetes.io/service-account-token" | "bootstrap.kubernetes.io/token"
            ) =>
        {
            "is a token of the source cluster"
        }
        "ClusterRole" | "ClusterRoleBinding" if name.starts_with("kubeadm:") => {
            "belongs to the source's setup"
        }
        "PersistentVolume" if annotations["pv.kubernetes.io/provisioned-by"].is_string() => {
            "was provisioned by the source; copy its data yourself"
        }
        "Job" if items(&object["status"]["conditions"]).iter().any(is_finished) => {
            "has finished, and would run again"
        }
        "Pod" if matches!(text(&object["status"]["phase"]), "Succeeded" | "Failed") => {
            "has finished, and would run again"
        }
        _ => return None,
    };
    Some((TransferOutcome::Skipped, reason))
}

fn remove(object: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(Value::Object(members)) = object.pointer_mut(pointer) {
        members.retain(|name, _| !fields.contains(&name.as_str()));
    }
}

/// `volumes` has the names of the PersistentVolumes that are copied.
fn make_portable(object: &mut Value, volumes: &HashSet<String>) {
    let mut owners = items(&object["metadata"]["ownerReferences"]).to_vec();
    let annotations = &object["metadata"]["annotations"];
    if !owners.is_empty() && (annotations.is_null() || annotations.is_object()) {
        owners.iter_mut().for_each(|owner| remove(owner, "", &["uid"]));
        object["metadata"]["annotations"][OWNERS_ANNOTATION] = Value::Array(owners).to_string().into();
    }

    remove(object, "", &["status"]);
    remove(
        object,
        "/metadata",
        &[
            "creationTimestamp",
            "generation",
            "managedFields",
            "ownerReferences",
            "resourceVersion",
            "selfLink",
            "uid",
        ],
    );

    let kind = built_in_kind(object).to_owned();
    match kind.as_str() {
        "ServiceAccount" => remove(object, "", &["secrets"]),
        "Pod" => remove(object, "/spec", &["ephemeralContainers", "nodeName", "priority"]),
        "Service" => {
            remove(object, "/spec", &["clusterIPs", "healthCheckNodePort", "ipFamilies"]);
            if object["spec"]["clusterIP"] != "None" {
                remove(object, "/spec", &["clusterIP"]);
            }
        }
        "Job" if object["spec"]["manualSelector"] != true => {
            remove(object, "/spec", &["selector"]);
            for labels in ["/metadata/labels", "/spec/template/metadata/labels"] {
                remove(object, labels, &["controller-uid", "batch.kubernetes.io/controller-uid"]);
            }
        }
        "PersistentVolume" => {
            remove(object, "/spec/claimRef", &["resourceVersion", "uid"]);
            // Deleting the copy must not destroy storage that the source still uses.
            if let Some(policy) = object.pointer_mut("/spec/persistentVolumeReclaimPolicy") {
                *policy = "Retain".into();
            }
        }
        "PersistentVolumeClaim" => {
            if !volumes.contains(text(&object["spec"]["volumeName"])) {
                remove(object, "/spec", &["volumeName"]);
            }
            let binding = [
                "pv.kubernetes.io/bind-completed",
                "pv.kubernetes.io/bound-by-controller",
                "volume.beta.kubernetes.io/storage-provisioner",
                "volume.kubernetes.io/selected-node",
                "volume.kubernetes.io/storage-provisioner",
            ];
            remove(object, "/metadata/annotations", &binding);
        }
        _ => {}
    }
}

/// Returns the position of an object in the order of creation.
pub(crate) fn stage(object: &Value) -> u8 {
    match built_in_kind(object) {
        "Namespace" | "CustomResourceDefinition" | "PriorityClass" | "RuntimeClass" | "StorageClass" => 0,
        // A Service without a node port of its own must not be given one that a later Service has.
        "Service" if items(&object["spec"]["ports"]).iter().any(|port| port["nodePort"].is_number()) => 1,
        // An operator that starts before its state is copied would create new state.
        "CronJob"
        | "DaemonSet"
        | "Deployment"
        | "Job"
        | "Pod"
        | "ReplicaSet"
        | "ReplicationController"
        | "StatefulSet" => 3,
        // These would change or reject objects that the source has already admitted.
        "LimitRange" | "ResourceQuota" => 4,
        "APIService"
        | "MutatingAdmissionPolicyBinding"
        | "MutatingWebhookConfiguration"
        | "ValidatingAdmissionPolicyBinding"
        | "ValidatingWebhookConfiguration" => LAST_STAGE,
        _ => 2,
    }
}

pub(crate) const LAST_STAGE: u8 = 5;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_the_target_cannot_create_itself_is_copied() {
        let owned = json!({"name": "a", "ownerReferences": [{"name": "o", "uid": "1", "controller": true}]});
        let provisioned = json!({"name": "a", "annotations": {"pv.kubernetes.io/provisioned-by": "x"}});

        for (api_version, kind, metadata, expected) in [
            ("v1", "Pod", owned.clone(), Some(TransferOutcome::Generated)),
            ("v1", "Secret", owned, None),
            (
                "v1",
                "Secret",
                json!({"name": "a", "namespace": "kube-system"}),
                Some(TransferOutcome::Skipped),
            ),
            ("v1", "PersistentVolume", provisioned, Some(TransferOutcome::Skipped)),
            ("v1", "Node", json!({"name": "a"}), Some(TransferOutcome::Skipped)),
            (
                "rbac.authorization.k8s.io/v1",
                "ClusterRoleBinding",
                json!({"name": "roadstead:node-agent"}),
                Some(TransferOutcome::Generated),
            ),
            ("example.com/v1", "Node", json!({"name": "a"}), None),
        ] {
            let (selected, results) =
                select(vec![json!({"apiVersion": api_version, "kind": kind, "metadata": metadata})], false);
            assert_eq!(results.first().map(|result| result.outcome), expected, "{api_version} {kind}");
            assert!(selected.iter().all(|object| !object.to_string().contains("uid")), "{selected:?}");
        }
    }

    #[test]
    fn a_copy_has_no_address_or_volume_of_the_source() {
        for (kind, spec, expected) in [
            ("Service", json!({"clusterIP": "10.0.0.9", "clusterIPs": ["10.0.0.9"]}), json!({})),
            ("Service", json!({"clusterIP": "None"}), json!({"clusterIP": "None"})),
            ("PersistentVolumeClaim", json!({"volumeName": "gone"}), json!({})),
            (
                "PersistentVolume",
                json!({"persistentVolumeReclaimPolicy": "Delete"}),
                json!({"persistentVolumeReclaimPolicy": "Retain"}),
            ),
        ] {
            let object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "a"}, "spec": spec});
            assert_eq!(select(vec![object], false).0[0]["spec"], expected, "{kind}");
        }
    }
}
