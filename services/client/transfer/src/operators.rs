//! Finds the operators among a plan's workloads by their permissions. An *operator* is a workload that may create pods.

use std::collections::HashMap;

use api_machinery::json::{items, list_at, str_at, text};
use serde_json::Value;

use crate::object::{ObjectKey, built_in_kind, namespace_of, pod_spec};
use crate::selection::role_of;

/// The roles of every cluster that allow it. A plan does not have them.
const DEFAULT_ROLES: [&str; 3] = ["admin", "cluster-admin", "edit"];

const POD_RESOURCES: [&str; 8] = [
    "cronjobs",
    "daemonsets",
    "deployments",
    "jobs",
    "pods",
    "replicasets",
    "replicationcontrollers",
    "statefulsets",
];

/// The namespaces in which each ServiceAccount may create pods. An empty name stands for all.
pub(crate) struct PodCreators<'a>(HashMap<ObjectKey, Vec<&'a str>>);

impl<'a> PodCreators<'a> {
    pub(crate) fn new(objects: &HashMap<ObjectKey, &'a Value>) -> PodCreators<'a> {
        let creates_pods = |role: ObjectKey| match objects.get(&role) {
            Some(role) => list_at(role, "rules").iter().any(allows_new_pods),
            None => role.namespace.is_empty() && DEFAULT_ROLES.contains(&role.name.as_str()),
        };

        let mut accounts: HashMap<ObjectKey, Vec<&str>> = HashMap::new();
        for binding in objects.values().copied() {
            let is_binding = matches!(built_in_kind(binding), "ClusterRoleBinding" | "RoleBinding");
            if !is_binding || !creates_pods(role_of(binding)) {
                continue;
            }
            for subject in items(&binding["subjects"]) {
                let namespace = subject["namespace"].as_str().unwrap_or(namespace_of(binding));
                let account = ObjectKey::new("", text(&subject["kind"]), namespace, text(&subject["name"]));
                accounts.entry(account).or_default().push(namespace_of(binding));
            }
        }
        PodCreators(accounts)
    }

    /// Returns the namespaces in which the pods of `workload` may create others. An empty name stands for all.
    pub(crate) fn namespaces(&self, workload: &Value) -> &[&'a str] {
        let name = match str_at(pod_spec(workload).unwrap_or(&Value::Null), "serviceAccountName") {
            "" => "default",
            name => name,
        };
        let account = ObjectKey::new("", "ServiceAccount", namespace_of(workload), name);
        self.0.get(&account).map(Vec::as_slice).unwrap_or_default()
    }
}

/// A server-side apply that creates an object needs the verb `create` too.
fn allows_new_pods(rule: &Value) -> bool {
    let lists = |field: &str, names: &[&str]| {
        items(&rule[field]).iter().map(text).any(|item| item == "*" || names.contains(&item))
    };
    lists("verbs", &["create"])
        && lists("apiGroups", &["", "apps", "batch"])
        && lists("resources", &POD_RESOURCES)
}
