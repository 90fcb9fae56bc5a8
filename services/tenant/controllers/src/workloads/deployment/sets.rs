//! Reads a Deployment's ReplicaSets and maintains their annotations.

use std::sync::Arc;

use api_machinery::{Document, Object, steps};
use base_clock::Timestamp;
use serde_json::{Map, Value, json};
use uuid::Uuid;

use crate::cache::InformerCache;
use crate::catalog::res;
use crate::convert;
use crate::workloads::hash;

use super::rollout::ReplicaSetSize;

pub(super) const HASH_LABEL: &str = "pod-template-hash";
pub(super) const REVISION: &str = "deployment.kubernetes.io/revision";
pub(super) const ROLLBACK_TO: &str = "deprecated.deployment.rollback.to";
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Annotations that are not copied from a Deployment to its ReplicaSets.
pub(super) const NOT_COPIED: &[&str] = &[
    "kubectl.kubernetes.io/last-applied-configuration",
    ROLLBACK_TO,
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
];

pub(super) struct ReplicaSetView {
    pub name: String,
    pub uid: Uuid,
    pub created: Timestamp,
    pub replicas: i64,
    pub status_replicas: i64,
    pub ready: i64,
    pub available: i64,
    pub terminating: i64,
    pub is_deleting: bool,
    pub document: Document,
}

impl ReplicaSetView {
    pub fn read(cache: &InformerCache, object: &Arc<Object>) -> Option<ReplicaSetView> {
        let document = convert::document(cache.catalog().get(res::REPLICA_SETS), object)?;
        let count = |path: &str| document.get_i64(path).unwrap_or(0);
        Some(ReplicaSetView {
            name: object.header.name.to_string(),
            uid: object.header.uid,
            created: object.header.created,
            replicas: document.get_i64("spec.replicas").unwrap_or(1),
            status_replicas: count("status.replicas"),
            ready: count("status.readyReplicas"),
            available: count("status.availableReplicas"),
            terminating: count("status.terminatingReplicas"),
            is_deleting: cache.is_deleting(object),
            document,
        })
    }
    pub fn size(&self) -> ReplicaSetSize {
        ReplicaSetSize {
            name: self.name.clone(),
            replicas: self.replicas,
            // The status may still count pods that the ReplicaSet is about to delete.
            available: self.available.min(self.replicas),
            surplus: (self.status_replicas - self.replicas).max(0),
            created: self.created.as_second(),
            desired: self.desired(),
            max_replicas: self.integer_annotation(MAX_REPLICAS),
        }
    }
    /// Returns true if the ReplicaSet has this template, ignoring the hash label.
    pub fn has_template(&self, template: &Value) -> bool {
        steps::charge(steps::LARGE_STEP);
        let mut set_template = self.document.get("spec.template").cloned().unwrap_or(Value::Null);
        let mut other = template.clone();
        for item in [&mut set_template, &mut other] {
            if let Some(labels) = item.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
                labels.remove(HASH_LABEL);
            }
        }
        hash::semantically_equal(&set_template, &other)
    }
    pub fn revision(&self) -> i64 {
        let revision = self.document.annotation(REVISION).and_then(|text| text.parse().ok());
        // Exclude `i64::MAX`, so that the next revision does not overflow.
        revision.filter(|revision| (0..i64::MAX).contains(revision)).unwrap_or(0)
    }
    pub fn desired(&self) -> Option<i64> {
        self.integer_annotation(DESIRED_REPLICAS)
    }
    pub fn is_observed(&self) -> bool {
        self.document.generation() <= self.document.get_i64("status.observedGeneration").unwrap_or(0)
    }
    pub fn failure(&self) -> Option<&Value> {
        convert::condition(self.document.get_array("status.conditions"), "ReplicaFailure")
    }
    fn integer_annotation(&self, name: &str) -> Option<i64> {
        self.document.annotation(name)?.parse::<u32>().ok().map(i64::from)
    }
}

/// Copies the Deployment's annotations to the ReplicaSet and raises its revision. Returns true if anything
/// changed.
pub(super) fn annotate(deployment: &Document, set: &mut Document, revision: i64, exists: bool) -> bool {
    let before = set.get("metadata.annotations").and_then(Value::as_object).cloned().unwrap_or_default();
    let mut after = before.clone();
    let deployment_annotations = deployment.get("metadata.annotations").and_then(Value::as_object);
    for (name, value) in deployment_annotations.into_iter().flatten() {
        if !NOT_COPIED.contains(&name.as_str()) {
            after.insert(name.clone(), value.clone());
        }
    }
    let old = before.get(REVISION).and_then(Value::as_str).unwrap_or_default();
    if old.parse().unwrap_or(0) < revision {
        after.insert(REVISION.to_owned(), json!(revision.to_string()));
        if exists && !old.is_empty() {
            after.insert(REVISION_HISTORY.to_owned(), json!(append_history(&before, old)));
        }
    }
    let changed = after != before;
    if changed {
        set.set("metadata.annotations", after);
    }
    changed
}

/// Appends `revision` to the revision history, and drops the oldest entries if it gets too long.
fn append_history(annotations: &Map<String, Value>, revision: &str) -> String {
    const MAX_BYTES: usize = 2000;
    let mut history =
        annotations.get(REVISION_HISTORY).and_then(Value::as_str).unwrap_or_default().to_owned();
    if !history.is_empty() {
        history.push(',');
    }
    history.push_str(revision);
    let mut kept = history.as_str();
    while kept.len() > MAX_BYTES
        && let Some((_, rest)) = kept.split_once(',')
    {
        kept = rest;
    }
    kept.to_owned()
}

/// Records the Deployment's desired and maximum replicas in the ReplicaSet's annotations. Returns true if
/// they changed.
pub(super) fn set_replica_annotations(set: &mut Document, desired: i64, max: i64) -> bool {
    let mut changed = false;
    for (name, value) in [(DESIRED_REPLICAS, desired), (MAX_REPLICAS, max)] {
        let value = value.to_string();
        if set.annotation(name) != Some(&value) {
            set.object_mut("metadata.annotations").insert(name.to_owned(), json!(value));
            changed = true;
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_raises_the_revision_and_remembers_the_old_one() {
        let document = |value: Value| Document::from_value(value).unwrap();
        let deployment = document(json!({"metadata": {"annotations": {
            "note": "x", "kubectl.kubernetes.io/last-applied-configuration": "{}", REVISION: "3"}}}));
        let mut set = document(json!({"metadata": {"annotations": {REVISION: "1", "own": "y"}}}));
        assert!(annotate(&deployment, &mut set, 4, true));
        let expected = json!({"note": "x", "own": "y", REVISION: "4", REVISION_HISTORY: "1"});
        assert_eq!(set.get("metadata.annotations"), Some(&expected));
        assert!(!annotate(&deployment, &mut set, 4, true), "nothing left to do");
        assert!(annotate(&deployment, &mut set, 6, true));
        assert_eq!(set.annotation(REVISION_HISTORY), Some("1,4"));
    }
}
