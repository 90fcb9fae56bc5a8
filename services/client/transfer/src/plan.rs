//! Decides what an export contains and what a target gets, before anything is written.

use std::collections::{BTreeMap, HashSet};

use anyhow::Result;
use api_machinery::json::{str_at, text};
use serde_json::{Value, json};

use crate::caveats::{caveats, lost_safeguard};
use crate::object::{ObjectKey, built_in_kind, group_of, pod_spec};
use crate::portable::{TOKEN_SECRET_TYPE, make_portable};
use crate::report::{TransferOutcome, TransferResult};
use crate::selection::{SelectionOptions, select};
use crate::storage::{ClassMapping, convert_claim, convert_volume};
use crate::target::TargetFacts;
use crate::webhooks::required_services;

/// The user's choices for a [`plan`].
#[derive(Debug, Clone, Default)]
pub struct PlanOptions {
    pub include_kube_system: bool,
    /// True if the target gets the cloud volumes of an export. Otherwise their claims get new ones.
    pub with_volumes: bool,
    /// The target's class for some of the source's StorageClasses.
    pub storage_classes: BTreeMap<String, String>,
}

/// The objects to create in a target, and the reasons for leaving out the others.
#[derive(Debug)]
pub struct TransferPlan {
    /// In the order of creation.
    pub(crate) objects: Vec<PlannedObject>,
    pub(crate) left_out: Vec<TransferResult>,
}

#[derive(Debug)]
pub(crate) struct PlannedObject {
    pub object: Value,
    /// The line of the report if the object is created as planned.
    pub result: TransferResult,
}

impl PlannedObject {
    fn add_notes(&mut self, notes: impl IntoIterator<Item = impl AsRef<str>>) {
        notes.into_iter().for_each(|note| self.result.add_detail(note.as_ref()));
    }
}

impl TransferPlan {
    /// Returns the expected result for each object of the source.
    pub fn results(&self) -> Vec<TransferResult> {
        self.left_out.iter().chain(self.objects.iter().map(|planned| &planned.result)).cloned().collect()
    }
}

/// The order in which objects are created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Definitions,
    /// A Service without an address of its own must not be given one that a later Service has.
    Services,
    State,
    /// An operator that starts before its state is copied would create new state.
    Workloads,
    /// These would change or reject objects that the source has already admitted.
    Limits,
    Extensions,
}

impl Stage {
    pub(crate) const ALL: [Stage; 6] = [
        Stage::Definitions,
        Stage::Services,
        Stage::State,
        Stage::Workloads,
        Stage::Limits,
        Stage::Extensions,
    ];

    pub(crate) fn of(object: &Value) -> Stage {
        match built_in_kind(object) {
            "Namespace" | "CustomResourceDefinition" | "PriorityClass" | "RuntimeClass" | "StorageClass" => {
                Stage::Definitions
            }
            "Service" => Stage::Services,
            _ if pod_spec(object).is_some() => Stage::Workloads,
            // The token controller deletes such a Secret if its ServiceAccount is missing.
            "Secret" if object["type"] == TOKEN_SECRET_TYPE => Stage::Workloads,
            "LimitRange" | "ResourceQuota" => Stage::Limits,
            "APIService"
            | "MutatingAdmissionPolicyBinding"
            | "MutatingWebhookConfiguration"
            | "ValidatingAdmissionPolicyBinding"
            | "ValidatingWebhookConfiguration" => Stage::Extensions,
            _ => Stage::State,
        }
    }
}

/// Returns an export of `objects`, which are all objects of a cluster at `revision`, and a result for each of them.
///
/// The export is a `List` in the order of creation. Its volumes cannot be bound or deleted.
pub fn export(objects: Vec<Value>, revision: u64, include_kube_system: bool) -> (Value, Vec<TransferResult>) {
    let plan = convert(objects, SelectionOptions { include_kube_system, with_volumes: true });
    let results = plan.results();
    let items: Vec<Value> = plan.objects.into_iter().map(|planned| planned.object).collect();
    let metadata = json!({"resourceVersion": revision.to_string()});
    (json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items}), results)
}

/// Plans the transfer of `objects`, which are all objects of a cluster or the items of an export.
///
/// # Errors
/// Fails if `options` names a StorageClass that the target does not have.
pub fn plan(objects: Vec<Value>, target: &TargetFacts, options: &PlanOptions) -> Result<TransferPlan> {
    let PlanOptions { include_kube_system, with_volumes, .. } = *options;
    let TransferPlan { objects, mut left_out } =
        convert(objects, SelectionOptions { include_kube_system, with_volumes });
    let (values, results): (Vec<Value>, Vec<TransferResult>) =
        objects.into_iter().map(|planned| (planned.object, planned.result)).unzip();

    let mut classes =
        ClassMapping::new(&values, &target.storage_classes, &target.csi_drivers, &options.storage_classes)?;
    let added = classes.missing_classes(&values).into_iter().map(|object| {
        let result = TransferResult::new(&object, TransferOutcome::Copied, "");
        (object, result)
    });
    let brought_groups = brought_groups(&values);

    // Classes come before their claims, because of their stage.
    let mut objects = Vec::new();
    for (object, result) in added.chain(values.into_iter().zip(results)) {
        let mut planned = PlannedObject { object, result };
        let object = &mut planned.object;

        if !target.serves(object) && !brought_groups.contains(group_of(object)) {
            let reason = format!("the target does not serve this kind in {}", text(&object["apiVersion"]));
            left_out.push(TransferResult::new(object, TransferOutcome::Failed, reason));
            continue;
        }

        let mut notes = classes.map_claims(object);
        if built_in_kind(object) == "StorageClass" {
            match classes.map_class(object) {
                Ok(note) => notes.extend(note),
                Err(reason) => {
                    left_out.push(TransferResult::new(object, TransferOutcome::Skipped, reason));
                    continue;
                }
            }
        }
        if let Some(service) = required_services(object).first() {
            notes.push(format!("is created only once {service} is ready"));
        }

        planned.add_notes(notes);
        objects.push(planned);
    }
    Ok(TransferPlan { objects, left_out })
}

/// Returns the API groups that the target will serve only because of `objects`.
fn brought_groups(objects: &[Value]) -> HashSet<String> {
    let defines_api =
        |object: &&Value| matches!(built_in_kind(object), "CustomResourceDefinition" | "APIService");
    objects.iter().filter(defines_api).map(|object| str_at(object, "spec.group").to_owned()).collect()
}

/// Selects and converts the objects, as far as that needs no knowledge of the target.
fn convert(objects: Vec<Value>, options: SelectionOptions) -> TransferPlan {
    let mut selection = select(objects, options);
    for result in selection.results.iter_mut().filter(|result| result.outcome == TransferOutcome::Skipped) {
        let note = lost_safeguard(&result.kind);
        result.add_detail(note);
    }

    let copied: HashSet<ObjectKey> = selection.objects.iter().map(ObjectKey::of).collect();
    let mut objects = Vec::new();
    for object in selection.objects {
        let result = TransferResult::new(&object, TransferOutcome::Copied, "");
        let mut planned = PlannedObject { object, result };
        let object = &mut planned.object;

        let mut notes = make_portable(object, &copied);
        let storage_note = match built_in_kind(object) {
            "PersistentVolume" => Some(convert_volume(object, options.with_volumes)),
            "PersistentVolumeClaim" => convert_claim(object, &copied),
            _ => None,
        };
        notes.extend(storage_note.map(str::to_owned));
        notes.extend(caveats(object, &selection.skipped));

        planned.add_notes(notes);
        objects.push(planned);
    }

    objects.sort_by_cached_key(|planned| (Stage::of(&planned.object), ObjectKey::of(&planned.object)));
    TransferPlan { objects, left_out: selection.results }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
