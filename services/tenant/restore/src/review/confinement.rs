//! Keeps a fork from acting on the outside world, as far as that depends on its objects.
//!
//! It runs before the other checks, which then see suspended Jobs and unbound claims. It reads the desired state and not
//! the written entries, so that a repeated plan reaches the same state.
//!
//! Not here: outbound connections and load balancers, which the fork's settings restrict for as long as it lives.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::Document;
use serde_json::{Value, json};
use store_mvcc::{StoreKey, StoredEntry};
use tenant_admission::{AWAITS_SERVER_ANNOTATION, SHARED_VOLUME_ANNOTATION, is_cluster_volume, pod_escape};
use uuid::Uuid;

use super::work::{has_finished, is_active, runs_to_completion};
use super::{Review, document_at, documents, str_at};
use crate::entries_of;
use crate::warnings::WarningReason;

/// The label of the Jobs, CronJobs and pods that a fork has suspended, and the scheduling gate of those pods.
const SUSPENDED: &str = "roadstead.dev/suspended-by-fork";
const CONVERSION_CLIENT: &str = "spec.conversion.webhook.clientConfig";

/// The collections of the workloads, each with the path of its pods' spec.
const WORKLOADS: [(&str, &str); 8] = [
    ("cronjobs", "spec.jobTemplate.spec.template.spec"),
    ("daemonsets", "spec.template.spec"),
    ("deployments", "spec.template.spec"),
    ("jobs", "spec.template.spec"),
    ("pods", "spec"),
    ("replicasets", "spec.template.spec"),
    ("replicationcontrollers", "spec.template.spec"),
    ("statefulsets", "spec.template.spec"),
];

impl Review<'_> {
    pub(super) fn confine_fork(&mut self) {
        if !self.is_fork() {
            return;
        }

        self.confine_webhooks();
        self.confine_apis();
        self.confine_volumes();
        if !self.options.run_jobs {
            self.suspend_work();
        }
        self.report_workloads();
    }

    fn desired_entries(&self, collection: &str) -> Vec<Arc<StoredEntry>> {
        entries_of(&self.desired, collection).cloned().collect()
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
        for collection in ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"] {
            for (key, mut configuration) in documents(&self.desired_entries(collection)) {
                let hooks = configuration.get_array("webhooks").iter().cloned();
                let (inside, outside): (Vec<Value>, Vec<Value>) =
                    hooks.partition(|hook| self.is_served_inside(&hook["clientConfig"]["service"]));

                if !outside.is_empty() {
                    let names: Vec<&str> = outside.iter().filter_map(|hook| hook["name"].as_str()).collect();
                    self.warnings.add_with_detail(WarningReason::WebhookNotForked, key, &names.join(", "));
                    if inside.is_empty() {
                        self.keep_current(key);
                        continue;
                    }
                }

                if inside.iter().any(|hook| hook["failurePolicy"] != "Ignore") {
                    self.warnings.add(WarningReason::WebhookAwaitsServer, key);
                }
                // A webhook that fails open needs the annotation too, because another one may block its server.
                if !inside.is_empty() {
                    configuration.set("webhooks", inside);
                    set_flag(&mut configuration, "metadata.annotations", AWAITS_SERVER_ANNOTATION);
                    self.write(key, &configuration);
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

    /// Handles the volumes that are neither cloud volumes nor `local-path`, and whose storage is therefore not copied.
    ///
    /// Such a volume is reserved, and not left out. The next `helm upgrade` would otherwise create it again, and its claim
    /// would bind to the source's storage.
    fn confine_volumes(&mut self) {
        let mut reserved = BTreeSet::new();
        for (key, mut volume) in documents(&self.desired_entries("persistentvolumes")) {
            if is_cluster_volume(&volume) {
                continue;
            }

            if self.options.share_volumes {
                set_flag(&mut volume, "metadata.annotations", SHARED_VOLUME_ANNOTATION);
            } else {
                reserve(&mut volume);
                reserved.insert(volume.name().to_owned());
            }
            self.write(key, &volume);
        }

        for (key, mut claim) in documents(&self.desired_entries("persistentvolumeclaims")) {
            let volume = str_at(&claim, "spec.volumeName").to_owned();
            if reserved.contains(&volume) {
                // A claim that names its volume gets no other one.
                claim.object_mut("metadata.annotations").remove("pv.kubernetes.io/bind-completed");
                claim.set("status", json!({"phase": "Pending"}));
                self.write(key, &claim);
                self.warnings.add_with_detail(WarningReason::VolumeNotShared, key, &volume);
            }
        }
    }

    /// The Job controller brings the status of a suspended Job up to date, as it does after a user's change.
    fn suspend_work(&mut self) {
        for collection in ["cronjobs", "jobs", "pods"] {
            for (key, mut work) in documents(&self.desired_entries(collection)) {
                if collection == "pods" && runs_to_completion(&work) {
                    let mut gates = work.get_array("spec.schedulingGates").to_vec();
                    if !gates.contains(&json!({"name": SUSPENDED})) {
                        gates.push(json!({"name": SUSPENDED}));
                    }
                    work.set("spec.schedulingGates", gates);
                } else if collection != "pods" && is_active(&work) && !has_finished(&work) {
                    work.set("spec.suspend", true);
                } else {
                    continue;
                }

                set_flag(&mut work, "metadata.labels", SUSPENDED);
                self.write(key, &work);
                self.warnings.add(WarningReason::JobSuspended, key);
            }
        }
    }

    fn report_workloads(&mut self) {
        let network = document_at(self.past, &StoreKey::new("configmaps", "kube-system/roadstead-network"));
        let has_custom_network = network.is_some_and(|map| str_at(&map, "data.customPodNetwork") == "true");

        for (collection, spec_path) in WORKLOADS {
            for (key, workload) in documents(&self.desired_entries(collection)) {
                if !starts_pods(collection, &workload) {
                    continue;
                }

                let escape = match has_custom_network {
                    true => Some("the pod network is custom".to_owned()),
                    false => workload.get(spec_path).and_then(pod_escape),
                };
                // `RunsAgain` reports Jobs and their like.
                let is_finite = collection == "jobs" || runs_to_completion(&workload);
                match (self.options.allow_outbound, escape) {
                    (false, Some(escape)) => {
                        self.warnings.add_with_detail(WarningReason::PodNotConfined, key, &escape)
                    }
                    _ if is_finite => {}
                    (false, None) => self.warnings.add(WarningReason::OutboundBlocked, key),
                    (true, _) => self.warnings.add(WarningReason::SecondCopy, key),
                }
            }
        }
    }
}

/// Returns true if the workload runs in the fork, and is not already reported through its owner.
fn starts_pods(collection: &str, workload: &Document) -> bool {
    let is_due = match collection {
        "pods" => str_at(workload, "status.phase") == "Pending" && workload.label(SUSPENDED).is_none(),
        "replicasets" => workload.owners().is_empty(),
        "jobs" => !has_finished(workload),
        _ => true,
    };
    is_due && is_active(workload) && workload.get_i64("spec.replicas") != Some(0)
}

/// Makes a volume refer to a claim's UID that no claim has, so that nothing binds to it.
fn reserve(volume: &mut Document) {
    if volume.get("spec.claimRef").is_none() {
        volume.set("spec.claimRef", json!({"namespace": "kube-system", "name": "reserved-by-fork"}));
    }
    volume.set("spec.claimRef.uid", Uuid::nil().to_string());
    volume.set("status", json!({"phase": "Released"}));

    // The source may be a fork that shares the volume.
    if volume.annotation(SHARED_VOLUME_ANNOTATION).is_some() {
        volume.object_mut("metadata.annotations").remove(SHARED_VOLUME_ANNOTATION);
    }
}

/// Sets a label or an annotation to `true`.
fn set_flag(object: &mut Document, path: &str, key: &str) {
    object.object_mut(path).insert(key.to_owned(), "true".into());
}
