//! Admission rules that do not depend on the node's other pods. The reasons match upstream.

use api_scheduling::{NodeInfo, PodInfo, check_daemon_eligibility};
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use node_runtime::RuntimeFeatures;

use crate::config::PodSettings;
use crate::lifecycle::worker_state::PodTermination;
use crate::pod::PodExt;
use crate::resources::amounts::pod_requests;
use crate::translate::security::sysctl_name;

/// Sysctls that cannot affect other pods. See "Using sysctls in a Kubernetes Cluster".
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// Prefixes of the sysctls that belong to an IPC namespace.
const IPC_SYSCTLS: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];

/// Returns true if admission needs the Node object. Always false for static pods, which start without an API
/// server.
pub fn needs_node(pod: &Pod) -> bool {
    let has_node_constraints = |spec: &PodSpec| {
        spec.node_selector.is_some()
            || spec.affinity.as_ref().is_some_and(|affinity| affinity.node_affinity.is_some())
    };
    !pod.is_static()
        && (pod.spec().is_some_and(has_node_constraints)
            || pod_requests(pod).keys().any(|name| name.contains('/')))
}

/// Returns true if the Node has a NoExecute taint that the pod does not tolerate. Static pods need no
/// toleration.
pub fn has_untolerated_no_execute_taint(pod: &Pod, node: &Node) -> bool {
    !pod.is_static()
        && !check_daemon_eligibility(&PodInfo::from_pod(pod), &NodeInfo::from_node(node)).may_stay
}

/// Returns the reason the pod cannot run on this node, if any.
pub fn check_pod(
    pod: &Pod,
    node: Option<&Node>,
    settings: &PodSettings,
    runtime: &RuntimeFeatures,
) -> Option<PodTermination> {
    let spec = pod.spec()?;
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        return Some(PodTermination::new(
            "PodOSNotSupported",
            "Failed to admit pod as the OS field doesn't match node OS",
        ));
    }

    if node.is_some_and(|node| {
        !check_daemon_eligibility(&PodInfo::from_pod(pod), &NodeInfo::from_node(node)).selected
    }) {
        let message = "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        return Some(PodTermination::new("NodeAffinity", message));
    }

    if node.is_some_and(|node| has_untolerated_no_execute_taint(pod, node)) {
        let message = "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
        return Some(PodTermination::new("TaintToleration", message));
    }

    if !runtime.app_armor && needs_app_armor(pod, spec) {
        return Some(PodTermination::new(
            "AppArmor",
            "Cannot enforce AppArmor: AppArmor is not enabled on the host",
        ));
    }

    let security = spec.security_context.as_ref()?;
    if security.supplemental_groups_policy.as_deref() == Some("Strict") && !runtime.supplemental_groups_policy
    {
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return Some(PodTermination::new("SupplementalGroupsPolicyNotSupported", message));
    }

    security.sysctls.iter().flatten().find_map(|sysctl| {
        let name = sysctl_name(&sysctl.name);
        let reason = sysctl_forbidden_reason(&name, spec, &settings.allowed_unsafe_sysctls)?;
        Some(PodTermination::new("SysctlForbidden", format!("forbidden sysctl: \"{name}\" {reason}")))
    })
}

/// The API server copies the older annotations into these fields.
fn needs_app_armor(pod: &Pod, spec: &PodSpec) -> bool {
    let default = spec.security_context.as_ref().and_then(|context| context.app_armor_profile.as_ref());
    let own = pod
        .containers()
        .filter_map(|(_, container)| container.security_context.as_ref()?.app_armor_profile.as_ref());
    own.chain(default).any(|profile| profile.type_ != "Unconfined")
}

fn sysctl_forbidden_reason(sysctl: &str, spec: &PodSpec, allowed: &[String]) -> Option<&'static str> {
    let matches = |pattern: String| {
        pattern.strip_suffix('*').map_or(pattern == sysctl, |prefix| sysctl.starts_with(prefix))
    };
    let listed =
        SAFE_SYSCTLS.contains(&sysctl) || allowed.iter().map(|entry| sysctl_name(entry)).any(matches);
    if listed && sysctl.starts_with("net.") {
        (spec.host_network == Some(true)).then_some("not allowed with host Net enabled")
    } else if listed && IPC_SYSCTLS.iter().any(|prefix| sysctl.starts_with(prefix)) {
        (spec.host_ipc == Some(true)).then_some("not allowed with host IPC enabled")
    } else {
        // A sysctl that is not namespaced would change the host, so it is forbidden even if it is listed.
        Some("not allowlisted")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_no_execute_taints_need_tolerating() {
        for (effect, tolerated, reason) in
            [("NoExecute", "other", "TaintToleration"), ("NoExecute", "gpu", ""), ("NoSchedule", "other", "")]
        {
            let node = json!({ "spec": { "taints": [{ "key": "gpu", "effect": effect }] } });
            let pod = json!({ "spec": { "tolerations": [{ "key": tolerated, "operator": "Exists" }] } });
            let node = serde_json::from_value(node).unwrap();
            let pod = serde_json::from_value(pod).unwrap();
            let rejection =
                check_pod(&pod, Some(&node), &PodSettings::default(), &RuntimeFeatures::default());
            assert_eq!(
                rejection.map(|termination| termination.reason).unwrap_or_default(),
                reason,
                "{effect} {tolerated}"
            );
        }
    }

    #[test]
    fn rejects_pods_with_unsupported_requirements() {
        let node = serde_json::from_value(json!({ "metadata": { "labels": { "disk": "ssd" } } })).unwrap();
        let allowed_unsafe_sysctls = vec!["net.core.*".to_owned(), "vm.*".to_owned()];
        let settings = PodSettings { allowed_unsafe_sysctls, ..PodSettings::default() };
        let with_sysctl = |name: &str| json!({ "sysctls": [{ "name": name, "value": "1" }] });

        for (spec, reason) in [
            (json!({ "os": { "name": "linux" }, "nodeSelector": { "disk": "ssd" } }), ""),
            (json!({ "os": { "name": "windows" } }), "PodOSNotSupported"),
            (json!({ "nodeSelector": { "disk": "tape" } }), "NodeAffinity"),
            (
                json!({ "securityContext": { "supplementalGroupsPolicy": "Strict" } }),
                "SupplementalGroupsPolicyNotSupported",
            ),
            (json!({ "securityContext": { "appArmorProfile": { "type": "Unconfined" } } }), ""),
            (json!({ "securityContext": { "appArmorProfile": { "type": "RuntimeDefault" } } }), "AppArmor"),
            (json!({ "securityContext": with_sysctl("kernel/shm_rmid_forced") }), ""),
            (
                json!({ "securityContext": with_sysctl("kernel.shm_rmid_forced"), "hostIPC": true }),
                "SysctlForbidden",
            ),
            (json!({ "securityContext": with_sysctl("kernel.msgmax") }), "SysctlForbidden"),
            (json!({ "securityContext": with_sysctl("net.core.somaxconn") }), ""),
            (
                json!({ "securityContext": with_sysctl("net.core.somaxconn"), "hostNetwork": true }),
                "SysctlForbidden",
            ),
            (json!({ "securityContext": with_sysctl("vm.swappiness") }), "SysctlForbidden"),
        ] {
            let pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let rejection = check_pod(&pod, Some(&node), &settings, &RuntimeFeatures::default());
            assert_eq!(rejection.map(|termination| termination.reason).unwrap_or_default(), reason, "{spec}");
        }
    }
}
