//! What kubeadm adds to a fresh cluster so that nodes can join and the admin's kubeconfig works, and what
//! our node agent needs beyond a kubelet's rights.
//!
//! Named as kubeadm names them, since `kubeadm join` and documentation refer to them. Those are made once, as
//! kubeadm would, and the owner's from then on; what is ours, for our own parts, is kept as it is here.

use super::{BindingRow, EVENTS, Keeper, READ, RoleRow, Table, bind, named, on, role};

pub(super) const CLUSTER: Table =
    Table { namespace: "", roles: ROLES, bindings: BINDINGS, keeper: Keeper::Owner };
pub(super) const SYSTEM: Table =
    Table { namespace: "kube-system", roles: SYSTEM_ROLES, bindings: SYSTEM_BINDINGS, keeper: Keeper::Owner };
pub(super) const PUBLIC: Table =
    Table { namespace: "kube-public", roles: PUBLIC_ROLES, bindings: PUBLIC_BINDINGS, keeper: Keeper::Owner };
pub(super) const OURS: Table =
    Table { namespace: "", roles: OUR_ROLES, bindings: OUR_BINDINGS, keeper: Keeper::Ours };
pub(super) const OURS_IN_SYSTEM: Table = Table {
    namespace: "kube-system",
    roles: OUR_SYSTEM_ROLES,
    bindings: OUR_SYSTEM_BINDINGS,
    keeper: Keeper::Ours,
};
pub(super) const OURS_IN_PUBLIC: Table = Table {
    namespace: "kube-public",
    roles: OUR_PUBLIC_ROLES,
    bindings: OUR_PUBLIC_BINDINGS,
    keeper: Keeper::Ours,
};

const ROLES: &[RoleRow] = &[role("kubeadm:get-nodes", &[on("get", "core", "nodes")])];

const BINDINGS: &[BindingRow] = &[
    // People with the role viewer, who come through the manager's proxy (`person_token`).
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

const OUR_ROLES: &[RoleRow] = &[
    // `view` is about namespaces; who looks at a cluster also wants to know what it runs on.
    role("roadstead:viewers", &[on(READ, "core", "nodes"), on("get list", "metrics.k8s.io", "nodes pods")]),
    role(
        "roadstead:local-path-provisioner",
        &[
            on("create", "storage.k8s.io", "storageclasses"),
            on("create delete update", "core", "persistentvolumes"),
            on("update", "core", "persistentvolumeclaims persistentvolumeclaims/status"),
            on("patch", "core", "nodes"),
            EVENTS,
        ],
    ),
    // Upstream has a role for this account only behind a feature gate.
    role("roadstead:storage-version-migrator", &[on("list patch", "*", "*"), EVENTS]),
    // The agent proxies Services, answers DNS and routes between nodes itself, where a stock cluster runs a
    // kube-proxy with a token of its own on every node. As itself, a node reads no Node but its own.
    role("roadstead:node-agent", &[named("impersonate", "core", "users", "system:kube-proxy")]),
    // It enforces NetworkPolicies too. Still no pods: their labels and addresses come as EndpointSlices.
    role(
        "roadstead:network-policy",
        &[
            on("list watch", "networking.k8s.io", "networkpolicies"),
            on("list watch", "policy.networking.k8s.io", "adminnetworkpolicies baselineadminnetworkpolicies"),
            on("list watch", "core", "namespaces"),
        ],
    ),
];

const OUR_BINDINGS: &[BindingRow] = &[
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
    // The API server's own certificate for kubelets, for those that ask what it may do; kubeadm makes it a
    // cluster admin.
    bind(
        "roadstead:kubelet-api-admin",
        "ClusterRole/system:kubelet-api-admin",
        "User:kube-apiserver-kubelet-client",
    ),
    bind("roadstead:node-agent", "ClusterRole/roadstead:node-agent", "Group:system:nodes"),
    bind("roadstead:network-policy", "ClusterRole/roadstead:network-policy", "User:system:kube-proxy"),
    // A stock cluster leaves kubelet serving certificates to people; ours approves a node's own names.
    bind(
        "roadstead:kubelet-serving-approver",
        "ClusterRole/system:certificates.k8s.io:kubelet-serving-approver",
        "ServiceAccount:kube-system:certificate-controller",
    ),
];

const SYSTEM_ROLES: &[RoleRow] = &[
    role("kubeadm:nodes-kubeadm-config", &[named("get", "core", "configmaps", "kubeadm-config")]),
    role("kubeadm:kubelet-config", &[named("get", "core", "configmaps", "kubelet-config")]),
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

const OUR_SYSTEM_ROLES: &[RoleRow] = &[
    role("roadstead:dns-configuration", &[named(READ, "core", "configmaps", "kube-dns")]),
    // A hosted scheduler has no file that people could edit. Not by name: loops in the process list with a selector,
    // which the authorizer doesn't take for one.
    role("roadstead:scheduler-configuration", &[on(READ, "core", "configmaps")]),
];

const OUR_SYSTEM_BINDINGS: &[BindingRow] = &[
    bind("roadstead:dns-configuration", "Role/roadstead:dns-configuration", "User:system:kube-proxy"),
    bind(
        "roadstead:scheduler-configuration",
        "Role/roadstead:scheduler-configuration",
        "User:system:kube-scheduler",
    ),
];

const PUBLIC_ROLES: &[RoleRow] =
    &[role("kubeadm:bootstrap-signer-clusterinfo", &[named("get", "core", "configmaps", "cluster-info")])];

const PUBLIC_BINDINGS: &[BindingRow] = &[bind(
    "kubeadm:bootstrap-signer-clusterinfo",
    "Role/kubeadm:bootstrap-signer-clusterinfo",
    "User:system:anonymous",
)];

// kubeadm makes the ConfigMap by hand; here its signer does.
const OUR_PUBLIC_ROLES: &[RoleRow] = &[role("roadstead:cluster-info", &[on("create", "core", "configmaps")])];

const OUR_PUBLIC_BINDINGS: &[BindingRow] = &[bind(
    "roadstead:cluster-info",
    "Role/roadstead:cluster-info",
    "ServiceAccount:kube-system:bootstrap-signer",
)];
