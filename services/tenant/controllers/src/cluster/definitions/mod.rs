//! Controllers for CustomResourceDefinitions: name conflicts, establishment and deletion.
//!
//! [`CrdNamingController`] accepts a CRD's names and establishes it in the same write. This API server serves
//! a CRD as soon as it is established, so there is nothing to wait for between the two steps.
//! [`CrdFinalizerController`] deletes the objects of a deleted CRD and then removes its finalizer.
//!
//! Upstream: `apiextensions-apiserver/pkg/controller/{status,establish,apiapproval,finalizer}`.
//!
//! Not here: the NonStructuralSchema condition, because validation rejects such CRDs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use api_machinery::{Document, Gvk, Gvr, Object, steps};
use api_reconcile::{ReconcileAction, ReconcilePlan};
use api_structural::ApprovalState;
use base_clock::Timestamp;
use serde_json::{Value, json};

use super::endpoint::API_SERVER;
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ActionResult, ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert::{self, condition, set_condition};

const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// Interval between checks while custom resources wait for their finalizers.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the resource, kind and `namespaced` flag under which the controllers watch a CRD's objects. `None`
/// if the CRD is not established.
pub(crate) fn served_resource(definition: &Object) -> Option<(Gvr, Gvk, bool)> {
    let document = document_without_schemas(definition)?;
    let conditions = document.get_array("status.conditions");
    condition(conditions, "Established").filter(|established| established["status"] == "True")?;
    let text = |path: &str| document.get_str(path).filter(|text| !text.is_empty()).map(str::to_owned);
    let group = text("spec.group")?;
    let version = storage_version(&document)?;
    let plural = text("status.acceptedNames.plural")?;
    let kind = text("status.acceptedNames.kind")?;
    let namespaced = document.get_str("spec.scope") == Some("Namespaced");
    let gvr = Gvr { group: group.clone().into(), version: version.clone().into(), resource: plural.into() };
    Some((gvr, Gvk { group: group.into(), version: version.into(), kind: kind.into() }, namespaced))
}

fn storage_version(definition: &Document) -> Option<String> {
    let stored = definition.get_array("spec.versions").iter().find(|version| version["storage"] == true)?;
    stored["name"].as_str().map(str::to_owned)
}

/// Parses the CRD without its schemas, which make up nearly all of its size.
fn document_without_schemas(definition: &Object) -> Option<Document> {
    api_structural::parse_without_schemas(definition.body()).map(Document)
}

/// Returns a cached CRD as a document. It has no schemas, so it is only fit for a status update.
fn cached_document(cache: &InformerCache, object: &Object) -> Option<Document> {
    convert::document(cache.catalog().get(res::DEFINITIONS), object)
}

fn status_update(cache: &InformerCache, object: Document) -> ReconcileAction {
    let resource = cache.catalog().get(res::DEFINITIONS).gvr.clone();
    ReconcileAction::Update { gvr: resource, subresource: Some("status"), object }
}

/// Accepts or rejects the names of CRDs. It caches every CRD's accepted names, because a group may have
/// hundreds of large CRDs and each new one is checked against all others.
#[derive(Default)]
pub struct CrdNamingController {
    /// Accepted names by API group and CRD name.
    accepted: HashMap<Box<str>, BTreeMap<Box<str>, AcceptedNames>>,
}

/// The names that have been accepted for one CRD.
#[derive(Debug, Default, PartialEq)]
struct AcceptedNames {
    resources: BTreeSet<String>,
    kinds: BTreeSet<String>,
    /// True if the CRD requested other names that were already in use.
    has_conflict: bool,
}

impl Controller for CrdNamingController {
    fn name(&self) -> &'static str {
        API_SERVER
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::DEFINITIONS]
    }
    /// Use one worker, so that two CRDs that request the same name cannot both find it free.
    fn workers(&self) -> usize {
        1
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let name = &change.object.header.name;
        let group = group_of(change.object).unwrap_or_default();
        let group_crds = self.accepted.entry(group.into()).or_default();
        let previous = group_crds.remove(name);
        if change.kind != ChangeKind::Deleted {
            enqueue(ObjectKey::for_object(res::DEFINITIONS, change.object));
            group_crds.insert(name.clone(), AcceptedNames::from_crd(change.object));
        }
        // Names may have become free.
        if previous.as_ref() != group_crds.get(name) {
            let waiting = group_crds.iter().filter(|(_, accepted_names)| accepted_names.has_conflict);
            waiting.for_each(|(name, _)| enqueue(ObjectKey::new(res::DEFINITIONS, "", name)));
        }
        if group_crds.is_empty() {
            self.accepted.remove(group);
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let Some(object) = cache.get_by_key(key) else { return ReconcilePlan::empty() };
        let Some(mut document) = cached_document(cache, object) else { return ReconcilePlan::empty() };
        if !update_names_and_conditions(&mut document, &self.names_used_by_others(object), now.wall) {
            return ReconcilePlan::empty();
        }
        ReconcilePlan::from_actions(vec![status_update(cache, document)])
    }
}

/// A definition's name is `<plural>.<group>`.
fn group_of(definition: &Object) -> Option<&str> {
    definition.header.name.split_once('.').map(|(_, group)| group)
}

impl CrdNamingController {
    /// Returns the accepted names of the other CRDs in the same group.
    fn names_used_by_others(&self, crd: &Object) -> NamesInUse<'_> {
        let mut names_in_use = NamesInUse::default();
        let group = group_of(crd).and_then(|group| self.accepted.get(group));
        let others = group.into_iter().flatten().filter(|(name, _)| **name != crd.header.name);
        for (_, accepted_names) in others {
            steps::charge(accepted_names.resources.len());
            names_in_use.resources.extend(accepted_names.resources.iter().map(String::as_str));
            names_in_use.kinds.extend(accepted_names.kinds.iter().map(String::as_str));
        }
        names_in_use
    }
}

impl AcceptedNames {
    fn from_crd(definition: &Object) -> AcceptedNames {
        let status = definition.field("status").unwrap_or_default();
        let names = &status["acceptedNames"];
        let text = |field: &str| names[field].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
        let short = names["shortNames"].as_array().into_iter().flatten();
        let short = short.filter_map(Value::as_str).map(str::to_owned);
        let conditions = status["conditions"].as_array().map_or(&[][..], Vec::as_slice);
        AcceptedNames {
            resources: [text("plural"), text("singular")].into_iter().flatten().chain(short).collect(),
            kinds: [text("kind"), text("listKind")].into_iter().flatten().collect(),
            has_conflict: condition(conditions, "NamesAccepted")
                .is_some_and(|item| item["status"] == "False"),
        }
    }
}

#[derive(Default)]
struct NamesInUse<'a> {
    resources: BTreeSet<&'a str>,
    kinds: BTreeSet<&'a str>,
}

/// Updates the accepted names and the conditions. Returns true if anything changed.
fn update_names_and_conditions(
    definition: &mut Document,
    names_in_use: &NamesInUse<'_>,
    now: Timestamp,
) -> bool {
    let requested_names = definition.get("spec.names").cloned().unwrap_or_default();
    let previous_names = definition.get("status.acceptedNames").cloned().unwrap_or_else(|| json!({}));
    let (names, conflict) = accept_names(&requested_names, &previous_names, names_in_use);
    let mut changed = false;
    if names != previous_names {
        definition.set("status.acceptedNames", names);
        changed = true;
    }

    let mut conditions = definition.get_array("status.conditions").to_vec();
    let mut report = |kind: &str, status: &str, reason: &str, message: &str| {
        changed |= set_condition(&mut conditions, kind, status, reason, message, now, false);
    };
    match &conflict {
        None => report("NamesAccepted", "True", "NoConflicts", "no conflicts found"),
        Some((reason, message)) => report("NamesAccepted", "False", reason, message),
    }

    let status_of = |definition: &Document, kind: &str| {
        let conditions = definition.get_array("status.conditions");
        condition(conditions, kind).and_then(|item| item["status"].as_str().map(str::to_owned))
    };
    let established = status_of(definition, "Established");
    // An established CRD stays established, even if its names conflict later.
    if established.as_deref() != Some("True") {
        if conflict.is_some() {
            if established.is_none() {
                report("Established", "False", "NotAccepted", "not all names are accepted");
            }
        } else if has_bad_ca(definition) {
            let message = "The conversion webhook CABundle is invalid";
            report("Established", "False", "InvalidCABundle", message);
        } else {
            let message = "the initial names have been accepted";
            report("Established", "True", "InitialNamesAccepted", message);
        }
    }

    if let Some((status, reason, message)) = approval_condition(definition) {
        report("KubernetesAPIApprovalPolicyConformant", status, reason, &message);
    }

    if changed {
        definition.set("status.conditions", conditions);
    }
    changed
}

/// Returns the accepted names, and the reason and message of a conflict if there is one.
fn accept_names(
    requested_names: &Value,
    previous_names: &Value,
    used_names: &NamesInUse<'_>,
) -> (Value, Option<(&'static str, String)>) {
    let mut names = previous_names.clone();
    let mut conflict = None;
    let rows: [(&str, &BTreeSet<&str>, &'static str); 4] = [
        ("plural", &used_names.resources, "PluralConflict"),
        ("singular", &used_names.resources, "SingularConflict"),
        ("kind", &used_names.kinds, "KindConflict"),
        ("listKind", &used_names.kinds, "ListKindConflict"),
    ];

    let in_use = |name: &str| format!("{name:?} is already in use");
    for (field, used_names, reason) in rows {
        let requested = requested_names[field].as_str().unwrap_or_default();
        let current = previous_names[field].as_str();
        if current != Some(requested) && used_names.contains(requested) {
            conflict = Some((reason, in_use(requested)));
        } else if requested_names[field].is_string() {
            names[field] = requested_names[field].clone();
        }

        // Upstream checks short names between the resource names and the kinds, and reports the last
        // conflict.
        if field == "singular" {
            let list = |names: &Value| names["shortNames"].as_array().cloned().unwrap_or_default();
            let existing = list(previous_names);
            let conflicts: Vec<String> = list(requested_names)
                .iter()
                .filter(|name| !existing.contains(name))
                .filter_map(Value::as_str)
                .filter(|name| used_names.contains(name))
                .map(in_use)
                .collect();

            if conflicts.is_empty() {
                set_list(&mut names, "shortNames", requested_names.get("shortNames"));
            } else {
                let message = match &conflicts[..] {
                    [item] => item.clone(),
                    several => format!("[{}]", several.join(", ")),
                };
                conflict = Some(("ShortNamesConflict", message));
            }
        }
    }

    set_list(&mut names, "categories", requested_names.get("categories"));
    (names, conflict)
}

fn set_list(names: &mut Value, field: &str, value: Option<&Value>) {
    let Some(names) = names.as_object_mut() else { return };
    match value.filter(|value| value.as_array().is_some_and(|list| !list.is_empty())) {
        Some(value) => names.insert(field.to_owned(), value.clone()),
        None => names.remove(field),
    };
}

/// Returns true if the conversion webhook has a CA bundle that is not PEM.
fn has_bad_ca(definition: &Document) -> bool {
    use base64::Engine;
    let Some(bundle) = definition.get_str("spec.conversion.webhook.clientConfig.caBundle") else {
        return false;
    };
    let bytes = base64::engine::general_purpose::STANDARD.decode(bundle).unwrap_or_default();
    !bundle.is_empty() && !bytes.windows(27).any(|part| part == b"-----BEGIN CERTIFICATE-----")
}

/// Returns the API approval condition (status, reason, message) for CRDs in groups that the Kubernetes
/// community reserves.
fn approval_condition(definition: &Document) -> Option<(&'static str, &'static str, String)> {
    if !api_structural::is_protected_group(definition.get_str("spec.group").unwrap_or_default()) {
        return None;
    }
    let (state, message) = api_structural::approval_state(&Value::Object(definition.0.clone()));
    let (status, reason) = match state {
        ApprovalState::Approved => ("True", "ApprovedAnnotation"),
        ApprovalState::Bypassed => ("False", "UnapprovedAnnotation"),
        ApprovalState::Missing => ("False", "MissingAnnotation"),
        ApprovalState::Invalid => ("False", "InvalidAnnotation"),
    };
    Some((status, reason, message))
}

#[derive(Default)]
pub struct CrdFinalizerController {
    /// Result of the last purge: the number of remaining objects, and the deletion error if there was one.
    purge_results: HashMap<ObjectKey, (usize, Option<String>)>,
}

impl Controller for CrdFinalizerController {
    fn name(&self) -> &'static str {
        API_SERVER
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::DEFINITIONS]
    }
    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let key = ObjectKey::for_object(res::DEFINITIONS, change.object);
        if change.kind == ChangeKind::Deleted {
            self.purge_results.remove(&key);
        } else if awaits_cleanup(change.object) {
            enqueue(key);
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let purge_result = self.purge_results.remove(key);
        let Some(object) = cache.get_by_key(key).filter(|object| awaits_cleanup(object)) else {
            return ReconcilePlan::empty();
        };
        let Some(mut document) = cached_document(cache, object) else { return ReconcilePlan::empty() };

        let Some((gvr, ..)) = served_resource(object) else {
            let message = ("NeverEstablished", "resource was never established");
            set_terminating_condition(&mut document, "False", message.0, message.1, now.wall);
            return remove_finalizer(cache, document);
        };

        match purge_result {
            None => {
                let message = ("InstanceDeletionInProgress", "CustomResource deletion is in progress");
                let mut plan = ReconcilePlan::empty();
                if set_terminating_condition(&mut document, "True", message.0, message.1, now.wall) {
                    plan.push(status_update(cache, document));
                }
                plan.push(ReconcileAction::Purge { gvr, namespace: String::new() });
                plan
            }
            Some((_, Some(error))) => {
                let message = format!("could not issue all deletes: {error}");
                let mut plan = ReconcilePlan::empty();
                if set_terminating_condition(
                    &mut document,
                    "True",
                    "InstanceDeletionFailed",
                    &message,
                    now.wall,
                ) {
                    plan.push(status_update(cache, document));
                }
                plan.requeue_within(RECHECK_INTERVAL);
                plan
            }
            Some((0, None)) => {
                let message = ("InstanceDeletionCompleted", "removed all instances");
                set_terminating_condition(&mut document, "False", message.0, message.1, now.wall);
                remove_finalizer(cache, document)
            }
            Some(_) => ReconcilePlan { actions: Vec::new(), requeue_after: Some(RECHECK_INTERVAL) },
        }
    }

    fn on_result(&mut self, key: &ObjectKey, result: &ActionResult) {
        if let ActionResult::Purged { remaining: remaining_count, error, .. } = result {
            self.purge_results.insert(key.clone(), (*remaining_count, error.clone()));
        }
    }
}

fn awaits_cleanup(object: &Object) -> bool {
    object.header.deleting_since.is_some()
        && object.header.finalizers.iter().any(|finalizer| &**finalizer == CLEANUP_FINALIZER)
}

fn set_terminating_condition(
    definition: &mut Document,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> bool {
    let mut conditions = definition.get_array("status.conditions").to_vec();
    let changed = set_condition(&mut conditions, "Terminating", status, reason, message, now, false);
    definition.set("status.conditions", conditions);
    changed
}

/// Removes the cleanup finalizer. This write completes the deletion of the CRD.
fn remove_finalizer(cache: &InformerCache, mut definition: Document) -> ReconcilePlan {
    let remaining = definition.finalizers().into_iter().filter(|finalizer| *finalizer != CLEANUP_FINALIZER);
    let remaining: Vec<Value> = remaining.map(Value::from).collect();
    definition.set("metadata.finalizers", remaining);
    ReconcilePlan::from_actions(vec![status_update(cache, definition)])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::catalog::ResourceCatalog;

    fn definition(names: Value, accepted: Value) -> Document {
        let value = json!({"metadata": {"name": "widgets.example.com"},
            "spec": {"group": "example.com", "names": names}, "status": {"acceptedNames": accepted}});
        Document::from_value(value).unwrap()
    }
    fn format_conditions(definition: &Document) -> Vec<String> {
        let conditions = definition.get_array("status.conditions").iter();
        conditions
            .map(|item| {
                let text = |field: &str| item[field].as_str().unwrap_or_default();
                format!("{}={} {}: {}", text("type"), text("status"), text("reason"), text("message"))
            })
            .collect()
    }

    #[test]
    fn first_crd_to_request_a_name_gets_it() {
        let all_names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList",
            "shortNames": ["w", "wd"]});
        let no_conflict = [
            "NamesAccepted=True NoConflicts: no conflicts found",
            "Established=True InitialNamesAccepted: the initial names have been accepted",
        ];

        for (resources, kinds, accepted, expected) in [
            (vec![], vec![], json!({}), no_conflict.to_vec()),
            (vec!["gadgets"], vec!["Gadget"], json!({}), no_conflict.to_vec()),
            // The names are already accepted for this CRD.
            (vec![], vec![], all_names.clone(), no_conflict.to_vec()),
            (
                vec!["widget"],
                vec![],
                json!({}),
                vec![
                    "NamesAccepted=False SingularConflict: \"widget\" is already in use",
                    "Established=False NotAccepted: not all names are accepted",
                ],
            ),
            (
                vec!["w", "wd"],
                vec![],
                json!({}),
                vec![
                    "NamesAccepted=False ShortNamesConflict: [\"w\" is already in use, \"wd\" is already in use]",
                    "Established=False NotAccepted: not all names are accepted",
                ],
            ),
            (
                vec!["widgets"],
                vec!["WidgetList"],
                json!({}),
                vec![
                    "NamesAccepted=False ListKindConflict: \"WidgetList\" is already in use",
                    "Established=False NotAccepted: not all names are accepted",
                ],
            ),
        ] {
            let mut document = definition(all_names.clone(), accepted);
            let taken =
                NamesInUse { resources: resources.into_iter().collect(), kinds: kinds.into_iter().collect() };

            assert!(update_names_and_conditions(&mut document, &taken, Timestamp::UNIX_EPOCH));
            assert_eq!(format_conditions(&document), expected);
            let accepted = document.get("status.acceptedNames") == Some(&all_names);
            assert_eq!(accepted, expected == no_conflict, "{expected:?}");
            assert!(
                !update_names_and_conditions(&mut document, &taken, Timestamp::UNIX_EPOCH),
                "a second pass must change nothing"
            );
        }
    }

    #[test]
    fn enqueues_conflicting_crd_when_a_name_may_be_free() {
        let make_crd = |name: &str, plural: &str, accepted: &str| {
            let value = json!({"metadata": {"name": name, "uid": uuid::Uuid::new_v4().to_string(), "resourceVersion": "1"},
                "status": {"acceptedNames": {"plural": plural, "kind": ""}, "conditions": [{"type": "NamesAccepted", "status": accepted}]}});
            Arc::new(Object::from_document(&Document::from_value(value).unwrap()).unwrap())
        };

        let cache = InformerCache::new(Arc::new(ResourceCatalog::well_known()));
        let now = ClockReading { wall: Timestamp::UNIX_EPOCH, mono: Duration::ZERO };
        let mut names = CrdNamingController::default();

        // The last two columns: the enqueued keys, and the number of names that are unavailable to `b.x.io`.
        for (kind, name, plural, accepted, expected, taken) in [
            (ChangeKind::Added, "a.x.io", "", "", "a.x.io", 0),
            (ChangeKind::Added, "b.x.io", "", "False", "b.x.io b.x.io", 0),
            (ChangeKind::Modified, "a.x.io", "as", "True", "a.x.io b.x.io", 1),
            (ChangeKind::Modified, "a.x.io", "as", "True", "a.x.io", 1),
            (ChangeKind::Added, "c.y.io", "cs", "True", "c.y.io", 1),
            (ChangeKind::Deleted, "c.y.io", "cs", "True", "", 1),
            (ChangeKind::Deleted, "a.x.io", "as", "True", "b.x.io", 0),
        ] {
            let object = &make_crd(name, plural, accepted);
            let mut enqueued = Vec::new();
            let change = ObjectChange { resource: res::DEFINITIONS, kind, object, old: None };
            names.keys_for_event(&cache, &change, now, &mut |key| enqueued.push(key.name.to_string()));
            let used_count = names.names_used_by_others(&make_crd("b.x.io", "", "")).resources.len();
            assert_eq!((enqueued.join(" ").as_str(), used_count), (expected, taken), "{kind:?} {name}");
        }

        assert_eq!(names.accepted.len(), 1);
    }

    #[test]
    fn community_groups_need_approval() {
        const APPROVED: &str = "api-approved.kubernetes.io";
        for (group, annotation, expected) in [
            ("example.com", "", None),
            ("ak8s.io", "", None),
            ("x.k8s.io", "", Some("MissingAnnotation")),
            ("kubernetes.io", "unapproved, testing", Some("UnapprovedAnnotation")),
            ("k8s.io", "https://github.com/kubernetes/kubernetes/pull/1", Some("ApprovedAnnotation")),
            ("k8s.io", "sure", Some("InvalidAnnotation")),
        ] {
            let value =
                json!({"metadata": {"annotations": {(APPROVED): annotation}}, "spec": {"group": group}});
            let actual =
                approval_condition(&Document::from_value(value).unwrap()).map(|(_, reason, _)| reason);
            assert_eq!(actual, expected, "{group} {annotation}");
        }
    }
}
