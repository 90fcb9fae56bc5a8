//! Finds the servers that an object makes the API server call: admission and conversion webhooks, and aggregated APIs.

use std::collections::BTreeSet;

use api_machinery::Document;
use api_machinery::json::{items, text};
use serde_json::Value;

use crate::object::{ANNOTATIONS, built_in_kind, is_built_in_group, pod_spec, remove_key, set_key};

/// The annotation of a webhook configuration whose servers have not responded since a copy was written. Its value is
/// `true` for all servers, or else their [names](webhook_server), separated by commas.
pub const AWAITS_SERVER_ANNOTATION: &str = "roadstead.dev/awaits-server";

/// Identifies a Service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceName {
    pub namespace: String,
    pub name: String,
}

impl ServiceName {
    /// Reads the `service` of a webhook's `clientConfig` or of an APIService. Returns `None` if there is none.
    pub fn from_reference(reference: &Value) -> Option<ServiceName> {
        reference.is_object().then(|| ServiceName {
            namespace: text(&reference["namespace"]).to_owned(),
            name: text(&reference["name"]).to_owned(),
        })
    }
}

/// Returns the admission webhooks of a configuration, and none for other kinds.
pub fn admission_webhooks(object: &Document) -> &[Value] {
    match built_in_kind(object) {
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => object.get_array("webhooks"),
        _ => &[],
    }
}

/// Returns the Services that the API server calls because of `object`.
pub fn called_services(object: &Document) -> Vec<ServiceName> {
    let references: Vec<&Value> = match built_in_kind(object) {
        "APIService" => object.get("spec.service").into_iter().collect(),
        "CustomResourceDefinition" => {
            object.get("spec.conversion.webhook.clientConfig.service").into_iter().collect()
        }
        _ => admission_webhooks(object).iter().map(|webhook| &webhook["clientConfig"]["service"]).collect(),
    };
    references.into_iter().filter_map(ServiceName::from_reference).collect()
}

/// Returns the Services without which `object` breaks its cluster. An unavailable aggregated API fails discovery and
/// keeps namespaces from being deleted. A webhook that matches built-in resources can even block its own server's pods.
pub fn required_services(object: &Document) -> Vec<ServiceName> {
    if built_in_kind(object) == "APIService" {
        return called_services(object);
    }

    let matches_built_in = |rule: &Value| {
        items(&rule["apiGroups"]).iter().map(text).any(|group| group == "*" || is_built_in_group(group))
    };
    admission_webhooks(object)
        .iter()
        .filter(|webhook| webhook["failurePolicy"] != "Ignore")
        .filter(|webhook| items(&webhook["rules"]).iter().any(matches_built_in))
        .filter_map(|webhook| ServiceName::from_reference(&webhook["clientConfig"]["service"]))
        .collect()
}

/// Returns true if the `rules` of a webhook, or the `resourceRules` of an admission policy, match the creation of pods.
pub fn matches_new_pods(rules: &Value) -> bool {
    items(rules).iter().any(|rule| {
        let lists =
            |field: &str, names: &[&str]| items(&rule[field]).iter().any(|item| names.contains(&text(item)));
        lists("apiGroups", &["", "*"])
            && lists("resources", &["pods", "*", "*/*"])
            && lists("operations", &["CREATE", "*"])
            && rule["scope"] != "Cluster"
    })
}

/// Returns true if a webhook of `configuration` may change new pods, as a sidecar injector does.
pub fn changes_new_pods(configuration: &Document, webhook: &Value) -> bool {
    configuration.kind() == "MutatingWebhookConfiguration" && matches_new_pods(&webhook["rules"])
}

/// Returns true for a pod or a workload that may provide the network, the DNS or the storage of every other pod. It cannot
/// wait for a webhook.
pub fn is_part_of_cluster(workload: &Document) -> bool {
    let spec = pod_spec(workload).unwrap_or(&Value::Null);
    let is_daemon = workload.kind() == "DaemonSet"
        || workload.get_array("metadata.ownerReferences").iter().any(|owner| owner["kind"] == "DaemonSet");

    workload.namespace() == "kube-system"
        || text(&spec["priorityClassName"]).starts_with("system-")
        || (is_daemon && spec["hostNetwork"] == true)
}

/// Returns true if a Service with this `spec.selector` leads to the pods with these labels.
pub fn selects(selector: &Value, labels: &Value) -> bool {
    let selector = selector.as_object().filter(|selector| !selector.is_empty());
    selector.is_some_and(|selector| selector.iter().all(|(key, value)| labels[key] == *value))
}

/// Returns the name of an admission webhook's server: its Service as `NAMESPACE/NAME`, or else the webhook's own name.
pub fn webhook_server(webhook: &Value) -> String {
    match ServiceName::from_reference(&webhook["clientConfig"]["service"]) {
        Some(ServiceName { namespace, name }) => format!("{namespace}/{name}"),
        None => text(&webhook["name"]).to_owned(),
    }
}

fn servers(configuration: &Document) -> BTreeSet<String> {
    configuration.get_array("webhooks").iter().map(webhook_server).collect()
}

/// Returns the servers that [`AWAITS_SERVER_ANNOTATION`] names in a webhook configuration.
pub fn awaited_servers(configuration: &Document) -> BTreeSet<String> {
    match configuration.annotation(AWAITS_SERVER_ANNOTATION) {
        None => BTreeSet::new(),
        Some("true") => servers(configuration),
        Some(names) => {
            &servers(configuration) & &names.split(',').map(str::to_owned).collect::<BTreeSet<_>>()
        }
    }
}

/// Sets or removes [`AWAITS_SERVER_ANNOTATION`]. Servers that the configuration does not call are ignored.
pub fn set_awaited_servers(configuration: &mut Document, awaited: &BTreeSet<String>) {
    let servers = servers(configuration);
    let names: Vec<&str> = servers.intersection(awaited).map(String::as_str).collect();

    if names.is_empty() {
        remove_key(configuration, ANNOTATIONS, AWAITS_SERVER_ANNOTATION);
    } else if names.len() == servers.len() {
        set_key(configuration, ANNOTATIONS, AWAITS_SERVER_ANNOTATION, "true");
    } else {
        set_key(configuration, ANNOTATIONS, AWAITS_SERVER_ANNOTATION, &names.join(","));
    }
}
