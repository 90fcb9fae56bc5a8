//! Defaults of pods and of the pod templates in other kinds.
//!
//! Some defaults apply only to pods, so that a template stays as it was written: requests from limits,
//! service links and host ports.
//!
//! Upstream: `pkg/apis/core/v1/defaults.go`.

use api_helpers::{PodView, is_pod_level_resource};
use api_machinery::Document;
use serde_json::{Map, Value, json};

type JsonObject = Map<String, Value>;

/// Applies the defaults of a pod.
pub fn default_pod(new: &mut Document) {
    let spec = new.object_mut("spec");
    for list in ["containers", "initContainers"] {
        for container in objects_mut(spec.get_mut(list)) {
            requests_from_limits(container);
        }
    }
    spec_defaults(spec);
    spec.entry("enableServiceLinks").or_insert(Value::Bool(true));
    if spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64).is_some_and(|seconds| seconds < 0) {
        spec.insert("terminationGracePeriodSeconds".to_owned(), 1.into());
    }
    default_pod_level_resources(spec);
    if spec.get("hostNetwork") == Some(&Value::Bool(true)) {
        for list in ["containers", "initContainers"] {
            for container in objects_mut(spec.get_mut(list)) {
                for port in objects_mut(container.get_mut("ports")) {
                    if let Some(number) = port.get("containerPort").cloned() {
                        default_if_unset(port, "hostPort", number, is_zero);
                    }
                }
            }
        }
    }
    sync_pod_ips(new);
}

/// Keeps `podIP` equal to the first of `podIPs`. If they differ, `podIP` wins, because an old kubelet sets
/// only that field.
fn sync_pod_ips(pod: &mut Document) {
    let first =
        |pod: &Document| pod.get_array("status.podIPs").first().and_then(|entry| entry.get("ip")).cloned();
    match (pod.get("status.podIP").filter(|ip| !ip.is_null()).cloned(), first(pod)) {
        (Some(ip), first) if first.as_ref() != Some(&ip) => pod.set("status.podIPs", json!([{"ip": ip}])),
        (None, Some(first)) => pod.set("status.podIP", first),
        _ => {}
    }
}

/// Applies defaults to the pod template at `path` (such as `spec.template`), if there is one.
pub(crate) fn default_template(new: &mut Document, path: &str) {
    if let Some(Value::Object(template)) = new.get_mut(path) {
        let metadata = template.entry("metadata").or_insert_with(|| json!({}));
        if metadata.is_null() {
            *metadata = json!({});
        }
        let spec = template.entry("spec").or_insert_with(|| json!({}));
        if let Value::Object(spec) = spec {
            spec_defaults(spec);
        }
    }
}

/// Applies the defaults that pods and templates share.
fn spec_defaults(spec: &mut JsonObject) {
    default_string(spec, "dnsPolicy", "ClusterFirst");
    default_string(spec, "restartPolicy", "Always");
    spec.entry("securityContext").or_insert_with(|| json!({}));
    spec.entry("terminationGracePeriodSeconds").or_insert_with(|| 30.into());
    default_string(spec, "schedulerName", "default-scheduler");

    if let Some(account) = spec.get("serviceAccountName").cloned() {
        // `serviceAccount` is the legacy name of the field. Upstream's conversion keeps both equal.
        spec.insert("serviceAccount".to_owned(), account);
    } else if let Some(account) = spec.get("serviceAccount").cloned() {
        spec.insert("serviceAccountName".to_owned(), account);
    }

    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for item in objects_mut(spec.get_mut(list)) {
            default_container(item);
        }
    }
    for item in objects_mut(spec.get_mut("volumes")) {
        default_volume(item);
    }

    // Upstream omits these fields when they are false.
    for flag in ["hostNetwork", "hostPID", "hostIPC"] {
        if spec.get(flag) == Some(&Value::Bool(false)) {
            spec.remove(flag);
        }
    }
}

fn default_container(container: &mut JsonObject) {
    let image = container.get("image").and_then(Value::as_str).unwrap_or_default();
    let policy = if tag_is_latest(image) { "Always" } else { "IfNotPresent" };
    default_string(container, "imagePullPolicy", policy);
    default_string(container, "terminationMessagePath", "/dev/termination-log");
    default_string(container, "terminationMessagePolicy", "File");
    container.entry("resources").or_insert_with(|| json!({}));

    for port in objects_mut(container.get_mut("ports")) {
        default_string(port, "protocol", "TCP");
    }

    for variable in objects_mut(container.get_mut("env")) {
        if let Some(Value::Object(source)) = variable.get_mut("valueFrom") {
            default_field_ref(source.get_mut("fieldRef"));
            if let Some(Value::Object(file)) = source.get_mut("fileKeyRef") {
                file.entry("optional").or_insert(Value::Bool(false));
            }
            if let Some(Value::Object(resource)) = source.get_mut("resourceFieldRef") {
                default_divisor(resource);
            }
        }
    }

    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(Value::Object(probe_spec)) = container.get_mut(name) {
            default_probe(probe_spec);
        }
    }
    if let Some(Value::Object(lifecycle)) = container.get_mut("lifecycle") {
        for name in ["postStart", "preStop"] {
            if let Some(Value::Object(handler)) = lifecycle.get_mut(name) {
                default_http_get(handler);
            }
        }
    }

    if let Some(Value::Object(context)) = container.get_mut("securityContext") {
        // `procMount` has no default. Upstream leaves the pointer nil.
        if context.get("procMount").is_some_and(Value::is_null) {
            context.remove("procMount");
        }
    }
}

fn default_probe(probe: &mut JsonObject) {
    default_http_get(probe);
    if let Some(Value::Object(grpc)) = probe.get_mut("grpc") {
        grpc.entry("service").or_insert_with(|| "".into());
    }
    for (name, value) in
        [("timeoutSeconds", 1), ("periodSeconds", 10), ("successThreshold", 1), ("failureThreshold", 3)]
    {
        default_if_unset(probe, name, value, is_zero);
    }
}

fn default_http_get(handler: &mut JsonObject) {
    if let Some(Value::Object(get)) = handler.get_mut("httpGet") {
        default_string(get, "path", "/");
        default_string(get, "scheme", "HTTP");
    }
}

fn default_field_ref(value: Option<&mut Value>) {
    if let Some(Value::Object(field)) = value {
        default_string(field, "apiVersion", "v1");
    }
}

/// Upstream always serializes the divisor, as zero if it was not set.
fn default_divisor(resource: &mut JsonObject) {
    resource.entry("divisor").or_insert_with(|| "0".into());
}

fn default_volume(volume: &mut JsonObject) {
    let has_source = volume.iter().any(|(name, value)| name != "name" && !value.is_null());
    if !has_source {
        volume.insert("emptyDir".to_owned(), json!({}));
    }

    let Some((kind, Value::Object(source))) =
        volume.iter_mut().find(|(name, value)| *name != "name" && value.is_object())
    else {
        return;
    };
    match kind.as_str() {
        "secret" | "configMap" => {
            source.entry("defaultMode").or_insert_with(|| 0o644.into());
        }
        "downwardAPI" => {
            source.entry("defaultMode").or_insert_with(|| 0o644.into());
            default_downward_api_items(source);
        }
        "projected" => {
            source.entry("defaultMode").or_insert_with(|| 0o644.into());
            for projection in objects_mut(source.get_mut("sources")) {
                if let Some(Value::Object(token)) = projection.get_mut("serviceAccountToken") {
                    token.entry("expirationSeconds").or_insert_with(|| 3600.into());
                }
                if let Some(Value::Object(downward)) = projection.get_mut("downwardAPI") {
                    default_downward_api_items(downward);
                }
            }
        }
        "hostPath" => {
            source.entry("type").or_insert_with(|| "".into());
        }
        "image" => {
            let reference = source.get("reference").and_then(Value::as_str).unwrap_or_default();
            let policy = if tag_is_latest(reference) { "Always" } else { "IfNotPresent" };
            default_string(source, "pullPolicy", policy);
        }
        "iscsi" => default_string(source, "iscsiInterface", "default"),
        "rbd" => {
            default_string(source, "pool", "rbd");
            default_string(source, "user", "admin");
            default_string(source, "keyring", "/etc/ceph/keyring");
        }
        "azureDisk" => {
            default_pointer(source, "cachingMode", "ReadWrite");
            default_pointer(source, "kind", "Shared");
            default_pointer(source, "fsType", "ext4");
            source.entry("readOnly").or_insert(Value::Bool(false));
        }
        "scaleIO" => {
            default_string(source, "storageMode", "ThinProvisioned");
            default_string(source, "fsType", "xfs");
        }
        "ephemeral" => {
            if let Some(Value::Object(template)) = source.get_mut("volumeClaimTemplate")
                && let Some(Value::Object(spec)) = template.get_mut("spec")
            {
                default_pointer(spec, "volumeMode", "Filesystem");
            }
        }
        _ => {}
    }
}

fn default_downward_api_items(source: &mut JsonObject) {
    for item in objects_mut(source.get_mut("items")) {
        default_field_ref(item.get_mut("fieldRef"));
        if let Some(Value::Object(resource)) = item.get_mut("resourceFieldRef") {
            default_divisor(resource);
        }
    }
}

fn requests_from_limits(container: &mut JsonObject) {
    let Some(Value::Object(resources)) = container.get_mut("resources") else { return };
    let Some(Value::Object(limits)) = resources.get("limits").cloned() else { return };
    if limits.is_empty() {
        return;
    }
    let requests = resources.entry("requests").or_insert_with(|| json!({}));
    if !requests.is_object() {
        *requests = json!({});
    }
    if let Value::Object(requests) = requests {
        for (name, limit) in limits {
            requests.entry(name).or_insert(limit);
        }
    }
}

/// Defaults pod-level resources. If the pod has limits, its requests default to the sum of the containers'
/// requests, or else to those limits. Huge page limits default to the sum of the containers' limits.
fn default_pod_level_resources(spec: &mut JsonObject) {
    let Some(Value::Object(resources)) = spec.get("resources").cloned() else { return };
    let spec_value = Value::Object(std::mem::take(spec));
    let pod = PodView::from_json_spec(&spec_value);

    let amounts = |kind: &str| resources.get(kind).and_then(Value::as_object).cloned().unwrap_or_default();
    let mut requests = amounts("requests");
    let mut limits = amounts("limits");

    if !requests.is_empty() || !limits.is_empty() {
        for (name, sum) in
            pod.container_limits().into_iter().filter(|(name, _)| name.starts_with("hugepages-"))
        {
            if !requests.contains_key(&name) {
                limits.entry(name).or_insert_with(|| sum.to_string().into());
            }
        }
    }

    if !limits.is_empty() {
        for (name, sum) in
            pod.container_requests().into_iter().filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory"))
        {
            requests.entry(name).or_insert_with(|| sum.to_string().into());
        }
        for (name, limit) in limits.iter().filter(|(name, _)| is_pod_level_resource(name)) {
            requests.entry(name.clone()).or_insert_with(|| limit.clone());
        }
    }

    if let Value::Object(spec_value) = spec_value {
        *spec = spec_value;
    }
    for (kind, amounts) in [("requests", requests), ("limits", limits)] {
        if let Some(Value::Object(resources)) = spec.get_mut("resources").filter(|_| !amounts.is_empty()) {
            resources.insert(kind.to_owned(), amounts.into());
        }
    }
}

/// Returns an image's tag. Without one, it is `latest`, or empty if there is a digest. Returns `None` for an
/// invalid reference.
fn image_tag(image: &str) -> Option<&str> {
    const MAX_PATH_BYTES: usize = 255;
    let (name, digest) = image.split_once('@').map_or((image, None), |(name, digest)| (name, Some(digest)));
    let start = name.rfind('/').map_or(0, |slash| slash + 1);
    let (path, tag) = match name[start..].find(':') {
        Some(colon) => (&name[..start + colon], Some(&name[start + colon + 1..])),
        None => (name, None),
    };

    let is_word_byte = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    let is_valid_tag = |tag: &str| {
        tag.len() <= 128
            && tag.bytes().next().is_some_and(is_word_byte)
            && tag.bytes().all(|b| is_word_byte(b) || matches!(b, b'.' | b'-'))
    };
    let is_valid_digest = |digest: &str| {
        digest
            .split_once(':')
            .is_some_and(|(_, hex)| hex.len() >= 32 && hex.bytes().all(|b| b.is_ascii_hexdigit()))
    };

    // The first segment is a registry if it is `localhost` or has a dot, a port or capital letters.
    let path = match path.split_once('/') {
        Some((host, rest))
            if (host == "localhost" || host.contains(['.', ':']) || host != host.to_lowercase())
                && is_registry_host(host) =>
        {
            rest
        }
        _ => path,
    };

    let is_lower_alphanumeric = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let is_valid_component = |part: &str| {
        part.bytes().next().is_some_and(is_lower_alphanumeric)
            && part.bytes().last().is_some_and(is_lower_alphanumeric)
            && part.as_bytes().split(|&b| is_lower_alphanumeric(b)).all(|separator| {
                matches!(separator, b"." | b"_" | b"__") || separator.iter().all(|&b| b == b'-')
            })
    };

    // The limit includes the `library/` that an official image gets.
    let prefix_bytes = if name.contains('/') { 0 } else { "library/".len() };
    let is_image_id = image.len() == 64 && image.bytes().all(|b| b.is_ascii_hexdigit());
    let is_valid = path.split('/').all(is_valid_component)
        && prefix_bytes + path.len() <= MAX_PATH_BYTES
        && !is_image_id
        && tag.is_none_or(is_valid_tag)
        && digest.is_none_or(is_valid_digest);
    is_valid.then(|| tag.unwrap_or(if digest.is_some() { "" } else { "latest" }))
}

/// Returns true for a DNS name or a bracketed IPv6 address, with an optional port.
fn is_registry_host(host: &str) -> bool {
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    let host = host.rsplit_once(':').filter(|&(_, port)| is_port(port)).map_or(host, |(name, _)| name);
    if let Some(address) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return !address.is_empty() && address.bytes().all(|b| b.is_ascii_hexdigit() || b == b':');
    }
    host.split('.').all(|label| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    })
}

fn tag_is_latest(image: &str) -> bool {
    image_tag(image) == Some("latest")
}

// ---- fields of disabled features ----

/// Drops the fields of features that are disabled in all versions from the pod spec at `path`. Fields that
/// `old` already uses are kept, because it may come from a cluster with the feature enabled.
pub(crate) fn drop_disabled(new: &mut Document, old: Option<&Document>, path: &str) {
    const SIGNAL: &str = "stopSignal";
    let old_spec = old.and_then(|old| old.get(path)).unwrap_or(&Value::Null);
    let Some(Value::Object(spec)) = new.get_mut(path) else { return };

    if old_spec.get("schedulingGroup").is_none() {
        spec.remove("schedulingGroup");
    }

    let lists = ["initContainers", "containers", "ephemeralContainers"];
    let list = |name: &str| old_spec[name].as_array().map_or(&[][..], Vec::as_slice);
    let had_stop_signal = lists
        .iter()
        .flat_map(|name| list(name))
        .any(|old_container| !old_container["lifecycle"][SIGNAL].is_null());
    for container in lists.iter().filter(|_| !had_stop_signal) {
        for container in objects_mut(spec.get_mut(*container)) {
            if let Some(Value::Object(lifecycle)) = container.get_mut("lifecycle")
                && lifecycle.remove(SIGNAL).is_some()
                && lifecycle.is_empty()
            {
                container.remove("lifecycle");
            }
        }
    }
}

// ---- helpers shared with the defaults of other kinds ----

pub(crate) fn objects_mut(value: Option<&mut Value>) -> impl Iterator<Item = &mut JsonObject> {
    value.and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Sets a string field if it is missing, null or empty.
pub(crate) fn default_string(object: &mut JsonObject, name: &str, value: &str) {
    default_if_unset(object, name, value, |present| present.as_str().is_some_and(str::is_empty));
}

/// Sets a string field that is a pointer in Go if it is missing or null. An empty string counts as set.
pub(crate) fn default_pointer(object: &mut JsonObject, name: &str, value: &str) {
    default_if_unset(object, name, value, |_| false);
}

fn default_if_unset(
    object: &mut JsonObject,
    name: &str,
    value: impl Into<Value>,
    counts_as_absent: impl Fn(&Value) -> bool,
) {
    match object.get(name) {
        Some(present) if !present.is_null() && !counts_as_absent(present) => {}
        _ => {
            object.insert(name.to_owned(), value.into());
        }
    }
}

fn is_zero(value: &Value) -> bool {
    value.as_i64() == Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_latest_image_is_always_pulled() {
        for (image, latest) in [
            ("web", true),
            ("web:latest", true),
            ("web:1", false),
            ("host:5000/web", true),
            ("host:5000/web:2", false),
            ("web@sha256:abc", false),
            ("web:latest@sha256:0123456789abcdef0123456789abcdef", true),
            ("Registry/web", true),
            ("[::1]:5000/a--b__c.d", true),
            ("../web", false),
            ("a..b", false),
            ("Web", false),
            ("", false),
            ("a web", false),
            ("0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef", false),
        ] {
            assert_eq!(tag_is_latest(image), latest, "{image}");
        }
    }
}
