//! The strategies of PersistentVolumes, PersistentVolumeClaims and StorageClasses.
//!
//! Upstream: `pkg/registry/core/{persistentvolume,persistentvolumeclaim}/strategy.go`,
//! `pkg/registry/storage/storageclass/strategy.go` and `pkg/apis/{core,storage}/validation/validation.go`.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::{Document, FieldPath, Quantity};
use serde_json::{Value, json};

use super::pod_defaults::{default_pointer, default_string};
use super::{copied_storage, csi};
use crate::strategy::{Strategy, WriteContext};
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::diff::unified_diff;
use crate::validation::volume_sources::{self, SourceOwner};
use crate::validation::{meta, names, pod_warnings, resources, scheduling, selector, volume_warnings};

const ACCESS_MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const RECLAIM_POLICIES: [&str; 3] = ["Delete", "Recycle", "Retain"];

pub(crate) struct PersistentVolumeStrategy;

impl Strategy for PersistentVolumeStrategy {
    fn defaults(&self, new: &mut Document) {
        new.set_default("status.phase", "Pending");
        let spec = new.object_mut("spec");
        default_string(spec, "persistentVolumeReclaimPolicy", "Retain");
        default_pointer(spec, "volumeMode", "Filesystem");
        if let Some(Value::Object(path)) = spec.get_mut("hostPath") {
            path.entry("type").or_insert_with(|| "".into());
        }
    }
    fn prepare_for_create(&self, write_ctx: &WriteContext<'_>, new: &mut Document) {
        let now = base_clock::rfc3339(write_ctx.now);
        new.set("status", json!({"phase": "Pending", "lastPhaseTransitionTime": now}));
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        copied_storage::keep_deletion_policy(new, old);
    }
    fn prepare_for_status_update(&self, write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        const SINCE: &str = "status.lastPhaseTransitionTime";
        let old_time = old.get(SINCE).cloned();
        let set_by_client = new.get(SINCE).is_some_and(|since| Some(since) != old_time.as_ref());
        if new.get("status.phase") != old.get("status.phase") {
            if !set_by_client {
                new.set(SINCE, base_clock::rfc3339(write_ctx.now));
            }
        } else if let Some(old_time) = old_time {
            new.set_default(SINCE, old_time);
        }
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let spec = FieldCursor::top(new, "spec");
        validate_volume_spec(&spec, Some(new.name()), &mut errors);
        // Only the annotation is checked, not the `mountOptions` field.
        if new.annotation(MOUNT_OPTIONS).is_some()
            && !SOURCES_WITH_MOUNT_OPTIONS.iter().any(|kind| spec.get(kind).is_set())
        {
            let field = FieldPath::new("metadata.annotations").child(MOUNT_OPTIONS);
            errors.push(field.forbidden("may not specify mount options for this volume type"));
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = self.validate(new);
        let source = |document: &Document| -> Value {
            let sources = SOURCES.iter().filter_map(|name| {
                Some(((*name).to_owned(), document.get(&format!("spec.{name}"))?.clone()))
            });
            sources.collect::<serde_json::Map<_, _>>().into()
        };

        let mut new_source = source(new);
        let old_source = source(old);
        // A volume that predates `controllerExpandSecretRef` may add one.
        if let Some(Value::Object(csi)) = new_source.get_mut("csi")
            && old_source.get("csi").is_some_and(|csi| csi.get("controllerExpandSecretRef").is_none())
        {
            csi.remove("controllerExpandSecretRef");
        }
        if new_source != old_source {
            let diff = unified_diff(&old_source, &new_source);
            let detail = format!("spec.persistentvolumesource is immutable after creation\n{diff}");
            errors.push(FieldPath::new("spec.persistentvolumesource").forbidden(detail));
        }

        let mode = "spec.volumeMode";
        errors.extend(meta::check_immutable(new.get(mode), old.get(mode), &FieldPath::new("volumeMode")));

        let node_affinity = FieldCursor::top(new, "spec").get("nodeAffinity");
        let old_affinity = old.get("spec.nodeAffinity");
        if old_affinity
            .is_some_and(|old_affinity| !equal_except_beta_labels(node_affinity.value, old_affinity))
        {
            let detail = "field is immutable, except for updating from beta label to GA";
            errors.push(FieldPath::new("nodeAffinity").invalid(node_affinity.value.clone(), detail));
        }

        let class = "spec.volumeAttributesClassName";
        if old.get(class).is_some() && new.get(class).is_none() {
            errors.push(FieldPath::new(class).forbidden("update from non-nil value to nil is forbidden"));
        }
        errors
    }
    fn warnings(&self, new: &Document, _old: Option<&Document>) -> Vec<String> {
        let spec = FieldCursor::top(new, "spec");
        let mut warnings = Vec::new();
        for (key, detail) in [
            (CLASS_ANNOTATION, CLASS_REPLACED),
            (MOUNT_OPTIONS, "deprecated since v1.31; use \"mountOptions\" attribute instead"),
        ] {
            if new.annotation(key).is_some() {
                warnings.push(format!("metadata.annotations[{key}]: {detail}"));
            }
        }

        let policy = spec.get("persistentVolumeReclaimPolicy");
        if policy.text() == "Recycle" {
            warnings.push(format!("{}: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.", policy.field));
        }

        let terms = spec.get("nodeAffinity").get("required").get("nodeSelectorTerms");
        warnings.extend(terms.items().flat_map(|term| pod_warnings::node_term(&term, false)));

        for (source, display_name, detail) in [
            ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
            ("photonPersistentDisk", "photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
            ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
            ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
            ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
            ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
        ] {
            if spec.get(source).is_set() {
                warnings.push(format!("spec.{display_name}: {detail}"));
            }
        }
        warnings
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["name"]
    }
    fn field_value(&self, object: &api_machinery::Object, _path: &str) -> String {
        object.header.name.to_string()
    }
    fn return_deleted_object(&self) -> bool {
        true
    }
}

/// The volume sources in upstream's order. Only the first one that is set is validated.
const SOURCES: [&str; 22] = [
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "flocker",
    "nfs",
    "rbd",
    "quobyte",
    "cephfs",
    "iscsi",
    "cinder",
    "fc",
    "flexVolume",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "scaleIO",
    "local",
    "storageos",
    "csi",
];

const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
/// The sources that support the mount options annotation.
const SOURCES_WITH_MOUNT_OPTIONS: [&str; 13] = [
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "nfs",
    "rbd",
    "quobyte",
    "iscsi",
    "cinder",
    "cephfs",
    "azureFile",
    "vsphereVolume",
    "azureDisk",
    "photonPersistentDisk",
];

/// The legacy annotation that `storageClassName` replaced on volumes and claims.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const CLASS_REPLACED: &str = "deprecated since v1.8; use \"storageClassName\" attribute instead";

/// Validates a PersistentVolume spec. `volume` is the volume's name, or `None` for an inline spec in a
/// VolumeAttachment.
pub(crate) fn validate_volume_spec(spec: &FieldCursor<'_>, volume: Option<&str>, errors: &mut ErrorList) {
    let is_inline = volume.is_none();
    let capacity = spec.get("capacity");
    let node_affinity = spec.get("nodeAffinity");
    let csi = spec.get("csi");

    const NOT_INLINE: &str = "may not be specified in the context of inline volumes";
    if is_inline {
        let claim = spec.get("claimRef");
        if claim.is_set() {
            errors.push(claim.forbidden(NOT_INLINE));
        }
        if !capacity.is_empty() {
            errors.push(capacity.forbidden(NOT_INLINE));
        }
        if !csi.is_set() {
            errors.push(csi.required("has to be specified in the context of inline volumes"));
        }
    }

    validate_access_modes(&spec.get("accessModes"), "", errors);
    if !is_inline {
        validate_volume_size(&capacity, errors);
    }

    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !is_inline {
        policy.check_one_of(errors, &RECLAIM_POLICIES);
    } else if !matches!(policy.text(), "" | "Retain") {
        errors.push(policy.forbidden("may only be Retain in the context of inline volumes"));
    }

    if node_affinity.is_set() {
        match node_affinity.get("required") {
            _ if is_inline => errors.push(node_affinity.forbidden(NOT_INLINE)),
            required if required.is_set() => scheduling::validate_node_selector(&required, errors),
            required => errors.push(required.required("must specify required node constraints")),
        }
    }

    if let Some((kind, source_field)) = volume_sources::single_source(spec, &SOURCES, errors) {
        volume_sources::validate_source(
            kind,
            &source_field,
            SourceOwner::Persistent { volume: volume.unwrap_or_default() },
            errors,
        );
        if kind == "csi" {
            for name in ["controllerPublish", "controllerExpand", "nodePublish", "nodeExpand"] {
                validate_secret_reference(&source_field.get(&format!("{name}SecretRef")), errors);
            }
        }
        if kind == "local" && (is_inline || !node_affinity.is_set()) {
            errors.push(node_affinity.required("Local volume requires node affinity"));
        }
    }

    let root = spec.get("hostPath").get("path");
    let is_root = root.text().starts_with('/') && root.text().split('/').all(|part| matches!(part, "" | "."));
    if is_root && policy.text() == "Recycle" {
        errors.push(policy.forbidden("may not be 'recycle' for a hostPath mount of '/'"));
    }

    let class = spec.get("storageClassName");
    let attributes = spec.get("volumeAttributesClassName");
    if !class.is_empty() {
        if is_inline {
            errors.push(class.forbidden(NOT_INLINE));
        } else {
            class.report_invalid(errors, names::dns_subdomain(class.text()));
        }
    }

    let mode = spec.get("volumeMode");
    if !is_inline {
        mode.check_one_of(errors, &["Block", "Filesystem"]);
        if attributes.is_set() {
            validate_attributes_class(&attributes, &csi, errors);
        }
    } else if mode.is_set() && mode.text() != "Filesystem" {
        let detail = "may not specify volumeMode other than Filesystem in the context of inline volumes";
        errors.push(mode.forbidden(detail));
    }
}

fn validate_volume_size(capacity: &FieldCursor<'_>, errors: &mut ErrorList) {
    if capacity.is_empty() {
        errors.push(capacity.required(""));
    }
    if capacity.members().any(|(name, _)| name != "storage") || !capacity.get("storage").is_set() {
        let bad_value = capacity.value.as_object().cloned().unwrap_or_default();
        errors.push(capacity.field.not_supported(bad_value, &["storage"]));
    }
    for (_, size) in capacity.members() {
        require_non_negative(&size, errors);
        require_positive(&size, errors);
    }
}

fn validate_attributes_class(class: &FieldCursor<'_>, csi: &FieldCursor<'_>, errors: &mut ErrorList) {
    if class.is_empty() {
        errors.push(class.required("an empty string is disallowed"));
    } else {
        class.report_invalid(errors, names::dns_subdomain(class.text()));
    }
    if !csi.is_set() {
        errors.push(csi.required("has to be specified when using volumeAttributesClassName"));
    }
}

fn validate_secret_reference(reference: &FieldCursor<'_>, errors: &mut ErrorList) {
    let checks = [("name", names::dns_subdomain as fn(&str) -> Vec<String>), ("namespace", names::dns_label)];
    for (name, check) in checks.into_iter().filter(|_| reference.is_set()) {
        let part = reference.get(name);
        if part.require(errors) {
            part.report_invalid(errors, check(part.text()));
        }
    }
}

fn require_non_negative(size: &FieldCursor<'_>, errors: &mut ErrorList) {
    if let Some(amount) = Quantity::from_json(size.value).ok().filter(Quantity::is_negative) {
        errors.push(size.field.invalid(amount.value(), "must be a valid resource quantity"));
    }
}

fn require_positive(size: &FieldCursor<'_>, errors: &mut ErrorList) {
    if Quantity::from_json(size.value).is_ok_and(|size| size.is_zero() || size.is_negative()) {
        errors.push(size.invalid("must be greater than zero"));
    }
}

/// Returns true if two node affinities are equal, or differ only by replacing beta labels with their GA
/// names.
fn equal_except_beta_labels(new_affinity: &Value, old_affinity: &Value) -> bool {
    fn with_ga_labels(value: &Value) -> Value {
        match value {
            Value::Object(members) => {
                let convert_entry = |(name, value): (&String, &Value)| {
                    let ga_label = value.as_str().filter(|_| name == "key").and_then(|key| match key {
                        "failure-domain.beta.kubernetes.io/zone" => Some("topology.kubernetes.io/zone"),
                        "failure-domain.beta.kubernetes.io/region" => Some("topology.kubernetes.io/region"),
                        "beta.kubernetes.io/os" => Some("kubernetes.io/os"),
                        "beta.kubernetes.io/arch" => Some("kubernetes.io/arch"),
                        "beta.kubernetes.io/instance-type" => Some("node.kubernetes.io/instance-type"),
                        _ => None,
                    });
                    (name.clone(), ga_label.map_or_else(|| with_ga_labels(value), Value::from))
                };
                members.iter().map(convert_entry).collect::<serde_json::Map<_, _>>().into()
            }
            Value::Array(items) => items.iter().map(with_ga_labels).collect(),
            other => other.clone(),
        }
    }
    new_affinity == old_affinity || *new_affinity == with_ga_labels(old_affinity)
}

fn validate_access_modes(modes: &FieldCursor<'_>, detail: &str, errors: &mut ErrorList) {
    if modes.is_empty() {
        errors.push(modes.required(detail));
    }
    let is_known = |mode: &FieldCursor<'_>| ACCESS_MODES.contains(&mode.text());
    for mode in modes.items().filter(|mode| !is_known(mode)) {
        errors.push(modes.field.not_supported(mode.text(), &ACCESS_MODES));
    }
    let is_exclusive = |mode: &FieldCursor<'_>| mode.text() == "ReadWriteOncePod";
    if modes.items().any(|mode| is_exclusive(&mode))
        && modes.items().any(|mode| is_known(&mode) && !is_exclusive(&mode))
    {
        errors.push(modes.forbidden("may not use ReadWriteOncePod with other access modes"));
    }
}

pub(crate) struct PvcStrategy;

impl Strategy for PvcStrategy {
    fn defaults(&self, new: &mut Document) {
        new.set_default("status.phase", "Pending");
        default_pointer(new.object_mut("spec"), "volumeMode", "Filesystem");
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        new.set("status", json!({"phase": "Pending"}));
        normalize_data_sources(new, None);
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        normalize_data_sources(new, Some(old));
        copied_storage::accept_original_fields(new, old);
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_claim_spec(&FieldCursor::top(new, "spec"), &mut errors);
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = self.validate(new);
        validate_claim_update(new, old, &mut errors);
        errors
    }
    fn validate_status_update(&self, new: &Document, _old: &Document) -> ErrorList {
        validate_claim_status(new)
    }
    fn warnings(&self, new: &Document, _old: Option<&Document>) -> Vec<String> {
        let warning = new.annotation(CLASS_ANNOTATION);
        let warning = warning.map(|_| format!("metadata.annotations[{CLASS_ANNOTATION}]: {CLASS_REPLACED}"));
        warning.into_iter().chain(volume_warnings::claim_spec(&FieldCursor::top(new, "spec"))).collect()
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["name"]
    }
    fn field_value(&self, object: &api_machinery::Object, _path: &str) -> String {
        object.header.name.to_string()
    }
    fn return_deleted_object(&self) -> bool {
        true
    }
}

/// Synchronizes the legacy `dataSource` (claims and snapshots only) with `dataSourceRef`. Cross-namespace
/// references are dropped, because that feature is disabled.
fn normalize_data_sources(new: &mut Document, old: Option<&Document>) {
    const SOURCE: &str = "spec.dataSource";
    const REFERENCE: &str = "spec.dataSourceRef";
    let old_has = |path: &str| old.is_some_and(|old| old.get(path).is_some());
    let is_cross_namespace = |new: &Document| {
        new.get_str("spec.dataSourceRef.namespace").is_some_and(|namespace| !namespace.is_empty())
    };

    if is_cross_namespace(new) && !old_has(REFERENCE) {
        new.remove(REFERENCE);
    }

    if new.get(REFERENCE).is_none() && !old_has(SOURCE) && !old_has(REFERENCE) {
        let kind = new.get_str("spec.dataSource.kind");
        let group = new.get_str("spec.dataSource.apiGroup");
        let is_supported_kind = matches!(
            (kind, group.unwrap_or_default()),
            (Some("PersistentVolumeClaim"), "") | (Some("VolumeSnapshot"), "snapshot.storage.k8s.io")
        );
        if !is_supported_kind {
            new.remove(SOURCE);
        }
    }

    match (new.get(SOURCE).cloned(), new.get(REFERENCE).cloned()) {
        (Some(source), None) => new.set(REFERENCE, source),
        (None, Some(reference)) if !is_cross_namespace(new) => {
            new.set(SOURCE, reference);
            new.remove("spec.dataSource.namespace");
        }
        _ => {}
    }
}

/// Checks that a claim's spec is unchanged, except for the size and attributes class of a bound claim.
fn validate_claim_update(new: &Document, old: &Document, errors: &mut ErrorList) {
    const CLASS: &str = "storageClassName";
    let bound = old.get_str("status.phase") == Some("Bound");
    let spec = |document: &Document| document.spec().and_then(Value::as_object).cloned().unwrap_or_default();
    let mut new_spec = spec(new);
    let mut old_spec = spec(old);

    // Binding may set the volume name once.
    if old_spec.get("volumeName").is_none_or(|name| name == "") {
        new_spec.remove("volumeName");
        old_spec.remove("volumeName");
    }

    // The class may be set later, either from the legacy annotation or because there was no default class.
    let new_annotation = new.annotation(CLASS_ANNOTATION);
    let old_annotation = old.annotation(CLASS_ANNOTATION);
    let class = new.get_str("spec.storageClassName");
    let upgraded = old_annotation.is_some()
        && !old_spec.contains_key(CLASS)
        && class == old_annotation
        && (new_annotation.is_none() || new_annotation == old_annotation);
    if !upgraded && new_annotation.unwrap_or_default() != old_annotation.unwrap_or_default() {
        let field = FieldPath::new("metadata.annotations").child(CLASS_ANNOTATION);
        errors.push(field.invalid(new_annotation.unwrap_or_default(), meta::IMMUTABLE));
    }
    if !old_spec.contains_key(CLASS)
        && class.is_some()
        && (old_annotation.is_none() || class == old_annotation)
    {
        new_spec.remove(CLASS);
    }

    // A bound claim may change its size and its attributes class, so neither is compared.
    if bound {
        for spec in [&mut new_spec, &mut old_spec] {
            spec.remove("volumeAttributesClassName");
            let requests = spec.get_mut("resources").and_then(|resources| resources.get_mut("requests"));
            if let Some(Value::Object(requests)) = requests {
                requests.remove("storage");
            }
        }
    }

    if new_spec != old_spec {
        let diff = unified_diff(&old_spec.into(), &new_spec.into());
        errors.push(FieldPath::new("spec").forbidden(format!("spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims\n{diff}")));
    }

    let size = |document: &Document, path: &str| {
        document.get(path).and_then(|size| Quantity::from_json(size).ok()).unwrap_or(Quantity::ZERO)
    };
    let request_path = "spec.resources.requests.storage";
    let requested_size = size(new, request_path);
    if requested_size < size(old, request_path) && requested_size <= size(old, "status.capacity.storage") {
        errors.push(FieldPath::new(request_path).forbidden("field can not be less than status.capacity"));
    }

    let mode = "spec.volumeMode";
    errors.extend(meta::check_immutable(new.get(mode), old.get(mode), &FieldPath::new("volumeMode")));

    let attributes = "spec.volumeAttributesClassName";
    if new.get(attributes) != old.get(attributes)
        && old.get("status.currentVolumeAttributesClassName").is_some()
    {
        let new_value = match new.get_str(attributes) {
            None => "nil",
            Some("") => "empty string",
            Some(_) => return,
        };
        let detail = format!(
            "update to {new_value} is forbidden when status.currentVolumeAttributesClassName is not nil"
        );
        errors.push(FieldPath::new(attributes).forbidden(detail));
    }
}

fn validate_claim_status(new: &Document) -> ErrorList {
    const STATES: [&str; 5] = [
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];

    let status = FieldCursor::top(new, "status");
    let mut errors = ErrorList::new();
    let check_resource_name = |name: &str, field: &FieldPath, errors: &mut ErrorList| {
        let reasons = names::qualified_name(name);
        if reasons.is_empty() && resources::is_native(name) && name != "storage" {
            errors.push(field.not_supported(name, &["storage"]));
        }
        errors.extend(reasons.into_iter().map(|detail| field.invalid(name, detail)));
    };

    status.get("capacity").members().for_each(|(_, quantity)| require_non_negative(&quantity, &mut errors));
    let states = status.get("allocatedResourceStatuses");
    for (name, state) in states.members() {
        check_resource_name(name, &states.field, &mut errors);
        if !STATES.contains(&state.text()) {
            errors.push(states.field.not_supported(name, &STATES));
        }
    }

    let allocated = status.get("allocatedResources");
    for (name, quantity) in allocated.members() {
        check_resource_name(name, &allocated.field, &mut errors);
        require_non_negative(&quantity, &mut errors);
    }
    errors
}

/// Validates a claim's spec. Claim templates in ephemeral volumes and StatefulSets also use this.
pub(crate) fn validate_claim_spec(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    validate_access_modes(&spec.get("accessModes"), "at least 1 access mode is required", errors);
    let selector_field = spec.get("selector");
    if selector_field.is_set() {
        errors.extend(selector::validate(Some(selector_field.value), &selector_field.field));
    }

    let size = spec.get("resources").get("requests").get("storage");
    // Upstream reports this error on `resources`, without `requests` in the path.
    let size = FieldCursor::new(Some(size.value), spec.get("resources").field.key("storage"));
    if size.is_set() {
        require_positive(&size, errors);
    } else {
        errors.push(size.required(""));
    }

    for class in ["storageClassName", "volumeAttributesClassName"].map(|name| spec.get(name)) {
        if !class.is_empty() {
            class.report_invalid(errors, names::dns_subdomain(class.text()));
        }
    }
    spec.get("volumeMode").check_one_of(errors, &["Block", "Filesystem"]);

    let source = spec.get("dataSource");
    let reference = spec.get("dataSourceRef");
    for data_source in [&source, &reference].into_iter().filter(|data_source| data_source.is_set()) {
        data_source.get("name").require(errors);
        data_source.get("kind").require(errors);
        let kind = data_source.get("kind").text();
        let group = data_source.get("apiGroup");
        if !group.is_empty() {
            group.report_invalid(errors, names::dns_subdomain(group.text()));
        } else if kind != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errors.push(data_source.field.invalid(kind, detail));
        }
    }

    let is_equal = |name: &str| source.get(name).value == reference.get(name).value;
    let namespace = reference.get("namespace");
    if !namespace.is_empty() {
        namespace.report_invalid(errors, names::dns_label(namespace.text()));
        if source.is_set() {
            let detail = "may not be specified when dataSourceRef.namespace is specified";
            errors.push(spec.field.invalid(json!({}), detail));
        }
    } else if source.is_set() && reference.is_set() && !["apiGroup", "kind", "name"].into_iter().all(is_equal)
    {
        errors.push(spec.field.invalid(json!({}), "must match dataSourceRef"));
    }
}

pub(crate) struct StorageClassStrategy;

impl Strategy for StorageClassStrategy {
    fn defaults(&self, new: &mut Document) {
        default_pointer(&mut new.0, "reclaimPolicy", "Delete");
        default_pointer(&mut new.0, "volumeBindingMode", "Immediate");
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        csi::validate_provisioner(&FieldCursor::top(new, "provisioner"), &mut errors);
        csi::validate_parameters(&FieldCursor::top(new, "parameters"), &mut errors);
        let policy = FieldCursor::top(new, "reclaimPolicy");
        if !policy.is_empty() {
            policy.check_one_of(&mut errors, &["Delete", "Retain"]);
        }
        FieldCursor::top(new, "volumeBindingMode")
            .check_one_of(&mut errors, &["Immediate", "WaitForFirstConsumer"]);
        let topologies = FieldCursor::top(new, "allowedTopologies");
        // Upstream also compares with empty terms, so an empty term is always reported as a duplicate.
        let mut terms = BTreeSet::from([BTreeMap::new()]);
        for term in topologies.items() {
            validate_topology_term(&term, &mut errors);
            if !terms.insert(sorted_topology(term.value)) {
                errors.push(term.get("matchLabelExpressions").field.duplicate(""));
            }
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = self.validate(new);
        for name in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
            errors.extend(meta::check_immutable(new.0.get(name), old.0.get(name), &FieldPath::new(name)));
        }
        errors
    }
    fn warnings(&self, new: &Document, _old: Option<&Document>) -> Vec<String> {
        let terms = FieldCursor::top(new, "allowedTopologies");
        let keys =
            terms.items().flat_map(|term| term.get("matchLabelExpressions").items().collect::<Vec<_>>());
        keys.map(|expression| expression.get("key"))
            .filter_map(|key| Some(format!("{}: {}", key.field, pod_warnings::deprecated_label(key.text())?)))
            .collect()
    }
    fn return_deleted_object(&self) -> bool {
        true
    }
}

fn validate_topology_term(term: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut keys = std::collections::HashSet::new();
    for expression in term.get("matchLabelExpressions").items() {
        let key = expression.get("key");
        let values = expression.get("values");
        if values.is_empty() {
            errors.push(values.required(""));
        }
        let mut seen = std::collections::HashSet::new();
        for value in values.items() {
            if !seen.insert(value.text()) {
                errors.push(value.duplicate());
            }
        }
        key.report_invalid(errors, names::qualified_name(key.text()));
        if !keys.insert(key.text()) {
            errors.push(key.duplicate());
        }
    }
}

/// Returns a term in sorted form, so that terms that differ only in order are equal.
fn sorted_topology(term: &Value) -> BTreeMap<&str, BTreeSet<&str>> {
    let expressions = term.get("matchLabelExpressions").and_then(Value::as_array).into_iter().flatten();
    expressions
        .map(|expression| {
            let values = expression.get("values").and_then(Value::as_array).into_iter().flatten();
            let key = expression.get("key").and_then(Value::as_str).unwrap_or_default();
            (key, values.filter_map(Value::as_str).collect())
        })
        .collect()
}
