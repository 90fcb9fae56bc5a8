//! Reports the changes to objects that protect the cluster. A plan is written without admission, so nothing else would.

use api_machinery::Document;
use base_fair_cpu::pace;
use store_mvcc::{EntryMap, StoreKey, WriteOp};
use tenant_admission::{AdmissionSettings, pod_security_violation};

use super::{Review, document_at, documents};
use crate::warnings::{WarningReason, WarningSet};
use crate::{RestorePlan, entries_of, namespace_of, new_entry, parse_document};

/// The collections of the objects that allow, refuse or change requests or traffic.
const POLICIES: [&str; 12] = [
    "limitranges",
    "mutatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
    "mutatingwebhookconfigurations",
    "networkpolicies",
    "policy.networking.k8s.io/adminnetworkpolicies",
    "policy.networking.k8s.io/baselineadminnetworkpolicies",
    "policy.networking.k8s.io/clusternetworkpolicies",
    "resourcequotas",
    "validatingadmissionpolicies",
    "validatingadmissionpolicybindings",
    "validatingwebhookconfigurations",
];
const POD_SECURITY_PREFIX: &str = "pod-security.kubernetes.io/";

impl Review<'_> {
    pub(super) fn check_safeguards(&mut self) {
        // A fork changes nothing that was protected before.
        if self.is_fork() {
            return;
        }

        for (key, namespace) in documents(&self.written("namespaces")) {
            let Some(current) = document_at(self.current, key) else { continue };
            let now = pod_security_labels(&current);
            let restored = pod_security_labels(&namespace);
            if now != restored {
                self.warnings.add_with_detail(
                    WarningReason::PodSecurityReverted,
                    key,
                    &format!("{now} to {restored}"),
                );
            }
        }
        POLICIES.into_iter().for_each(|collection| self.check_policies(collection));
    }

    /// A policy that comes or goes with its namespace is left out, because the objects that it protects do too.
    fn check_policies(&mut self, collection: &str) {
        let has_namespace = |entries: &EntryMap, key: &StoreKey| {
            namespace_of(key).is_none_or(|namespace| entries.contains_key(&namespace))
        };

        for (key, policy) in documents(&self.written(collection)) {
            match document_at(self.current, key) {
                Some(current)
                    if ["spec", "webhooks"].iter().any(|path| current.get(path) != policy.get(path)) =>
                {
                    self.warnings.add(WarningReason::PolicyReverted, key);
                }
                None if has_namespace(self.current, key) => {
                    self.warnings.add(WarningReason::PolicyRecreated, key)
                }
                _ => {}
            }
        }

        if !self.rules().deletes_other_objects {
            return;
        }
        for entry in entries_of(self.current, collection) {
            pace();
            if !self.desired.contains_key(&entry.key) && has_namespace(&self.desired, &entry.key) {
                self.warnings.add(WarningReason::PolicyDeleted, &entry.key);
            }
        }
    }
}

/// Describes a namespace's Pod Security labels, such as `enforce=baseline`.
fn pod_security_labels(namespace: &Document) -> String {
    let describe =
        |(key, value): (String, String)| Some(format!("{}={value}", key.strip_prefix(POD_SECURITY_PREFIX)?));
    let labels: Vec<String> = namespace.labels().into_iter().filter_map(describe).collect();
    if labels.is_empty() { "no labels".to_owned() } else { labels.join(",") }
}

impl RestorePlan {
    /// Adds a warning about the written pods that Pod Security admission would reject, with their namespace's present
    /// labels or with the restored ones. `settings` has the cluster's default labels, which are not in its objects.
    pub fn check_pod_security(&mut self, current: &EntryMap, settings: Option<&AdmissionSettings>) {
        let written: EntryMap = (self.ops.iter())
            .filter_map(|op| match op {
                WriteOp::Put { key, value, .. } if matches!(&*key.collection, "pods" | "namespaces") => {
                    Some((key.clone(), new_entry(key.clone(), value.clone())))
                }
                _ => None,
            })
            .collect();

        let mut warnings = WarningSet::default();
        for (key, pod) in documents(entries_of(&written, "pods")) {
            let Some(namespace) = namespace_of(key) else { continue };
            let violation = [current, &written].into_iter().find_map(|entries| {
                pod_security_violation(&pod, &parse_document(entries.get(&namespace)?)?, settings)
            });
            if let Some(violation) = violation {
                warnings.add_with_detail(WarningReason::PodSecurityViolated, key, &violation);
            }
        }

        self.warnings.extend(warnings.into_warnings(false));
        self.warnings.sort_by_key(|warning| warning.reason);
    }
}
