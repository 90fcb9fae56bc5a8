//! Validates pod annotations: the mirror pod marker, the deletion cost, and the legacy seccomp and AppArmor
//! profiles.
//!
//! Upstream: `ValidatePodSpecificAnnotations` in `pkg/apis/core/validation/validation.go`.

use std::collections::HashSet;

use api_machinery::FieldPath;
use serde_json::Value;

use super::cursor::{ErrorList, FieldCursor};
use super::{security, volume_sources};

pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
pub(crate) const SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
pub(crate) const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(crate) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Validates the annotations in `metadata` against the `spec` of the same pod or template.
pub(crate) fn validate(metadata: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let all = metadata.get("annotations");
    let mut containers: Option<HashSet<&str>> = None;
    for (key, at) in all.members() {
        let value = at.text();
        if key == MIRROR && spec.get("nodeName").is_empty() {
            errors.push(at.invalid("must set spec.nodeName if mirror pod annotation is set"));
        } else if key == DELETION_COST && !is_cost(value) {
            errors.push(at.invalid("must be a 32bit integer"));
        } else if key == SECCOMP || key.starts_with(SECCOMP_CONTAINER) {
            seccomp(value, all.field.child(key), errors);
        } else if let Some(name) = key.strip_prefix(APP_ARMOR) {
            let names = || security::all_containers(spec).map(|one| one.get("name").text()).collect();
            if !containers.get_or_insert_with(names).contains(name) {
                errors.push(at.field.invalid(name, "container not found"));
            }
            if !matches!(value, "" | "runtime/default" | "unconfined") && !value.starts_with("localhost/") {
                errors.push(at.invalid(format!("invalid AppArmor profile name: {value:?}")));
            }
        }
    }
}

/// Returns true for a 32-bit integer without a plus sign or leading zeros.
fn is_cost(text: &str) -> bool {
    let begins = text == "0" || text.starts_with(|c: char| matches!(c, '-' | '1'..='9'));
    begins && text.parse::<i32>().is_ok()
}

fn seccomp(value: &str, field: FieldPath, errors: &mut ErrorList) {
    if let Some(file) = value.strip_prefix("localhost/") {
        let file = Value::from(file);
        volume_sources::relative_path(&FieldCursor::new(Some(&file), field), errors);
    } else if !matches!(value, "runtime/default" | "docker/default" | "unconfined") {
        errors.push(field.invalid(value, "must be a valid seccomp profile"));
    }
}

/// Checks on create that each annotation agrees with the field that replaced it.
pub(crate) fn match_fields(metadata: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let all = metadata.get("annotations");
    if all.is_empty() {
        return;
    }
    let annotation = |key: &str| all.get(key).value.as_str();
    let pod = spec.get("securityContext");
    let mut compare =
        |given: Option<&str>, profile: &FieldCursor<'_>, field: &FieldCursor<'_>, [kind, name]: [&str; 2]| {
            let (Some(given), true) = (given, profile.is_set()) else { return };
            let same = match profile.get("type").text() {
                "Unconfined" => given == "unconfined",
                "RuntimeDefault" => {
                    given == "runtime/default" || (name == "seccomp" && given == "docker/default")
                }
                "Localhost" => match given.strip_prefix("localhost/") {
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
            if !same {
                errors
                    .push(field.get("type").forbidden(format!("{kind} in annotation and field must match")));
            }
        };
    let seccomp = ["seccomp type", "seccomp"];
    let profile = pod.get("seccompProfile");
    compare(annotation(SECCOMP), &profile, &profile, seccomp);
    for container in security::all_containers(spec) {
        let (context, name) = (container.get("securityContext"), container.get("name").text());
        let profile = context.get("seccompProfile");
        compare(annotation(&format!("{SECCOMP_CONTAINER}{name}")), &profile, &profile, seccomp);
        let own = context.get("appArmorProfile");
        let used = if own.is_set() { own.clone() } else { pod.get("appArmorProfile") };
        let given = annotation(&format!("{APP_ARMOR}{name}"));
        if spec.get("os").get("name").text() != "windows" {
            compare(given, &used, &own, ["apparmor type", "apparmor"]);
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
