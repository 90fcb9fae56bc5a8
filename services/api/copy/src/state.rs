//! Tells a cluster's runtime state, which no copy includes, from the objects that its users have declared.

use api_machinery::Document;
use api_machinery::json::text;
use serde_json::Value;

use crate::object::{api_group, built_in_kind};
use crate::tokens::{is_automatic_token, is_join_token};

/// The label of the VolumeSnapshots, and their contents, that mirror a cluster's automatic snapshots.
pub const SNAPSHOT_MIRROR_LABEL: &str = "disk.roadstead.dev/automatic-snapshot";

/// The annotations that kubectl, Helm and Argo CD give to the objects of a manifest.
const MANIFEST_ANNOTATIONS: [&str; 4] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    "meta.helm.sh/release-name",
    "helm.sh/hook",
    "argocd.argoproj.io/tracking-id",
];

/// The field managers of the tools that apply manifests. `HashiCorp` is Terraform's Kubernetes provider.
const MANIFEST_MANAGERS: [&str; 13] = [
    "HashiCorp",
    "Terraform",
    "argocd-controller",
    "helm",
    "helm-controller",
    "kapp",
    "kubectl",
    "kubectl-client-side-apply",
    "kubectl-create",
    "kubectl-replace",
    "kustomize-controller",
    "pulumi-kubernetes",
    "roadstead:addons",
];

/// The ConfigMaps in which a control plane publishes its own CA, age and network, by namespace and name.
const CONTROL_PLANE_CONFIG_MAPS: [(&str, &str); 4] = [
    ("kube-public", "cluster-info"),
    ("kube-system", "extension-apiserver-authentication"),
    ("kube-system", "kube-apiserver-legacy-service-account-token-tracking"),
    ("kube-system", "roadstead-network"),
];

/// Returns true if a tool has written `object` from a manifest.
pub fn is_declared(object: &Document) -> bool {
    // A controller can pass its owner's annotations on.
    let is_controlled =
        object.get_array("metadata.ownerReferences").iter().any(|owner| owner["controller"] == true);
    let is_from_manifest = |entry: &Value| {
        MANIFEST_MANAGERS.contains(&text(&entry["manager"])) && text(&entry["subresource"]).is_empty()
    };

    !is_controlled
        && (MANIFEST_ANNOTATIONS.iter().any(|key| object.annotation(key).is_some())
            || object.get_array("metadata.managedFields").iter().any(is_from_manifest))
}

/// Returns true for an object that only mirrors an automatic snapshot. Its cluster creates and deletes it.
pub fn is_snapshot_mirror(object: &Document) -> bool {
    api_group(object) == "snapshot.storage.k8s.io" && object.label(SNAPSHOT_MIRROR_LABEL).is_some()
}

/// Returns true if `object` describes its own cluster's machines, addresses, keys or history, so that no copy includes it.
pub fn is_runtime_state(object: &Document) -> bool {
    let name = object.name();
    match built_in_kind(object) {
        // These belong to one machine or record one occurrence, whoever has written them.
        "Node" | "CSINode" | "VolumeAttachment" | "Event" => true,
        "CertificateSigningRequest" | "PodCertificateRequest" | "StorageVersionMigration" => true,
        "CSIStorageCapacity" | "Lease" | "LeaseCandidate" | "ResourceSlice" => !is_declared(object),
        "IPAddress" => object.get_str("spec.parentRef.resource") == Some("services"),
        "ServiceCIDR" => name == "kubernetes",
        "ConfigMap" => {
            name == "kube-root-ca.crt" || CONTROL_PLANE_CONFIG_MAPS.contains(&(object.namespace(), name))
        }
        "ClusterTrustBundle" => name.starts_with("kubernetes.io:kube-apiserver-serving:"),
        "Secret" => is_join_token(object) || is_automatic_token(object),
        _ => is_snapshot_mirror(object),
    }
}
