//! Removes from an object what ties it to its source. An export has this form, and converting it again changes nothing.
//!
//! The object keeps whatever its tools need to go on managing it: its `managedFields`, its addresses, and the status of
//! a custom resource or of finished work. `write` gives those to the copy after creating it.

use std::collections::HashSet;

use api_copy::{
    AWAITS_SERVER_ANNOTATION, ReleasedLock, has_finished, protect_source, release_lock, renew_token,
    suspend_finished_work,
};
use api_machinery::json::{str_at, text};
use serde_json::Value;

use crate::object::{
    OWNERS_ANNOTATION, ObjectKey, annotate, annotation, built_in_kind, edit, items_mut, namespace_of,
    owners_of, remove, retain_items, set,
};
use crate::providers::{has_provider_domain, is_snapshot};

/// The prefixes of finalizers that the source's own controllers have added. The target's add theirs.
const SOURCE_FINALIZERS: [&str; 6] = [
    "batch.kubernetes.io/job-tracking",
    "external-attacher/",
    "external-provisioner.volume.kubernetes.io/",
    "roadstead.dev/local-path",
    "service.kubernetes.io/load-balancer-cleanup",
    "snapshot.storage.kubernetes.io/",
];

/// Converts `object`. `copied` has the keys of all objects that move. Returns notes for the user.
pub(crate) fn make_portable(object: &mut Value, copied: &HashSet<ObjectKey>) -> Vec<String> {
    let mut notes = Vec::from_iter(record_owners(object, copied));

    let kind = built_in_kind(object).to_owned();
    if kind.is_empty() {
        restart_generations(object);
        edit(object, suspend_finished_work);
    } else if edit(object, |object| has_finished(object)) {
        edit(object, suspend_finished_work);
        notes.push("has finished, and does not run again".to_owned());
    } else {
        remove(object, "", &["status"]);
    }

    let identity = ["creationTimestamp", "generation", "resourceVersion", "selfLink", "uid"];
    remove(object, "/metadata", &identity);
    retain_items(object, "/metadata/finalizers", |finalizer| {
        let finalizer = text(finalizer);
        !has_provider_domain(finalizer)
            && !SOURCE_FINALIZERS.iter().any(|prefix| finalizer.starts_with(prefix))
    });

    if edit(object, protect_source) && kind.is_empty() {
        notes.push("keeps the source's resource when it is deleted".to_owned());
    }
    if edit(object, renew_token) {
        notes.push("gets a new token, because the source's is not valid in another cluster".to_owned());
    }
    if edit(object, release_lock) == Some(ReleasedLock::HelmRelease) {
        notes.push("is marked as failed, because Helm was still working on this revision".to_owned());
    }

    match kind.as_str() {
        "ServiceAccount" => {
            let namespace = namespace_of(object).to_owned();
            retain_items(object, "/secrets", |secret| {
                copied.contains(&ObjectKey::new("", "Secret", &namespace, text(&secret["name"])))
            });
        }
        "Pod" => {
            remove(object, "/spec", &["ephemeralContainers", "nodeName", "priority"]);
            retain_items(object, "/spec/readinessGates", |gate| {
                !has_provider_domain(text(&gate["conditionType"]))
            });
        }
        "Service" => remove_injected_class(object),
        // A content must bind to the snapshot that its manifest creates in the target.
        "" if is_snapshot(object) => {
            for reference in ["/spec/volumeSnapshotRef", "/spec/volumeGroupSnapshotRef"] {
                remove(object, reference, &["resourceVersion", "uid"]);
            }
        }
        // The source may be a fork. A transfer waits for the server, so its webhook needs no exception.
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
            remove(object, "/metadata/annotations", &[AWAITS_SERVER_ANNOTATION]);
        }
        "Job" if object["spec"]["manualSelector"] != true => {
            remove(object, "/spec", &["selector"]);
            for labels in ["/metadata/labels", "/spec/template/metadata/labels"] {
                remove(object, labels, &["controller-uid", "batch.kubernetes.io/controller-uid"]);
            }
        }
        _ => {}
    }
    notes
}

/// Moves the references to the owners that are copied into [`OWNERS_ANNOTATION`], and drops the others.
fn record_owners(object: &mut Value, copied: &HashSet<ObjectKey>) -> Option<String> {
    let is_copied = |owner: &Value| {
        ObjectKey::of_owner(owner, namespace_of(object)).iter().any(|key| copied.contains(key))
    };
    let (mut kept, dropped): (Vec<Value>, Vec<Value>) = owners_of(object).into_iter().partition(is_copied);

    remove(object, "/metadata", &["ownerReferences"]);
    remove(object, "/metadata/annotations", &[OWNERS_ANNOTATION]);
    if !kept.is_empty() {
        kept.iter_mut().for_each(|owner| remove(owner, "", &["uid"]));
        annotate(object, OWNERS_ANNOTATION, Value::Array(kept).to_string());
    }

    let owner = dropped.first()?;
    Some(format!("loses its owner {} {}, which is not copied", text(&owner["kind"]), text(&owner["name"])))
}

/// A copy starts at generation 1. An operator that finds a higher one in the status would ignore the next changes.
fn restart_generations(object: &mut Value) {
    let Some(generation) = object["metadata"]["generation"].as_i64() else { return };
    let restart = |part: &mut Value| {
        if let Some(observed) = part["observedGeneration"].as_i64() {
            set(part, "", "observedGeneration", i64::from(observed >= generation));
        }
    };
    items_mut(object, "/status/conditions").for_each(restart);
    object.get_mut("status").into_iter().for_each(restart);
}

/// Removes a provider's `loadBalancerClass` that a webhook has added. No controller of the target would serve it. A
/// class from a manifest stays, because it cannot change, and the next apply would fail.
fn remove_injected_class(service: &mut Value) {
    const SCHEME: &str = "service.beta.kubernetes.io/aws-load-balancer-scheme";
    const INTERNAL: &str = "service.beta.kubernetes.io/aws-load-balancer-internal";

    let managers = &service["metadata"]["managedFields"];
    let is_injected = managers.is_array() && !managers.to_string().contains("\"f:loadBalancerClass\"");
    if !is_injected || !has_provider_domain(str_at(service, "spec.loadBalancerClass")) {
        return;
    }

    remove(service, "/spec", &["loadBalancerClass"]);
    // These classes are private by default.
    if annotation(service, SCHEME).is_empty() && annotation(service, INTERNAL) != "false" {
        annotate(service, SCHEME, "internal");
    }
}
