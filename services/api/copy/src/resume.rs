//! Finds the objects that a copy has held back by their marks, and plans the requests that lift the holds.
//!
//! [`plan`] is level-triggered. The caller lists [`RESOURCES`], sends the requests, and starts again until the plan
//! [is done](ResumePlan::is_done). An interrupted caller therefore leaves nothing that the next one does not find.
//!
//! A gate is removed from the workload's template, and not from its pods, so that new pods pass the webhooks. A pod
//! without a controller loses the gate itself, because the source's webhooks have admitted it.

use std::collections::{HashMap, HashSet};

use api_machinery::Document;
use api_machinery::json::text;
use serde_json::{Map, Value};

use crate::marks::{
    AWAITS_WEBHOOK_GATE, Hold, SUSPENDED_LABEL, WORKLOAD_GATES, awaited_webhooks, has_gate, remove_gate,
    ungate_workload, webhook_id,
};
use crate::object::{LABELS, built_in_kind, remove_key};

/// A resource that [`plan`] reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resource {
    pub api_version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
}

impl Resource {
    const fn new(api_version: &'static str, kind: &'static str, plural: &'static str) -> Resource {
        Resource { api_version, kind, plural }
    }
}

const ADMISSION: &str = "admissionregistration.k8s.io/v1";

/// The resources to list for [`plan`]. An older cluster does not serve all of them.
pub const RESOURCES: &[Resource] = &[
    Resource::new(ADMISSION, "MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings"),
    Resource::new(ADMISSION, "MutatingWebhookConfiguration", "mutatingwebhookconfigurations"),
    Resource::new(ADMISSION, "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
    Resource::new(ADMISSION, "ValidatingWebhookConfiguration", "validatingwebhookconfigurations"),
    Resource::new("apps/v1", "DaemonSet", "daemonsets"),
    Resource::new("apps/v1", "Deployment", "deployments"),
    Resource::new("apps/v1", "StatefulSet", "statefulsets"),
    Resource::new("batch/v1", "CronJob", "cronjobs"),
    Resource::new("batch/v1", "Job", "jobs"),
    Resource::new("v1", "ReplicationController", "replicationcontrollers"),
    // Controllers create these, so they are listed after their owners.
    Resource::new("apps/v1", "ControllerRevision", "controllerrevisions"),
    Resource::new("apps/v1", "ReplicaSet", "replicasets"),
    Resource::new("v1", "Pod", "pods"),
];

/// One write to the cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    pub resource: Resource,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
    pub action: Action,
}

/// The verb and the body of a [`Request`].
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// A JSON merge patch. It has the object's `resourceVersion`, so it conflicts if the object has changed.
    Patch(Value),
    /// Deletes the object if it still has this UID, and its dependents in the background.
    Delete { uid: String },
}

/// The next step of resuming a cluster.
#[derive(Debug, Default)]
pub struct ResumePlan {
    /// They can be sent in any order.
    pub requests: Vec<Request>,
    /// True if more requests will follow once a controller has caught up.
    pub is_waiting: bool,
}

impl ResumePlan {
    pub fn is_done(&self) -> bool {
        self.requests.is_empty() && !self.is_waiting
    }

    fn push(&mut self, object: &Document, action: Action) {
        let resource = RESOURCES.iter().find(|resource| resource.kind == built_in_kind(object));
        self.requests.extend(resource.map(|resource| Request {
            resource: *resource,
            namespace: object.namespace().to_owned(),
            name: object.name().to_owned(),
            action,
        }));
    }

    /// Deletes the revisions, ReplicaSets and pods that have a gate which their controller's template has lost.
    ///
    /// A StatefulSet never replaces a pod that does not become ready, and can create it again from its old revision.
    /// `kubectl rollout undo` would return to that revision too.
    fn delete_outdated(&mut self, objects: &[Document]) {
        let by_uid: HashMap<&str, &Document> = objects.iter().map(|object| (object.uid(), object)).collect();
        let outdated: Vec<(&Document, &Document)> = objects
            .iter()
            .filter(|object| !object.is_deleting())
            .filter_map(|object| Some((object, *by_uid.get(controller_uid(object)?)?)))
            .filter(|(object, controller)| {
                WORKLOAD_GATES.iter().any(|gate| has_gate(object, gate) && !has_gate(controller, gate))
            })
            .collect();
        let with_old_revision: HashSet<&str> = outdated
            .iter()
            .filter(|(object, _)| object.kind() == "ControllerRevision")
            .map(|(_, controller)| controller.uid())
            .collect();

        for (object, controller) in outdated {
            let observed = controller.get_i64("status.observedGeneration").unwrap_or_default();
            // A Job or a CronJob does not report the generation that it has observed.
            let is_behind = observed < controller.generation() && !controller.kind().ends_with("Job");
            let would_return =
                is_behind || (object.kind() == "Pod" && with_old_revision.contains(controller.uid()));
            if would_return {
                self.is_waiting = true;
            } else {
                self.push(object, Action::Delete { uid: object.uid().to_owned() });
            }
        }
    }
}

/// Plans the requests that start the workloads whose webhooks exist. `objects` are those of [`RESOURCES`].
pub fn plan(objects: &[Document]) -> ResumePlan {
    let webhooks: HashSet<String> = objects.iter().filter_map(webhook_id).collect();

    let mut plan = ResumePlan::default();
    for object in objects.iter().filter(|object| Hold::of(object).is_some() && !object.is_deleting()) {
        let mut resumed = object.clone();
        lift_webhook_gate(&mut resumed, &webhooks);

        if resumed != *object {
            let mut patch = Document(merge_patch(&object.0, &resumed.0));
            patch.set("metadata.resourceVersion", object.resource_version());
            plan.push(object, Action::Patch(patch.into_value()));
        }
    }

    plan.delete_outdated(objects);
    plan
}

/// Removes [`AWAITS_WEBHOOK_GATE`] from a workload, if `webhooks` has the [`webhook_id`] of each one that it awaits.
pub fn lift_webhook_gate(workload: &mut Document, webhooks: &HashSet<String>) {
    let is_ready = awaited_webhooks(workload).iter().all(|id| webhooks.contains(*id));
    if is_ready {
        ungate_workload(workload, AWAITS_WEBHOOK_GATE);
    }
}

/// Undoes [`suspend_work`](crate::suspend_work). A Job or a CronJob stays suspended while it has a gate.
pub fn resume_work(object: &mut Document) {
    if !remove_key(object, LABELS, SUSPENDED_LABEL) {
        return;
    }

    remove_gate(object, SUSPENDED_LABEL);
    if matches!(built_in_kind(object), "CronJob" | "Job") && Hold::of(object) != Some(Hold::Gated) {
        object.set("spec.suspend", false);
    }
}

fn controller_uid(object: &Document) -> Option<&str> {
    let mut owners = object.get_array("metadata.ownerReferences").iter();
    owners.find(|owner| owner["controller"] == true).map(|owner| text(&owner["uid"]))
}

/// Returns the JSON merge patch (RFC 7386) that turns `before` into `after`.
fn merge_patch(before: &Map<String, Value>, after: &Map<String, Value>) -> Map<String, Value> {
    let removed = before.keys().filter(|key| !after.contains_key(key.as_str()));
    let mut patch: Map<String, Value> = removed.map(|key| (key.clone(), Value::Null)).collect();

    for (key, new) in after {
        let change = match (before.get(key), new) {
            (Some(old), _) if old == new => continue,
            (Some(Value::Object(old)), Value::Object(new)) => Value::Object(merge_patch(old, new)),
            _ => new.clone(),
        };
        patch.insert(key.clone(), change);
    }
    patch
}

#[cfg(test)]
#[path = "resume_tests.rs"]
mod tests;
