//! Validates pod annotations: the mirror pod marker, the deletion cost, and the legacy seccomp and AppArmor
//! profiles.
//!
//! Upstream: `ValidatePodSpecificAnnotations` in `pkg/apis/core/validation/validation.go`.

use std::collections::HashSet;

use api_machinery::FieldPath;
use serde_json::{Map, Value};

use super::cursor::{ErrorList, FieldCursor};
use super::{scheduling, security, volume_sources};

pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
pub(crate) const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
pub(crate) const SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
pub(crate) const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(crate) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Validates the annotations in `metadata` against the `spec` of the same pod or template.
pub(crate) fn validate(metadata: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let annotations = metadata.get("annotations");
    let mut containers: Option<HashSet<&str>> = None;
    for (key, annotation) in annotations.members() {
        let value = annotation.text();
        if key == MIRROR && spec.get("nodeName").is_empty() {
            errors.push(annotation.invalid("must set spec.nodeName if mirror pod annotation is set"));
        } else if key == DELETION_COST && !is_cost(value) {
            errors.push(annotation.invalid("must be a 32bit integer"));
        } else if key == SECCOMP || key.starts_with(SECCOMP_CONTAINER) {
            validate_seccomp(value, annotations.field.child(key), errors);
        } else if let Some(name) = key.strip_prefix(APP_ARMOR) {
            let names =
                || security::all_containers(spec).map(|container| container.get("name").text()).collect();
            if !containers.get_or_insert_with(names).contains(name) {
                errors.push(annotation.field.invalid(name, "container not found"));
            }
            if !matches!(value, "" | "runtime/default" | "unconfined") && !value.starts_with("localhost/") {
                errors.push(annotation.invalid(format!("invalid AppArmor profile name: {value:?}")));
            }
        }
    }
}

/// Validates the annotation that held tolerations before the field existed. It has no effect any more.
pub(crate) fn validate_legacy_tolerations(metadata: &FieldCursor<'_>, errors: &mut ErrorList) {
    let annotations = metadata.get("annotations");
    let annotation = annotations.get(TOLERATIONS);
    // A longer annotation is rejected anyway, and parsing it could take a hundred times its size.
    if annotation.is_empty() || annotation.text().len() > super::meta::MAX_ANNOTATION_BYTES {
        return;
    }
    match base_json::from_str::<Option<Vec<Map<String, Value>>>>(annotation.text()) {
        Ok(items) => {
            let items = Value::from(items.unwrap_or_default());
            scheduling::validate_tolerations(&FieldCursor::new(Some(&items), annotation.field), errors);
        }
        Err(cause) => errors.push(annotations.field.invalid(TOLERATIONS, cause.to_string())),
    }
}

/// Returns true for a 32-bit integer without a plus sign or leading zeros.
fn is_cost(text: &str) -> bool {
    let has_valid_start = text == "0" || text.starts_with(|c: char| matches!(c, '-' | '1'..='9'));
    has_valid_start && text.parse::<i32>().is_ok()
}

fn validate_seccomp(value: &str, field: FieldPath, errors: &mut ErrorList) {
    if let Some(file) = value.strip_prefix("localhost/") {
        let file = Value::from(file);
        volume_sources::validate_relative_path(&FieldCursor::new(Some(&file), field), errors);
    } else if !matches!(value, "runtime/default" | "docker/default" | "unconfined") {
        errors.push(field.invalid(value, "must be a valid seccomp profile"));
    }
}

/// Checks on create that each annotation agrees with the field that replaced it.
pub(crate) fn validate_annotations_match_fields(
    metadata: &FieldCursor<'_>,
    spec: &FieldCursor<'_>,
    errors: &mut ErrorList,
) {
    let annotations = metadata.get("annotations");
    if annotations.is_empty() {
        return;
    }

    let annotation = |key: &str| annotations.get(key).value.as_str();
    let pod = spec.get("securityContext");

    let mut compare = |annotation_value: Option<&str>,
                       profile: &FieldCursor<'_>,
                       field: &FieldCursor<'_>,
                       [kind, name]: [&str; 2]| {
        let (Some(annotation_value), true) = (annotation_value, profile.is_set()) else { return };
        let is_consistent = match profile.get("type").text() {
            "Unconfined" => annotation_value == "unconfined",
            "RuntimeDefault" => {
                annotation_value == "runtime/default"
                    || (name == "seccomp" && annotation_value == "docker/default")
            }
            "Localhost" => match annotation_value.strip_prefix("localhost/") {
                Some(file) if file == profile.get("localhostProfile").text() => true,
                Some(_) => {
                    let detail = format!("{name} profile in annotation and field must match");
                    errors.push(field.get("localhostProfile").forbidden(detail));
                    return;
                }
                None => false,
            },
            _ => true,
        };
        if !is_consistent {
            errors.push(field.get("type").forbidden(format!("{kind} in annotation and field must match")));
        }
    };

    let seccomp = ["seccomp type", "seccomp"];
    let profile = pod.get("seccompProfile");
    compare(annotation(SECCOMP), &profile, &profile, seccomp);

    for container in security::all_containers(spec) {
        let context = container.get("securityContext");
        let name = container.get("name").text();
        let profile = context.get("seccompProfile");
        compare(annotation(&format!("{SECCOMP_CONTAINER}{name}")), &profile, &profile, seccomp);

        let container_profile = context.get("appArmorProfile");
        let effective_profile =
            if container_profile.is_set() { container_profile.clone() } else { pod.get("appArmorProfile") };
        let annotation_value = annotation(&format!("{APP_ARMOR}{name}"));
        if spec.get("os").get("name").text() != "windows" {
            compare(annotation_value, &effective_profile, &container_profile, ["apparmor type", "apparmor"]);
        }
    }
}

/// Converts an AppArmor annotation value to an `appArmorProfile` field.
pub(crate) fn app_armor_profile(value: &str) -> Option<Value> {
    Some(match value {
        "unconfined" => serde_json::json!({"type": "Unconfined"}),
        "runtime/default" => serde_json::json!({"type": "RuntimeDefault"}),
        _ => {
            let name = value.strip_prefix("localhost/").filter(|name| !name.is_empty())?;
            serde_json::json!({"type": "Localhost", "localhostProfile": name})
        }
    })
}
