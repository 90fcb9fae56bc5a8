//! Recognizes the objects with which a provider runs its clusters: those of EKS, GKE, AKS and Roadstead.
//!
//! They need the provider's control plane or credentials. Those that still work would act on the source's cloud. The
//! lists name only the roots, because `selection` finds what depends on them. No such list stays complete. A root that
//! it misses is copied, and the final check notices if that breaks the target.

use api_machinery::json::{items, str_at, text};
use serde_json::Value;

use crate::object::{built_in_kind, group_of, label, name_of, namespace_of};

pub(crate) const ROADSTEAD_DISK_DRIVER: &str = "disk.roadstead.dev";
pub(crate) const LOCAL_PATH_PROVISIONER: &str = "roadstead.dev/local-path";
pub(crate) const EBS_DRIVER: &str = "ebs.csi.aws.com";
pub(crate) const CINDER_DRIVER: &str = "cinder.csi.openstack.org";
const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";

/// The domains of providers' API groups, finalizers, node labels and drivers. Subdomains count too.
const DOMAINS: &[&str] = &[
    "k8s.aws",
    "k8s.amazonaws.com",
    "eks.amazonaws.com",
    "csi.aws.com",
    "eksctl.io",
    "karpenter.sh",
    "gke.io",
    "cloud.google.com",
    "monitoring.googleapis.com",
    "kubernetes.azure.com",
    "acn.azure.com",
    "csi.azure.com",
    "karpenter.azure.com",
    "csi.openstack.org",
    "digitalocean.com",
    "hetzner.cloud",
    ROADSTEAD_DISK_DRIVER,
];

/// These are below [`DOMAINS`], but belong to operators that users install to manage their own cloud resources.
const USER_DOMAINS: &[&str] = &["services.k8s.aws", "cnrm.cloud.google.com"];

const NAMESPACES: &[&str] = &[
    "aks-command",
    "amazon-cloudwatch",
    "amazon-guardduty",
    "calico-apiserver",
    "calico-system",
    "gke-connect",
    "gke-gmp-system",
    "gke-mcs",
    "gke-system",
    "gmp-public",
    "gmp-system",
    "kube-flannel",
    "local-path-storage",
    "tigera-operator",
];

/// The add-ons that connect a cluster to its machines and its cloud, by the name of their chart or application.
const ADD_ONS: &[&str] = &[
    "aws-ebs-csi-driver",
    "aws-efs-csi-driver",
    "aws-load-balancer-controller",
    "aws-node",
    "aws-node-termination-handler",
    "aws-vpc-cni",
    "cloud-controller-manager",
    "cluster-autoscaler",
    "aws-cluster-autoscaler",
    "eks-pod-identity-agent",
    "karpenter",
    "konnectivity-agent",
    "kube-dns",
    "kube-proxy",
];

/// The labels with which a provider marks what it manages.
const LABELS: &[&str] = &["eks.amazonaws.com/component", "kubernetes.azure.com/managedby"];
/// Applications copy this label from examples, so it counts only where the add-on manager works.
const ADD_ON_MANAGER_LABEL: &str = "addonmanager.kubernetes.io/mode";

/// The prefixes of providers' cluster-scoped roles, webhooks and flow schemas, and of their users.
const NAME_PREFIXES: &[&str] = &["eks:", "gce:", "system:gke-", "system:gcp-"];

/// Returns true if the domain of `name`, such as `service.k8s.aws/resources`, is a provider's.
pub(crate) fn has_provider_domain(name: &str) -> bool {
    let domain = name.split('/').next().unwrap_or_default();
    let is_within = |parent: &&str| {
        domain.strip_suffix(*parent).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
    };
    DOMAINS.iter().any(is_within) && !USER_DOMAINS.iter().any(is_within)
}

/// Returns true if a provisioner or a CSI driver belongs to a provider or to a distribution.
pub(crate) fn is_provider_driver(name: &str) -> bool {
    has_provider_domain(name)
        || (name.starts_with("kubernetes.io/") && name != "kubernetes.io/no-provisioner")
        || matches!(name, LOCAL_PATH_PROVISIONER | "rancher.io/local-path" | "k8s.io/minikube-hostpath")
}

pub(crate) fn is_provider_user(name: &str) -> bool {
    NAME_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns true if `object` belongs to the source's provider. Storage classes and volumes are judged in `storage`.
pub(crate) fn is_machinery(object: &Value) -> bool {
    let name = name_of(object);
    let is_add_on =
        ["app.kubernetes.io/name", "k8s-app"].iter().any(|key| ADD_ONS.contains(&label(object, key)))
            || (label(object, "owner") == "helm" && ADD_ONS.contains(&label(object, "name")));
    let is_managed =
        matches!(namespace_of(object), "" | "kube-system") && !label(object, ADD_ON_MANAGER_LABEL).is_empty();
    let is_marked = is_add_on || is_managed || LABELS.iter().any(|key| !label(object, key).is_empty());

    match built_in_kind(object) {
        "StorageClass" | "PersistentVolume" => false,
        // AKS marks the namespace `default` too, and a user's namespace may have an add-on's label.
        "Namespace" => NAMESPACES.contains(&name) || name.starts_with("gke-managed-"),
        _ if is_marked => true,
        "CustomResourceDefinition" => {
            has_provider_domain(str_at(object, "spec.group")) || is_our_snapshot_definition(object)
        }
        "CSIDriver" => is_provider_driver(name),
        "IngressClass" => has_provider_domain(str_at(object, "spec.controller")),
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
            let is_providers = |webhook: &Value| {
                has_provider_domain(text(&webhook["name"]))
                    || text(&webhook["name"]) == "iam-for-pods.amazonaws.com"
            };
            !items(&object["webhooks"]).is_empty() && items(&object["webhooks"]).iter().all(is_providers)
        }
        "FlowSchema" | "PriorityLevelConfiguration" => name.starts_with("eks-") || name.starts_with("gke-"),
        "ClusterRole" | "ClusterRoleBinding" | "Role" | "RoleBinding" => is_provider_user(name),
        "ConfigMap" => (namespace_of(object), name) == ("kube-system", "aws-auth"),
        "" if group_of(object) == SNAPSHOT_GROUP => is_provider_driver(text(&object["driver"])),
        _ => false,
    }
}

/// Returns true for a snapshot, a group snapshot or its content. A copy would take a new snapshot, of an empty volume.
pub(crate) fn is_snapshot(object: &Value) -> bool {
    matches!(group_of(object), SNAPSHOT_GROUP | "groupsnapshot.storage.k8s.io")
        && !text(&object["kind"]).ends_with("Class")
}

/// Roadstead installs the snapshot API without a schema. Another cluster needs upstream's definitions.
fn is_our_snapshot_definition(definition: &Value) -> bool {
    let has_no_schema = |version: &Value| version["schema"]["openAPIV3Schema"]["properties"].is_null();
    str_at(definition, "spec.group") == SNAPSHOT_GROUP
        && items(&definition["spec"]["versions"]).iter().all(has_no_schema)
}
