//! One strategy per kind or small family of kinds. [`strategy`] returns the strategy of a resource.
//!
//! Kinds that are not listed here are still served, with the generic metadata rules and the defaults of the
//! field table.
//!
//! Upstream: `pkg/registry/<group>/<kind>/strategy.go`, with `defaults.go` and `validation.go` under
//! `pkg/apis/<group>/`.

use api_kinds::ResourceInfo;

use crate::strategy::{DefaultStrategy, GenerationPolicy, Strategy};

pub(crate) mod api_services;
pub(crate) mod apps;
pub(crate) mod autoscaling;
pub(crate) mod batch;
pub(crate) mod certificates;
pub(crate) mod config;
pub(crate) mod copied_storage;
pub(crate) mod csi;
pub(crate) mod definitions;
pub(crate) mod devices;
pub(crate) mod endpoints;
pub(crate) mod event;
pub(crate) mod flowcontrol;
pub(crate) mod held_work;
pub(crate) mod lease;
pub(crate) mod namespace;
pub(crate) mod networking;
pub(crate) mod node;
pub(crate) mod pod;
pub(crate) mod pod_certificates;
pub(crate) mod pod_defaults;
pub(crate) mod policies;
pub(crate) mod policy;
pub(crate) mod quota;
pub(crate) mod rbac;
pub(crate) mod scheduling;
pub(crate) mod service;
pub(crate) mod service_allocation;
mod service_families;
pub(crate) mod storage;
mod storage_migration;
pub(crate) mod trust_bundles;
pub(crate) mod webhooks;

/// Returns the strategy of a built-in resource. It is chosen by the storage resource, so all versions behave
/// alike.
pub(crate) fn strategy(resource: &ResourceInfo) -> &'static dyn Strategy {
    match (&*resource.storage.group, &*resource.storage.resource) {
        ("", "namespaces") => &namespace::NamespaceStrategy,
        ("", "pods") => &pod::PodStrategy,
        ("", "podtemplates") => &pod::PodTemplateStrategy,
        ("", "nodes") => &node::NodeStrategy,
        ("", "services") => &service::ServiceStrategy,
        ("", "endpoints") => &endpoints::EndpointsStrategy,
        ("discovery.k8s.io", "endpointslices") => &endpoints::EndpointSliceStrategy,
        ("", "configmaps") => &config::ConfigMapStrategy,
        ("", "secrets") => &config::SecretStrategy,
        ("", "serviceaccounts") => &config::ServiceAccountStrategy,
        ("", "limitranges") => &quota::LimitRangeStrategy,
        ("", "resourcequotas") => &quota::ResourceQuotaStrategy,
        ("policy", "poddisruptionbudgets") => &policy::PdbStrategy,
        // Both groups are stored as core Events.
        ("", "events") if resource.gvr.group.is_empty() => &event::EventStrategy::CoreGroup,
        ("", "events") => &event::EventStrategy::EventsGroup,
        ("coordination.k8s.io", "leases") => &lease::LeaseStrategy,
        ("apps", "deployments") => &apps::DeploymentStrategy,
        ("apps", "replicasets") => &apps::ReplicaStrategy::Set,
        ("apps", "statefulsets") => &apps::StatefulSetStrategy,
        ("apps", "daemonsets") => &apps::DaemonSetStrategy,
        ("apps", "controllerrevisions") => &apps::ControllerRevisionStrategy,
        ("", "replicationcontrollers") => &apps::ReplicaStrategy::Controller,
        ("batch", "jobs") => &batch::JobStrategy,
        ("batch", "cronjobs") => &batch::CronJobStrategy,
        ("rbac.authorization.k8s.io", "roles" | "clusterroles") => &rbac::RoleStrategy,
        ("rbac.authorization.k8s.io", "rolebindings" | "clusterrolebindings") => &rbac::RoleBindingStrategy,
        ("certificates.k8s.io", "certificatesigningrequests") => &certificates::CsrStrategy,
        ("certificates.k8s.io", "clustertrustbundles") => &trust_bundles::TrustBundleStrategy,
        ("certificates.k8s.io", "podcertificaterequests") => &pod_certificates::PodCertificateStrategy,
        ("storagemigration.k8s.io", "storageversionmigrations") => &storage_migration::MigrationStrategy,
        ("scheduling.k8s.io", "priorityclasses") => &scheduling::PriorityClassStrategy,
        ("", "persistentvolumes") => &storage::PersistentVolumeStrategy,
        ("", "persistentvolumeclaims") => &storage::PvcStrategy,
        ("storage.k8s.io", "storageclasses") => &storage::StorageClassStrategy,
        ("storage.k8s.io", "csidrivers") => &csi::CsiDriverStrategy,
        ("storage.k8s.io", "csinodes") => &csi::CsiNodeStrategy,
        ("storage.k8s.io", "csistoragecapacities") => &csi::CsiStorageCapacityStrategy,
        ("storage.k8s.io", "volumeattachments") => &csi::VolumeAttachmentStrategy,
        ("storage.k8s.io", "volumeattributesclasses") => &csi::VolumeAttributesClassStrategy,
        ("node.k8s.io", "runtimeclasses") => &node::RuntimeClassStrategy,
        ("networking.k8s.io", "ingressclasses") => &networking::IngressClassStrategy,
        ("networking.k8s.io", "ingresses") => &networking::IngressStrategy,
        ("networking.k8s.io", "networkpolicies") => &networking::NetworkPolicyStrategy,
        ("networking.k8s.io", "ipaddresses") => &networking::IpAddressStrategy,
        ("networking.k8s.io", "servicecidrs") => &networking::ServiceCidrStrategy,
        ("flowcontrol.apiserver.k8s.io", "flowschemas") => &flowcontrol::FlowSchemaStrategy,
        ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations") => {
            &flowcontrol::PriorityLevelStrategy
        }
        ("resource.k8s.io", "resourceclaims") => &devices::ResourceClaimStrategy,
        ("resource.k8s.io", "resourceclaimtemplates") => &devices::ResourceClaimTemplateStrategy,
        ("resource.k8s.io", "deviceclasses") => &devices::DeviceClassStrategy,
        ("resource.k8s.io", "resourceslices") => &devices::ResourceSliceStrategy,
        ("resource.k8s.io", "devicetaintrules") => &devices::DeviceTaintRuleStrategy,
        ("autoscaling", "horizontalpodautoscalers") => &autoscaling::HpaStrategy,
        ("admissionregistration.k8s.io", "validatingwebhookconfigurations") => {
            &webhooks::WebhookConfigStrategy { mutating: false }
        }
        ("admissionregistration.k8s.io", "mutatingwebhookconfigurations") => {
            &webhooks::WebhookConfigStrategy { mutating: true }
        }
        ("admissionregistration.k8s.io", "validatingadmissionpolicies") => {
            &policies::AdmissionPolicyStrategy { mutating: false }
        }
        ("admissionregistration.k8s.io", "mutatingadmissionpolicies") => {
            &policies::AdmissionPolicyStrategy { mutating: true }
        }
        ("admissionregistration.k8s.io", "validatingadmissionpolicybindings") => {
            &policies::PolicyBindingStrategy { mutating: false }
        }
        ("admissionregistration.k8s.io", "mutatingadmissionpolicybindings") => {
            &policies::PolicyBindingStrategy { mutating: true }
        }
        // Other kinds of these groups increment the generation on any content change.
        ("admissionregistration.k8s.io", _) | ("resource.k8s.io", _) => {
            &DefaultStrategy(GenerationPolicy::OnContent)
        }
        ("apiregistration.k8s.io", "apiservices") => &api_services::ApiServiceStrategy,
        ("apiextensions.k8s.io", "customresourcedefinitions") => &definitions::CrdStrategy,
        _ => &DefaultStrategy(GenerationPolicy::Never),
    }
}
