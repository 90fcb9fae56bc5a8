//! One ClusterRole per controller, each bound to the service account with the controller's name in
//! `kube-system`.
//!
//! Upstream: `plugin/pkg/auth/authorizer/rbac/bootstrappolicy/controller_policy.go`.

use super::{EVENTS, READ, READ_UPDATE, RoleRow, allow, allow_named, role};

/// All verbs except `deletecollection`.
const MANAGE: &str = "create delete get list patch update watch";

pub(super) const ROLES: &[RoleRow] = &[
    role(
        "system:controller:attachdetach-controller",
        &[
            allow("list watch", "core", "persistentvolumeclaims persistentvolumes"),
            allow(READ, "core", "nodes"),
            allow("patch update", "core", "nodes/status"),
            allow("list watch", "core", "pods"),
            EVENTS,
            allow("create delete get list watch", "storage.k8s.io", "volumeattachments"),
            allow(READ, "storage.k8s.io", "csidrivers"),
            allow(READ, "storage.k8s.io", "csinodes"),
        ],
    ),
    role(
        "system:controller:certificate-controller",
        &[
            allow("delete get list watch", "certificates.k8s.io", "certificatesigningrequests"),
            allow(
                "update",
                "certificates.k8s.io",
                "certificatesigningrequests/approval certificatesigningrequests/status",
            ),
            allow_named(
                "approve",
                "certificates.k8s.io",
                "signers",
                "kubernetes.io/kube-apiserver-client-kubelet",
            ),
            allow_named(
                "sign",
                "certificates.k8s.io",
                "signers",
                "kubernetes.io/kube-apiserver-client kubernetes.io/kube-apiserver-client-kubelet kubernetes.io/kubelet-serving kubernetes.io/legacy-unknown",
            ),
            allow("create", "authorization.k8s.io", "subjectaccessreviews"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:clusterrole-aggregation-controller",
        &[allow("escalate get list patch update watch", "rbac.authorization.k8s.io", "clusterroles")],
    ),
    role(
        "system:controller:cronjob-controller",
        &[
            allow("get list update watch", "batch", "cronjobs"),
            allow(MANAGE, "batch", "jobs"),
            allow("update", "batch", "cronjobs/status"),
            allow("update", "batch", "cronjobs/finalizers"),
            allow("delete list watch", "core", "pods"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:daemon-set-controller",
        &[
            allow(READ, "apps extensions", "daemonsets"),
            allow("update", "apps extensions", "daemonsets/status"),
            allow("update", "apps extensions", "daemonsets/finalizers"),
            allow("list watch", "core", "nodes"),
            allow("create delete list patch watch", "core", "pods"),
            allow("create", "core", "pods/binding"),
            allow(MANAGE, "apps", "controllerrevisions"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:deployment-controller",
        &[
            allow("get list update watch", "apps extensions", "deployments"),
            allow("update", "apps extensions", "deployments/status"),
            allow("update", "apps extensions", "deployments/finalizers"),
            allow(MANAGE, "apps extensions", "replicasets"),
            allow("get list update watch", "core", "pods"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:device-taint-eviction-controller",
        &[
            allow("delete get list watch", "core", "pods"),
            allow("patch update", "core", "pods/status"),
            allow(READ, "resource.k8s.io", "resourceclaims"),
            allow(READ, "resource.k8s.io", "resourceslices"),
            allow(READ, "resource.k8s.io", "deviceclasses"),
            allow("patch update", "resource.k8s.io", "devicetaintrules/status"),
            allow(READ, "resource.k8s.io", "devicetaintrules"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:disruption-controller",
        &[
            allow(READ, "apps extensions", "deployments"),
            allow(READ, "apps extensions", "replicasets"),
            allow(READ, "core", "replicationcontrollers"),
            allow(READ, "policy", "poddisruptionbudgets"),
            allow(READ, "apps", "statefulsets"),
            allow("update", "policy", "poddisruptionbudgets/status"),
            allow("patch update", "core", "pods/status"),
            allow("get", "*", "*/scale"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:endpoint-controller",
        &[
            allow(READ, "core", "pods services"),
            allow("create delete get list update watch", "core", "endpoints"),
            allow("create", "core", "endpoints/restricted"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:endpointslice-controller",
        &[
            allow(READ, "core", "nodes pods services"),
            allow("update", "core", "services/finalizers"),
            allow("create delete get list update watch", "discovery.k8s.io", "endpointslices"),
            allow("create", "discovery.k8s.io", "endpointslices/restricted"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:endpointslicemirroring-controller",
        &[
            allow(READ, "core", "endpoints services"),
            allow("update", "core", "services/finalizers"),
            allow("update", "core", "endpoints/finalizers"),
            allow("create delete get list update watch", "discovery.k8s.io", "endpointslices"),
            allow("create", "discovery.k8s.io", "endpointslices/restricted"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:ephemeral-volume-controller",
        &[
            allow(READ, "core", "pods"),
            allow("update", "core", "pods/finalizers"),
            allow("create get list watch", "core", "persistentvolumeclaims"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:expand-controller",
        &[
            allow(READ_UPDATE, "core", "persistentvolumes"),
            allow("patch update", "core", "persistentvolumeclaims/status"),
            allow(READ, "core", "persistentvolumeclaims"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:generic-garbage-collector",
        &[allow("delete get list patch update watch", "*", "*"), EVENTS],
    ),
    role(
        "system:controller:horizontal-pod-autoscaler",
        &[
            allow(READ, "autoscaling", "horizontalpodautoscalers"),
            allow("update", "autoscaling", "horizontalpodautoscalers/status"),
            allow("get update", "*", "*/scale"),
            allow("list watch", "core", "pods"),
            allow("list watch", "metrics.k8s.io", "pods"),
            allow(READ, "custom.metrics.k8s.io", "*"),
            allow(READ, "external.metrics.k8s.io", "*"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:job-controller",
        &[
            allow(READ_UPDATE, "batch", "jobs"),
            allow("update", "batch", "jobs/status"),
            allow("update", "batch", "jobs/finalizers"),
            allow("create delete list patch watch", "core", "pods"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:kube-apiserver-serving-clustertrustbundle-publisher",
        &[
            allow_named("attest", "certificates.k8s.io", "signers", "kubernetes.io/kube-apiserver-serving"),
            allow("create delete list update watch", "certificates.k8s.io", "clustertrustbundles"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:legacy-service-account-token-cleaner",
        &[
            allow_named("get", "core", "configmaps", "kube-apiserver-legacy-service-account-token-tracking"),
            allow("delete patch", "core", "secrets"),
        ],
    ),
    role(
        "system:controller:namespace-controller",
        &[
            allow("delete get list watch", "core", "namespaces"),
            allow("update", "core", "namespaces/finalize namespaces/status"),
            allow("delete deletecollection get list watch", "*", "*"),
        ],
    ),
    role(
        "system:controller:node-controller",
        &[
            allow("delete get list patch update watch", "core", "nodes"),
            allow("patch update", "core", "nodes/status"),
            allow("patch update", "core", "pods/status"),
            allow("delete get list watch", "core", "pods"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:persistent-volume-binder",
        &[
            allow("create delete get list update watch", "core", "persistentvolumes"),
            allow("update", "core", "persistentvolumes/status"),
            allow("get list update watch", "core", "persistentvolumeclaims"),
            allow("update", "core", "persistentvolumeclaims/status"),
            allow("create delete get list watch", "core", "pods"),
            allow(READ, "storage.k8s.io", "storageclasses"),
            allow("list watch", "core", "nodes"),
            EVENTS,
            allow("watch", "core", "events"),
        ],
    ),
    role(
        "system:controller:pod-garbage-collector",
        &[
            allow("delete list watch", "core", "pods"),
            allow(READ, "core", "nodes"),
            allow("patch", "core", "pods/status"),
        ],
    ),
    role(
        "system:controller:pv-protection-controller",
        &[allow("get list update watch", "core", "persistentvolumes"), EVENTS],
    ),
    role(
        "system:controller:podcertificaterequestcleaner",
        &[allow("delete get list watch", "certificates.k8s.io", "podcertificaterequests")],
    ),
    role(
        "system:controller:pvc-protection-controller",
        &[
            allow("get list update watch", "core", "persistentvolumeclaims"),
            allow("update", "core", "persistentvolumeclaims/status"),
            allow(READ, "core", "pods"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:replicaset-controller",
        &[
            allow("get list update watch", "apps extensions", "replicasets"),
            allow("update", "apps extensions", "replicasets/status"),
            allow("update", "apps extensions", "replicasets/finalizers"),
            allow("create delete list patch watch", "core", "pods"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:replication-controller",
        &[
            allow("get list update watch", "core", "replicationcontrollers"),
            allow("update", "core", "replicationcontrollers/status"),
            allow("update", "core", "replicationcontrollers/finalizers"),
            allow("create delete list patch watch", "core", "pods"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:resource-claim-controller",
        &[
            allow(READ, "core", "pods"),
            allow("update", "core", "pods/finalizers"),
            allow("create delete get list watch", "resource.k8s.io", "resourceclaims"),
            allow("patch update", "resource.k8s.io", "resourceclaims resourceclaims/status"),
            allow("patch update", "core", "pods/status"),
            EVENTS,
            allow("patch update", "resource.k8s.io", "resourceclaims/binding"),
        ],
    ),
    role(
        "system:controller:resourcequota-controller",
        &[allow("list watch", "*", "*"), allow("update", "core", "resourcequotas/status"), EVENTS],
    ),
    role("system:controller:root-ca-cert-publisher", &[allow("create update", "core", "configmaps"), EVENTS]),
    role(
        "system:controller:route-controller",
        &[allow("list watch", "core", "nodes"), allow("patch", "core", "nodes/status"), EVENTS],
    ),
    role(
        "system:controller:selinux-warning-controller",
        &[
            EVENTS,
            allow(READ, "core", "persistentvolumes"),
            allow(READ, "core", "persistentvolumeclaims"),
            allow(READ, "core", "pods"),
            allow(READ, "storage.k8s.io", "csidrivers"),
        ],
    ),
    role(
        "system:controller:service-account-controller",
        &[allow("create", "core", "serviceaccounts"), EVENTS],
    ),
    role(
        "system:controller:service-cidrs-controller",
        &[
            allow(READ_UPDATE, "networking.k8s.io", "servicecidrs"),
            allow("patch update", "networking.k8s.io", "servicecidrs/finalizers"),
            allow("patch update", "networking.k8s.io", "servicecidrs/status"),
            allow(READ, "networking.k8s.io", "ipaddresses"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:service-controller",
        &[
            allow(READ, "core", "services"),
            allow("patch update", "core", "services/status"),
            allow("list watch", "core", "nodes"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:statefulset-controller",
        &[
            allow("list watch", "core", "pods"),
            allow(READ, "apps", "statefulsets"),
            allow("update", "apps", "statefulsets/status"),
            allow("update", "apps", "statefulsets/finalizers"),
            allow("create delete get patch update", "core", "pods"),
            allow(MANAGE, "apps", "controllerrevisions"),
            allow("create get list watch", "core", "persistentvolumeclaims"),
            allow("delete update", "core", "persistentvolumeclaims"),
            allow("update", "core", "pods/finalizers"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:storage-version-migrator-controller",
        &[
            allow("list patch", "*", "*"),
            allow("get", "apiextensions.k8s.io", "customresourcedefinitions"),
            allow("patch", "apiextensions.k8s.io", "customresourcedefinitions/status"),
            allow("update", "storagemigration.k8s.io", "storageversionmigrations/status"),
        ],
    ),
    role(
        "system:controller:ttl-after-finished-controller",
        &[allow("delete get list watch", "batch", "jobs"), EVENTS],
    ),
    role("system:controller:ttl-controller", &[allow("list patch update watch", "core", "nodes"), EVENTS]),
    role(
        "system:controller:validatingadmissionpolicy-status-controller",
        &[
            allow(READ, "admissionregistration.k8s.io", "validatingadmissionpolicies"),
            allow("get patch update", "admissionregistration.k8s.io", "validatingadmissionpolicies/status"),
            EVENTS,
        ],
    ),
    role(
        "system:controller:volumeattributesclass-protection-controller",
        &[
            allow(READ, "core", "persistentvolumeclaims"),
            allow(READ, "core", "persistentvolumes"),
            allow("get list update watch", "storage.k8s.io", "volumeattributesclasses"),
            EVENTS,
        ],
    ),
];
