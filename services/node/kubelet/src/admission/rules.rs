//! What a node refuses whatever else runs on it, with upstream's reasons.

use api_placement::{NodeInfo, PodInfo, admits};
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use node_runtime::Features;

use crate::config::PodSettings;
use crate::lifecycle::memory::End;
use crate::pod::PodExt;
use crate::resources::amounts::pod_requests;
use crate::translate::security::sysctl_name;

/// What no pod can harm another with, by "Using sysctls in a Kubernetes Cluster".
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

/// How the sysctls of an IPC namespace begin.
const IPC_SYSCTLS: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];

/// Whether the verdict depends on the Node object. Never for static pods, which start without a cluster.
pub fn needs_node(pod: &Pod) -> bool {
    let selects = |spec: &PodSpec| {
        spec.node_selector.is_some() || spec.affinity.as_ref().is_some_and(|all| all.node_affinity.is_some())
    };
    !pod.is_static()
        && (pod.spec().is_some_and(selects) || pod_requests(pod).keys().any(|name| name.contains('/')))
}

/// Whether the Node has a NoExecute taint that the pod does not tolerate. Static pods need no toleration.
pub fn is_driven_off(pod: &Pod, node: &Node) -> bool {
    !pod.is_static() && !admits(&PodInfo::of(pod), &NodeInfo::of(node)).may_stay
}

/// Why the pod cannot run here, if so.
pub fn refusal(pod: &Pod, node: Option<&Node>, settings: &PodSettings, runtime: &Features) -> Option<End> {
    let spec = pod.spec()?;
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        return Some(End::new(
            "PodOSNotSupported",
            "Failed to admit pod as the OS field doesn't match node OS",
        ));
    }
    if node.is_some_and(|node| !admits(&PodInfo::of(pod), &NodeInfo::of(node)).selected) {
        let message = "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        return Some(End::new("NodeAffinity", message));
    }
    if node.is_some_and(|node| is_driven_off(pod, node)) {
        let message = "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
        return Some(End::new("TaintToleration", message));
    }
    let security = spec.security_context.as_ref()?;
    if security.supplemental_groups_policy.as_deref() == Some("Strict") && !runtime.supplemental_groups_policy
    {
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return Some(End::new("SupplementalGroupsPolicyNotSupported", message));
    }
    security.sysctls.iter().flatten().find_map(|sysctl| {
        let name = sysctl_name(&sysctl.name);
        let why = forbidden(&name, spec, &settings.allowed_unsafe_sysctls)?;
        Some(End::new("SysctlForbidden", format!("forbidden sysctl: \"{name}\" {why}")))
    })
}

fn forbidden(sysctl: &str, spec: &PodSpec, allowed: &[String]) -> Option<&'static str> {
    let matches = |pattern: String| {
        pattern.strip_suffix('*').map_or(pattern == sysctl, |start| sysctl.starts_with(start))
    };
    let listed = SAFE_SYSCTLS.contains(&sysctl) || allowed.iter().map(|one| sysctl_name(one)).any(matches);
    if listed && sysctl.starts_with("net.") {
        (spec.host_network == Some(true)).then_some("not allowed with host Net enabled")
    } else if listed && IPC_SYSCTLS.iter().any(|start| sysctl.starts_with(start)) {
        (spec.host_ipc == Some(true)).then_some("not allowed with host IPC enabled")
    } else {
        // What belongs to no namespace would change the machine, whatever the list says.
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
            let (node, pod) = (serde_json::from_value(node).unwrap(), serde_json::from_value(pod).unwrap());
            let found = refusal(&pod, Some(&node), &PodSettings::default(), &Features::default());
            assert_eq!(found.map(|end| end.reason).unwrap_or_default(), reason, "{effect} {tolerated}");
        }
    }

    #[test]
    fn a_node_refuses_what_it_cannot_keep_its_word_on() {
        let node = serde_json::from_value(json!({ "metadata": { "labels": { "disk": "ssd" } } })).unwrap();
        let allowed_unsafe_sysctls = vec!["net.core.*".to_owned(), "vm.*".to_owned()];
        let settings = PodSettings { allowed_unsafe_sysctls, ..PodSettings::default() };
        let sets = |name: &str| json!({ "sysctls": [{ "name": name, "value": "1" }] });
        for (spec, reason) in [
            (json!({ "os": { "name": "linux" }, "nodeSelector": { "disk": "ssd" } }), ""),
            (json!({ "os": { "name": "windows" } }), "PodOSNotSupported"),
            (json!({ "nodeSelector": { "disk": "tape" } }), "NodeAffinity"),
            (
                json!({ "securityContext": { "supplementalGroupsPolicy": "Strict" } }),
                "SupplementalGroupsPolicyNotSupported",
            ),
            (json!({ "securityContext": sets("kernel/shm_rmid_forced") }), ""),
            (
                json!({ "securityContext": sets("kernel.shm_rmid_forced"), "hostIPC": true }),
                "SysctlForbidden",
            ),
            (json!({ "securityContext": sets("kernel.msgmax") }), "SysctlForbidden"),
            (json!({ "securityContext": sets("net.core.somaxconn") }), ""),
            (
                json!({ "securityContext": sets("net.core.somaxconn"), "hostNetwork": true }),
                "SysctlForbidden",
            ),
            (json!({ "securityContext": sets("vm.swappiness") }), "SysctlForbidden"),
        ] {
            let pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let found = refusal(&pod, Some(&node), &settings, &Features::default());
            assert_eq!(found.map(|end| end.reason).unwrap_or_default(), reason, "{spec}");
        }
    }
}
