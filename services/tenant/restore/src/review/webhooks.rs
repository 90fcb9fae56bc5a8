//! Keeps a fork from calling its source's webhooks, and keeps any copy's webhooks from blocking their own servers.
//!
//! Not here: the requests that pass while a server is awaited (`tenant-admission`).

use std::collections::{BTreeSet, HashMap};

use api_copy::{awaited_servers, changes_new_pods, selects, set_awaited_servers, webhook_server};
use api_machinery::Document;
use base_fair_cpu::pace;
use serde_json::{Value, json};
use store_mvcc::StoreKey;

use super::confinement::{WORKLOADS, starts_pods};
use super::{Review, document_at, documents, str_at};
use crate::entries_of;
use crate::warnings::WarningReason;

pub(super) const CONFIGURATIONS: [&str; 2] =
    ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"];
const CONVERSION_CLIENT: &str = "spec.conversion.webhook.clientConfig";

impl Review<'_> {
    pub(super) fn check_webhooks(&mut self) {
        if self.rules().source_keeps_running {
            self.confine_webhooks();
            self.confine_apis();
        } else {
            self.await_returning_servers();
        }
    }

    /// Returns true if `reference` names a Service that leads to the cluster's own pods.
    fn is_served_inside(&self, reference: &Value) -> bool {
        let (Some(namespace), Some(name)) = (reference["namespace"].as_str(), reference["name"].as_str())
        else {
            return false;
        };
        document_at(self.past, &StoreKey::new("services", format!("{namespace}/{name}"))).is_some_and(
            |service| {
                let selector = service.get("spec.selector").and_then(Value::as_object);
                str_at(&service, "spec.type") != "ExternalName"
                    && selector.is_some_and(|selector| !selector.is_empty())
            },
        )
    }

    fn confine_webhooks(&mut self) {
        for collection in CONFIGURATIONS {
            for (key, mut configuration) in documents(&self.desired_entries(collection)) {
                let hooks = configuration.get_array("webhooks").iter().cloned();
                let (inside, outside): (Vec<Value>, Vec<Value>) =
                    hooks.partition(|hook| self.is_served_inside(&hook["clientConfig"]["service"]));

                if !outside.is_empty() {
                    let names: Vec<&str> = outside.iter().filter_map(|hook| hook["name"].as_str()).collect();
                    self.warnings.add_with_detail(WarningReason::WebhookNotForked, key, &names.join(", "));
                    if inside.is_empty() {
                        self.keep_current(key);
                    }
                }

                if !inside.is_empty() {
                    let servers: BTreeSet<String> = inside.iter().map(webhook_server).collect();
                    configuration.set("webhooks", inside);
                    set_awaited_servers(&mut configuration, &servers);
                    self.write(key, &configuration);
                    self.report_awaited(key, &configuration, &servers);
                }
            }
        }
    }

    /// Handles aggregated APIs and conversion webhooks.
    fn confine_apis(&mut self) {
        for (key, api) in documents(&self.desired_entries("apiservices")) {
            let service = api.get("spec.service").filter(|service| service.is_object());
            if service.is_some_and(|service| !self.is_served_inside(service)) {
                self.warnings.add(WarningReason::WebhookNotForked, key);
                self.keep_current(key);
            }
        }

        for (key, mut definition) in documents(&self.desired_entries("customresourcedefinitions")) {
            if definition
                .get(CONVERSION_CLIENT)
                .is_some_and(|client| !self.is_served_inside(&client["service"]))
            {
                // Point at a missing Service, so that conversion fails with a clear error. Without a webhook it would
                // succeed with wrong results.
                let missing =
                    json!({"namespace": "kube-system", "name": "webhook-removed-by-fork", "port": 443});
                let client = definition.object_mut(CONVERSION_CLIENT);
                client.remove("url");
                client.insert("service".to_owned(), missing);
                self.write(key, &definition);
                self.warnings.add_with_detail(WarningReason::WebhookNotForked, key, "conversion");
            }
        }
    }

    /// Makes the webhooks of a restore or an undelete await the servers that it brings back. The other servers keep their
    /// present state, because the past one may be from before their first response.
    fn await_returning_servers(&mut self) {
        let mut configurations = CONFIGURATIONS.map(|collection| self.desired_entries(collection)).concat();
        if self.is_undelete() {
            // A configuration is in no namespace, so it outlives its server.
            let existing =
                CONFIGURATIONS.into_iter().flat_map(|collection| entries_of(self.current, collection));
            configurations.extend(existing.cloned());
        }

        let servers = documents(&configurations).flat_map(|(_, configuration)| {
            configuration.get_array("webhooks").iter().map(webhook_server).collect::<Vec<_>>()
        });
        let returning = self.returning_servers(servers.collect());

        for (key, before) in documents(&configurations) {
            let mut awaited = awaited_servers(&document_at(self.current, key).unwrap_or_default());
            let servers = before.get_array("webhooks").iter().map(webhook_server);
            awaited.extend(servers.filter(|server| returning.contains(server)));

            let mut configuration = before.clone();
            set_awaited_servers(&mut configuration, &awaited);
            if configuration != before {
                self.write(key, &configuration);
            }
            self.report_awaited(key, &configuration, &returning);
        }
    }

    /// Returns those of `servers` that lead to a workload which has no pods now, and gets them from the plan.
    fn returning_servers(&self, mut servers: BTreeSet<String>) -> BTreeSet<String> {
        if servers.is_empty() {
            return servers;
        }

        let mut labels_by_namespace: HashMap<String, Vec<Value>> = HashMap::new();
        for collection in WORKLOADS {
            let path = if collection == "pods" { "metadata.labels" } else { "spec.template.metadata.labels" };
            for (key, workload) in documents(&self.written(collection)) {
                let runs_now = document_at(self.current, key).is_some_and(|current| {
                    current.uid() == workload.uid() && starts_pods(collection, &current)
                });
                if starts_pods(collection, &workload) && !runs_now {
                    let labels = labels_by_namespace.entry(workload.namespace().to_owned()).or_default();
                    labels.extend(workload.get(path).cloned());
                }
            }
        }

        servers.retain(|server| {
            let key = StoreKey::new("services", server.as_str());
            let service = document_at(&self.desired, &key).or_else(|| document_at(self.current, &key));
            let service = service.unwrap_or_default();
            let Some(selector) = service.get("spec.selector") else { return false };

            labels_by_namespace.get(service.namespace()).into_iter().flatten().any(|labels| {
                pace();
                selects(selector, labels)
            })
        });
        servers
    }

    /// A webhook that fails open is reported only if pods wait for it. The others await their servers only because another
    /// webhook may block those.
    fn report_awaited(&mut self, key: &StoreKey, configuration: &Document, servers: &BTreeSet<String>) {
        let blocks = |hook: &Value| {
            (hook["failurePolicy"] != "Ignore" || changes_new_pods(configuration, hook))
                && servers.contains(&webhook_server(hook))
        };
        if configuration.get_array("webhooks").iter().any(blocks) {
            self.warnings.add(WarningReason::WebhookAwaitsServer, key);
        }
    }
}
