//! Computes the writes that make the VolumeSnapshots and their contents match the mirrors.
//!
//! A mirror has the form of a pre-provisioned snapshot with the policy `Retain`. Upstream's snapshot controller, if the
//! cluster runs one, therefore deletes nothing. It only adds finalizers, and the VolumeSnapshot's UID to the content.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api_copy::SNAPSHOT_MIRROR_LABEL;
use api_machinery::{Document, Gvr, Quantity};
use base_clock::rfc3339;
use serde_json::{Value, json};

use super::{Mirror, is_mirror, is_mirror_content};
use crate::ledger::SnapshotReason;
use crate::volumes::DRIVER;
use crate::volumes::objects::{CONTENTS, SNAPSHOTS, format_bytes, str_at};

/// Twice the limit on scheduled snapshots. With two objects each, they take less than 1 % of the default storage quota.
const MAX_MIRRORS: usize = 1000;

/// The name under which a ResourceQuota limits VolumeSnapshots.
const QUOTA_RESOURCE: &str = "count/volumesnapshots.snapshot.storage.k8s.io";

/// The objects of the whole cluster.
pub(super) struct ObservedObjects {
    pub snapshots: Vec<Document>,
    pub contents: Vec<Document>,
    pub quotas: Vec<Document>,
}

#[derive(Debug)]
pub(super) struct MirrorWrite {
    pub resource: Gvr,
    /// `None` for a content.
    pub namespace: Option<String>,
    pub name: String,
    pub change: Change,
}

#[derive(Debug)]
pub(super) enum Change {
    Delete {
        resource_version: String,
    },
    /// A merge patch, with the resource version.
    Patch {
        subresource: Option<&'static str>,
        patch: Value,
    },
    Create(Value),
}

/// Returns the next writes for each namespace. An object can need several plans.
pub(super) fn plan(mirrors: Vec<Mirror>, observed: &ObservedObjects) -> BTreeMap<String, Vec<MirrorWrite>> {
    let mut snapshots: BTreeMap<(String, String), &Document> = BTreeMap::new();
    for snapshot in &observed.snapshots {
        snapshots.insert((snapshot.namespace().to_owned(), snapshot.name().to_owned()), snapshot);
    }
    let mut contents: BTreeMap<&str, &Document> =
        observed.contents.iter().map(|content| (content.name(), content)).collect();
    let mut writes: Vec<(String, MirrorWrite)> = Vec::new();

    for mirror in within_limits(mirrors, &observed.quotas) {
        // An object with another source stays among the remaining ones, and the mirror waits for its name.
        let key = (mirror.namespace.clone(), mirror.name.clone());
        let source = snapshots.get(&key).map(|other| str_at(other, "spec.source.volumeSnapshotContentName"));
        if source.is_some_and(|source| source != mirror.content_name) {
            continue;
        }

        let snapshot = snapshots.remove(&key);
        let content = contents.remove(mirror.content_name.as_str());
        let mut desired_content = content_of(&mirror);
        let bound_uid = content.map_or("", |content| str_at(content, "spec.volumeSnapshotRef.uid"));
        if !bound_uid.is_empty() && snapshot.map(Document::uid) != Some(bound_uid) {
            desired_content["spec"]["volumeSnapshotRef"]["uid"] = Value::Null;
        }

        let next = [
            converge(CONTENTS, content, desired_content),
            converge(SNAPSHOTS, snapshot, snapshot_of(&mirror)),
        ];
        writes.extend(next.into_iter().flatten().map(|write| (mirror.namespace.clone(), write)));
    }

    for snapshot in snapshots.into_values() {
        let write = clean_up(SNAPSHOTS, snapshot, is_mirror(snapshot));
        writes.extend(write.map(|write| (snapshot.namespace().to_owned(), write)));
    }
    for content in contents.into_values() {
        let write = clean_up(CONTENTS, content, is_mirror_content(content.name()));
        writes.extend(
            write.map(|write| (str_at(content, "spec.volumeSnapshotRef.namespace").to_owned(), write)),
        );
    }

    // A namespace's writes end at the first failure. Deletions make room in a quota, and creations can be refused by it.
    writes.sort_by_key(|(_, write)| match write.change {
        Change::Delete { .. } => 0,
        Change::Patch { .. } => 1,
        Change::Create(_) => 2,
    });
    let mut by_namespace: BTreeMap<String, Vec<MirrorWrite>> = BTreeMap::new();
    for (namespace, write) in writes {
        by_namespace.entry(namespace).or_default().push(write);
    }
    by_namespace
}

/// Returns the newest mirrors. The namespaces take turns, so that one with many snapshots hides none of another.
fn within_limits(mut mirrors: Vec<Mirror>, quotas: &[Document]) -> Vec<Mirror> {
    // The other half of a quota stays for the snapshots that the namespace's users take.
    let mut limits: BTreeMap<&str, usize> = BTreeMap::new();
    for quota in quotas {
        let hard =
            quota.get("spec.hard").and_then(|hard| Quantity::from_json(hard.get(QUOTA_RESOURCE)?).ok());
        if let Some(hard) = hard.and_then(|hard| usize::try_from(hard.value()).ok()) {
            let limit = limits.entry(quota.namespace()).or_insert(usize::MAX);
            *limit = (*limit).min(hard / 2);
        }
    }

    mirrors.sort_by_key(|mirror| Reverse(mirror.created_at));
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for mirror in mirrors {
        let count = counts.entry(mirror.namespace.clone()).or_default();
        if limits.get(mirror.namespace.as_str()).is_none_or(|limit| *count < *limit) {
            ranked.push((*count, mirror));
            *count += 1;
        }
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().take(MAX_MIRRORS).map(|(_, mirror)| mirror).collect()
}

/// Returns the next write that brings an object closer to `desired`. Fields that others have added stay.
fn converge(resource: Gvr, observed: Option<&Document>, mut desired: Value) -> Option<MirrorWrite> {
    let status = desired.as_object_mut()?.remove("status")?;
    let Some(object) = observed else {
        let namespace = desired["metadata"]["namespace"].as_str().map(str::to_owned);
        let name = desired["metadata"]["name"].as_str()?.to_owned();
        return Some(MirrorWrite { resource, namespace, name, change: Change::Create(desired) });
    };
    if object.is_deleting() {
        return remove_finalizers(resource, object);
    }

    let has = |path: &str, part: &Value| contains(object.get(path).unwrap_or(&Value::Null), part);
    if !has("metadata", &desired["metadata"]) || !has("spec", &desired["spec"]) {
        return Some(patch(
            resource,
            object,
            json!({"metadata": desired["metadata"], "spec": desired["spec"]}),
        ));
    }
    (!has("status", &status)).then(|| patch(resource, object, json!({"status": status})))
}

/// Returns the write for an object that no mirror needs.
fn clean_up(resource: Gvr, object: &Document, is_mirror: bool) -> Option<MirrorWrite> {
    if !is_mirror {
        // With the label, forks and exports would leave out a user's own object.
        let unlabeled = json!({"metadata": {"labels": {SNAPSHOT_MIRROR_LABEL: null}}});
        return object.label(SNAPSHOT_MIRROR_LABEL).map(|_| patch(resource, object, unlabeled));
    }
    if object.is_deleting() {
        return remove_finalizers(resource, object);
    }
    let resource_version = object.resource_version().to_owned();
    Some(write_to(resource, object, Change::Delete { resource_version }))
}

/// Upstream's snapshot controller gives a content a finalizer that only a driver's sidecar would remove.
fn remove_finalizers(resource: Gvr, object: &Document) -> Option<MirrorWrite> {
    (!object.finalizers().is_empty())
        .then(|| patch(resource, object, json!({"metadata": {"finalizers": null}})))
}

fn patch(resource: Gvr, object: &Document, mut patch: Value) -> MirrorWrite {
    let subresource = patch.get("status").map(|_| "status");
    patch["metadata"]["resourceVersion"] = json!(object.resource_version());
    write_to(resource, object, Change::Patch { subresource, patch })
}

fn write_to(resource: Gvr, object: &Document, change: Change) -> MirrorWrite {
    let namespace = (resource == SNAPSHOTS).then(|| object.namespace().to_owned());
    MirrorWrite { resource, namespace, name: object.name().to_owned(), change }
}

/// Returns true if the merge patch `part` would not change `whole`.
fn contains(whole: &Value, part: &Value) -> bool {
    match part {
        Value::Object(members) => members.iter().all(|(key, member)| contains(&whole[key], member)),
        _ => whole == part,
    }
}

fn labels_of(mirror: &Mirror) -> Value {
    let is_scheduled = mirror.origin.reason == SnapshotReason::Scheduled;
    let reason = if is_scheduled { "scheduled" } else { "before-deletion" };
    let consistency = if mirror.is_one_moment { "one-moment" } else { "separate" };
    json!({SNAPSHOT_MIRROR_LABEL: reason, "disk.roadstead.dev/consistency": consistency})
}

fn volume_mode_of(mirror: &Mirror) -> &'static str {
    if mirror.origin.is_block { "Block" } else { "Filesystem" }
}

fn snapshot_of(mirror: &Mirror) -> Value {
    let origin = &mirror.origin;
    let mut annotations = json!({
        "disk.roadstead.dev/claim": origin.claim.split_once('/').map(|(_, name)| name),
        "disk.roadstead.dev/volume-mode": volume_mode_of(mirror),
        "disk.roadstead.dev/zone": origin.zone,
    });
    if let Some(set) = &origin.set {
        annotations["disk.roadstead.dev/snapshot-set"] = json!(set.id);
    }

    json!({
        "apiVersion": SNAPSHOTS.api_version(), "kind": "VolumeSnapshot",
        "metadata": {
            "namespace": mirror.namespace, "name": mirror.name, "labels": labels_of(mirror), "annotations": annotations,
        },
        "spec": {"source": {"volumeSnapshotContentName": mirror.content_name}},
        "status": {
            "boundVolumeSnapshotContentName": mirror.content_name, "readyToUse": true, "error": null,
            "creationTime": rfc3339(mirror.created_at), "restoreSize": format_bytes(mirror.size_bytes),
        },
    })
}

fn content_of(mirror: &Mirror) -> Value {
    json!({
        "apiVersion": CONTENTS.api_version(), "kind": "VolumeSnapshotContent",
        "metadata": {"name": mirror.content_name, "labels": labels_of(mirror)},
        "spec": {
            "driver": DRIVER, "deletionPolicy": "Retain", "source": {"snapshotHandle": mirror.id},
            "sourceVolumeMode": volume_mode_of(mirror),
            "volumeSnapshotRef": {
                "apiVersion": SNAPSHOTS.api_version(), "kind": "VolumeSnapshot", "namespace": mirror.namespace,
                "name": mirror.name,
            },
        },
        "status": {
            "snapshotHandle": mirror.id, "readyToUse": true, "error": null, "restoreSize": mirror.size_bytes,
            "creationTime": mirror.created_at.as_second().saturating_mul(1_000_000_000),
        },
    })
}

#[cfg(test)]
mod tests {
    use base_clock::Timestamp;

    use super::*;
    use crate::ledger::SnapshotOrigin;

    fn mirror(namespace: &str, second: usize) -> Mirror {
        let origin = json!({
            "reason": "beforeDeletion", "volumeId": "v", "claim": format!("{namespace}/data"), "zone": "a",
            "isBlock": false, "isReady": true,
        });
        Mirror {
            token: "last".parse().unwrap(),
            id: "s".to_owned(),
            origin: serde_json::from_value::<SnapshotOrigin>(origin).unwrap(),
            created_at: Timestamp::from_second(i64::try_from(second).unwrap()).unwrap(),
            size_bytes: 1,
            is_one_moment: true,
            namespace: namespace.to_owned(),
            name: second.to_string(),
            content_name: String::new(),
        }
    }

    #[test]
    fn the_limits_keep_the_newest_mirrors_of_each_namespace() {
        // The namespace `quiet` has the three oldest snapshots.
        for (busy_count, quiet_quotas, expected_quiet, expected_total) in [
            (5, vec![], "2 1 0", 8),
            (2 * MAX_MIRRORS, vec![], "2 1 0", MAX_MIRRORS),
            (5, vec!["1k", "5"], "2 1", 7),
            (5, vec!["0"], "", 5),
        ] {
            let quiet = (0..3).map(|second| mirror("quiet", second));
            let mirrors = quiet.chain((0..busy_count).map(|index| mirror("busy", 3 + index))).collect();
            let quota = |hard: &str| {
                let quota =
                    json!({"metadata": {"namespace": "quiet"}, "spec": {"hard": {QUOTA_RESOURCE: hard}}});
                Document::from_value(quota).unwrap()
            };
            let quotas: Vec<Document> = quiet_quotas.into_iter().map(quota).collect();

            let kept = within_limits(mirrors, &quotas);
            let quiet = kept.iter().filter(|mirror| mirror.namespace == "quiet");
            let names: Vec<&str> = quiet.map(|mirror| mirror.name.as_str()).collect();
            assert_eq!(names.join(" "), expected_quiet);
            assert_eq!(kept.len(), expected_total);
        }
    }
}
