//! The schemas and levels that every cluster has: put back when somebody removes them, kept as they are unless
//! somebody says that they are theirs now; and what is said of schemas whose level is missing.
//!
//! [`plan`] is pure. It runs where changed rules are compiled anyway, so nothing watches and nothing is timed; the
//! first request that finds something amiss has it mended.
//!
//! Facts: upstream's `pkg/registry/flowcontrol/ensurer` and `presyncFlowSchemaStatus`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Gvr, Status};
use serde_json::{Value, json};
use tenant_client::{CreateOptions, DeleteOptions, ListOptions, SharedApi, UserInfo};
use tenant_registry::bootstrap::{MANDATORY_FLOWS, flow_control};

use super::rules::{LEVELS, SCHEMAS};
use crate::plane::ControlPlane;

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const RESOURCES: [Gvr; 2] = [Gvr::new(GROUP, "v1", SCHEMAS), Gvr::new(GROUP, "v1", LEVELS)];

/// `true` on what is kept as it comes; without it on what is a cluster's own.
const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// Mending one thing may uncover another: a schema that is made has no status yet.
const ROUNDS: usize = 4;

/// Between two times that a cluster's objects are mended, so that two who disagree do not do so at full speed.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Create(Gvr, Document),
    Update(Gvr, Document),
    /// The schema with its new status.
    Note(Document),
    Delete(Gvr, String),
}

/// Mends what is amiss in `plane`, in the background.
pub fn put_in_place(plane: &Arc<ControlPlane>) {
    let on = plane.clone();
    plane.tasks.spawn(async move {
        let user = UserInfo {
            name: "system:apiserver".to_owned(),
            groups: vec![UserInfo::MASTERS.to_owned()],
            ..UserInfo::default()
        };
        // Not fenced: replicas that do the same at the same time find each other's work done.
        let api = on.client(user, None);
        for _ in 0..ROUNDS {
            match round(&api, &base_clock::rfc3339(on.clock.now())).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(status) => {
                    tracing::debug!(error = %status, "failed to reconcile flow control objects");
                    break;
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
        on.flow.tended();
    });
}

/// True when there was nothing to do.
async fn round(api: &SharedApi, now: &str) -> Result<bool, Status> {
    let mut existing: [Vec<Document>; 2] = Default::default();
    for (of, documents) in RESOURCES.iter().zip(&mut existing) {
        for object in api.list(of, ListOptions::default()).await?.items {
            documents.push(object.to_document().map_err(|cause| Status::internal(cause.to_string()))?);
        }
    }
    let actions = plan(&existing[0], &existing[1]);
    for action in &actions {
        let done = match action.clone() {
            Action::Create(of, object) => api.create(&of, object, CreateOptions::default()).await.map(drop),
            Action::Update(of, object) => api.update(&of, None, typed(&of, object)).await.map(drop),
            Action::Note(mut schema) => {
                if let Some(condition) = schema.get_mut("status.conditions").and_then(|all| all.get_mut(0)) {
                    condition["lastTransitionTime"] = now.into();
                }
                api.update(&RESOURCES[0], Some("status"), typed(&RESOURCES[0], schema)).await.map(drop)
            }
            Action::Delete(of, name) => api.delete(&of, None, &name, DeleteOptions::default()).await,
        };
        match done {
            // Somebody was faster; the next round sees what came of it.
            Err(status) if status.is_conflict() || status.is_already_exists() || status.is_not_found() => {}
            done => done?,
        }
    }
    Ok(actions.is_empty())
}

fn typed(of: &Gvr, mut object: Document) -> Document {
    object.set("apiVersion", of.api_version());
    object.set("kind", if *of == RESOURCES[0] { "FlowSchema" } else { "PriorityLevelConfiguration" });
    object
}

/// What has to happen for the objects to be as they should.
pub fn plan(schemas: &[Document], levels: &[Document]) -> Vec<Action> {
    let mut actions = Vec::new();
    for (of, existing) in RESOURCES.iter().zip([schemas, levels]) {
        let wanted = || flow_control().iter().filter(|(gvr, _)| gvr == of).map(|(_, object)| object);
        for object in wanted() {
            match existing.iter().find(|one| one.name() == object.name()) {
                None => actions.push(Action::Create(of.clone(), object.clone())),
                Some(found) => {
                    actions.extend(revised(found, object).map(|object| Action::Update(of.clone(), object)));
                }
            }
        }
        // Those of an older version that has them no more.
        let unwanted = existing.iter().filter(|one| {
            wanted().all(|object| object.name() != one.name()) && auto_update(one) == Some(true)
        });
        actions.extend(unwanted.map(|one| Action::Delete(of.clone(), one.name().to_owned())));
    }
    let levels: HashSet<&str> = levels.iter().map(Document::name).collect();
    actions.extend(schemas.iter().filter_map(|schema| noted(schema, &levels)).map(Action::Note));
    actions
}

/// `found` as it has to be, if that is something else than it is.
fn revised(found: &Document, wanted: &Document) -> Option<Document> {
    let mandatory = MANDATORY_FLOWS.contains(&wanted.name());
    // Who neither said so nor ever changed it takes what comes.
    let ours = mandatory || auto_update(found).unwrap_or(found.generation() <= 1);
    let mut spec = wanted.spec().cloned().unwrap_or_default();
    if let (Some(wanted), Some(found)) = (spec.get_mut("exempt"), found.get("spec.exempt")) {
        // How much of its share an exempt level lends is the cluster's own affair.
        *wanted = found.clone();
    }
    let same = !ours || found.spec() == Some(&spec);
    if same && auto_update(found) == Some(ours) {
        return None;
    }
    let mut revised = found.clone();
    if !same {
        revised.set("spec", spec);
    }
    let annotations = revised.metadata_mut().entry("annotations").or_insert_with(|| json!({}));
    if !annotations.is_object() {
        *annotations = json!({});
    }
    annotations[AUTO_UPDATE] = ours.to_string().into();
    Some(revised)
}

/// `None` unless the annotation says something that Go reads as a truth value.
fn auto_update(object: &Document) -> Option<bool> {
    match object.annotation(AUTO_UPDATE)? {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// `schema` with a condition that tells whether its level exists, unless it has that already.
fn noted(schema: &Document, levels: &HashSet<&str>) -> Option<Document> {
    let level = schema.get_str("spec.priorityLevelConfiguration.name").unwrap_or_default();
    let names = format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    let condition = if levels.contains(level) {
        json!({"type": "Dangling", "status": "False", "reason": "Found", "message": format!("{names} and it exists")})
    } else {
        json!({"type": "Dangling", "status": "True", "reason": "NotFound",
            "message": format!("{names} but there is no such object")})
    };
    let says =
        |one: &Value| ["type", "status", "reason", "message"].iter().all(|key| one[key] == condition[key]);
    if schema.get_array("status.conditions").iter().any(says) {
        return None;
    }
    let mut schema = schema.clone();
    schema.set("status.conditions", vec![condition]);
    Some(schema)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults(of: &str) -> Vec<Document> {
        let all = flow_control().iter().filter(|(gvr, _)| *gvr.resource == *of);
        all.map(|(_, object)| object.clone()).collect()
    }

    /// What is planned after `change` was made to the default objects.
    fn check(change: impl FnOnce(&mut Vec<Document>, &mut Vec<Document>), wanted: &[&str]) {
        let (mut schemas, mut levels) = (defaults(SCHEMAS), defaults(LEVELS));
        change(&mut schemas, &mut levels);
        let shown = plan(&schemas, &levels).into_iter().map(|action| match action {
            Action::Create(of, object) => format!("create {} {}", of.resource, object.name()),
            Action::Delete(of, name) => format!("delete {} {name}", of.resource),
            Action::Note(schema) => {
                format!("note {} {}", schema.name(), schema.get_array("status.conditions")[0]["status"])
            }
            Action::Update(of, object) => {
                let ours = auto_update(&object).unwrap_or_default();
                format!("update {} {} ours={ours}", of.resource, object.name())
            }
        });
        assert_eq!(shown.collect::<Vec<_>>(), wanted);
    }

    fn named<'a>(all: &'a mut [Document], name: &str) -> &'a mut Document {
        all.iter_mut().find(|one| one.name() == name).unwrap()
    }

    fn say(object: &mut Document, auto: &str) {
        object.metadata_mut()["annotations"][AUTO_UPDATE] = auto.into();
    }

    #[test]
    fn what_every_cluster_has_is_kept() {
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
        // Changed, and still said to be kept as it comes.
        let change = |object: &mut Document| {
            object.set("spec.matchingPrecedence", 77);
            object.set_generation(2);
        };
        check(|schemas, _| change(named(schemas, "probes")), &["update flowschemas probes ours=true"]);
        check(
            |schemas, _| {
                change(named(schemas, "probes"));
                say(named(schemas, "probes"), "false");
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
        // What is mandatory is nobody's own.
        check(
            |schemas, _| {
                change(named(schemas, "catch-all"));
                say(named(schemas, "catch-all"), "false");
            },
            &["update flowschemas catch-all ours=true"],
        );
        check(|_, levels| named(levels, "exempt").set("spec.exempt.lendablePercent", 50), &[]);
    }

    #[test]
    fn others_are_left_alone_and_told_of_their_level() {
        let own = |level: &str, annotations: Value| {
            let object = json!({"metadata": {"name": "own", "annotations": annotations},
                "spec": {"priorityLevelConfiguration": {"name": level}}});
            Document::from_value(object).unwrap()
        };
        check(|schemas, _| schemas.push(own("gone", json!({}))), &["note own \"True\""]);
        check(|schemas, _| schemas.push(own("system", json!({}))), &["note own \"False\""]);
        let old = json!({AUTO_UPDATE: "true"});
        check(
            |schemas, _| schemas.push(own("system", old)),
            &["delete flowschemas own", "note own \"False\""],
        );
    }
}
