//! Validates a pod's volumes and its containers' mounts.
//!
//! Upstream: `ValidateVolumes`, `ValidateVolumeMounts` and `ValidateVolumeDevices` in
//! `pkg/apis/core/validation/validation.go`.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

use super::cursor::{ErrorList, FieldCursor, items_up_to};
use super::pod::SpecOwner;
use super::volume_sources::{self as sources, file_path, no_back_steps, relative_path};
use super::{containers, meta, names};
use crate::kinds::storage::claim_spec;

/// Maximum number of volumes. This limit is not upstream's. The scheduler compares them with the volumes of
/// all pods on a node.
const MAX_VOLUMES: usize = 1000;

/// The valid volumes by name. A mount of an invalid volume is reported as not found.
pub(crate) type ValidVolumes<'a> = BTreeMap<&'a str, FieldCursor<'a>>;

/// The volume sources in upstream's order. The first one that is set is validated, and any others are
/// forbidden.
const SOURCES: [&str; 30] = [
    "emptyDir",
    "hostPath",
    "gitRepo",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "secret",
    "nfs",
    "iscsi",
    "glusterfs",
    "flocker",
    "persistentVolumeClaim",
    "rbd",
    "cinder",
    "cephfs",
    "quobyte",
    "downwardAPI",
    "fc",
    "flexVolume",
    "configMap",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "storageos",
    "projected",
    "scaleIO",
    "csi",
    "ephemeral",
    "image",
];

const DOWNWARD_FIELDS: [&str; 5] =
    ["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

pub(crate) fn validate<'a>(
    volumes: &FieldCursor<'a>,
    owner: SpecOwner<'_>,
    errors: &mut ErrorList,
) -> ValidVolumes<'a> {
    let mut known = ValidVolumes::new();
    let volumes = items_up_to(volumes, MAX_VOLUMES, errors);
    let made: HashSet<String> = volumes
        .iter()
        .filter(|volume| volume.get("ephemeral").is_set() && !owner.pod_name().is_empty())
        .map(|volume| format!("{}-{}", owner.pod_name(), volume.get("name").text()))
        .collect();
    for volume in &volumes {
        let before = errors.len();
        let name = volume.get("name");
        source(volume, owner, errors);
        if name.require(errors) {
            name.report_invalid(errors, names::dns_label(name.text()));
        }
        if known.contains_key(name.text()) {
            errors.push(name.duplicate());
        }
        if errors.len() == before {
            known.insert(name.text(), volume.clone());
        }
        let claim = volume.get("persistentVolumeClaim").get("claimName");
        if claim.is_set() && made.contains(claim.text()) {
            errors.push(claim.invalid("must not reference a PVC that gets created for an ephemeral volume"));
        }
    }
    known
}

fn source(volume: &FieldCursor<'_>, owner: SpecOwner<'_>, errors: &mut ErrorList) {
    let Some((kind, at)) = sources::single_source(volume, &SOURCES, errors) else { return };
    let name = volume.get("name");
    match kind {
        "emptyDir" => {
            let limit = api_machinery::Quantity::from_json(at.get("sizeLimit").value);
            if limit.is_ok_and(|limit| limit.is_negative()) {
                let detail = "SizeLimit field must be a valid resource quantity";
                errors.push(at.get("sizeLimit").forbidden(detail));
            }
        }
        "gitRepo" => {
            at.get("repository").require(errors);
            relative_path(&at.get("directory"), errors);
        }
        "secret" | "configMap" => {
            at.get(if kind == "secret" { "secretName" } else { "name" }).require(errors);
            mode(&at.get("defaultMode"), errors);
            at.get("items").items().for_each(|item| key_path(&item, errors));
        }
        "downwardAPI" => {
            mode(&at.get("defaultMode"), errors);
            at.get("items").items().for_each(|item| downward_file(&item, &at, errors));
        }
        "projected" => projected(&at, errors),
        "persistentVolumeClaim" => {
            at.get("claimName").require(errors);
        }
        "ephemeral" => {
            let template = at.get("volumeClaimTemplate");
            if template.is_set() {
                let metadata = template.get("metadata");
                let (notes, labels) = (metadata.get("annotations"), metadata.get("labels"));
                errors.extend(meta::annotations(Some(notes.value), &notes.field));
                errors.extend(meta::labels(Some(labels.value), &labels.field));
                let others =
                    metadata.members().filter(|(name, _)| !matches!(*name, "annotations" | "labels"));
                errors.extend(others.map(|(name, _)| metadata.field.child(name).forbidden("cannot be set")));
                claim_spec(&template.get("spec"), errors);
            } else {
                errors.push(template.required(""));
            }
            if !owner.pod_name().is_empty() && !name.is_empty() {
                let claim = format!("{}-{}", owner.pod_name(), name.text());
                let reasons = names::dns_subdomain(&claim);
                name.report_invalid(
                    errors,
                    reasons.iter().map(|detail| format!("PVC name {claim:?}: {detail}")).collect(),
                );
            }
        }
        "image" => {
            if matches!(owner, SpecOwner::Pod(_)) {
                at.get("reference").require(errors);
            }
            at.get("pullPolicy").must_be_one_of(errors, &containers::PULL_POLICIES);
        }
        "csi" => {
            sources::source(kind, &at, sources::SourceOwner::Pod { volume: name.text() }, errors);
            let secret = at.get("nodePublishSecretRef");
            if secret.is_set() && secret.get("name").require(errors) {
                let name = secret.get("name").text();
                let reasons = names::dns_subdomain(name).into_iter();
                errors.extend(reasons.map(|detail| at.field.child("name").invalid(name, detail)));
            }
        }
        _ => sources::source(kind, &at, sources::SourceOwner::Pod { volume: name.text() }, errors),
    }
}

fn projected(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    const KINDS: [&str; 4] = ["configMap", "downwardAPI", "secret", "serviceAccountToken"];
    mode(&at.get("defaultMode"), errors);
    let mut paths = HashSet::new();
    for source in at.get("sources").items() {
        for kind in ["secret", "configMap"] {
            let one = source.get(kind);
            if !one.is_set() {
                continue;
            }
            one.get("name").require(errors);
            let mut conflicts = false;
            for item in one.get("items").items() {
                key_path(&item, errors);
                let path = item.get("path").text();
                conflicts |= !path.is_empty() && !paths.insert(path);
            }
            if conflicts {
                errors.push(at.field.invalid(one.get("name").text(), "conflicting duplicate paths"));
            }
        }
        let downward = source.get("downwardAPI");
        for item in downward.get("items").items() {
            downward_file(&item, &downward, errors);
            let path = item.get("path").text();
            if !path.is_empty() && !paths.insert(path) {
                errors.push(at.field.invalid(path, "conflicting duplicate paths"));
            }
        }
        let token = source.get("serviceAccountToken");
        if token.is_set() {
            let seconds = token.get("expirationSeconds");
            if seconds.number() < 600 {
                errors.push(seconds.invalid_number("may not specify a duration less than 10 minutes"));
            }
            if seconds.number() > 1 << 32 {
                errors.push(seconds.invalid_number("may not specify a duration larger than 2^32 seconds"));
            }
            // Upstream reports this on the volume instead of the source.
            let path = FieldCursor::new(Some(token.get("path").value), at.field.child("path"));
            if path.require(errors) {
                file_path(&path, errors);
            }
        }
        if KINDS.iter().filter(|kind| source.get(kind).is_set()).count() > 1 {
            errors.push(source.forbidden("may not specify more than 1 volume type per source"));
        }
    }
}

fn mode(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !(0..=0o777).contains(&at.number()) {
        errors.push(at.invalid("must be a number between 0 and 0777 (octal), both inclusive"));
    }
}

fn key_path(item: &FieldCursor<'_>, errors: &mut ErrorList) {
    item.get("key").require(errors);
    item.get("path").require(errors);
    file_path(&item.get("path"), errors);
    mode(&item.get("mode"), errors);
}

/// Validates a downward API file. As upstream, errors are reported on `volume`.
fn downward_file(item: &FieldCursor<'_>, volume: &FieldCursor<'_>, errors: &mut ErrorList) {
    let item = FieldCursor::new(Some(item.value), volume.field.clone());
    item.get("path").require(errors);
    file_path(&item.get("path"), errors);
    let (field, resource) = (item.get("fieldRef"), item.get("resourceFieldRef"));
    match (field.is_set(), resource.is_set()) {
        (false, false) => errors.push(item.required("one of fieldRef and resourceFieldRef is required")),
        (false, true) => containers::resource_field(&resource, true, errors),
        (true, both) => {
            containers::field_ref(&field, &DOWNWARD_FIELDS, errors);
            if both {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.push(item.field.invalid("resource", detail));
            }
        }
    }
    mode(&item.get("mode"), errors);
}

/// Validates a container's volume mounts and volume devices.
pub(crate) fn mounts(container: &FieldCursor<'_>, known: &ValidVolumes<'_>, errors: &mut ErrorList) {
    let (mounts, devices) = (container.get("volumeMounts"), container.get("volumeDevices"));
    let (mounted, mounted_at) = (mounts.texts("name"), mounts.texts("mountPath"));
    let (given, given_at) = (devices.texts("name"), devices.texts("devicePath"));
    let mut paths = HashSet::new();
    for mount in mounts.items() {
        let (name, path) = (mount.get("name"), mount.get("mountPath"));
        name.require(errors);
        if !known.contains_key(name.text()) {
            errors.push(name.field.not_found(name.text()));
        }
        path.require(errors);
        if !paths.insert(path.text()) {
            errors.push(path.invalid("must be unique"));
        }
        if given.contains(name.text()) {
            errors.push(name.invalid("must not already exist in volumeDevices"));
        }
        if given_at.contains(path.text()) {
            errors.push(path.invalid("must not already exist as a path in volumeDevices"));
        }
        // Upstream reports the following errors on the list instead of the item.
        let of_list = |name: &str| FieldCursor::new(mount.value.get(name), mounts.field.child(name));
        let (sub, expression) = (of_list("subPath"), of_list("subPathExpr"));
        relative_path(&sub, errors);
        if !expression.is_empty() {
            if !sub.is_empty() {
                let detail = "subPathExpr and subPath are mutually exclusive";
                errors.push(mount.get("subPathExpr").invalid(detail));
            }
            relative_path(&expression, errors);
        }
        let propagation = of_list("mountPropagation");
        propagation.one_of(errors, &["Bidirectional", "HostToContainer", "None"]);
        let privileged = container.get("securityContext").get("privileged").value == &Value::Bool(true);
        if propagation.text() == "Bidirectional" && !privileged {
            let detail = "Bidirectional mount propagation is available only to privileged containers";
            errors.push(propagation.forbidden(detail));
        }
        let recursive = of_list("recursiveReadOnly");
        recursive.one_of(errors, &["Disabled", "Enabled", "IfPossible"]);
        if matches!(recursive.text(), "Enabled" | "IfPossible") {
            if !mount.get("readOnly").flag() {
                errors.push(recursive.forbidden("may only be specified when readOnly is true"));
            }
            if !matches!(propagation.text(), "" | "None") {
                let detail = "may only be specified when mountPropagation is None or not specified";
                errors.push(recursive.forbidden(detail));
            }
        }
    }
    let (mut names, mut paths) = (HashSet::new(), HashSet::new());
    for device in devices.items() {
        let (name, path) = (device.get("name"), device.get("devicePath"));
        name.require(errors);
        if !name.is_empty() && !names.insert(name.text()) {
            errors.push(name.invalid("must be unique"));
        }
        match known.get(name.text()) {
            None => errors.push(name.field.not_found(name.text())),
            Some(volume) => {
                if !volume.get("persistentVolumeClaim").is_set() && !volume.get("ephemeral").is_set() {
                    let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                    errors.push(name.invalid(detail));
                }
            }
        }
        path.require(errors);
        if paths.contains(path.text()) {
            errors.push(path.invalid("must be unique"));
        }
        let mut wrong = Vec::new();
        no_back_steps(&path, &mut wrong);
        if wrong.is_empty() {
            paths.insert(path.text());
        } else {
            errors.push(path.invalid("can not contain backsteps ('..')"));
        }
        if mounted.contains(name.text()) {
            errors.push(name.invalid("must not already exist in volumeMounts"));
        }
        if mounted_at.contains(path.text()) {
            errors.push(path.invalid("must not already exist as a path in volumeMounts"));
        }
    }
}
