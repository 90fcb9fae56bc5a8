//! Reconciles the default FlowSchemas and PriorityLevelConfigurations. It recreates deleted ones, reverts
//! changes unless auto-update is disabled, and sets the `Dangling` condition of schemas.
//!
//! `plan` is pure. It runs whenever changed rules are compiled, so no watch or timer is needed: the first
//! request that detects a difference starts the reconciliation.
//!
//! Upstream: `pkg/registry/flowcontrol/ensurer` and `presyncFlowSchemaStatus`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api_kinds::{kinds, nulls};
use api_machinery::{Document, Gvr, Status};
use serde_json::{Value, json};
use tenant_client::{CreateOptions, DeleteOptions, ListOptions, SharedApi, UserInfo};
use tenant_registry::bootstrap::{MANDATORY_FLOWS, flow_control};

use super::rules::{LEVELS, SCHEMAS, used_objects};
use crate::control_plane::ControlPlane;

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const RESOURCES: [Gvr; 2] = [Gvr::new(GROUP, "v1", SCHEMAS), Gvr::new(GROUP, "v1", LEVELS)];

/// `true` on objects whose spec is kept at its default; absent on user-created objects.
const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// Maximum passes per run. One change can require another: a newly created schema has no status yet.
const MAX_PASSES: usize = 4;

/// Minimum time between runs, so that two writers that disagree do not loop at full speed.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq)]
pub enum ReconcileAction {
    Create(Gvr, Document),
    Update(Gvr, Document),
    /// The schema with its new status.
    UpdateStatus(Document),
    Delete(Gvr, String),
}

/// Reconciles the flow control objects of `plane` in the background.
pub fn spawn_reconcile(plane: &Arc<ControlPlane>) {
    let task_plane = plane.clone();
    plane.spawn(async move {
        let user = UserInfo {
            name: "system:apiserver".to_owned(),
            groups: vec![UserInfo::MASTERS.to_owned()],
            ..UserInfo::default()
        };
        // No fencing is needed: replicas that reconcile concurrently make the same changes.
        let api = task_plane.client(user, None);

        for _ in 0..MAX_PASSES {
            match reconcile_once(&api, &base_clock::rfc3339(task_plane.clock.now())).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(status) => {
                    tracing::debug!(
                        error = %base_error::chain(&status),
                        "failed to reconcile flow control objects"
                    );
                    break;
                }
            }
        }

        tokio::time::sleep(MIN_INTERVAL).await;
        task_plane.flow_control.finish_reconcile();
    });
}

/// Calls [`plan`] with stored schemas and levels. It removes their nulls, which the defaults do not have.
pub fn plan_stored(mut existing: [Vec<Document>; 2]) -> Vec<ReconcileAction> {
    for (resource, documents) in RESOURCES.iter().zip(&mut existing) {
        let Some(info) = kinds().resource(resource) else { continue };
        for document in documents {
            nulls::strip(info.message, &mut document.0);
        }
    }
    plan(&existing[0], &existing[1])
}

/// Runs one pass. Returns true if there was nothing to do.
async fn reconcile_once(api: &SharedApi, now: &str) -> Result<bool, Status> {
    let mut existing: [Vec<Document>; 2] = Default::default();
    for (resource, documents) in RESOURCES.iter().zip(&mut existing) {
        let objects = api.list(resource, ListOptions::default()).await?.items;
        for object in used_objects(objects, |object| object.body().len()) {
            documents.push(object.to_document().map_err(|cause| Status::internal(cause.to_string()))?);
        }
    }

    let actions = plan_stored(existing);
    for action in &actions {
        let result = match action.clone() {
            ReconcileAction::Create(resource, object) => {
                api.create(&resource, object, CreateOptions::default()).await.map(drop)
            }
            ReconcileAction::Update(resource, object) => {
                api.update(&resource, None, with_type_meta(&resource, object)).await.map(drop)
            }
            ReconcileAction::UpdateStatus(mut schema) => {
                if let Some(condition) =
                    schema.get_mut("status.conditions").and_then(|conditions| conditions.get_mut(0))
                {
                    condition["lastTransitionTime"] = now.into();
                }
                api.update(&RESOURCES[0], Some("status"), with_type_meta(&RESOURCES[0], schema))
                    .await
                    .map(drop)
            }
            ReconcileAction::Delete(resource, name) => {
                api.delete(&resource, None, &name, DeleteOptions::default()).await
            }
        };

        match result {
            // Another writer was faster. The next pass sees the result.
            Err(status) if status.is_conflict() || status.is_already_exists() || status.is_not_found() => {}
            result => result?,
        }
    }
    Ok(actions.is_empty())
}

fn with_type_meta(resource: &Gvr, mut object: Document) -> Document {
    object.set("apiVersion", resource.api_version());
    object.set("kind", if *resource == RESOURCES[0] { "FlowSchema" } else { "PriorityLevelConfiguration" });
    object
}

/// Returns the actions that bring the objects to their desired state.
pub fn plan(schemas: &[Document], levels: &[Document]) -> Vec<ReconcileAction> {
    let mut actions = Vec::new();
    for (resource, existing) in RESOURCES.iter().zip([schemas, levels]) {
        let desired = || flow_control().iter().filter(|(gvr, _)| gvr == resource).map(|(_, object)| object);
        for object in desired() {
            match existing.iter().find(|candidate| candidate.name() == object.name()) {
                None => actions.push(ReconcileAction::Create(resource.clone(), object.clone())),
                Some(current) => {
                    actions.extend(
                        updated_object(current, object)
                            .map(|object| ReconcileAction::Update(resource.clone(), object)),
                    );
                }
            }
        }

        // Delete the defaults of earlier releases that no longer exist.
        let unwanted = existing.iter().filter(|candidate| {
            desired().all(|object| object.name() != candidate.name()) && auto_update(candidate) == Some(true)
        });
        actions.extend(
            unwanted.map(|candidate| ReconcileAction::Delete(resource.clone(), candidate.name().to_owned())),
        );
    }

    let levels: HashSet<&str> = levels.iter().map(Document::name).collect();
    actions.extend(
        schemas
            .iter()
            .filter_map(|schema| with_dangling_condition(schema, &levels))
            .map(ReconcileAction::UpdateStatus),
    );
    actions
}

/// Returns the updated object, or `None` if `existing` needs no change.
fn updated_object(existing: &Document, desired: &Document) -> Option<Document> {
    let mandatory = MANDATORY_FLOWS.contains(&desired.name());
    // An object without the annotation is auto-updated if its spec was never changed.
    let is_auto_updated = mandatory || auto_update(existing).unwrap_or(existing.generation() <= 1);
    let mut spec = desired.spec().cloned().unwrap_or_default();
    if let (Some(desired), Some(existing)) = (spec.get_mut("exempt"), existing.get("spec.exempt")) {
        // Users may configure the shares and lending of the exempt level.
        *desired = existing.clone();
    }
    let spec_is_current = !is_auto_updated || existing.spec() == Some(&spec);
    if spec_is_current && auto_update(existing) == Some(is_auto_updated) {
        return None;
    }
    let mut revised = existing.clone();
    if !spec_is_current {
        revised.set("spec", spec);
    }
    let annotations = revised.metadata_mut().entry("annotations").or_insert_with(|| json!({}));
    if !annotations.is_object() {
        *annotations = json!({});
    }
    annotations[AUTO_UPDATE] = is_auto_updated.to_string().into();
    Some(revised)
}

/// Parses the auto-update annotation like Go's `strconv.ParseBool`. Returns `None` if it is absent or
/// invalid.
fn auto_update(object: &Document) -> Option<bool> {
    match object.annotation(AUTO_UPDATE)? {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Returns `schema` with an updated `Dangling` condition, or `None` if the condition is current.
fn with_dangling_condition(schema: &Document, levels: &HashSet<&str>) -> Option<Document> {
    let level = schema.get_str("spec.priorityLevelConfiguration.name").unwrap_or_default();
    let message_prefix =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    let condition = if levels.contains(level) {
        json!({"type": "Dangling", "status": "False", "reason": "Found", "message": format!("{message_prefix} and it exists")})
    } else {
        json!({"type": "Dangling", "status": "True", "reason": "NotFound",
            "message": format!("{message_prefix} but there is no such object")})
    };
    let is_current = |existing: &Value| {
        ["type", "status", "reason", "message"].iter().all(|key| existing[key] == condition[key])
    };
    if schema.get_array("status.conditions").iter().any(is_current) {
        return None;
    }
    let others = schema.get_array("status.conditions").iter().filter(|other| other["type"] != "Dangling");
    let conditions: Vec<Value> = std::iter::once(condition).chain(others.cloned()).collect();
    let mut schema = schema.clone();
    schema.set("status.conditions", conditions);
    Some(schema)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults(resource: &str) -> Vec<Document> {
        let objects = flow_control().iter().filter(|(gvr, _)| *gvr.resource == *resource);
        objects.map(|(_, object)| object.clone()).collect()
    }

    /// Applies `change` to the default objects and checks the resulting plan.
    fn check(change: impl FnOnce(&mut Vec<Document>, &mut Vec<Document>), expected: &[&str]) {
        let mut schemas = defaults(SCHEMAS);
        let mut levels = defaults(LEVELS);
        change(&mut schemas, &mut levels);
        let actual = plan(&schemas, &levels).into_iter().map(|action| match action {
            ReconcileAction::Create(gvr, object) => format!("create {} {}", gvr.resource, object.name()),
            ReconcileAction::Delete(gvr, name) => format!("delete {} {name}", gvr.resource),
            ReconcileAction::UpdateStatus(schema) => {
                format!("note {} {}", schema.name(), schema.get_array("status.conditions")[0]["status"])
            }
            ReconcileAction::Update(gvr, object) => {
                let is_auto_updated = auto_update(&object).unwrap_or_default();
                format!("update {} {} ours={is_auto_updated}", gvr.resource, object.name())
            }
        });
        assert_eq!(actual.collect::<Vec<_>>(), expected);
    }

    fn named<'a>(objects: &'a mut [Document], name: &str) -> &'a mut Document {
        objects.iter_mut().find(|object| object.name() == name).unwrap()
    }

    fn set_auto_update(object: &mut Document, auto: &str) {
        object.metadata_mut()["annotations"][AUTO_UPDATE] = auto.into();
    }

    #[test]
    fn restores_default_objects() {
        check(|_, _| {}, &[]);
        check(
            |schemas, levels| {
                schemas.retain(|one| one.name() != "probes");
                levels.retain(|one| one.name() != "system");
            },
            &[
                "create flowschemas probes",
                "create prioritylevelconfigurations system",
                "note system-nodes \"True\"",
            ],
        );

        // Changed, but still annotated for auto-update.
        let change = |object: &mut Document| {
            object.set("spec.matchingPrecedence", 77);
            object.set_generation(2);
        };
        check(|schemas, _| change(named(schemas, "probes")), &["update flowschemas probes ours=true"]);
        check(
            |schemas, _| {
                change(named(schemas, "probes"));
                set_auto_update(named(schemas, "probes"), "false");
            },
            &[],
        );
        check(
            |schemas, _| {
                change(named(schemas, "probes"));
                named(schemas, "probes").remove("metadata.annotations");
            },
            &["update flowschemas probes ours=false"],
        );

        // Mandatory objects cannot opt out of auto-update.
        check(
            |schemas, _| {
                change(named(schemas, "catch-all"));
                set_auto_update(named(schemas, "catch-all"), "false");
            },
            &["update flowschemas catch-all ours=true"],
        );

        check(|_, levels| named(levels, "exempt").set("spec.exempt.lendablePercent", 50), &[]);
    }

    #[test]
    fn user_schemas_only_get_a_dangling_condition() {
        let user_schema = |level: &str, annotations: Value| {
            let object = json!({"metadata": {"name": "own", "annotations": annotations},
                "spec": {"priorityLevelConfiguration": {"name": level}}});
            Document::from_value(object).unwrap()
        };
        check(|schemas, _| schemas.push(user_schema("gone", json!({}))), &["note own \"True\""]);
        check(|schemas, _| schemas.push(user_schema("system", json!({}))), &["note own \"False\""]);
        let old = json!({AUTO_UPDATE: "true"});
        check(
            |schemas, _| schemas.push(user_schema("system", old)),
            &["delete flowschemas own", "note own \"False\""],
        );
    }
}
