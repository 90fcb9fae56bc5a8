//! Validates a pod's volumes and its containers' mounts.
//!
//! Upstream: `ValidateVolumes`, `ValidateVolumeMounts` and `ValidateVolumeDevices` in
//! `pkg/apis/core/validation/validation.go`.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;

use super::cursor::{ErrorList, FieldCursor, items_up_to};
use super::pod::SpecOwner;
use super::volume_sources::{
    self as sources, validate_file_path, validate_no_back_steps, validate_relative_path,
};
use super::{containers, meta, names};
use crate::kinds::storage::validate_claim_spec;
use crate::kinds::{pod_certificates, trust_bundles};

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
    let mut valid_volumes = ValidVolumes::new();
    let volumes = items_up_to(volumes, MAX_VOLUMES, errors);
    let ephemeral_claims: HashSet<String> = volumes
        .iter()
        .filter(|volume| volume.get("ephemeral").is_set() && !owner.pod_name().is_empty())
        .map(|volume| format!("{}-{}", owner.pod_name(), volume.get("name").text()))
        .collect();

    for volume in &volumes {
        let initial_error_count = errors.reported();
        let name = volume.get("name");
        validate_volume_source(volume, owner, errors);
        if name.require(errors) {
            name.report_invalid(errors, names::dns_label(name.text()));
        }
        if valid_volumes.contains_key(name.text()) {
            errors.push(name.duplicate());
        }
        if errors.reported() == initial_error_count {
            valid_volumes.insert(name.text(), volume.clone());
        }

        let claim = volume.get("persistentVolumeClaim").get("claimName");
        if claim.is_set() && ephemeral_claims.contains(claim.text()) {
            errors.push(claim.invalid("must not reference a PVC that gets created for an ephemeral volume"));
        }
    }
    valid_volumes
}

fn validate_volume_source(volume: &FieldCursor<'_>, owner: SpecOwner<'_>, errors: &mut ErrorList) {
    let Some((kind, source_field)) = sources::single_source(volume, &SOURCES, errors) else { return };
    let name = volume.get("name");
    match kind {
        "emptyDir" => {
            let limit = api_machinery::Quantity::from_json(source_field.get("sizeLimit").value);
            if limit.is_ok_and(|limit| limit.is_negative()) {
                let detail = "SizeLimit field must be a valid resource quantity";
                errors.push(source_field.get("sizeLimit").forbidden(detail));
            }
        }
        "gitRepo" => {
            source_field.get("repository").require(errors);
            validate_relative_path(&source_field.get("directory"), errors);
        }
        "secret" | "configMap" => {
            source_field.get(if kind == "secret" { "secretName" } else { "name" }).require(errors);
            validate_file_mode(&source_field.get("defaultMode"), errors);
            source_field.get("items").items().for_each(|item| validate_key_to_path(&item, errors));
        }
        "downwardAPI" => {
            validate_file_mode(&source_field.get("defaultMode"), errors);
            source_field
                .get("items")
                .items()
                .for_each(|item| validate_downward_api_file(&item, &source_field, errors));
        }
        "projected" => validate_projected(&source_field, errors),
        "persistentVolumeClaim" => {
            source_field.get("claimName").require(errors);
        }
        "ephemeral" => {
            let template = source_field.get("volumeClaimTemplate");
            if template.is_set() {
                let metadata = template.get("metadata");
                let annotations = metadata.get("annotations");
                let labels = metadata.get("labels");
                errors.extend(meta::validate_annotations(Some(annotations.value), &annotations.field));
                errors.extend(meta::validate_labels(Some(labels.value), &labels.field));
                let others =
                    metadata.members().filter(|(name, _)| !matches!(*name, "annotations" | "labels"));
                errors.extend(others.map(|(name, _)| metadata.field.child(name).forbidden("cannot be set")));
                validate_claim_spec(&template.get("spec"), errors);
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
                source_field.get("reference").require(errors);
            }
            source_field.get("pullPolicy").must_be_one_of(errors, &containers::PULL_POLICIES);
        }
        "csi" => {
            sources::validate_source(
                kind,
                &source_field,
                sources::SourceOwner::Pod { volume: name.text() },
                errors,
            );
            let secret = source_field.get("nodePublishSecretRef");
            if secret.is_set() && secret.get("name").require(errors) {
                let name = secret.get("name").text();
                let reasons = names::dns_subdomain(name).into_iter();
                errors.extend(reasons.map(|detail| source_field.field.child("name").invalid(name, detail)));
            }
        }
        _ => sources::validate_source(
            kind,
            &source_field,
            sources::SourceOwner::Pod { volume: name.text() },
            errors,
        ),
    }
}

fn validate_projected(projected: &FieldCursor<'_>, errors: &mut ErrorList) {
    const KINDS: [&str; 6] =
        ["clusterTrustBundle", "configMap", "downwardAPI", "podCertificate", "secret", "serviceAccountToken"];
    validate_file_mode(&projected.get("defaultMode"), errors);

    let mut paths = HashSet::new();
    for source in projected.get("sources").items() {
        for kind in ["secret", "configMap"] {
            let projection = source.get(kind);
            if !projection.is_set() {
                continue;
            }
            projection.get("name").require(errors);
            let mut conflicts = false;
            for item in projection.get("items").items() {
                validate_key_to_path(&item, errors);
                let path = item.get("path").text();
                conflicts |= !path.is_empty() && !paths.insert(path);
            }
            if conflicts {
                errors.push(
                    projected.field.invalid(projection.get("name").text(), "conflicting duplicate paths"),
                );
            }
        }

        let downward = source.get("downwardAPI");
        for item in downward.get("items").items() {
            validate_downward_api_file(&item, &downward, errors);
            let path = item.get("path").text();
            if !path.is_empty() && !paths.insert(path) {
                errors.push(projected.field.invalid(path, "conflicting duplicate paths"));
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
            let path = FieldCursor::new(Some(token.get("path").value), projected.field.child("path"));
            if path.require(errors) {
                validate_file_path(&path, errors);
            }
        }

        for path in validate_certificate_sources(&source, errors) {
            validate_file_path(&path, errors);
            if !paths.insert(path.text()) {
                errors.push(projected.field.invalid(path.text(), "conflicting duplicate paths"));
            }
        }

        if KINDS.iter().filter(|kind| source.get(kind).is_set()).count() > 1 {
            errors.push(source.forbidden("may not specify more than 1 volume type per source"));
        }
    }
}

/// Validates a trust bundle or a pod certificate, and returns the paths of their files.
fn validate_certificate_sources<'a>(
    source: &FieldCursor<'a>,
    errors: &mut ErrorList,
) -> Vec<FieldCursor<'a>> {
    let mut paths = Vec::new();
    let bundle = source.get("clusterTrustBundle");
    if bundle.is_set() {
        paths.push(trust_bundles::validate_projection(&bundle, errors));
    }
    let certificate = source.get("podCertificate");
    if certificate.is_set() {
        paths.extend(pod_certificates::validate_projection(&certificate, errors));
    }
    paths
}

fn validate_file_mode(mode: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !(0..=0o777).contains(&mode.number()) {
        errors.push(mode.invalid("must be a number between 0 and 0777 (octal), both inclusive"));
    }
}

fn validate_key_to_path(item: &FieldCursor<'_>, errors: &mut ErrorList) {
    item.get("key").require(errors);
    item.get("path").require(errors);
    validate_file_path(&item.get("path"), errors);
    validate_file_mode(&item.get("mode"), errors);
}

/// Validates a downward API file. As upstream, errors are reported on `volume`.
fn validate_downward_api_file(item: &FieldCursor<'_>, volume: &FieldCursor<'_>, errors: &mut ErrorList) {
    let item = FieldCursor::new(Some(item.value), volume.field.clone());
    item.get("path").require(errors);
    validate_file_path(&item.get("path"), errors);
    let field = item.get("fieldRef");
    let resource = item.get("resourceFieldRef");
    match (field.is_set(), resource.is_set()) {
        (false, false) => errors.push(item.required("one of fieldRef and resourceFieldRef is required")),
        (false, true) => containers::validate_resource_field_ref(&resource, true, errors),
        (true, has_resource) => {
            containers::validate_field_ref(&field, &DOWNWARD_FIELDS, errors);
            if has_resource {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.push(item.field.invalid("resource", detail));
            }
        }
    }
    validate_file_mode(&item.get("mode"), errors);
}

/// Validates a container's volume mounts and volume devices.
pub(crate) fn validate_mounts(
    container: &FieldCursor<'_>,
    valid_volumes: &ValidVolumes<'_>,
    errors: &mut ErrorList,
) {
    let mounts = container.get("volumeMounts");
    let devices = container.get("volumeDevices");
    let mount_names = mounts.texts("name");
    let mount_paths = mounts.texts("mountPath");
    let device_names = devices.texts("name");
    let device_paths = devices.texts("devicePath");

    let mut paths = HashSet::new();
    for mount in mounts.items() {
        let name = mount.get("name");
        let path = mount.get("mountPath");
        name.require(errors);
        if !valid_volumes.contains_key(name.text()) {
            errors.push(name.field.not_found(name.text()));
        }
        path.require(errors);
        if !paths.insert(path.text()) {
            errors.push(path.invalid("must be unique"));
        }

        if device_names.contains(name.text()) {
            errors.push(name.invalid("must not already exist in volumeDevices"));
        }
        if device_paths.contains(path.text()) {
            errors.push(path.invalid("must not already exist as a path in volumeDevices"));
        }

        // Upstream reports the following errors on the list instead of the item.
        let field_on_list = |name: &str| FieldCursor::new(mount.value.get(name), mounts.field.child(name));
        let sub_path = field_on_list("subPath");
        let expression = field_on_list("subPathExpr");
        validate_relative_path(&sub_path, errors);
        if !expression.is_empty() {
            if !sub_path.is_empty() {
                let detail = "subPathExpr and subPath are mutually exclusive";
                errors.push(mount.get("subPathExpr").invalid(detail));
            }
            validate_relative_path(&expression, errors);
        }

        let propagation = field_on_list("mountPropagation");
        propagation.check_one_of(errors, &["Bidirectional", "HostToContainer", "None"]);
        let privileged = container.get("securityContext").get("privileged").value == &Value::Bool(true);
        if propagation.text() == "Bidirectional" && !privileged {
            let detail = "Bidirectional mount propagation is available only to privileged containers";
            errors.push(propagation.forbidden(detail));
        }

        let recursive = field_on_list("recursiveReadOnly");
        recursive.check_one_of(errors, &["Disabled", "Enabled", "IfPossible"]);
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

    let mut names = HashSet::new();
    let mut paths = HashSet::new();
    for device in devices.items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        name.require(errors);
        if !name.is_empty() && !names.insert(name.text()) {
            errors.push(name.invalid("must be unique"));
        }
        match valid_volumes.get(name.text()) {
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
        let mut back_step_errors = ErrorList::new();
        validate_no_back_steps(&path, &mut back_step_errors);
        if back_step_errors.is_empty() {
            paths.insert(path.text());
        } else {
            errors.push(path.invalid("can not contain backsteps ('..')"));
        }

        if mount_names.contains(name.text()) {
            errors.push(name.invalid("must not already exist in volumeMounts"));
        }
        if mount_paths.contains(path.text()) {
            errors.push(path.invalid("must not already exist as a path in volumeMounts"));
        }
    }
}
