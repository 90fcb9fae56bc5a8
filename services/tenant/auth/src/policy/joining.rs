//! The RBAC objects that kubeadm adds to a new cluster so that nodes can join and the admin kubeconfig works,
//! and the objects that Roadstead's own components need.
//!
//! kubeadm's objects keep their names, because `kubeadm join` and its documentation refer to them. They are
//! created once and then belong to the cluster owner. The objects for Roadstead's components are always
//! reconciled to the definitions here.

use super::{BindingRow, EVENTS, PolicyTable, READ, RoleRow, UpdatePolicy, allow, allow_named, bind, role};

pub(super) const CLUSTER: PolicyTable =
    PolicyTable { namespace: "", roles: ROLES, bindings: BINDINGS, update_policy: UpdatePolicy::CreateOnly };
pub(super) const SYSTEM: PolicyTable = PolicyTable {
    namespace: "kube-system",
    roles: SYSTEM_ROLES,
    bindings: SYSTEM_BINDINGS,
    update_policy: UpdatePolicy::CreateOnly,
};
pub(super) const PUBLIC: PolicyTable = PolicyTable {
    namespace: "kube-public",
    roles: PUBLIC_ROLES,
    bindings: PUBLIC_BINDINGS,
    update_policy: UpdatePolicy::CreateOnly,
};
pub(super) const ROADSTEAD_CLUSTER: PolicyTable = PolicyTable {
    namespace: "",
    roles: ROADSTEAD_ROLES,
    bindings: ROADSTEAD_BINDINGS,
    update_policy: UpdatePolicy::Overwrite,
};
pub(super) const ROADSTEAD_SYSTEM: PolicyTable = PolicyTable {
    namespace: "kube-system",
    roles: ROADSTEAD_SYSTEM_ROLES,
    bindings: ROADSTEAD_SYSTEM_BINDINGS,
    update_policy: UpdatePolicy::Overwrite,
};
pub(super) const ROADSTEAD_PUBLIC: PolicyTable = PolicyTable {
    namespace: "kube-public",
    roles: ROADSTEAD_PUBLIC_ROLES,
    bindings: ROADSTEAD_PUBLIC_BINDINGS,
    update_policy: UpdatePolicy::Overwrite,
};

const ROLES: &[RoleRow] = &[role("kubeadm:get-nodes", &[allow("get", "core", "nodes")])];

const BINDINGS: &[BindingRow] = &[
    // Users with the viewer role, who connect through the manager's proxy (`user_token`).
    bind("roadstead:viewers", "ClusterRole/view", "Group:roadstead:viewers"),
    bind("roadstead:viewers-of-nodes", "ClusterRole/roadstead:viewers", "Group:roadstead:viewers"),
    bind("kubeadm:cluster-admins", "ClusterRole/cluster-admin", "Group:kubeadm:cluster-admins"),
    bind(
        "kubeadm:get-nodes",
        "ClusterRole/kubeadm:get-nodes",
        "Group:system:bootstrappers:kubeadm:default-node-token",
    ),
    bind(
        "kubeadm:kubelet-bootstrap",
        "ClusterRole/system:node-bootstrapper",
        "Group:system:bootstrappers:kubeadm:default-node-token",
    ),
    bind(
        "kubeadm:node-autoapprove-bootstrap",
        "ClusterRole/system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        "Group:system:bootstrappers:kubeadm:default-node-token",
    ),
    bind(
        "kubeadm:node-autoapprove-certificate-rotation",
        "ClusterRole/system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        "Group:system:nodes",
    ),
];

const ROADSTEAD_ROLES: &[RoleRow] = &[
    // `view` covers only namespaced resources, but viewers also need to see nodes and their metrics.
    role(
        "roadstead:viewers",
        &[allow(READ, "core", "nodes"), allow("get list", "metrics.k8s.io", "nodes pods")],
    ),
    role(
        "roadstead:local-path-provisioner",
        &[
            allow("create delete update", "core", "persistentvolumes"),
            allow("update", "core", "persistentvolumeclaims persistentvolumeclaims/status"),
            allow("patch", "core", "nodes"),
            EVENTS,
        ],
    ),
    // Unlike upstream's controller, ours records Events.
    role("roadstead:storage-version-migrator", &[EVENTS]),
    // The node agent runs the Service proxy, DNS and routing between nodes. It does so as
    // `system:kube-proxy`, which in a standard cluster runs on every node with its own token. Under its own
    // identity, a node can read only its own Node.
    role("roadstead:node-agent", &[allow_named("impersonate", "core", "users", "system:kube-proxy")]),
    // The agent also enforces NetworkPolicies. It still needs no access to pods, because it gets their labels
    // and addresses from EndpointSlices.
    role(
        "roadstead:network-policy",
        &[
            allow("list watch", "networking.k8s.io", "networkpolicies"),
            allow(
                "list watch",
                "policy.networking.k8s.io",
                "adminnetworkpolicies baselineadminnetworkpolicies",
            ),
            allow("list watch", "core", "namespaces"),
        ],
    ),
];

const ROADSTEAD_BINDINGS: &[BindingRow] = &[
    bind(
        "roadstead:local-path-provisioner",
        "ClusterRole/roadstead:local-path-provisioner",
        "ServiceAccount:kube-system:local-path-provisioner",
    ),
    bind(
        "roadstead:storage-version-migrator",
        "ClusterRole/roadstead:storage-version-migrator",
        "ServiceAccount:kube-system:storage-version-migrator-controller",
    ),
    // The API server's client certificate for kubelets, for kubelets that authorize its requests. kubeadm
    // makes this user a cluster admin instead.
    bind(
        "roadstead:kubelet-api-admin",
        "ClusterRole/system:kubelet-api-admin",
        "User:kube-apiserver-kubelet-client",
    ),
    bind("roadstead:node-agent", "ClusterRole/roadstead:node-agent", "Group:system:nodes"),
    bind("roadstead:network-policy", "ClusterRole/roadstead:network-policy", "User:system:kube-proxy"),
    // A standard cluster needs manual approval of kubelet serving certificates. Ours approves a request for
    // the node's own names automatically.
    bind(
        "roadstead:kubelet-serving-approver",
        "ClusterRole/system:certificates.k8s.io:kubelet-serving-approver",
        "ServiceAccount:kube-system:certificate-controller",
    ),
];

const SYSTEM_ROLES: &[RoleRow] = &[
    role("kubeadm:nodes-kubeadm-config", &[allow_named("get", "core", "configmaps", "kubeadm-config")]),
    role("kubeadm:kubelet-config", &[allow_named("get", "core", "configmaps", "kubelet-config")]),
];

const SYSTEM_BINDINGS: &[BindingRow] = &[
    bind(
        "kubeadm:nodes-kubeadm-config",
        "Role/kubeadm:nodes-kubeadm-config",
        "Group:system:bootstrappers:kubeadm:default-node-token Group:system:nodes",
    ),
    bind(
        "kubeadm:kubelet-config",
        "Role/kubeadm:kubelet-config",
        "Group:system:nodes Group:system:bootstrappers:kubeadm:default-node-token",
    ),
];

const ROADSTEAD_SYSTEM_ROLES: &[RoleRow] = &[
    // The ConfigMaps that configure the nodes' DNS server, network and links.
    role(
        "roadstead:dns-configuration",
        &[allow_named(
            READ,
            "core",
            "configmaps",
            "kube-dns roadstead-link-targets roadstead-link-tunnels roadstead-network",
        )],
    ),
    // A hosted scheduler reads its configuration from a ConfigMap instead of a file. The rule cannot be
    // restricted by name: in-process clients list with a field selector, which the authorizer does not treat
    // as a name.
    role("roadstead:scheduler-configuration", &[allow(READ, "core", "configmaps")]),
];

const ROADSTEAD_SYSTEM_BINDINGS: &[BindingRow] = &[
    bind(
        "roadstead:dns-configuration",
        "Role/roadstead:dns-configuration",
        "User:system:kube-proxy Group:system:nodes",
    ),
    bind(
        "roadstead:scheduler-configuration",
        "Role/roadstead:scheduler-configuration",
        "User:system:kube-scheduler",
    ),
];

const PUBLIC_ROLES: &[RoleRow] = &[role(
    "kubeadm:bootstrap-signer-clusterinfo",
    &[allow_named("get", "core", "configmaps", "cluster-info")],
)];

const PUBLIC_BINDINGS: &[BindingRow] = &[bind(
    "kubeadm:bootstrap-signer-clusterinfo",
    "Role/kubeadm:bootstrap-signer-clusterinfo",
    "User:system:anonymous",
)];

// kubeadm creates the `cluster-info` ConfigMap itself; here the bootstrap signer creates it, and replaces it
// if it was made immutable.
const ROADSTEAD_PUBLIC_ROLES: &[RoleRow] = &[role(
    "roadstead:cluster-info",
    &[allow("create", "core", "configmaps"), allow_named("delete", "core", "configmaps", "cluster-info")],
)];

const ROADSTEAD_PUBLIC_BINDINGS: &[BindingRow] = &[bind(
    "roadstead:cluster-info",
    "Role/roadstead:cluster-info",
    "ServiceAccount:kube-system:bootstrap-signer",
)];
