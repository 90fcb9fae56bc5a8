//! Finds the workloads whose pods a webhook will reject, because its server will not run.

use std::collections::{BTreeMap, HashMap, HashSet};

use api_machinery::json::{items, string_map, text};
use api_machinery::{Document, LabelSelector, steps};
use serde_json::Value;

use super::workload::Workload;
use super::{BlockReason, Cause, ObjectName};
use crate::{
    ServiceName, admission_webhooks, awaited_servers, changes_new_pods, matches_new_pods, webhook_server,
};

/// Each webhook is compared with every workload, so their number must be bounded. Clusters have only a few that check
/// pods and fail closed.
const MAX_WEBHOOKS: usize = 64;

/// A webhook without whose response no matching pod is created.
struct PodWebhook {
    name: String,
    service: ObjectName,
    /// True if it rejects pods only until its server has responded, and only while that server has a workload.
    fails_open: bool,
    namespaces: LabelSelector,
    pods: LabelSelector,
}

#[derive(Default)]
pub(super) struct WebhookIndex {
    webhooks: Vec<PodWebhook>,
    service_selectors: HashMap<ObjectName, LabelSelector>,
    namespace_labels: HashMap<String, BTreeMap<String, String>>,
}

impl WebhookIndex {
    pub(super) fn add(&mut self, name: &ObjectName, object: &Document) {
        match name.resource {
            "namespaces" => {
                let mut labels = object.labels();
                labels.insert("kubernetes.io/metadata.name".to_owned(), name.name.clone());
                self.namespace_labels.insert(name.name.clone(), labels);
            }
            "services" => {
                let labels = object.get("spec.selector").map(string_map).unwrap_or_default();
                if !labels.is_empty() {
                    self.service_selectors.insert(name.clone(), LabelSelector::from_map(&labels));
                }
            }
            _ => {
                let room = MAX_WEBHOOKS - self.webhooks.len();
                let awaited = awaited_servers(object);
                let fails_closed = |webhook: &&Value| {
                    webhook["failurePolicy"] != "Ignore"
                        || (changes_new_pods(object, webhook) && awaited.contains(&webhook_server(webhook)))
                };

                let webhooks = admission_webhooks(object).iter().filter(fails_closed);
                self.webhooks.extend(webhooks.filter_map(read_webhook).take(room));
            }
        }
    }

    /// Adds to the `causes` that the workloads have for other reasons.
    pub(super) fn add_causes<'a>(
        &self,
        workloads: &'a BTreeMap<ObjectName, Workload>,
        objects: &HashMap<ObjectName, Option<HashSet<String>>>,
        causes: &mut HashMap<&'a ObjectName, Vec<Cause>>,
    ) {
        let is_down = |webhook: &&PodWebhook| {
            (!webhook.fails_open && !objects.contains_key(&webhook.service))
                || self.has_only_stopped_servers(webhook, workloads, causes)
        };
        let down: Vec<&PodWebhook> = self.webhooks.iter().filter(is_down).collect();

        for webhook in down {
            let ObjectName { namespace, name, .. } = &webhook.service;
            let message = format!(
                "Webhook {} rejects its pods, because no server of {namespace}/{name} will run.",
                webhook.name
            );
            let cause = Cause::new(BlockReason::WebhookDown, message);

            // A pod that exists has passed admission.
            for (name, workload) in
                workloads.iter().filter(|(name, workload)| workload.is_due && name.resource != "pods")
            {
                steps::charge(1 + webhook.namespaces.requirements.len() + webhook.pods.requirements.len());
                let labels = self.namespace_labels.get(&name.namespace);
                if labels.is_some_and(|labels| webhook.namespaces.matches(labels))
                    && webhook.pods.matches(&workload.pod_labels)
                    && !(webhook.fails_open && workload.is_part_of_cluster)
                {
                    causes.entry(name).or_default().push(cause.clone());
                }
            }
        }
    }

    /// Returns false if no workload is known to serve `webhook`, because an operator may create one.
    fn has_only_stopped_servers(
        &self,
        webhook: &PodWebhook,
        workloads: &BTreeMap<ObjectName, Workload>,
        causes: &HashMap<&ObjectName, Vec<Cause>>,
    ) -> bool {
        let service = &webhook.service;
        let Some(selector) = self.service_selectors.get(service) else { return false };
        let mut has_server = false;
        for (name, workload) in workloads {
            steps::charge(1 + selector.requirements.len());
            if name.namespace == service.namespace && selector.matches(&workload.pod_labels) {
                if workload.is_running || (workload.is_due && !causes.contains_key(name)) {
                    return false;
                }
                has_server |= workload.is_due || !webhook.fails_open;
            }
        }
        has_server
    }
}

/// Returns `None` unless the webhook is certain to be called for new pods.
fn read_webhook(webhook: &Value) -> Option<PodWebhook> {
    if !items(&webhook["matchConditions"]).is_empty() || !matches_new_pods(&webhook["rules"]) {
        return None;
    }

    let service = ServiceName::from_reference(&webhook["clientConfig"]["service"])?;
    Some(PodWebhook {
        name: text(&webhook["name"]).to_owned(),
        service: ObjectName::new("services", &service.namespace, &service.name),
        fails_open: webhook["failurePolicy"] == "Ignore",
        namespaces: LabelSelector::from_json(&webhook["namespaceSelector"]).unwrap_or_default(),
        pods: LabelSelector::from_json(&webhook["objectSelector"]).unwrap_or_default(),
    })
}
