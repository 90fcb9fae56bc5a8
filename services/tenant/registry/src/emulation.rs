//! Emulates the API of an older minor version, like upstream's `--emulated-version` (KEP-4330).
//!
//! The strategies implement the latest version. This module says how writes differ in an older one: fields that are
//! dropped ([`GATED_FIELDS`]), and values that are rejected ([`validate`]) or still accepted ([`excuse`]).
//! Objects are stored alike in all versions, so a change of version rewrites nothing.
//!
//! Not here: the resources and feature gates of each version ([`EmulationVersion`]).

use api_kinds::{EmulationVersion, FeatureGate};
use api_machinery::{Document, ErrorList, FieldError, FieldPath, validation};
use serde_json::Value;

use crate::resource::ResourceHandle;
use crate::validation::cursor::FieldCursor;
use crate::validation::{addresses, meta, service};

/// The fields of one feature gate in some resources.
struct GatedFields {
    /// The first minor version in which the gate is on by default.
    since: u8,
    /// The plural of each resource, and the field at which `paths` start in it.
    roots: &'static [(&'static str, &'static str)],
    /// Steps are separated by slashes. `*` stands for every item of a list or map.
    paths: &'static [&'static str],
}

const POD_SPECS: &[(&str, &str)] = &[
    ("pods", "spec"),
    ("podtemplates", "template.spec"),
    ("cronjobs", "spec.jobTemplate.spec.template.spec"),
    ("daemonsets", "spec.template.spec"),
    ("deployments", "spec.template.spec"),
    ("jobs", "spec.template.spec"),
    ("replicasets", "spec.template.spec"),
    ("replicationcontrollers", "spec.template.spec"),
    ("statefulsets", "spec.template.spec"),
];
const SLICES: &[(&str, &str)] = &[("resourceslices", "spec")];
const CLAIMS: &[(&str, &str)] =
    &[("resourceclaims", "spec.devices"), ("resourceclaimtemplates", "spec.spec.devices")];

const GATED_FIELDS: &[GatedFields] = &[
    // DRADeviceTaints
    GatedFields { since: 36, roots: SLICES, paths: &["devices/*/taints"] },
    GatedFields {
        since: 36,
        roots: CLAIMS,
        paths: &["requests/*/exactly/tolerations", "requests/*/firstAvailable/*/tolerations"],
    },
    // DRAPartitionableDevices
    GatedFields {
        since: 36,
        roots: SLICES,
        paths: &[
            "sharedCounters",
            "perDeviceNodeSelection",
            "devices/*/consumesCounters",
            "devices/*/nodeName",
            "devices/*/nodeSelector",
            "devices/*/allNodes",
        ],
    },
    // DRADeviceBindingConditions
    GatedFields {
        since: 36,
        roots: SLICES,
        paths: &[
            "devices/*/bindingConditions",
            "devices/*/bindingFailureConditions",
            "devices/*/bindsToNode",
        ],
    },
    // DRAConsumableCapacity
    GatedFields {
        since: 36,
        roots: SLICES,
        paths: &["devices/*/allowMultipleAllocations", "devices/*/capacity/*/requestPolicy"],
    },
    GatedFields {
        since: 36,
        roots: CLAIMS,
        paths: &[
            "constraints/*/distinctAttribute",
            "requests/*/exactly/capacity",
            "requests/*/firstAvailable/*/capacity",
        ],
    },
    // DRAExtendedResource
    GatedFields { since: 36, roots: &[("deviceclasses", "spec")], paths: &["extendedResourceName"] },
    // ClusterTrustBundleProjection
    GatedFields { since: 37, roots: POD_SPECS, paths: &["volumes/*/projected/sources/*/clusterTrustBundle"] },
    // PodCertificateRequest
    GatedFields { since: 37, roots: POD_SPECS, paths: &["volumes/*/projected/sources/*/podCertificate"] },
    // VolumeLimitScaling
    GatedFields { since: 37, roots: &[("csidrivers", "spec")], paths: &["preventPodSchedulingIfMissing"] },
    // HPAGeneration
    GatedFields {
        since: 37,
        roots: &[("horizontalpodautoscalers", "status")],
        paths: &["conditions/*/observedGeneration"],
    },
    // KubeletInUserNamespace
    GatedFields { since: 37, roots: &[("nodes", "status")], paths: &["nodeInfo/runningInUserNamespace"] },
];

/// A setting that stops working in an older version.
#[derive(Debug)]
pub struct LostFeature {
    pub description: &'static str,
    /// The store collection whose objects can have the setting.
    pub collection: &'static str,
    /// The JSON of exactly those stored objects that have the setting contains this text.
    pub marker: &'static str,
}

/// Returns the settings that work in `current` and not in `target`.
pub fn lost_features(current: EmulationVersion, target: EmulationVersion) -> Vec<LostFeature> {
    if current.minor() < 37 || target.minor() >= 37 {
        return Vec::new();
    }

    let mut features = vec![LostFeature {
        description: "scaling to zero",
        collection: "horizontalpodautoscalers",
        marker: r#""minReplicas":0"#,
    }];
    for (description, marker) in [
        ("projected trust bundles", r#""clusterTrustBundle":{"#),
        ("pod certificates", r#""podCertificate":{"#),
    ] {
        features.extend(POD_SPECS.iter().map(|&(collection, _)| LostFeature {
            description,
            collection,
            marker,
        }));
    }
    features
}

/// Removes the errors about CIDRs such as `10.1.2.3/24`, which 1.36 no longer accepts (the gate StrictIPCIDRValidation).
/// A Service keeps those that it had before its cluster was upgraded.
pub(crate) fn excuse(
    version: EmulationVersion,
    resource: &ResourceHandle,
    old: Option<&Document>,
    errors: &mut ErrorList,
) {
    // A full list may have dropped other errors.
    if errors.is_empty()
        || errors.is_full()
        || resource.is_custom()
        || !matches!(&*resource.gvr.resource, "networkpolicies" | "services")
    {
        return;
    }
    let is_stored = |range: &str| old.is_some_and(|old| service::has_source_range(old, range));
    let is_excused = |error: &FieldError| {
        error.detail == addresses::HAS_HOST_BITS
            && (!version.has(FeatureGate::StrictIpCidrValidation)
                || error.value.as_str().is_some_and(is_stored))
    };
    *errors = std::mem::take(errors).into_iter().filter(|error| !is_excused(error)).collect();
}

/// Drops the fields of the features that `version` lacks, unless `old` already uses the feature.
pub(crate) fn drop_fields(
    version: EmulationVersion,
    resource: &ResourceHandle,
    new: &mut Document,
    old: Option<&Document>,
) {
    if resource.is_custom() {
        return;
    }
    for gate in GATED_FIELDS.iter().filter(|gate| version.minor() < gate.since) {
        for (_, root) in gate.roots.iter().filter(|(plural, _)| *plural == &*resource.gvr.resource) {
            let previous = old.and_then(|old| old.get(root));
            let is_in_use = previous.is_some_and(|value| gate.paths.iter().any(|path| is_set(value, path)));
            if !is_in_use && let Some(value) = new.get_mut(root) {
                gate.paths.iter().for_each(|path| remove(value, path));
            }
        }
    }
}

/// Returns what `version` rejects in a write that the latest version accepts.
pub(crate) fn validate(
    version: EmulationVersion,
    resource: &ResourceHandle,
    subresource: &str,
    new: &Document,
    old: Option<&Document>,
) -> ErrorList {
    let mut errors = ErrorList::new();
    if version.minor() < 36 && !resource.is_custom() {
        validate_before_36(&resource.gvr.resource, subresource, new, old, &mut errors);
    }
    errors
}

fn is_set(value: &Value, path: &str) -> bool {
    match (path.split_once('/'), value) {
        (None, _) => !value[path].is_null(),
        (Some(("*", rest)), Value::Array(items)) => items.iter().any(|item| is_set(item, rest)),
        (Some(("*", rest)), Value::Object(members)) => members.values().any(|member| is_set(member, rest)),
        (Some((name, rest)), _) => is_set(&value[name], rest),
    }
}

fn remove(value: &mut Value, path: &str) {
    match (path.split_once('/'), value) {
        (None, Value::Object(members)) => drop(members.remove(path)),
        (Some(("*", rest)), Value::Array(items)) => items.iter_mut().for_each(|item| remove(item, rest)),
        (Some(("*", rest)), Value::Object(members)) => {
            members.values_mut().for_each(|member| remove(member, rest))
        }
        (Some((name, rest)), Value::Object(members)) => {
            if let Some(member) = members.get_mut(name) {
                remove(member, rest);
            }
        }
        _ => {}
    }
}

/// Applies the rules that 1.36 relaxed. Like upstream, it accepts what the stored object already has.
fn validate_before_36(
    plural: &str,
    subresource: &str,
    new: &Document,
    old: Option<&Document>,
    errors: &mut ErrorList,
) {
    let mut check_unless_stored = |check: &dyn Fn(&Document) -> ErrorList| {
        if old.is_none_or(|old| check(old).is_empty()) {
            errors.extend(check(new));
        }
    };

    match (plural, subresource) {
        // RelaxedServiceNameValidation
        ("services", "") => check_unless_stored(&|service: &Document| {
            check_service_name(&FieldCursor::top(service, "metadata").get("name"))
        }),
        ("ingresses", "") => check_unless_stored(&check_ingress_backends),
        // RestartAllContainersOnContainerExits
        (_, "") => {
            if let Some((_, path)) = POD_SPECS.iter().find(|(name, _)| *name == plural) {
                check_unless_stored(&|object: &Document| {
                    check_restart_rules(&FieldCursor::new(object.get(path), FieldPath::new(path)))
                });
            }
        }
        _ => {}
    }

    match (plural, subresource, old) {
        ("jobs", "", Some(old)) => check_job_template(new, old, errors),
        ("pods", "resize", Some(old)) => check_resize(new, old, errors),
        _ => {}
    }
}

fn check_service_name(name: &FieldCursor<'_>) -> ErrorList {
    let reasons = if name.is_set() { validation::dns_1035_label(name.text()) } else { Vec::new() };
    reasons.into_iter().map(|reason| name.invalid(reason)).collect()
}

fn check_ingress_backends(ingress: &Document) -> ErrorList {
    let spec = FieldCursor::top(ingress, "spec");
    let paths = spec.get("rules").items().flat_map(|rule| rule.get("http").get("paths").items());
    let backends = std::iter::once(spec.get("defaultBackend")).chain(paths.map(|path| path.get("backend")));
    backends.flat_map(|backend| check_service_name(&backend.get("service").get("name"))).collect()
}

fn check_restart_rules(spec: &FieldCursor<'_>) -> ErrorList {
    let mut errors = ErrorList::new();
    for list in ["initContainers", "containers"] {
        for container in spec.get(list).items() {
            let rules = container.get("restartPolicyRules");
            if list == "initContainers" && api_helpers::is_sidecar(container.value) && !rules.is_empty() {
                let detail =
                    "restartPolicyRules are not allowed for init containers with restart policy Always";
                errors.push(rules.forbidden(detail));
                continue;
            }
            rules.items().for_each(|rule| rule.get("action").check_one_of(&mut errors, &["Restart"]));
        }
    }
    errors
}

/// MutablePodResourcesForSuspendedJobs and MutableSchedulingDirectivesForSuspendedJobs: without them, only the
/// scheduling fields of a Job that never started may change.
fn check_job_template(new: &Document, old: &Document, errors: &mut ErrorList) {
    const TEMPLATE: &str = "spec.template";
    let has_other_resources =
        ["spec.template.spec.initContainers", "spec.template.spec.containers"].iter().any(|path| {
            let mut pairs = new.get_array(path).iter().zip(old.get_array(path));
            pairs.any(|(new, old)| new["resources"] != old["resources"])
        });
    let has_started = old.get_str("status.startTime").is_some();
    if has_other_resources || (has_started && new.get(TEMPLATE) != old.get(TEMPLATE)) {
        errors.push(FieldCursor::new(new.get(TEMPLATE), FieldPath::new(TEMPLATE)).invalid(meta::IMMUTABLE));
    }
}

/// InPlacePodLevelResourcesVerticalScaling and InPlacePodVerticalScalingInitContainers.
fn check_resize(new: &Document, old: &Document, errors: &mut ErrorList) {
    let spec = FieldCursor::top(new, "spec");
    let old_spec = FieldCursor::top(old, "spec");
    if !spec.get("resources").is_empty() || !old_spec.get("resources").is_empty() {
        errors.push(FieldPath::new("[]").forbidden(
            "resize of pods with pod-level resources is forbidden when \
             InPlacePodLevelResourcesVerticalScalingEnabled feature gate is disabled",
        ));
        return;
    }
    for (updated, original) in spec.get("initContainers").items().zip(old_spec.get("initContainers").items())
    {
        if updated.value != original.value && !api_helpers::is_sidecar(updated.value) {
            errors.push(spec.forbidden("resources for non-sidecar init containers are immutable"));
        }
    }
}

#[cfg(test)]
mod tests {
    use api_kinds::kinds;
    use serde_json::json;

    use super::*;

    fn resource(plural: &str) -> ResourceHandle {
        kinds().resources().iter().find(|info| info.gvr.resource == plural).unwrap().into()
    }

    fn with_spec(spec: Value) -> Document {
        Document::from_value(json!({"metadata": {"name": "1st"}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_gated_field_is_dropped_unless_the_stored_object_uses_its_feature() {
        let device =
            json!({"name": "a", "taints": [{}], "capacity": {"x": {"value": "1", "requestPolicy": {}}}});
        let tainted = with_spec(json!({"devices": [{"name": "b", "taints": [{}]}]}));
        for (minor, old, expected) in [
            (36, None, device.clone()),
            (35, None, json!({"name": "a", "capacity": {"x": {"value": "1"}}})),
            (35, Some(&tainted), json!({"name": "a", "taints": [{}], "capacity": {"x": {"value": "1"}}})),
        ] {
            let mut new = with_spec(json!({"devices": [device]}));
            drop_fields(EmulationVersion::closest_to(minor), &resource("resourceslices"), &mut new, old);
            assert_eq!(new.get_array("spec.devices"), [expected], "1.{minor}");
        }
    }

    #[test]
    fn only_the_older_version_rejects_what_the_newer_one_relaxed() {
        let restart_all =
            json!({"containers": [{"restartPolicyRules": [{"action": "RestartAllContainers"}]}]});
        let containers = |list: &str, cpu: &str| json!({list: [{"resources": {"limits": {"cpu": cpu}}}]});
        let job = |cpu: &str| json!({"template": {"spec": containers("containers", cpu)}});

        for (plural, subresource, new, old, is_rejected) in [
            ("services", "", json!({}), None, true),
            ("services", "", json!({}), Some(json!({})), false),
            ("ingresses", "", json!({"defaultBackend": {"service": {"name": "1st"}}}), None, true),
            ("ingresses", "", json!({"defaultBackend": {"service": {"name": "web"}}}), None, false),
            ("pods", "", restart_all.clone(), None, true),
            ("pods", "", restart_all.clone(), Some(restart_all.clone()), false),
            ("deployments", "", json!({"template": {"spec": restart_all}}), Some(json!({})), true),
            ("jobs", "", job("2"), Some(job("1")), true),
            ("jobs", "", job("1"), Some(job("1")), false),
            (
                "pods",
                "resize",
                containers("initContainers", "2"),
                Some(containers("initContainers", "1")),
                true,
            ),
            ("pods", "resize", containers("containers", "2"), Some(containers("containers", "1")), false),
        ] {
            let new = with_spec(new);
            let old = old.map(with_spec);
            let validate = |minor| {
                validate(
                    EmulationVersion::closest_to(minor),
                    &resource(plural),
                    subresource,
                    &new,
                    old.as_ref(),
                )
            };
            assert_eq!(!validate(35).is_empty(), is_rejected, "{plural} {new:?}");
            assert!(validate(36).is_empty());
        }
    }
}
