//! Decides what an export contains and what a target gets, before anything is written.

use std::collections::{BTreeMap, HashSet};

use anyhow::Result;
use api_copy::blocked::{BlockReason, Cause};
use api_copy::{
    AWAITS_WEBHOOK_GATE, Consent, CopyKind, EMPTY_VOLUME_GATE, SHARED_VOLUME_GATE, has_gate, is_token_secret,
};
use api_machinery::json::{str_at, text};
use serde_json::{Value, json};

use crate::blocked::{find_blocked, name_blocked};
use crate::caveats::{caveat, lost_safeguard, provider_node_label, skipped_metrics_api};
use crate::existing::{is_changed, unchanged};
use crate::guards::{guards_for, is_guard};
use crate::holds::hold_back;
use crate::object::{ObjectKey, built_in_kind, document, group_of, name_of, pod_spec};
use crate::portable::make_portable;
use crate::providers::is_snapshot;
use crate::report::{TransferOutcome, TransferResult};
use crate::selection::{SelectionOptions, select};
use crate::storage::{ClassMapping, convert_claim, convert_volume};
use crate::target::TargetFacts;
use crate::webhooks::{WebhookIndex, awaited_services};

/// The user's choices for a [`plan`].
#[derive(Debug, Clone, Default)]
pub struct PlanOptions {
    pub include_kube_system: bool,
    /// True if the target gets the cloud volumes of an export. Otherwise their claims get new ones.
    pub with_volumes: bool,
    /// The target's class for some of the source's StorageClasses.
    pub storage_classes: BTreeMap<String, String>,
    pub consent: Consent,
}

/// The objects to create in a target, and the reasons for leaving out the others.
#[derive(Debug)]
pub struct TransferPlan {
    /// In the order of creation.
    pub(crate) objects: Vec<PlannedObject>,
    pub(crate) left_out: Vec<TransferResult>,
    /// True if the target has a node on which the servers of webhooks can start.
    pub(crate) has_ready_node: bool,
}

#[derive(Debug)]
pub(crate) struct PlannedObject {
    pub object: Value,
    /// The line of the report if the object is created as planned.
    pub result: TransferResult,
    /// The reasons why this workload, or those on this claim, will not start, other than holds and missing objects.
    pub obstacles: Vec<Cause>,
}

impl PlannedObject {
    fn new(object: Value) -> PlannedObject {
        let result = TransferResult::new(&object, TransferOutcome::Copied, "");
        PlannedObject { object, result, obstacles: Vec::new() }
    }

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
    /// Nothing is written to a target that refuses these.
    Guards,
    Definitions,
    /// A Service without an address of its own must not be given one that a later Service has.
    Services,
    State,
    /// An operator that starts before its state is copied would create new state.
    Pods,
    /// These would change or reject the claims and pods that the source has already admitted. New pods need their defaults.
    LimitRanges,
    Workloads,
    /// These would reject objects that the source has already admitted.
    Quotas,
    Extensions,
}

impl Stage {
    pub(crate) const ALL: [Stage; 9] = [
        Stage::Guards,
        Stage::Definitions,
        Stage::Services,
        Stage::State,
        Stage::Pods,
        Stage::LimitRanges,
        Stage::Workloads,
        Stage::Quotas,
        Stage::Extensions,
    ];

    pub(crate) fn of(object: &Value) -> Stage {
        match built_in_kind(object) {
            _ if is_guard(object) => Stage::Guards,
            "Namespace"
            | "CustomResourceDefinition"
            | "PriorityClass"
            | "RuntimeClass"
            | "ServiceCIDR"
            | "StorageClass" => Stage::Definitions,
            "Service" => Stage::Services,
            "Pod" => Stage::Pods,
            _ if pod_spec(object).is_some() => Stage::Workloads,
            // The token controller deletes such a Secret if its ServiceAccount is missing.
            "Secret" if is_token_secret(&document(object)) => Stage::Pods,
            "LimitRange" => Stage::LimitRanges,
            "ResourceQuota" => Stage::Quotas,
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
/// The export is a `List` in the order of creation. It has every hold: its work is suspended, its volumes cannot be bound
/// or deleted, and no workload starts on an empty volume or before its webhooks.
pub fn export(objects: Vec<Value>, revision: u64, include_kube_system: bool) -> (Value, Vec<TransferResult>) {
    let mut plan = convert(objects, SelectionOptions { include_kube_system, with_volumes: true });
    let unknown_target = TargetFacts::default();
    hold_back(&mut plan.objects, &unknown_target, CopyKind::Load.rules(), Consent::default());

    // The other reasons depend on the target.
    let mut blocked = find_blocked(&plan.objects, &unknown_target);
    blocked.retain(|workload| workload.reason <= BlockReason::ClaimReserved);
    name_blocked(&mut plan.objects, &blocked);

    let results = plan.results();
    let items: Vec<Value> = plan.objects.into_iter().map(|planned| planned.object).collect();
    let metadata = json!({"resourceVersion": revision.to_string()});
    (json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items}), results)
}

/// Plans the transfer of `objects`, which are all objects of a cluster or the items of an export.
///
/// # Errors
/// Fails if `options` names a StorageClass that the target does not have, or if the target of a load cannot guard the
/// source's storage.
pub fn plan(objects: Vec<Value>, target: &TargetFacts, options: &PlanOptions) -> Result<TransferPlan> {
    let PlanOptions { include_kube_system, with_volumes, consent, .. } = *options;
    let kind = if with_volumes { CopyKind::Load } else { CopyKind::Import };
    let mut plan = convert(objects, SelectionOptions { include_kube_system, with_volumes });
    plan.has_ready_node = target.has_ready_node();

    plan.adapt_to(target, &options.storage_classes)?;
    hold_back(&mut plan.objects, target, kind.rules(), consent);
    plan.postpone_webhooks(target);
    // The target of an import is a cluster of the fleet, which needs no guard.
    if kind == CopyKind::Load {
        plan.add_guards(target)?;
    }
    plan.mark_existing(target);

    let blocked = find_blocked(&plan.objects, target);
    name_blocked(&mut plan.objects, &blocked);
    Ok(plan)
}

impl TransferPlan {
    /// Leaves out the kinds that the target does not serve, and maps the storage classes.
    fn adapt_to(&mut self, target: &TargetFacts, requested: &BTreeMap<String, String>) -> Result<()> {
        let (values, results): (Vec<Value>, Vec<TransferResult>) =
            self.objects.drain(..).map(|planned| (planned.object, planned.result)).unzip();
        let mut classes =
            ClassMapping::new(&values, &target.storage_classes, &target.csi_drivers, requested)?;
        let added = classes.missing_classes(&values).into_iter().map(PlannedObject::new);
        let brought_groups = brought_groups(&values);
        let labels = target.nodes().into_iter().filter_map(|node| node["metadata"]["labels"].as_object());
        let node_labels: HashSet<&str> =
            labels.flat_map(|labels| labels.keys().map(String::as_str)).collect();

        // Classes come before their claims, because of their stage.
        let converted = values.into_iter().zip(results);
        let converted =
            converted.map(|(object, result)| PlannedObject { object, result, obstacles: Vec::new() });
        for mut planned in added.chain(converted) {
            let object = &mut planned.object;
            if !target.serves(object) && !brought_groups.contains(group_of(object)) {
                let reason =
                    format!("the target does not serve this kind in {}", text(&object["apiVersion"]));
                // Such a target cannot delete the snapshot either.
                let outcome =
                    if is_snapshot(object) { TransferOutcome::Skipped } else { TransferOutcome::Failed };
                self.left_out.push(TransferResult::new(object, outcome, reason));
                continue;
            }

            let mut notes = classes.map_claims(object);
            if built_in_kind(object) == "StorageClass" {
                match classes.map_class(object) {
                    Ok(note) => notes.changes.extend(note),
                    Err(reason) => {
                        self.left_out.push(TransferResult::new(object, TransferOutcome::Skipped, reason));
                        continue;
                    }
                }
            }

            planned.obstacles.extend(provider_node_label(object, &node_labels));
            if built_in_kind(object) == "PersistentVolumeClaim" {
                let cause = |note: &String| {
                    Cause::new(BlockReason::MissingClaim, format!("Claim {} {note}.", name_of(object)))
                };
                planned.obstacles.extend(notes.obstacles.iter().map(cause));
            }

            planned.add_notes(notes.changes.iter().chain(&notes.obstacles));
            self.objects.push(planned);
        }
        Ok(())
    }

    fn add_guards(&mut self, target: &TargetFacts) -> Result<()> {
        let guards = guards_for(self.objects.iter().map(|planned| &planned.object), target)?;
        let mut objects: Vec<PlannedObject> = guards.into_iter().map(PlannedObject::new).collect();
        for guard in &mut objects {
            guard
                .result
                .add_detail("is added, so that no manifest makes the target delete what the source uses");
        }

        objects.append(&mut self.objects);
        self.objects = objects;
        Ok(())
    }

    /// Gives the objects that the target has already their result.
    fn mark_existing(&mut self, target: &TargetFacts) {
        for planned in &mut self.objects {
            let Some(existing) = target.existing.get(&ObjectKey::of(&planned.object)) else { continue };
            if is_changed(&planned.object, existing) {
                continue;
            }

            planned.result = unchanged(&planned.object);
            if has_gate(&document(existing), AWAITS_WEBHOOK_GATE) {
                planned.result.detail = "only loses its gate, once its webhooks exist".to_owned();
            }
            // The findings about a claim concern the volume of a new one.
            if pod_spec(existing).is_none() {
                planned.obstacles.clear();
            }
        }
    }

    /// Leaves out the new webhooks and aggregated APIs whose servers cannot start during the transfer.
    fn postpone_webhooks(&mut self, target: &TargetFacts) {
        let index = WebhookIndex::new(self.objects.iter().map(|planned| &planned.object));
        let is_held = |server: &&Value| {
            let server = document(target.existing.get(&ObjectKey::of(server)).unwrap_or(*server));
            has_gate(&server, EMPTY_VOLUME_GATE) || has_gate(&server, SHARED_VOLUME_GATE)
        };
        let stays_down = |service: &ObjectKey| {
            // An operator may create the servers that the plan lacks.
            index.servers(service).is_some_and(|servers| {
                let cannot_start =
                    !self.has_ready_node || (!servers.is_empty() && servers.iter().all(is_held));
                cannot_start && !target.has_ready_endpoint(service)
            })
        };

        let mut awaited: Vec<Option<(ObjectKey, bool)>> = Vec::new();
        for PlannedObject { object, .. } in &self.objects {
            let is_new_extension = Stage::of(object) == Stage::Extensions
                && !target.existing.contains_key(&ObjectKey::of(object));
            let services = if is_new_extension { awaited_services(object) } else { Vec::new() };
            let down = services.iter().find(|service| stays_down(service));
            awaited.push(down.or(services.first()).map(|service| (service.clone(), down.is_some())));
        }

        for (mut planned, service) in std::mem::take(&mut self.objects).into_iter().zip(awaited) {
            match service {
                Some((service, true)) => {
                    self.left_out.push(waiting_for(&planned.object, &service));
                    continue;
                }
                Some((service, false)) => {
                    planned.result.add_detail(&format!("is created only once {service} is ready"))
                }
                None => {}
            }
            self.objects.push(planned);
        }
    }
}

/// Returns the result for a webhook or an aggregated API that is not created, because `service` is not ready.
pub(crate) fn waiting_for(object: &Value, service: &ObjectKey) -> TransferResult {
    let reason = format!(
        "cannot work yet, because {service} has no ready endpoint; repeat the command once its pods run"
    );
    TransferResult::new(object, TransferOutcome::Waiting, reason)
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
    let metrics_api = skipped_metrics_api(&selection.skipped);
    let mut objects = Vec::new();
    for object in selection.objects {
        let mut planned = PlannedObject::new(object);
        let object = &mut planned.object;

        let mut notes = make_portable(object, &copied);
        match built_in_kind(object) {
            "PersistentVolume" => convert_volume(object),
            "PersistentVolumeClaim" => convert_claim(object, &copied),
            _ => {}
        }
        notes.extend(caveat(object, &selection.skipped, metrics_api));

        planned.add_notes(notes);
        objects.push(planned);
    }

    objects.sort_by_cached_key(|planned| (Stage::of(&planned.object), ObjectKey::of(&planned.object)));
    TransferPlan { objects, left_out: selection.results, has_ready_node: false }
}

#[cfg(test)]
#[path = "holds_tests.rs"]
mod holds_tests;
#[cfg(test)]
#[path = "scale_tests.rs"]
mod scale_tests;
#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
