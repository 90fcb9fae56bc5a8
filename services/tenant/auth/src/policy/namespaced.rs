//! The default Roles and RoleBindings in `kube-system` and `kube-public`.
//!
//! Upstream: `plugin/pkg/auth/authorizer/rbac/bootstrappolicy/namespace_policy.go`.

use super::{BindingRow, EVENTS, PolicyTable, READ, RoleRow, UpdatePolicy, allow, allow_named, bind, role};

pub(super) const SYSTEM: PolicyTable = PolicyTable {
    namespace: "kube-system",
    roles: SYSTEM_ROLES,
    bindings: SYSTEM_BINDINGS,
    update_policy: UpdatePolicy::AddMissing,
};
pub(super) const PUBLIC: PolicyTable = PolicyTable {
    namespace: "kube-public",
    roles: PUBLIC_ROLES,
    bindings: PUBLIC_BINDINGS,
    update_policy: UpdatePolicy::AddMissing,
};

const LEADER_ELECTION_VERBS: &str = "create get list update watch";

const SYSTEM_ROLES: &[RoleRow] = &[
    role(
        "extension-apiserver-authentication-reader",
        &[allow_named(READ, "core", "configmaps", "extension-apiserver-authentication")],
    ),
    role(
        "system::leader-locking-kube-controller-manager",
        &[
            allow(LEADER_ELECTION_VERBS, "coordination.k8s.io", "leases"),
            allow(LEADER_ELECTION_VERBS, "coordination.k8s.io", "leasecandidates"),
        ],
    ),
    role(
        "system::leader-locking-kube-scheduler",
        &[
            allow(LEADER_ELECTION_VERBS, "coordination.k8s.io", "leases"),
            allow(LEADER_ELECTION_VERBS, "coordination.k8s.io", "leasecandidates"),
        ],
    ),
    role("system:controller:bootstrap-signer", &[allow(READ, "core", "secrets")]),
    role("system:controller:cloud-provider", &[allow("create get list watch", "core", "configmaps")]),
    role("system:controller:token-cleaner", &[allow("delete get list watch", "core", "secrets"), EVENTS]),
];

const SYSTEM_BINDINGS: &[BindingRow] = &[
    bind(
        "system::extension-apiserver-authentication-reader",
        "Role/extension-apiserver-authentication-reader",
        "User:system:kube-controller-manager User:system:kube-scheduler",
    ),
    bind(
        "system::leader-locking-kube-controller-manager",
        "Role/system::leader-locking-kube-controller-manager",
        "User:system:kube-controller-manager ServiceAccount:kube-system:kube-controller-manager \
         ServiceAccount:kube-system:leader-election-controller",
    ),
    bind(
        "system::leader-locking-kube-scheduler",
        "Role/system::leader-locking-kube-scheduler",
        "User:system:kube-scheduler ServiceAccount:kube-system:kube-scheduler",
    ),
    bind(
        "system:controller:bootstrap-signer",
        "Role/system:controller:bootstrap-signer",
        "ServiceAccount:kube-system:bootstrap-signer",
    ),
    bind(
        "system:controller:cloud-provider",
        "Role/system:controller:cloud-provider",
        "ServiceAccount:kube-system:cloud-provider",
    ),
    bind(
        "system:controller:token-cleaner",
        "Role/system:controller:token-cleaner",
        "ServiceAccount:kube-system:token-cleaner",
    ),
];

const PUBLIC_ROLES: &[RoleRow] = &[role(
    "system:controller:bootstrap-signer",
    &[allow(READ, "core", "configmaps"), allow_named("update", "core", "configmaps", "cluster-info"), EVENTS],
)];

const PUBLIC_BINDINGS: &[BindingRow] = &[bind(
    "system:controller:bootstrap-signer",
    "Role/system:controller:bootstrap-signer",
    "ServiceAccount:kube-system:bootstrap-signer",
)];
