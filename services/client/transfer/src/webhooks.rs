//! Orders the start of webhooks and workloads: a webhook waits for its server, and other pods wait for the webhook.
//!
//! An object that could block its own server is created only once its Service has a ready endpoint. Creating a webhook
//! with the policy `Ignore` and switching it later would leave it open if the user never returned.
//!
//! An operator waits for the webhooks of the pods that it may create. It cannot if their servers need it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use api_copy::{ServiceName, is_part_of_cluster, matches_new_pods, pod_spec_path, selects, webhook_id};
use api_machinery::LabelSelector;
use api_machinery::json::{items, str_at, string_map, text, value_at};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::object::{ADMISSION_GROUP, ObjectKey, built_in_kind, document, group_of, namespace_of, pod_spec};
use crate::operators::PodCreators;
use crate::target::TargetFacts;

fn service_key(service: ServiceName) -> ObjectKey {
    ObjectKey::new("", "Service", &service.namespace, &service.name)
}

/// Returns the Services that the API server calls because of `object`.
pub(crate) fn called_services(object: &Value) -> Vec<ObjectKey> {
    api_copy::called_services(&document(object)).into_iter().map(service_key).collect()
}

/// Returns the Services that must be ready before `object` is created.
///
/// A webhook for pods waits even if it fails open. Its workloads start once it exists, and would miss its changes.
pub(crate) fn awaited_services(object: &Value) -> Vec<ObjectKey> {
    let object = document(object);
    let for_pods = api_copy::admission_webhooks(&object)
        .iter()
        .filter(|webhook| matches_new_pods(&webhook["rules"]))
        .filter_map(|webhook| ServiceName::from_reference(&webhook["clientConfig"]["service"]));
    api_copy::required_services(&object).into_iter().chain(for_pods).map(service_key).collect()
}

/// A webhook or an admission policy that changes or checks new pods.
struct PodCheck {
    id: String,
    namespaces: LabelSelector,
    pods: LabelSelector,
}

impl PodCheck {
    /// The selectors of all `scopes` must match. Match conditions are taken to hold, which only delays a pod.
    fn new(id: &str, scopes: &[&Value]) -> PodCheck {
        let combined = |field: &str| {
            let selectors = scopes.iter().filter_map(|scope| LabelSelector::from_json(&scope[field]));
            LabelSelector { requirements: selectors.flat_map(|selector| selector.requirements).collect() }
        };
        PodCheck {
            id: id.to_owned(),
            namespaces: combined("namespaceSelector"),
            pods: combined("objectSelector"),
        }
    }
}

/// The objects of a plan, for finding the relations between its webhooks and its workloads.
pub(crate) struct WebhookIndex<'a> {
    objects: HashMap<ObjectKey, &'a Value>,
    workloads: Vec<&'a Value>,
    /// The workloads, by their namespace and the key and value of each label of their pods.
    by_label: HashMap<[&'a str; 3], Vec<&'a Value>>,
}

impl<'a> WebhookIndex<'a> {
    pub(crate) fn new(objects: impl Iterator<Item = &'a Value>) -> WebhookIndex<'a> {
        let objects: HashMap<ObjectKey, &Value> =
            objects.map(|object| (ObjectKey::of(object), object)).collect();
        let workloads: Vec<&Value> =
            objects.values().copied().filter(|object| pod_spec(object).is_some()).collect();

        let mut by_label: HashMap<[&str; 3], Vec<&Value>> = HashMap::new();
        for &workload in &workloads {
            for (key, value) in pod_labels(workload).as_object().into_iter().flatten() {
                by_label
                    .entry([namespace_of(workload), key.as_str(), text(value)])
                    .or_default()
                    .push(workload);
            }
        }
        WebhookIndex { objects, workloads, by_label }
    }

    /// Returns the workloads behind a Service, or `None` if its endpoints are not pods.
    pub(crate) fn servers(&self, service: &ObjectKey) -> Option<Vec<&'a Value>> {
        let service: &'a Value = self.objects.get(service).copied()?;
        let spec = &service["spec"];
        if spec["type"] == "ExternalName" || !spec["selector"].is_object() {
            return None;
        }

        // Only the workloads with the selector's rarest label are compared.
        let labels = spec["selector"].as_object().into_iter().flatten();
        let lists = labels.map(|(key, value)| {
            self.by_label
                .get(&[namespace_of(service), key.as_str(), text(value)])
                .map(Vec::as_slice)
                .unwrap_or_default()
        });
        let candidates = lists.min_by_key(|list| list.len()).unwrap_or_default().iter().copied();
        Some(candidates.filter(|workload| selects(&spec["selector"], pod_labels(workload))).collect())
    }

    /// Returns the IDs of the webhooks and policies that admit each workload's pods, or the pods that it may create.
    /// Other workloads are left out.
    pub(crate) fn webhooks_by_workload(&self, target: &TargetFacts) -> HashMap<ObjectKey, Vec<String>> {
        // An operator may be the one to create a server that the plan lacks, so it cannot wait for that webhook.
        let mut checks: Vec<(PodCheck, bool)> = Vec::new();
        for object in self.objects.values().filter(|object| group_of(object) == ADMISSION_GROUP) {
            let needed = self.needed_services(awaited_services(object));
            let has_servers =
                needed.iter().filter_map(|service| self.servers(service)).all(|pods| !pods.is_empty());
            checks.extend(self.pod_checks(object).into_iter().map(|check| (check, has_servers)));
        }
        let creators = PodCreators::new(&self.objects);

        let mut found = HashMap::new();
        for workload in &self.workloads {
            let namespace = self.namespace_labels(namespace_of(workload), target);
            let pod = string_map(pod_labels(workload));
            let scopes = creators.namespaces(workload);

            let mut ids = BTreeSet::new();
            for (check, has_servers) in &checks {
                let admits_own_pods = check.namespaces.matches(&namespace) && check.pods.matches(&pod);
                let is_checked = |scope: &&str| {
                    scope.is_empty() || check.namespaces.matches(&self.namespace_labels(scope, target))
                };
                if admits_own_pods || (*has_servers && scopes.iter().any(is_checked)) {
                    ids.insert(check.id.clone());
                }
            }
            if !ids.is_empty() {
                found.insert(ObjectKey::of(workload), Vec::from_iter(ids));
            }
        }
        found
    }

    fn pod_checks(&self, object: &Value) -> Vec<PodCheck> {
        // `resume` finds policy bindings only in this version.
        if object["apiVersion"] != "admissionregistration.k8s.io/v1" {
            return Vec::new();
        }
        let Some(id) = webhook_id(&document(object)) else { return Vec::new() };

        let Some(policy_kind) = built_in_kind(object).strip_suffix("Binding") else {
            let webhooks =
                items(&object["webhooks"]).iter().filter(|webhook| matches_new_pods(&webhook["rules"]));
            return webhooks.map(|webhook| PodCheck::new(&id, &[webhook])).collect();
        };

        let policy = ObjectKey::new(ADMISSION_GROUP, policy_kind, "", str_at(object, "spec.policyName"));
        let constraints = self.objects.get(&policy).map(|policy| &policy["spec"]["matchConstraints"]);
        let constraints = constraints.filter(|constraints| matches_new_pods(&constraints["resourceRules"]));
        Vec::from_iter(
            constraints
                .map(|constraints| PodCheck::new(&id, &[constraints, &object["spec"]["matchResources"]])),
        )
    }

    /// Returns the labels that a namespace has after the transfer. Of the target's own, only `default` gets new ones.
    fn namespace_labels(&self, name: &str, target: &TargetFacts) -> BTreeMap<String, String> {
        let key = ObjectKey::new("", "Namespace", "", name);
        let existing = target.existing.get(&key);
        let copied = self.objects.get(&key).copied().filter(|_| existing.is_none() || name == "default");

        let mut labels = BTreeMap::from([("kubernetes.io/metadata.name".to_owned(), name.to_owned())]);
        for namespace in copied.into_iter().chain(existing) {
            labels.extend(string_map(&namespace["metadata"]["labels"]));
        }
        labels
    }

    /// Returns the workloads that cannot wait for webhooks: the parts of the cluster itself, the servers of conversion
    /// webhooks, those that the transfer [waits for](awaited_services), and the workloads that these servers need.
    pub(crate) fn needed_by_servers(&self) -> HashSet<ObjectKey> {
        let services = self.objects.values().flat_map(|object| match built_in_kind(object) {
            "CustomResourceDefinition" => called_services(object),
            _ => awaited_services(object),
        });
        let services = self.needed_services(services.collect());
        let servers = services.iter().filter_map(|service| self.servers(service)).flatten();

        let system =
            self.workloads.iter().copied().filter(|workload| is_part_of_cluster(&document(workload)));
        servers.chain(system).map(ObjectKey::of).collect()
    }

    /// Returns `services`, those that the settings of their servers name, and so on.
    fn needed_services(&self, mut services: Vec<ObjectKey>) -> HashSet<ObjectKey> {
        let mut needed = HashSet::new();
        while let Some(service) = services.pop() {
            if !needed.insert(service.clone()) {
                continue;
            }
            for server in self.servers(&service).unwrap_or_default() {
                services.extend(self.named_services(server));
            }
        }
        needed
    }

    /// Returns the Services whose host names are in a workload's arguments, variables, ConfigMaps or Secrets.
    fn named_services(&self, workload: &Value) -> Vec<ObjectKey> {
        let namespace = namespace_of(workload);
        let mut settings = Vec::new();
        self.collect_settings(pod_spec(workload).unwrap_or(&Value::Null), namespace, &mut settings);

        let is_separator = |character: char| !character.is_ascii_alphanumeric() && !"-.".contains(character);
        let mut services = Vec::new();
        for host in settings.iter().flat_map(|setting| setting.split(is_separator)) {
            // The name of a StatefulSet's pod can come before that of its Service.
            let parts: Vec<&str> = host.split('.').take(3).collect();
            let candidates = match parts[..] {
                [name] => vec![(namespace, name)],
                [first, second] => vec![(second, first), (namespace, second)],
                [first, second, third] => vec![(second, first), (third, second)],
                _ => Vec::new(),
            };
            let keys = candidates
                .into_iter()
                .map(|(namespace, name)| ObjectKey::new("", "Service", namespace, name));
            services.extend(keys.filter(|key| self.objects.contains_key(key)));
        }
        services
    }

    /// Adds the texts that `part` of a pod's spec gives to its containers.
    fn collect_settings(&self, part: &Value, namespace: &str, settings: &mut Vec<String>) {
        let data = |kind: &str, reference: &Value| {
            let name = reference["secretName"].as_str().unwrap_or(text(&reference["name"]));
            let object = self.objects.get(&ObjectKey::new("", kind, namespace, name));
            object.map(|object| string_map(&object["data"])).unwrap_or_default().into_values()
        };
        let decode = |value: String| String::from_utf8(STANDARD.decode(value).ok()?).ok();

        for item in items(part) {
            self.collect_settings(item, namespace, settings);
        }
        for (field, value) in part.as_object().into_iter().flatten() {
            match field.as_str() {
                "value" => settings.push(text(value).to_owned()),
                "args" | "command" => settings.extend(items(value).iter().map(|item| text(item).to_owned())),
                "configMap" | "configMapKeyRef" | "configMapRef" => settings.extend(data("ConfigMap", value)),
                "secret" | "secretKeyRef" | "secretRef" => {
                    settings.extend(data("Secret", value).filter_map(decode))
                }
                _ => self.collect_settings(value, namespace, settings),
            }
        }
    }
}

fn pod_labels(workload: &Value) -> &Value {
    let template = pod_spec_path(built_in_kind(workload)).and_then(|path| path.strip_suffix("spec"));
    value_at(workload, &format!("{}metadata.labels", template.unwrap_or_default()))
}
