//! LimitRanger: applies a namespace's default container requests and limits, and enforces its LimitRanges on
//! pods and PersistentVolumeClaims.
//!
//! Upstream: `plugin/pkg/admission/limitranger/admission.go`.

use api_helpers::PodView;
use api_machinery::{Document, Gvr, Quantity, Status};
use async_trait::async_trait;
use serde_json::{Value, json};

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;
use crate::resources::{ResourceList, amounts};

pub(crate) struct LimitRanger;

const RANGES: Gvr = Gvr::core("limitranges");
const LIMIT_RANGER_ANNOTATION: &str = "kubernetes.io/limit-ranger";

#[async_trait]
impl AdmissionPlugin for LimitRanger {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        _old: Option<&Document>,
    ) -> Result<(), Status> {
        let Some(pod) = object.filter(|_| {
            attributes.is_resource("", "pods") && attributes.operation == AdmissionOperation::Create
        }) else {
            return Ok(());
        };
        for range in attributes.lookup.list(&RANGES, Some(attributes.namespace)) {
            let limits = range.field("spec.limits");
            for item in limits.iter().filter_map(Value::as_array).flatten() {
                if item["type"] == "Container" {
                    apply_defaults(pod, item);
                }
            }
        }
        Ok(())
    }

    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let Some(new) = object else { return Ok(Vec::new()) };
        let is_pod = attributes.is_resource_or_subresource("", "pods")
            && ((attributes.subresource.is_empty() && attributes.operation == AdmissionOperation::Create)
                || attributes.subresource == "resize");
        let is_claim = attributes.is_resource("", "persistentvolumeclaims");
        if !is_pod && !is_claim {
            return Ok(Vec::new());
        }
        // A claim whose resources are unchanged was already admitted.
        let size = |claim: &Document| claim.get("spec.resources").cloned();
        if is_claim && old.is_some_and(|old| size(old) == size(new)) {
            return Ok(Vec::new());
        }
        let mut errors = Vec::new();
        for range in attributes.lookup.list(&RANGES, Some(attributes.namespace)) {
            let limits = range.field("spec.limits");
            for item in limits.iter().filter_map(Value::as_array).flatten() {
                if is_pod {
                    check_pod(item, new, &mut errors);
                } else if item["type"] == "PersistentVolumeClaim" {
                    check_claim(item, new, &mut errors);
                }
            }
        }
        match &errors[..] {
            [] => Ok(Vec::new()),
            [error] => Err(attributes.forbidden(error)),
            multiple => Err(attributes.forbidden(format!("[{}]", multiple.join(", ")))),
        }
    }
}

/// Applies the defaults of one LimitRange item to every container that lacks them, and records them in an
/// annotation.
fn apply_defaults(pod: &mut Document, item: &Value) {
    let mut applied = Vec::new();
    for (list, kind_name) in [("spec.containers", "container"), ("spec.initContainers", "init container")] {
        let Some(Value::Array(containers)) = pod.get_mut(list) else { continue };
        for container in containers.iter_mut().filter_map(Value::as_object_mut) {
            let name = container.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
            let resources = container.entry("resources").or_insert_with(|| json!({}));
            for (default_field, resource_field, noun) in
                [("defaultRequest", "requests", "request"), ("default", "limits", "limit")]
            {
                let defaults = item.get(default_field).and_then(Value::as_object).into_iter().flatten();
                let mut defaulted = Vec::new();
                for (resource, amount) in defaults {
                    if resources.get(resource_field).and_then(|existing| existing.get(resource)).is_none() {
                        if !resources.get(resource_field).is_some_and(Value::is_object) {
                            resources[resource_field] = json!({});
                        }
                        resources[resource_field][resource] = amount.clone();
                        defaulted.push(resource.clone());
                    }
                }
                if !defaulted.is_empty() {
                    defaulted.sort();
                    applied.push(format!("{} {noun} for {kind_name} {name}", defaulted.join(", ")));
                }
            }
        }
    }
    if !applied.is_empty() {
        let note = format!("LimitRanger plugin set: {}", applied.join("; "));
        pod.object_mut("metadata.annotations").insert(LIMIT_RANGER_ANNOTATION.to_owned(), note.into());
    }
}

fn check_pod(item: &Value, pod: &Document, errors: &mut Vec<String>) {
    let kind = item["type"].as_str().unwrap_or_default();
    match kind {
        "Container" => {
            for list in ["spec.containers", "spec.initContainers"] {
                for container in pod.get_array(list) {
                    let requests = amounts(container.pointer("/resources/requests"));
                    let limits = amounts(container.pointer("/resources/limits"));
                    check_bounds(item, kind, &requests, &limits, errors);
                }
            }
        }
        "Pod" => {
            let pod = PodView::from(pod);
            check_bounds(item, kind, &pod.requests(), &pod.limits(), errors)
        }
        _ => {}
    }
}

fn check_bounds(
    item: &Value,
    kind: &str,
    requests: &ResourceList,
    limits: &ResourceList,
    errors: &mut Vec<String>,
) {
    for (name, min) in amounts(item.get("min")) {
        match requests.get(&name) {
            None => {
                errors.push(format!("minimum {name} usage per {kind} is {min}.  No request is specified"))
            }
            Some(request) if *request < min => {
                errors.push(format!("minimum {name} usage per {kind} is {min}, but request is {request}"));
            }
            _ => {}
        }
        if let Some(limit) = limits.get(&name).filter(|limit| **limit < min) {
            errors.push(format!("minimum {name} usage per {kind} is {min}, but limit is {limit}"));
        }
    }
    for (name, max) in amounts(item.get("max")) {
        match limits.get(&name) {
            None => errors.push(format!("maximum {name} usage per {kind} is {max}.  No limit is specified")),
            Some(limit) if *limit > max => {
                errors.push(format!("maximum {name} usage per {kind} is {max}, but limit is {limit}"));
            }
            _ => {}
        }
        if let Some(request) = requests.get(&name).filter(|request| **request > max) {
            errors.push(format!("maximum {name} usage per {kind} is {max}, but request is {request}"));
        }
    }
    for (name, ratio) in amounts(item.get("maxLimitRequestRatio")) {
        let prefix = format!("{name} max limit to request ratio per {kind} is {ratio}, but");
        match (
            requests.get(&name).filter(|amount| !amount.is_zero()),
            limits.get(&name).filter(|amount| !amount.is_zero()),
        ) {
            (None, _) => errors.push(format!("{prefix} no request is specified or request is 0")),
            (_, None) => errors.push(format!("{prefix} no limit is specified or limit is 0")),
            (Some(request), Some(limit)) => {
                let actual = limit.ratio(*request);
                if actual > ratio.ratio(Quantity::whole(1)) {
                    errors.push(format!("{prefix} provided ratio is {actual:.6}"));
                }
            }
        }
    }
}

fn check_claim(item: &Value, claim: &Document, errors: &mut Vec<String>) {
    let requests = amounts(claim.get("spec.resources.requests"));
    let kind = "PersistentVolumeClaim";
    for (name, min) in amounts(item.get("min")) {
        match requests.get(&name) {
            None => {
                errors.push(format!("minimum {name} usage per {kind} is {min}.  No request is specified"))
            }
            Some(request) if *request < min => {
                errors.push(format!("minimum {name} usage per {kind} is {min}, but request is {request}"));
            }
            _ => {}
        }
    }
    for (name, max) in amounts(item.get("max")) {
        match requests.get(&name) {
            None => {
                errors.push(format!("maximum {name} usage per {kind} is {max}.  No request is specified"))
            }
            Some(request) if *request > max => {
                errors.push(format!("maximum {name} usage per {kind} is {max}, but request is {request}"));
            }
            _ => {}
        }
    }
}
