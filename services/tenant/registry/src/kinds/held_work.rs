//! Keeps the work that a copy has suspended from starting when its manifest is applied.
//!
//! Upstream has no such rule. Many charts declare `suspend: false`, which is no consent to do the source's work again.

use api_copy::resume::FIELD_MANAGER;
use api_copy::{SUSPENDED_LABEL, is_active, suspend_switch};
use api_machinery::Document;
use serde_json::Value;
use tenant_client::PatchRequest;

use super::copied_storage::disown;

/// The field managers whose requests state the user's own decision.
const RESUMING_MANAGERS: [&str; 4] = ["kubectl-edit", "kubectl-patch", "roadstead-console", FIELD_MANAGER];

/// The field managers that apply a custom resource's manifest as a merge patch of the fields that differ.
const APPLYING_MANAGERS: [&str; 3] = ["kubectl-client-side-apply", "helm", "argocd-controller"];

/// Ignores that an update resumes held work, unless the user asks for just that.
///
/// A request that also removes the label is no exception, because replacing the object with its manifest does that.
pub(crate) fn keep_suspended(
    new: &mut Document,
    old: &Document,
    manager: &str,
    patch: Option<&PatchRequest>,
) {
    let Some(label) = old.label(SUSPENDED_LABEL) else { return };
    let switch = suspend_switch(old);
    let path = switch.path();
    let is_by_hand = RESUMING_MANAGERS.contains(&manager)
        || (!APPLYING_MANAGERS.contains(&manager) && patch.is_some_and(|patch| sets_only(patch, &path)));
    if is_active(old) || !is_active(new) || is_by_hand {
        return;
    }

    switch.suspend(new);
    new.object_mut("metadata.labels").insert(SUSPENDED_LABEL.to_owned(), label.into());
    if let ["spec", field] = path[..] {
        disown(new, field);
    }
}

/// Returns true for a merge patch or a JSON patch of the field at `path` alone.
///
/// A strategic merge patch does not count, because `kubectl apply` sends one with only the fields that differ.
fn sets_only(patch: &PatchRequest, path: &[&str]) -> bool {
    match patch {
        PatchRequest::Merge(body) => path
            .iter()
            .try_fold(body, |value, name| value.as_object().filter(|fields| fields.len() == 1)?.get(*name))
            .is_some(),
        PatchRequest::Json(Value::Array(operations)) => {
            let names: Vec<String> = path.iter().map(|name| name.replace('/', "~1")).collect();
            let pointer = format!("/{}", names.join("/"));
            operations.iter().all(|operation| operation["op"] == "test" || operation["path"] == pointer)
        }
        _ => false,
    }
}
