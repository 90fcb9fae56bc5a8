//! PodSecurity: enforces the Pod Security Standards level that a namespace's labels select.
//!
//! `enforce` rejects pods. `warn` returns warnings for pods and for workloads with pod templates. The three
//! levels and the violation messages are upstream's
//! (<https://kubernetes.io/docs/concepts/security/pod-security-standards/>). A label can pin the standards of an
//! earlier version. `audit` annotates the audit event. The cluster's settings provide the labels that a namespace lacks.
//! A change to a namespace's `enforce` labels returns warnings about its existing pods.
//!
//! Upstream: `k8s.io/pod-security-admission`.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Arc;

use api_machinery::json::{str_at, value_at};
use api_machinery::{Document, Gvr, Object, Status};
use async_trait::async_trait;
use serde_json::Value;

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;

pub(crate) struct PodSecurity;

const NAMESPACES: Gvr = Gvr::core("namespaces");
const PODS: Gvr = Gvr::core("pods");

/// Maximum number of existing pods that are checked when a namespace's level changes, as upstream.
const MAX_CHECKED_PODS: usize = 3000;
/// Maximum total size of those pods. It takes the place of upstream's time limit of one second.
const MAX_CHECKED_BYTES: usize = 16 << 20;

/// The minor version that stands for `latest`.
const LATEST: u32 = u32::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SecurityLevel {
    Privileged,
    Baseline,
    Restricted,
}

impl SecurityLevel {
    fn parse(text: &str) -> Option<SecurityLevel> {
        Some(match text {
            "privileged" => SecurityLevel::Privileged,
            "baseline" => SecurityLevel::Baseline,
            "restricted" => SecurityLevel::Restricted,
            _ => return None,
        })
    }
}

/// A level in one version of the standards. Displayed like `baseline:v1.34`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SecurityPolicy {
    level: SecurityLevel,
    /// The minor version of Kubernetes, or [`LATEST`].
    minor: u32,
}

impl SecurityPolicy {
    /// Returns the policy for `mode`: `enforce`, `warn` or `audit`. `label` looks up a label of the namespace.
    fn from_labels<'a>(mode: &str, label: impl Fn(&str) -> Option<&'a str>) -> SecurityPolicy {
        let get = |mode: &str, suffix: &str| label(&format!("pod-security.kubernetes.io/{mode}{suffix}"));
        // Without a `warn` label, workloads get warnings about the pods that `enforce` will reject.
        let source = if mode == "warn" && get(mode, "").is_none() { "enforce" } else { mode };
        // Treat an unknown level as the strictest, so that a typo cannot disable enforcement.
        let level =
            get(source, "").map(|text| SecurityLevel::parse(text).unwrap_or(SecurityLevel::Restricted));
        let version = get(mode, "-version").or_else(|| get(source, "-version"));
        SecurityPolicy {
            level: level.unwrap_or(SecurityLevel::Privileged),
            minor: version.and_then(|text| text.strip_prefix("v1.")?.parse().ok()).unwrap_or(LATEST),
        }
    }
}

impl fmt::Display for SecurityPolicy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = format!("{:?}", self.level).to_lowercase();
        match self.minor {
            LATEST => write!(out, "{level}:latest"),
            minor => write!(out, "{level}:v1.{minor}"),
        }
    }
}

#[async_trait]
impl AdmissionPlugin for PodSecurity {
    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let Some(new) = object else { return Ok(Vec::new()) };
        if attributes.is_resource("", "namespaces") {
            check_labels(attributes, new)?;
            if let Some(policy) = old.and_then(|old| stricter_policy(old, new)) {
                let pods = attributes.lookup.list(&PODS, Some(new.name()));
                for warning in existing_pod_warnings(new.name(), pods, policy).await {
                    attributes.warnings.add(warning);
                }
            }
            return Ok(Vec::new());
        }

        let is_pod = attributes.is_resource("", "pods")
            || (attributes.is_resource_or_subresource("", "pods")
                && attributes.subresource == "ephemeralcontainers");
        let template = template_path(attributes);
        if !is_pod && template.is_none() {
            return Ok(Vec::new());
        }

        // A policy that was added later does not block an update that runs no new code.
        if is_pod
            && attributes.operation == AdmissionOperation::Update
            && old.is_some_and(|old| images(old) == images(new))
        {
            return Ok(Vec::new());
        }

        let Some(namespace) = attributes.lookup.get(&NAMESPACES, None, attributes.namespace) else {
            return Ok(Vec::new());
        };
        let spec_path = template.as_deref().unwrap_or("spec");
        let Some(spec) = new.get(spec_path) else { return Ok(Vec::new()) };
        let annotations = new.get(&format!("{}metadata.annotations", spec_path.trim_end_matches("spec")));

        let settings = attributes.lookup.admission_settings();
        let default = |key: &str| settings.as_deref()?.pod_security_default(attributes.namespace, key);
        let check = |mode: &str| {
            let policy = SecurityPolicy::from_labels(mode, |key| {
                namespace.header.labels.get(key).or_else(|| default(key))
            });
            let violations = violations(spec, annotations, policy);
            (!violations.is_empty()).then(|| format!("PodSecurity \"{policy}\": {}", violations.join(", ")))
        };

        if let Some(message) = check("audit") {
            let key = "pod-security.kubernetes.io/audit-violations";
            attributes.annotations.add(key, format!("would violate {message}"));
        }
        if is_pod && let Some(message) = check("enforce") {
            return Err(attributes.forbidden(format!("violates {message}")));
        }
        if let Some(message) = check("warn") {
            attributes.warnings.add(format!("would violate {message}"));
        }
        Ok(Vec::new())
    }
}

/// Returns the reasons for which the `enforce` level of `namespace` would reject `pod`, if there are any.
pub fn pod_security_violation(
    pod: &Document,
    namespace: &Document,
    settings: Option<&crate::AdmissionSettings>,
) -> Option<String> {
    let policy = SecurityPolicy::from_labels("enforce", |key| {
        namespace.label(key).or_else(|| settings?.pod_security_default(namespace.name(), key))
    });
    let messages = violations(pod.spec()?, pod.get("metadata.annotations"), policy);
    let reasons: Vec<&str> = messages.iter().filter_map(|message| message.split(" (").next()).collect();
    (!reasons.is_empty()).then(|| format!("{policy} forbids: {}", reasons.join(", ")))
}

/// Returns the name and image of each of a pod's containers.
fn images(pod: &Document) -> Vec<(&str, Option<&str>)> {
    let lists = ["spec.initContainers", "spec.containers", "spec.ephemeralContainers"];
    let containers = lists.into_iter().flat_map(|path| pod.get_array(path));
    containers.map(|container| (name_of(container), container["image"].as_str())).collect()
}

/// Returns the namespace's new `enforce` policy if it may reject pods that the old one allowed.
fn stricter_policy(old: &Document, new: &Document) -> Option<SecurityPolicy> {
    let old = SecurityPolicy::from_labels("enforce", |key| old.label(key));
    let new = SecurityPolicy::from_labels("enforce", |key| new.label(key));
    (new.level != SecurityLevel::Privileged && (new.minor != old.minor || new.level > old.level))
        .then_some(new)
}

/// Returns upstream's warnings about the `pods` that violate `policy`, grouped by their reasons.
async fn existing_pod_warnings(
    namespace: &str,
    mut pods: Vec<Arc<Object>>,
    policy: SecurityPolicy,
) -> Vec<String> {
    // Check one pod of each controller before any of their replicas.
    let mut controllers = HashSet::new();
    pods.sort_by_cached_key(|pod| {
        pod.controller().is_some_and(|owner| !controllers.insert(owner.uid.clone()))
    });

    let total = pods.len();
    let mut checked = 0;
    let mut checked_bytes = 0;
    let mut names_by_reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
    pods.truncate(MAX_CHECKED_PODS);
    let mut pacer = tenant_request_budget::Pacer::start();
    for pod in pods {
        checked_bytes += pod.body().len();
        if checked_bytes > MAX_CHECKED_BYTES {
            break;
        }
        checked += 1;
        tenant_request_budget::reserve_to_decode(pod.body()).await;
        pacer.pace().await;

        let spec = pod.field("spec").unwrap_or_default();
        let annotations = pod.field("metadata.annotations");
        let messages = violations(&spec, annotations.as_ref(), policy);
        let reasons: Vec<&str> = messages.iter().filter_map(|message| message.split(" (").next()).collect();
        if !reasons.is_empty() {
            names_by_reasons.entry(reasons.join(", ")).or_default().push(pod.header.name.to_string());
        }
    }

    let mut warnings = Vec::new();
    if checked < total {
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {checked} of {total} existing pods"
        ));
    }
    if !names_by_reasons.is_empty() {
        warnings.push(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{policy}\""
        ));
    }

    let summary_count = warnings.len();
    for (reasons, mut names) in names_by_reasons {
        names.sort();
        warnings.push(match names.len() - 1 {
            0 => format!("{}: {reasons}", names[0]),
            1 => format!("{} (and 1 other pod): {reasons}", names[0]),
            others => format!("{} (and {others} other pods): {reasons}", names[0]),
        });
    }
    warnings[summary_count..].sort();
    warnings
}

fn check_labels(attributes: &AdmissionAttributes<'_>, namespace: &Document) -> Result<(), Status> {
    let mut errors = Vec::new();
    for mode in ["enforce", "audit", "warn"] {
        let key = format!("pod-security.kubernetes.io/{mode}");
        if let Some(text) = namespace.label(&key)
            && SecurityLevel::parse(text).is_none()
        {
            let field = api_machinery::FieldPath::new("metadata.labels").key(&key);
            errors.push(field.invalid(text, "must be one of privileged, baseline, restricted"));
        }
        let key = format!("{key}-version");
        if let Some(text) = namespace.label(&key) {
            let minor = text.strip_prefix("v1.").is_some_and(|minor| minor.parse::<u32>().is_ok());
            if text != "latest" && !minor {
                let field = api_machinery::FieldPath::new("metadata.labels").key(&key);
                errors.push(field.invalid(text, "must be \"latest\" or \"v1.x\""));
            }
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid("", "Namespace", attributes.name, &errors)) }
}

/// Returns the path of the pod template's spec in a workload kind.
fn template_path(attributes: &AdmissionAttributes<'_>) -> Option<String> {
    if !attributes.subresource.is_empty() {
        return None;
    }
    let path = match (&*attributes.gvr.group, &*attributes.gvr.resource) {
        ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets")
        | ("", "replicationcontrollers")
        | ("batch", "jobs") => "spec.template.spec",
        ("batch", "cronjobs") => "spec.jobTemplate.spec.template.spec",
        ("", "podtemplates") => "template.spec",
        _ => return None,
    };
    Some(path.to_owned())
}

struct PodSpecView<'a> {
    spec: &'a Value,
    containers: Vec<&'a Value>,
    /// The minor version of the standards.
    minor: u32,
}

/// Returns the violations of `policy` in a pod's `spec` and annotations, each as `reason (detail)`, in
/// upstream's order. A baseline check is skipped if a restricted check includes it.
fn violations(spec: &Value, annotations: Option<&Value>, policy: SecurityPolicy) -> Vec<String> {
    let SecurityPolicy { level, minor } = policy;
    if level == SecurityLevel::Privileged {
        return Vec::new();
    }
    let restricted_since = |version: u32| level == SecurityLevel::Restricted && minor >= version;
    // Root in a user namespace has no privileges on the node.
    let is_relaxed = minor >= 35 && value_at(spec, "hostUsers").as_bool() == Some(false);
    let needs_linux_settings = minor < 25 || value_at(spec, "os.name").as_str() != Some("windows");
    let list = |name: &str| spec.get(name).and_then(Value::as_array).into_iter().flatten();
    let containers =
        list("initContainers").chain(list("containers")).chain(list("ephemeralContainers")).collect();
    let pod = PodSpecView { spec, containers, minor };
    let mut messages = Vec::new();
    let mut report = |reason: &str, detail: Option<String>| {
        if let Some(detail) = detail {
            messages.push(format!("{reason} ({detail})"));
        }
    };
    report(
        "forbidden AppArmor profile",
        pod.forbidden_profiles("appArmorProfile", &["RuntimeDefault", "Localhost"])
            .map(|(subjects, value)| format!("{subjects} must not set AppArmor profile type to {value:?}"))
            .or_else(|| forbidden_app_armor_annotation(annotations?)),
    );
    if !restricted_since(22) {
        report("non-default capabilities", pod.added_capabilities(&BASELINE_CAPABILITIES));
    }
    report("host namespaces", pod.host_namespaces());
    if !restricted_since(0) {
        report("hostPath volumes", pod.describe_volumes_of_types(&["hostPath"]));
    }
    report("hostPort", pod.host_ports());
    if minor >= 34 {
        report("probe or lifecycle host", pod.probe_hosts());
    }
    report(
        "privileged",
        pod.describe_containers_where(|container| {
            value_at(container, "securityContext.privileged").as_bool() == Some(true)
        })
        .map(|subjects| format!("{subjects} must not set securityContext.privileged=true")),
    );
    if !restricted_since(35) && !is_relaxed {
        report("procMount", pod.proc_mount());
    }
    report("seLinuxOptions", pod.selinux());
    if minor < 19 {
        report("seccompProfile", annotations.and_then(|annotations| pod.seccomp_annotations(annotations)));
    } else if !restricted_since(19) {
        report("seccompProfile", pod.seccomp_forbidden());
    }
    report("forbidden sysctls", pod.sysctls());
    report("hostProcess", pod.host_process());

    if restricted_since(8) && needs_linux_settings {
        report(
            "allowPrivilegeEscalation != false",
            pod.describe_containers_where(|container| {
                value_at(container, "securityContext.allowPrivilegeEscalation").as_bool() != Some(false)
            })
            .map(|subjects| format!("{subjects} must set securityContext.allowPrivilegeEscalation=false")),
        );
    }
    if restricted_since(22) && needs_linux_settings {
        report("unrestricted capabilities", pod.undropped_capabilities());
    }
    if restricted_since(35) {
        report("procMount", pod.proc_mount());
    }
    if restricted_since(0) {
        report("restricted volume types", pod.restricted_volumes());
    }
    if restricted_since(0) && !is_relaxed {
        report("runAsNonRoot != true", pod.run_as_non_root());
    }
    if restricted_since(23) && !is_relaxed {
        report("runAsUser=0", pod.run_as_user_zero());
    }
    if restricted_since(19) && needs_linux_settings {
        report("seccompProfile", pod.seccomp_forbidden().or_else(|| pod.seccomp_missing()));
    }
    messages
}

/// Checks the annotations that preceded `appArmorProfile`, which upstream's kubelet still reads.
fn forbidden_app_armor_annotation(annotations: &Value) -> Option<String> {
    annotations.as_object()?.iter().find_map(|(key, profile)| {
        let profile = profile.as_str()?;
        let is_allowed = matches!(profile, "" | "runtime/default") || profile.starts_with("localhost/");
        (key.starts_with("container.apparmor.security.beta.kubernetes.io/") && !is_allowed)
            .then(|| format!("annotation must not set AppArmor profile type to \"{key}={profile:?}\""))
    })
}

const BASELINE_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Each sysctl with the minor version that first allowed it.
const SAFE_SYSCTLS: [(&str, u32); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.tcp_wmem", 32),
];

fn name_of(value: &Value) -> &str {
    str_at(value, "name")
}

fn quoted(names: &[&str]) -> String {
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

/// Returns `container "a"` or `containers "a", "b"`, or `None` if there are no names.
fn describe_names(noun: &str, names: &[&str]) -> Option<String> {
    match names {
        [] => None,
        [single] => Some(format!("{noun} {single:?}")),
        multiple => Some(format!("{noun}s {}", quoted(multiple))),
    }
}

impl PodSpecView<'_> {
    fn describe_containers_where(&self, violates: impl Fn(&Value) -> bool) -> Option<String> {
        let names: Vec<&str> = self
            .containers
            .iter()
            .filter(|container| violates(container))
            .map(|container| name_of(container))
            .collect();
        describe_names("container", &names)
    }

    fn host_namespaces(&self) -> Option<String> {
        let set: Vec<String> = ["hostNetwork", "hostPID", "hostIPC"]
            .iter()
            .filter(|flag| self.spec.get(**flag) == Some(&Value::Bool(true)))
            .map(|flag| format!("{flag}=true"))
            .collect();
        (!set.is_empty()).then(|| set.join(", "))
    }

    fn host_process(&self) -> Option<String> {
        let is_set = |value: &Value| {
            value_at(value, "securityContext.windowsOptions.hostProcess").as_bool() == Some(true)
        };
        let mut setters = Vec::new();
        if is_set(self.spec) {
            setters.push("pod".to_owned());
        }
        setters.extend(self.describe_containers_where(is_set));
        (!setters.is_empty()).then(|| {
            format!("{} must not set securityContext.windowsOptions.hostProcess=true", setters.join(" and "))
        })
    }

    fn forbidden_added_capabilities(&self, allowed: &[&str]) -> (Vec<&str>, Vec<String>) {
        let mut names = Vec::new();
        let mut forbidden = std::collections::BTreeSet::new();
        for container in &self.containers {
            let added = container.pointer("/securityContext/capabilities/add").and_then(Value::as_array);
            let disallowed: Vec<&str> = added
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .filter(|capability| !allowed.contains(capability))
                .collect();
            if !disallowed.is_empty() {
                names.push(name_of(container));
                forbidden.extend(disallowed.into_iter().map(str::to_owned));
            }
        }
        (names, forbidden.into_iter().collect())
    }

    fn added_capabilities(&self, allowed: &[&str]) -> Option<String> {
        let (names, forbidden) = self.forbidden_added_capabilities(allowed);
        let forbidden: Vec<&str> = forbidden.iter().map(String::as_str).collect();
        describe_names("container", &names).map(|subjects| {
            format!("{subjects} must not include {} in securityContext.capabilities.add", quoted(&forbidden))
        })
    }

    fn undropped_capabilities(&self) -> Option<String> {
        let not_dropped = self.describe_containers_where(|item| {
            let dropped = item.pointer("/securityContext/capabilities/drop").and_then(Value::as_array);
            !dropped.into_iter().flatten().any(|item| item == "ALL")
        });
        let mut details = Vec::new();
        details.extend(
            not_dropped
                .map(|subjects| format!("{subjects} must set securityContext.capabilities.drop=[\"ALL\"]")),
        );
        details.extend(self.added_capabilities(&["NET_BIND_SERVICE"]));
        (!details.is_empty()).then(|| details.join("; "))
    }

    fn volumes(&self) -> impl Iterator<Item = &Value> {
        self.spec.get("volumes").and_then(Value::as_array).into_iter().flatten()
    }

    fn describe_volumes_of_types(&self, kinds: &[&str]) -> Option<String> {
        let names: Vec<&str> = self
            .volumes()
            .filter(|volume| kinds.iter().any(|kind| volume.get(*kind).is_some()))
            .map(name_of)
            .collect();
        describe_names("volume", &names)
    }

    fn restricted_volumes(&self) -> Option<String> {
        const ALLOWED_VOLUME_TYPES: [&str; 9] = [
            "configMap",
            "csi",
            "downwardAPI",
            "emptyDir",
            "ephemeral",
            "image",
            "persistentVolumeClaim",
            "projected",
            "secret",
        ];

        let mut names = Vec::new();
        let mut kinds = std::collections::BTreeSet::new();
        for volume in self.volumes() {
            let members = volume.as_object().into_iter().flatten();
            for (kind, _) in
                members.filter(|(kind, _)| *kind != "name" && !ALLOWED_VOLUME_TYPES.contains(&kind.as_str()))
            {
                names.push(name_of(volume));
                kinds.insert(kind.as_str());
            }
        }

        let kinds: Vec<&str> = kinds.into_iter().collect();
        let verb = if names.len() == 1 { "uses" } else { "use" };
        let noun = if kinds.len() == 1 { "type" } else { "types" };
        describe_names("volume", &names)
            .map(|subjects| format!("{subjects} {verb} restricted volume {noun} {}", quoted(&kinds)))
    }

    fn host_ports(&self) -> Option<String> {
        let mut names = Vec::new();
        let mut ports = std::collections::BTreeSet::new();
        for container in &self.containers {
            let container_ports = container.get("ports").and_then(Value::as_array).into_iter().flatten();
            let container_ports: Vec<i64> = container_ports
                .filter_map(|port| port.get("hostPort")?.as_i64())
                .filter(|port| *port != 0)
                .collect();
            if !container_ports.is_empty() {
                names.push(name_of(container));
                ports.extend(container_ports);
            }
        }
        let verb = if names.len() == 1 { "uses" } else { "use" };
        let noun = if ports.len() == 1 { "hostPort" } else { "hostPorts" };
        let port_list: Vec<String> = ports.iter().map(i64::to_string).collect();
        describe_names("container", &names)
            .map(|subjects| format!("{subjects} {verb} {noun} {}", port_list.join(", ")))
    }

    /// Returns a description of the pod and containers whose profile type is not in `allowed`, and the first
    /// such type.
    fn forbidden_profiles(&self, kind: &str, allowed: &[&str]) -> Option<(String, String)> {
        let pointer = format!("/securityContext/{kind}/type");
        let forbidden_type = |value: &Value| {
            value.pointer(&pointer)?.as_str().filter(|item| !allowed.contains(item)).map(str::to_owned)
        };
        let mut setters = Vec::new();
        let mut value = None;
        if let Some(profile_type) = forbidden_type(self.spec) {
            setters.push("pod".to_owned());
            value = Some(profile_type);
        }
        let names: Vec<&str> = self
            .containers
            .iter()
            .filter(|item| forbidden_type(item).is_some())
            .map(|item| name_of(item))
            .collect();
        setters.extend(describe_names("container", &names));
        let value = value.or_else(|| self.containers.iter().find_map(|item| forbidden_type(item)))?;
        Some((setters.join(" and "), value))
    }

    fn selinux(&self) -> Option<String> {
        const TYPES: [&str; 5] =
            ["", "container_engine_t", "container_init_t", "container_kvm_t", "container_t"];

        let forbidden_options = |value: &Value| {
            let options = value.pointer("/securityContext/seLinuxOptions")?;
            let get = |name: &str| options.get(name).and_then(Value::as_str).unwrap_or_default();
            let mut violations = Vec::new();
            if !TYPES.contains(&get("type")) || (self.minor < 31 && get("type") == "container_engine_t") {
                violations.push(format!("type {:?}", get("type")));
            }
            violations.extend(
                ["user", "role"]
                    .iter()
                    .filter(|name| !get(name).is_empty())
                    .map(|name| format!("{name} may not be set")),
            );
            (!violations.is_empty()).then(|| violations.join("; "))
        };

        let mut setters = Vec::new();
        let mut detail = forbidden_options(self.spec);
        if detail.is_some() {
            setters.push("pod".to_owned());
        }
        let names: Vec<&str> = self
            .containers
            .iter()
            .filter(|container| forbidden_options(container).is_some())
            .map(|container| name_of(container))
            .collect();
        setters.extend(describe_names("container", &names));
        detail = detail.or_else(|| self.containers.iter().find_map(|container| forbidden_options(container)));

        detail.map(|detail| {
            format!("{} set forbidden securityContext.seLinuxOptions: {detail}", setters.join(" and "))
        })
    }

    fn sysctls(&self) -> Option<String> {
        let sysctls =
            self.spec.pointer("/securityContext/sysctls").and_then(Value::as_array).into_iter().flatten();
        let is_safe =
            |name: &str| SAFE_SYSCTLS.iter().any(|(safe, since)| *safe == name && self.minor >= *since);
        let forbidden: Vec<&str> = sysctls.map(name_of).filter(|name| !is_safe(name)).collect();
        (!forbidden.is_empty()).then(|| forbidden.join(", "))
    }

    fn probe_hosts(&self) -> Option<String> {
        let mut names = Vec::new();
        let mut hosts = std::collections::BTreeSet::new();
        for container in &self.containers {
            let handlers = [
                "/livenessProbe",
                "/readinessProbe",
                "/startupProbe",
                "/lifecycle/postStart",
                "/lifecycle/preStop",
            ];
            let container_hosts: Vec<&str> = handlers
                .iter()
                .flat_map(|handler| ["httpGet", "tcpSocket"].map(|kind| format!("{handler}/{kind}/host")))
                .filter_map(|pointer| container.pointer(&pointer)?.as_str())
                .filter(|host| !host.is_empty())
                .collect();
            if !container_hosts.is_empty() {
                names.push(name_of(container));
                hosts.extend(container_hosts);
            }
        }

        let verb = if names.len() == 1 { "uses" } else { "use" };
        let hosts: Vec<&str> = hosts.into_iter().collect();
        let noun = if hosts.len() == 1 { "host" } else { "hosts" };
        describe_names("container", &names)
            .map(|subjects| format!("{subjects} {verb} probe or lifecycle {noun} {}", quoted(&hosts)))
    }

    fn run_as_non_root(&self) -> Option<String> {
        let non_root = |value: &Value| value_at(value, "securityContext.runAsNonRoot").as_bool();
        let pod = non_root(self.spec);
        let mut setters = Vec::new();
        if pod == Some(false) {
            setters.push("pod".to_owned());
        }
        setters.extend(self.describe_containers_where(|container| non_root(container) == Some(false)));
        if !setters.is_empty() {
            return Some(format!(
                "{} must not set securityContext.runAsNonRoot=false",
                setters.join(" and ")
            ));
        }
        if pod == Some(true) {
            return None;
        }
        self.describe_containers_where(|container| non_root(container).is_none())
            .map(|subjects| format!("pod or {subjects} must set securityContext.runAsNonRoot=true"))
    }

    fn run_as_user_zero(&self) -> Option<String> {
        let runs_as_root =
            |value: &Value| value.pointer("/securityContext/runAsUser").and_then(Value::as_i64) == Some(0);
        let mut setters = Vec::new();
        if runs_as_root(self.spec) {
            setters.push("pod".to_owned());
        }
        setters.extend(self.describe_containers_where(runs_as_root));
        (!setters.is_empty()).then(|| format!("{} must not set runAsUser=0", setters.join(" and ")))
    }

    fn proc_mount(&self) -> Option<String> {
        self.describe_containers_where(|container| {
            value_at(container, "securityContext.procMount").as_str().is_some_and(|mount| mount != "Default")
        })
        .map(|subjects| format!("{subjects} must not set securityContext.procMount to \"Unmasked\""))
    }

    /// Checks the annotations that preceded `seccompProfile`.
    fn seccomp_annotations(&self, annotations: &Value) -> Option<String> {
        let mut keys = vec!["seccomp.security.alpha.kubernetes.io/pod".to_owned()];
        for container in &self.containers {
            keys.push(format!("container.seccomp.security.alpha.kubernetes.io/{}", name_of(container)));
        }
        let mut forbidden = Vec::new();
        for key in keys {
            if let Some(profile) = annotations[key.as_str()].as_str()
                && !matches!(profile, "runtime/default" | "docker/default")
                && !profile.starts_with("localhost/")
            {
                forbidden.push(format!("{key}={profile:?}"));
            }
        }
        forbidden.sort();
        let noun = if forbidden.len() == 1 { "annotation" } else { "annotations" };
        (!forbidden.is_empty()).then(|| format!("forbidden {noun} {}", forbidden.join(", ")))
    }

    fn seccomp_forbidden(&self) -> Option<String> {
        let (subjects, value) =
            self.forbidden_profiles("seccompProfile", &["RuntimeDefault", "Localhost"])?;
        Some(format!("{subjects} must not set securityContext.seccompProfile.type to {value:?}"))
    }

    fn seccomp_missing(&self) -> Option<String> {
        let has_profile = |value: &Value| value_at(value, "securityContext.seccompProfile.type").is_string();
        if has_profile(self.spec) {
            return None;
        }
        self.describe_containers_where(|container| !has_profile(container)).map(|subjects| {
            format!("pod or {subjects} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"")
        })
    }
}

#[cfg(test)]
mod tests;
