//! Names what will not work in the target, although its object is copied.
//!
//! Not here: the objects that a workload lacks (`blocked`).

use std::collections::HashSet;

use api_copy::admission_webhooks;
use api_copy::blocked::{BlockReason, Cause};
use api_machinery::json::{items, list_at, str_at, text};
use serde_json::Value;

use crate::object::{ObjectKey, annotation, built_in_kind, document, group_of, pod_spec};
use crate::providers::has_provider_domain;
use crate::webhooks::called_services;

/// The annotations with which a ServiceAccount gets an identity in a cloud.
const CLOUD_IDENTITIES: [&str; 3] =
    ["eks.amazonaws.com/role-arn", "iam.gke.io/gcp-service-account", "azure.workload.identity/client-id"];

/// The classes of providers' Ingress controllers, which need no IngressClass object.
const PROVIDER_INGRESS_CLASSES: [&str; 4] = ["alb", "gce", "gce-internal", "azure/application-gateway"];

/// Returns the first of the `skipped` APIServices that serve custom or external metrics.
pub(crate) fn skipped_metrics_api(skipped: &HashSet<ObjectKey>) -> Option<&ObjectKey> {
    let is_metrics_api = |key: &&ObjectKey| {
        key.kind == "APIService"
            && (key.name.ends_with(".custom.metrics.k8s.io")
                || key.name.ends_with(".external.metrics.k8s.io"))
    };
    skipped.iter().filter(is_metrics_api).min()
}

/// Returns the note about `object`. `skipped` has the objects that the target will lack, and `metrics_api` is their
/// [`skipped_metrics_api`].
pub(crate) fn caveat(
    object: &Value,
    skipped: &HashSet<ObjectKey>,
    metrics_api: Option<&ObjectKey>,
) -> Option<String> {
    match built_in_kind(object) {
        "Service" if object["spec"]["type"] == "LoadBalancer" => Some(match str_at(object, "spec.loadBalancerClass") {
            class if has_provider_domain(class) => {
                format!("gets no load balancer until you remove the class {class} and create it again")
            }
            _ => "gets a new load balancer; if it must be private, check that the target's cloud knows its annotations"
                .to_owned(),
        }),
        "ServiceAccount" => CLOUD_IDENTITIES
            .iter()
            .find(|key| !annotation(object, key).is_empty())
            .map(|key| format!("gives its pods no cloud identity, because {key} needs the source's provider")),
        "Ingress" => {
            let named = object["spec"]["ingressClassName"].as_str();
            let class = named.unwrap_or(annotation(object, "kubernetes.io/ingress.class"));
            let is_left_out = PROVIDER_INGRESS_CLASSES.contains(&class)
                || skipped.contains(&ObjectKey::new("networking.k8s.io", "IngressClass", "", class));
            is_left_out.then(|| format!("has no controller, because that of the class {class} is left out"))
        }
        "CustomResourceDefinition" => called_services(object)
            .first()
            .map(|service| format!("serves only its storage version until the pods of {service} run")),
        "" if is_plug_in_policy(object) => {
            Some("is enforced only if the target runs the source's network plug-in".to_owned())
        }
        "HorizontalPodAutoscaler" => {
            let needs_adapter = |metric: &Value| matches!(text(&metric["type"]), "External" | "Object" | "Pods");
            let needs_adapter = list_at(object, "spec.metrics").iter().any(needs_adapter);
            let adapter = metrics_api.filter(|_| needs_adapter);
            adapter.map(|adapter| format!("may get no metrics, because {adapter} is left out"))
        }
        kind if kind.ends_with("WebhookConfiguration") => {
            let configuration = document(object);
            let mut webhooks = admission_webhooks(&configuration).iter();
            let outside = webhooks.find(|webhook| webhook["clientConfig"]["url"].is_string());
            outside.map(|webhook| {
                format!("makes the target call {}, which it must be able to reach", str_at(webhook, "clientConfig.url"))
            })
        }
        _ => None,
    }
}

/// Returns true for a network policy of Calico, Cilium or Antrea.
fn is_plug_in_policy(object: &Value) -> bool {
    text(&object["kind"]).ends_with("NetworkPolicy") && group_of(object) != "policy.networking.k8s.io"
}

/// Returns the cause if a workload's pods select nodes by a label that only the source's provider sets, and that is not
/// among the target's `node_labels`.
pub(crate) fn provider_node_label(workload: &Value, node_labels: &HashSet<&str>) -> Option<Cause> {
    let spec = pod_spec(workload)?;
    let terms = list_at(
        spec,
        "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms",
    );
    let expressions = terms.iter().flat_map(|term| items(&term["matchExpressions"]));
    let required = expressions.filter(|item| !matches!(text(&item["operator"]), "NotIn" | "DoesNotExist"));
    let selected =
        spec["nodeSelector"].as_object().into_iter().flat_map(|selector| selector.keys().map(String::as_str));
    let labels = selected.chain(required.map(|item| text(&item["key"])));

    let label = labels
        .filter(|label| has_provider_domain(label) || *label == "agentpool")
        .find(|label| !node_labels.contains(*label))?;
    let message = format!("It needs nodes with the label {label} of the source's provider.");
    Some(Cause::new(BlockReason::MissingNode, message))
}

/// Returns the note about an object of this kind that is left out, if it may have been a safeguard.
pub(crate) fn lost_safeguard(object_kind: &str) -> &'static str {
    match object_kind {
        "ValidatingWebhookConfiguration" | "ValidatingAdmissionPolicyBinding" => {
            "the target will not enforce it"
        }
        _ => "",
    }
}
