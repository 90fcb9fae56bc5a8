//! Says in a plan's results which workloads will not start, and why.

use std::collections::{HashMap, HashSet};

use api_copy::blocked::{BlockReason, Blocked, Inventory, RESOURCES};
use api_copy::resume::lift_webhook_gate;
use api_copy::{EMPTY_VOLUME_GATE, SHARED_VOLUME_GATE, has_gate, webhook_id};
use serde_json::Value;

use crate::object::{ADMISSION_GROUP, ObjectKey, built_in_kind, document, group_of, name_of, namespace_of};
use crate::plan::PlannedObject;
use crate::target::TargetFacts;

/// The start of the note about a workload that will not start.
pub(crate) const WILL_NOT_START: &str = "will not start";

/// Returns the plural name of the object's resource, if it matters to the start of a workload.
fn resource_of(object: &Value) -> Option<&'static str> {
    let singular = built_in_kind(object).to_lowercase();
    RESOURCES
        .iter()
        .copied()
        .find(|resource| matches!(resource.strip_prefix(singular.as_str()), Some("s" | "es")))
}

/// Returns the workloads that will not start once the target has `objects`.
pub(crate) fn find_blocked(objects: &[PlannedObject], target: &TargetFacts) -> Vec<Blocked> {
    let new = objects.iter().map(|planned| &planned.object);
    let new = new.filter(|object| !target.existing.contains_key(&ObjectKey::of(object)));
    let all: Vec<&Value> = new.chain(target.existing.values()).collect();
    let admission = all.iter().filter(|object| group_of(object) == ADMISSION_GROUP);
    let webhooks: HashSet<String> = admission.filter_map(|object| webhook_id(&document(object))).collect();

    let mut inventory = Inventory::default();
    for object in all {
        let Some(resource) = resource_of(object) else { continue };
        let mut object = document(object);
        lift_webhook_gate(&mut object, &webhooks);
        inventory.add(resource, &object);
    }

    for PlannedObject { object, obstacles, .. } in objects {
        let Some(resource) = resource_of(object) else { continue };
        for cause in obstacles {
            inventory.block(resource, namespace_of(object), name_of(object), cause.clone());
        }
    }
    inventory.into_blocked()
}

/// Adds a note to the result of each of the `blocked` workloads that is among `objects`.
pub(crate) fn name_blocked(objects: &mut [PlannedObject], blocked: &[Blocked]) {
    let by_name: HashMap<[&str; 3], &Blocked> = blocked
        .iter()
        .map(|workload| {
            ([&workload.resource, &workload.namespace, &workload.name].map(String::as_str), workload)
        })
        .collect();

    for PlannedObject { object, result, .. } in objects {
        let Some(resource) = resource_of(object) else { continue };
        let Some(workload) = by_name.get(&[resource, namespace_of(object), name_of(object)]) else {
            continue;
        };
        result.add_detail(&format!("{WILL_NOT_START}: {}", workload.message.trim_end_matches('.')));

        let object = document(object);
        let flags = [
            ("--run-jobs", workload.reason == BlockReason::Suspended),
            ("--replace-lost-volumes", has_gate(&object, EMPTY_VOLUME_GATE)),
            ("--share-volumes", has_gate(&object, SHARED_VOLUME_GATE)),
        ];
        let flags: Vec<&str> =
            flags.into_iter().filter_map(|(flag, applies)| applies.then_some(flag)).collect();
        if !flags.is_empty() {
            result.add_detail(&format!("see {}, and later `roadstead cluster resume`", flags.join(", ")));
        }
    }
}
