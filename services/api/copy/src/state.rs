//! Distinguishes a cluster's runtime state, which no copy includes, from the objects that its users have declared.

use api_machinery::Document;
use api_machinery::json::text;
use serde_json::Value;

use crate::object::{api_group, controller_uid, is_built_in_group};
use crate::tokens::{is_automatic_token, is_join_token};

/// The label of the VolumeSnapshots, and their contents, that mirror a cluster's automatic snapshots.
pub const SNAPSHOT_MIRROR_LABEL: &str = "disk.roadstead.dev/automatic-snapshot";
const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";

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

/// The ConfigMaps in which a control plane publishes its own CA, age, network and links, by namespace and name.
const CONTROL_PLANE_CONFIG_MAPS: [(&str, &str); 6] = [
    ("kube-public", "cluster-info"),
    ("kube-system", "extension-apiserver-authentication"),
    ("kube-system", "kube-apiserver-legacy-service-account-token-tracking"),
    ("kube-system", "roadstead-link-targets"),
    ("kube-system", "roadstead-link-tunnels"),
    ("kube-system", "roadstead-network"),
];

/// The ConfigMap with the URLs of a cluster's links. Unless this label has its namespace, it is a user's own.
const LINK_URLS_CONFIG_MAP: &str = "roadstead-links";
const LINK_URLS_LABEL: &str = "roadstead.dev/link-urls";

/// Returns true if a tool has written `object` from a manifest.
pub fn is_declared(object: &Document) -> bool {
    // A controller can pass its owner's annotations on.
    let is_controlled = controller_uid(object).is_some();

    !is_controlled
        && (MANIFEST_ANNOTATIONS.iter().any(|key| object.annotation(key).is_some())
            || object.get_array("metadata.managedFields").iter().any(is_manifest_manager))
}

/// Returns true for an entry of `managedFields` that a tool has written from a manifest.
pub(crate) fn is_manifest_manager(entry: &Value) -> bool {
    MANIFEST_MANAGERS.contains(&text(&entry["manager"])) && text(&entry["subresource"]).is_empty()
}

/// Returns true for an object that only mirrors an automatic snapshot. Its cluster creates and deletes it.
pub fn is_snapshot_mirror(object: &Document) -> bool {
    api_group(object) == SNAPSHOT_GROUP && object.label(SNAPSHOT_MIRROR_LABEL).is_some()
}

/// Returns true if `object` describes its own cluster's machines, addresses, keys or history, so that no copy includes it.
pub fn is_runtime_state(object: &Document) -> bool {
    runtime_state_test(api_group(object), object.kind()).is_some_and(|test| test(object))
}

/// Returns [`is_runtime_state`] for the objects of one kind, or `None` if it is false for all of them. A caller then
/// need not parse these objects.
pub fn runtime_state_test(group: &str, kind: &str) -> Option<fn(&Document) -> bool> {
    let test: fn(&Document) -> bool = match kind {
        _ if group == SNAPSHOT_GROUP => is_snapshot_mirror,
        _ if !is_built_in_group(group) => return None,
        // These kinds describe one machine or one occurrence, even if a manifest declares them.
        "Node" | "CSINode" | "VolumeAttachment" | "Event" => |_| true,
        "CertificateSigningRequest" | "PodCertificateRequest" | "StorageVersionMigration" => |_| true,
        "CSIStorageCapacity" | "Lease" | "LeaseCandidate" | "ResourceSlice" => |object| !is_declared(object),
        "IPAddress" => |address| address.get_str("spec.parentRef.resource") == Some("services"),
        "ServiceCIDR" => |range| range.name() == "kubernetes",
        "ConfigMap" => is_control_plane_config_map,
        "ClusterTrustBundle" => |bundle| bundle.name().starts_with("kubernetes.io:kube-apiserver-serving:"),
        "Secret" => |secret| is_join_token(secret) || is_automatic_token(secret),
        _ => return None,
    };
    Some(test)
}

fn is_control_plane_config_map(map: &Document) -> bool {
    let has_link_urls =
        map.name() == LINK_URLS_CONFIG_MAP && map.label(LINK_URLS_LABEL) == Some(map.namespace());
    has_link_urls
        || map.name() == "kube-root-ca.crt"
        || CONTROL_PLANE_CONFIG_MAPS.contains(&(map.namespace(), map.name()))
}
