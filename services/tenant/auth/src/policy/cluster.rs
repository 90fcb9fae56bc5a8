//! The default ClusterRoles and ClusterRoleBindings for users, nodes and components.
//!
//! Upstream: `plugin/pkg/auth/authorizer/rbac/bootstrappolicy/policy.go`.

use super::{
    BindingRow, EVENTS, PolicyTable, READ, READ_UPDATE, READ_WRITE, RoleRow, UpdatePolicy, WRITE, allow,
    allow_named, allow_urls, bind, role,
};

pub(super) const TABLE: PolicyTable =
    PolicyTable { namespace: "", roles: ROLES, bindings: BINDINGS, update_policy: UpdatePolicy::AddMissing };

pub(super) const ROLES: &[RoleRow] = &[
    // ---- Users ----
    role("cluster-admin", &[allow("*", "*", "*"), super::RuleRow { verbs: "*", ..allow_urls("*") }]),
    RoleRow {
        name: "system:aggregate-to-admin",
        aggregate_to: "admin",
        rules: &[
            allow("create", "authorization.k8s.io", "localsubjectaccessreviews"),
            allow(READ_WRITE, "rbac.authorization.k8s.io", "rolebindings roles"),
        ],
    },
    RoleRow {
        name: "system:aggregate-to-edit",
        aggregate_to: "edit",
        rules: &[
            // Read access to these resources allows privilege escalation, so `view` does not have it.
            allow(READ, "core", "pods/attach pods/exec pods/portforward pods/proxy secrets services/proxy"),
            allow("impersonate", "core", "serviceaccounts"),
            allow(WRITE, "core", "pods pods/attach pods/exec pods/portforward pods/proxy"),
            allow("create", "core", "pods/eviction"),
            allow(
                WRITE,
                "core",
                "configmaps persistentvolumeclaims replicationcontrollers replicationcontrollers/scale secrets serviceaccounts services services/proxy",
            ),
            allow("create", "core", "serviceaccounts/token"),
            allow(WRITE, "core events.k8s.io", "events"),
            allow(
                WRITE,
                "apps",
                "daemonsets deployments deployments/rollback deployments/scale replicasets replicasets/scale statefulsets statefulsets/scale",
            ),
            allow(WRITE, "autoscaling", "horizontalpodautoscalers"),
            allow(WRITE, "batch", "cronjobs jobs"),
            allow(
                WRITE,
                "extensions",
                "daemonsets deployments deployments/rollback deployments/scale ingresses networkpolicies replicasets replicasets/scale replicationcontrollers/scale",
            ),
            allow(WRITE, "policy", "poddisruptionbudgets"),
            allow(WRITE, "networking.k8s.io", "ingresses networkpolicies"),
            allow(READ_WRITE, "coordination.k8s.io", "leases"),
            allow(WRITE, "resource.k8s.io", "resourceclaims resourceclaimtemplates"),
        ],
    },
    RoleRow {
        name: "system:aggregate-to-view",
        aggregate_to: "view",
        rules: &[
            allow(
                READ,
                "core",
                "configmaps endpoints persistentvolumeclaims persistentvolumeclaims/status pods replicationcontrollers replicationcontrollers/scale serviceaccounts services services/status",
            ),
            allow(
                READ,
                "core",
                "bindings limitranges namespaces/status pods/log pods/status replicationcontrollers/status resourcequotas resourcequotas/status",
            ),
            // In a RoleBinding, this gives access only to the binding's own namespace.
            allow(READ, "core", "namespaces"),
            allow(READ, "core events.k8s.io", "events"),
            allow(READ, "discovery.k8s.io", "endpointslices"),
            allow(
                READ,
                "apps",
                "controllerrevisions daemonsets daemonsets/status deployments deployments/scale deployments/status replicasets replicasets/scale replicasets/status statefulsets statefulsets/scale statefulsets/status",
            ),
            allow(READ, "autoscaling", "horizontalpodautoscalers horizontalpodautoscalers/status"),
            allow(READ, "batch", "cronjobs cronjobs/status jobs jobs/status"),
            allow(
                READ,
                "extensions",
                "daemonsets daemonsets/status deployments deployments/scale deployments/status ingresses ingresses/status networkpolicies replicasets replicasets/scale replicasets/status replicationcontrollers/scale",
            ),
            allow(READ, "policy", "poddisruptionbudgets poddisruptionbudgets/status"),
            allow(READ, "networking.k8s.io", "ingresses ingresses/status networkpolicies"),
            allow(READ, "resource.k8s.io", "resourceclaims resourceclaims/status resourceclaimtemplates"),
        ],
    },
    // ---- All users ----
    role(
        "system:basic-user",
        &[
            allow("create", "authorization.k8s.io", "selfsubjectaccessreviews selfsubjectrulesreviews"),
            allow("create", "authentication.k8s.io", "selfsubjectreviews"),
        ],
    ),
    role(
        "system:discovery",
        &[allow_urls(
            "/api /api/* /apis /apis/* /healthz /livez /openapi /openapi/* /readyz /version /version/",
        )],
    ),
    role("system:public-info-viewer", &[allow_urls("/healthz /livez /readyz /version /version/")]),
    role(
        "system:cluster-trust-bundle-discovery",
        &[allow(READ, "certificates.k8s.io", "clustertrustbundles")],
    ),
    role(
        "system:service-account-issuer-discovery",
        &[allow_urls(
            "/.well-known/openid-configuration /.well-known/openid-configuration/ /openid/v1/jwks /openid/v1/jwks/",
        )],
    ),
    role(
        "system:monitoring",
        &[
            allow_urls(
                "/flagz /healthz /healthz/* /livez /livez/* /metrics /metrics/slis /readyz /readyz/* /statusz",
            ),
            allow("get", "core", "nodes/metrics"),
        ],
    ),
    // ---- Nodes ----
    role(
        "system:node",
        &[
            allow("create", "authentication.k8s.io", "tokenreviews"),
            allow("create", "authorization.k8s.io", "localsubjectaccessreviews subjectaccessreviews"),
            allow(READ, "core", "services"),
            allow("create get list watch", "core", "nodes"),
            allow("patch update", "core", "nodes/status"),
            allow("patch update", "core", "nodes"),
            EVENTS,
            allow(READ, "core", "pods"),
            allow("create delete", "core", "pods"),
            allow("patch update", "core", "pods/status"),
            allow("create", "core", "pods/eviction"),
            allow(READ, "core", "configmaps secrets"),
            allow("get", "core", "persistentvolumeclaims persistentvolumes"),
            allow("get", "core", "endpoints"),
            allow("create get list watch", "certificates.k8s.io", "certificatesigningrequests"),
            allow("create delete get patch update", "coordination.k8s.io", "leases"),
            allow("get", "storage.k8s.io", "volumeattachments"),
            allow("create", "core", "serviceaccounts/token"),
            allow("get patch update", "core", "persistentvolumeclaims/status"),
            allow(READ, "storage.k8s.io", "csidrivers"),
            allow("create delete get patch update", "storage.k8s.io", "csinodes"),
            allow(READ, "node.k8s.io", "runtimeclasses"),
            allow("get", "resource.k8s.io", "resourceclaims"),
            allow("deletecollection", "resource.k8s.io", "resourceslices"),
            allow(READ, "certificates.k8s.io", "clustertrustbundles"),
            allow("get", "core", "serviceaccounts"),
            allow("create get list watch", "certificates.k8s.io", "podcertificaterequests"),
        ],
    ),
    role(
        "system:node-bootstrapper",
        &[allow("create get list watch", "certificates.k8s.io", "certificatesigningrequests")],
    ),
    role(
        "system:node-problem-detector",
        &[allow("get", "core", "nodes"), allow("patch", "core", "nodes/status"), EVENTS],
    ),
    role(
        "system:node-proxier",
        &[
            allow("list watch", "core", "endpoints services"),
            allow(READ, "core", "nodes"),
            EVENTS,
            allow("list watch", "networking.k8s.io", "servicecidrs"),
            allow("list watch", "discovery.k8s.io", "endpointslices"),
        ],
    ),
    role(
        "system:kubelet-api-admin",
        &[
            allow(READ, "core", "nodes"),
            allow("proxy", "core", "nodes"),
            allow("*", "core", "nodes/log nodes/metrics nodes/proxy nodes/stats"),
            allow("*", "core", "nodes/configz nodes/healthz nodes/pods"),
        ],
    ),
    // ---- Certificates ----
    role(
        "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        &[allow("create", "certificates.k8s.io", "certificatesigningrequests/nodeclient")],
    ),
    role(
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        &[allow("create", "certificates.k8s.io", "certificatesigningrequests/selfnodeclient")],
    ),
    role(
        "system:certificates.k8s.io:kube-apiserver-client-approver",
        &[allow_named("approve", "certificates.k8s.io", "signers", "kubernetes.io/kube-apiserver-client")],
    ),
    role(
        "system:certificates.k8s.io:kube-apiserver-client-kubelet-approver",
        &[allow_named(
            "approve",
            "certificates.k8s.io",
            "signers",
            "kubernetes.io/kube-apiserver-client-kubelet",
        )],
    ),
    role(
        "system:certificates.k8s.io:kubelet-serving-approver",
        &[allow_named("approve", "certificates.k8s.io", "signers", "kubernetes.io/kubelet-serving")],
    ),
    role(
        "system:certificates.k8s.io:legacy-unknown-approver",
        &[allow_named("approve", "certificates.k8s.io", "signers", "kubernetes.io/legacy-unknown")],
    ),
    // ---- Components ----
    role(
        "system:auth-delegator",
        &[
            allow("create", "authentication.k8s.io", "tokenreviews"),
            allow("create", "authorization.k8s.io", "subjectaccessreviews"),
        ],
    ),
    role(
        "system:heapster",
        &[allow(READ, "core", "events namespaces nodes pods"), allow(READ, "extensions", "deployments")],
    ),
    role("system:kube-aggregator", &[allow(READ, "core", "endpoints services")]),
    role(
        "system:kube-controller-manager",
        &[
            EVENTS,
            allow("create", "coordination.k8s.io", "leases"),
            allow_named("get update", "coordination.k8s.io", "leases", "kube-controller-manager"),
            allow("create", "core", "secrets serviceaccounts"),
            allow("delete", "core", "secrets"),
            allow("get", "core", "configmaps namespaces secrets serviceaccounts"),
            allow("update", "core", "secrets serviceaccounts"),
            allow("create", "authentication.k8s.io", "tokenreviews"),
            allow("create", "authorization.k8s.io", "subjectaccessreviews"),
            allow("list watch", "*", "*"),
            allow("create", "core", "serviceaccounts/token"),
        ],
    ),
    role("system:kube-dns", &[allow("list watch", "core", "endpoints services")]),
    role(
        "system:kube-scheduler",
        &[
            EVENTS,
            allow("create", "coordination.k8s.io", "leases"),
            allow_named("get list update watch", "coordination.k8s.io", "leases", "kube-scheduler"),
            allow(READ_WRITE, "coordination.k8s.io", "leasecandidates"),
            allow(READ, "core", "nodes"),
            allow("delete get list watch", "core", "pods"),
            allow("create", "core", "bindings pods/binding"),
            allow("patch update", "core", "pods/status"),
            allow(READ, "core", "replicationcontrollers services"),
            allow(READ, "apps extensions", "replicasets"),
            allow(READ, "apps", "statefulsets"),
            allow(READ, "policy", "poddisruptionbudgets"),
            allow(READ, "core", "persistentvolumeclaims persistentvolumes"),
            allow("create", "authentication.k8s.io", "tokenreviews"),
            allow("create", "authorization.k8s.io", "subjectaccessreviews"),
            allow(READ, "storage.k8s.io", "csinodes"),
            allow(READ, "storage.k8s.io", "volumeattachments"),
            allow(READ, "core", "namespaces"),
            allow(READ, "storage.k8s.io", "csidrivers"),
            allow(READ, "storage.k8s.io", "csistoragecapacities"),
            allow(READ, "resource.k8s.io", "deviceclasses"),
            allow(READ_UPDATE, "resource.k8s.io", "resourceclaims"),
            allow(READ_UPDATE, "resource.k8s.io", "resourceclaims/status"),
            allow("update", "core", "pods/finalizers"),
            allow(READ, "resource.k8s.io", "resourceslices"),
            allow("create delete", "resource.k8s.io", "resourceclaims"),
            allow(READ, "resource.k8s.io", "devicetaintrules"),
            allow("patch update", "resource.k8s.io", "resourceclaims/binding"),
        ],
    ),
    role(
        "system:volume-scheduler",
        &[
            allow(READ_UPDATE, "core", "persistentvolumes"),
            allow(READ, "storage.k8s.io", "storageclasses"),
            allow(READ_UPDATE, "core", "persistentvolumeclaims"),
        ],
    ),
    role(
        "system:persistent-volume-provisioner",
        &[
            allow("create delete get list watch", "core", "persistentvolumes"),
            allow("get list update watch", "core", "persistentvolumeclaims"),
            allow(READ, "storage.k8s.io", "storageclasses"),
            allow("watch", "core", "events"),
            EVENTS,
        ],
    ),
];

const BINDINGS: &[BindingRow] = &[
    bind("cluster-admin", "ClusterRole/cluster-admin", "Group:system:masters"),
    bind("system:basic-user", "ClusterRole/system:basic-user", "Group:system:authenticated"),
    bind("system:discovery", "ClusterRole/system:discovery", "Group:system:authenticated"),
    bind(
        "system:public-info-viewer",
        "ClusterRole/system:public-info-viewer",
        "Group:system:authenticated Group:system:unauthenticated",
    ),
    bind("system:monitoring", "ClusterRole/system:monitoring", "Group:system:monitoring"),
    bind(
        "system:cluster-trust-bundle-discovery",
        "ClusterRole/system:cluster-trust-bundle-discovery",
        "Group:system:serviceaccounts",
    ),
    bind(
        "system:service-account-issuer-discovery",
        "ClusterRole/system:service-account-issuer-discovery",
        "Group:system:serviceaccounts",
    ),
    bind(
        "system:kube-controller-manager",
        "ClusterRole/system:kube-controller-manager",
        "User:system:kube-controller-manager",
    ),
    bind("system:kube-scheduler", "ClusterRole/system:kube-scheduler", "User:system:kube-scheduler"),
    bind("system:volume-scheduler", "ClusterRole/system:volume-scheduler", "User:system:kube-scheduler"),
    bind("system:kube-dns", "ClusterRole/system:kube-dns", "ServiceAccount:kube-system:kube-dns"),
    bind("system:node-proxier", "ClusterRole/system:node-proxier", "User:system:kube-proxy"),
    // This binding has had no subjects since the node authorizer replaced it, but tools still expect it.
    bind("system:node", "ClusterRole/system:node", ""),
];
