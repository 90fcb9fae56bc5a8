//! Builds the admission policies that keep a loaded copy from deleting what its source uses.
//!
//! Only Roadstead knows [`RETAINED_ANNOTATION`]. In any other cluster, a manifest with the policy `Delete` would undo
//! the protection. A *guard* is a policy or a binding that prevents this for one API group. The validating one denies
//! the change. The mutating one, where the target has that API, undoes it first, so that the manifest still applies.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use api_copy::{DeletionPolicy, RETAINED_ANNOTATION, is_declared};
use serde_json::{Value, json};

use crate::object::{ADMISSION_GROUP, ObjectKey, annotation, document, group_of, name_of};
use crate::target::TargetFacts;

const NAME_PREFIX: &str = "roadstead-retain.";
const API_VERSION: &str = "admissionregistration.k8s.io/v1";

/// A change by hand is not undone, so that its user gets the message of the validating policy.
const IS_FROM_MANIFEST: &str =
    "!(request.options.?fieldManager.orValue('') in ['kubectl-edit', 'kubectl-patch'])";

/// Returns true for a policy or a binding that a load has created.
pub(crate) fn is_guard(object: &Value) -> bool {
    group_of(object) == ADMISSION_GROUP && name_of(object).starts_with(NAME_PREFIX)
}

/// Returns the guards for the retained ones among `objects`, as far as the target serves them.
///
/// # Errors
/// Fails if the target cannot guard an object that has a manifest. Leaving that object out would be no safer, because
/// its manifest would create it.
pub(crate) fn guards_for<'a>(
    objects: impl Iterator<Item = &'a Value>,
    target: &TargetFacts,
) -> Result<Vec<Value>> {
    let can_guard = target.serves(&json!({"apiVersion": API_VERSION, "kind": "ValidatingAdmissionPolicy"}));

    let mut policies: BTreeMap<&str, DeletionPolicy> = BTreeMap::new();
    for object in objects.filter(|object| !annotation(object, RETAINED_ANNOTATION).is_empty()) {
        let retained = document(object);
        ensure!(
            can_guard || !is_declared(&retained),
            "the manifest of {} could make the target delete what the source uses, and the target has no \
             ValidatingAdmissionPolicies to prevent that; upgrade it to Kubernetes 1.30 or later",
            ObjectKey::of(object)
        );
        policies.extend(DeletionPolicy::of(&retained).map(|policy| (group_of(object), policy)));
    }

    let guards = policies.into_iter().flat_map(|(group, policy)| group_guards(group, policy));
    Ok(guards.filter(|guard| target.serves(guard)).collect())
}

fn group_guards(group: &str, policy: DeletionPolicy) -> Vec<Value> {
    let resource = if group.is_empty() { "persistentvolumes" } else { "*" };
    let name = format!("{NAME_PREFIX}{}", if group.is_empty() { resource } else { group });
    let guard = |kind: &str, spec: Value| json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec});

    let rule = json!({"apiGroups": [group], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": [resource]});
    let constraints = json!({"resourceRules": [rule]});
    // The old object decides, because replacing an object with its manifest also removes the annotation.
    let is_marked = format!("oldObject.metadata.?annotations[?'{RETAINED_ANNOTATION}'].hasValue()");
    let was_retained = json!({
        "name": "was-retained", "expression": format!("{is_marked} && {}", retains("oldObject", policy)),
    });

    let message = format!(
        "{} must not allow deletion, because the source of this copy may still use the resource; to change it, first \
         remove the annotation {RETAINED_ANNOTATION}",
        policy.key
    );
    let validating = json!({
        "failurePolicy": "Fail", "matchConstraints": constraints, "matchConditions": [was_retained],
        "validations": [{"expression": retains("object", policy), "message": message}],
    });
    let mut guards = vec![
        guard("ValidatingAdmissionPolicy", validating),
        guard("ValidatingAdmissionPolicyBinding", json!({"policyName": name, "validationActions": ["Deny"]})),
    ];

    // An apply configuration may not change an atomic list.
    let Some(value) = policy.retaining_value else { return guards };
    let key = policy.key;
    let mark = format!("'{RETAINED_ANNOTATION}': 'true'");
    let fields = match policy.parent {
        "spec" => format!(
            "metadata: Object.metadata{{annotations: {{{mark}}}}}, spec: Object.spec{{{key}: '{value}'}}"
        ),
        _ => format!("metadata: Object.metadata{{annotations: {{{mark}, '{key}': '{value}'}}}}"),
    };
    let would_delete =
        json!({"name": "would-delete", "expression": format!("!({})", retains("object", policy))});
    let from_manifest = json!({"name": "from-manifest", "expression": IS_FROM_MANIFEST});
    let configuration = json!({"expression": format!("Object{{{fields}}}")});
    let mutating = json!({
        "failurePolicy": "Ignore", "reinvocationPolicy": "IfNeeded", "matchConstraints": constraints,
        "matchConditions": [was_retained, would_delete, from_manifest],
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": configuration}],
    });
    guards.push(guard("MutatingAdmissionPolicy", mutating));
    guards.push(guard("MutatingAdmissionPolicyBinding", json!({"policyName": name})));
    guards
}

/// Returns [`DeletionPolicy::retains`] as a CEL expression about `variable`.
fn retains(variable: &str, policy: DeletionPolicy) -> String {
    let key = policy.key;
    let field = match policy.parent {
        "spec" => format!("{variable}.?spec.?{key}"),
        _ => format!("{variable}.metadata.?annotations[?'{key}']"),
    };
    match policy.retaining_value {
        Some(value) => format!("{field}.orValue('') == '{value}'"),
        None => format!("!{field}.orValue(['*']).exists(action, action in ['Delete', '*'])"),
    }
}

#[cfg(test)]
mod tests {
    use api_cel::{CostBudget, Env, Type, compile};
    use api_copy::protect_source;
    use api_machinery::json::text;

    use super::*;
    use crate::object::{edit, remove};

    /// Evaluates a condition or a validation for an update.
    fn holds(check: &Value, old: &Value, new: &Value) -> bool {
        let env = Env::kubernetes().variable("object", Type::Dyn).variable("oldObject", Type::Dyn);
        let program = compile(&env, text(&check["expression"])).unwrap();
        let variables =
            [("object", api_cel::Value::from_json(new)), ("oldObject", api_cel::Value::from_json(old))];
        let outcome = program.eval(&variables, &mut CostBudget::new(1_000_000));
        outcome.unwrap().as_bool().unwrap()
    }

    #[test]
    fn a_guard_denies_the_manifest_until_the_annotation_is_removed() {
        for (api_version, kind, spec) in [
            ("v1", "PersistentVolume", json!({"persistentVolumeReclaimPolicy": "Delete"})),
            ("snapshot.storage.k8s.io/v1", "VolumeSnapshotContent", json!({"deletionPolicy": "Delete"})),
            (
                "s3.aws.m.upbound.io/v1beta1",
                "Bucket",
                json!({"forProvider": {}, "managementPolicies": ["*"]}),
            ),
            ("s3.services.k8s.aws/v1alpha1", "Bucket", json!({})),
        ] {
            let manifest = json!({"apiVersion": api_version, "kind": kind, "metadata": {}, "spec": spec});
            let mut copy = manifest.clone();
            assert!(edit(&mut copy, protect_source), "{api_version}");
            let mut unmarked = copy.clone();
            remove(&mut unmarked, "/metadata/annotations", &[RETAINED_ANNOTATION]);

            let guards = group_guards(group_of(&copy), DeletionPolicy::of(&document(&copy)).unwrap());
            let policy = &guards[0]["spec"];
            let is_denied = |old: &Value, new: &Value| {
                holds(&policy["matchConditions"][0], old, new) && !holds(&policy["validations"][0], old, new)
            };
            assert!(is_denied(&copy, &manifest), "{api_version}");
            for (old, new) in
                [(&copy, &copy), (&copy, &unmarked), (&unmarked, &manifest), (&manifest, &manifest)]
            {
                assert!(!is_denied(old, new), "{old} to {new}");
            }
        }
    }
}
