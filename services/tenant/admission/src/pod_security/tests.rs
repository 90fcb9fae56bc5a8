//! Tests of the Pod Security Standards, their versions and their exemptions.

use super::*;
use serde_json::json;

#[test]
fn levels_match_the_pod_security_standards() {
    let restricted = restricted_pod();
    let minimal = json!({"containers": [{"name": "c"}]});
    let none: Vec<&str> = Vec::new();

    for (spec, level, expected) in [
        (&restricted, SecurityLevel::Restricted, none.clone()),
        (&minimal, SecurityLevel::Baseline, none.clone()),
        (
            &minimal,
            SecurityLevel::Restricted,
            vec![
                "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false)",
                "unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"])",
                "runAsNonRoot != true (pod or container \"c\" must set securityContext.runAsNonRoot=true)",
                "seccompProfile (pod or container \"c\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")",
            ],
        ),
        (
            &json!({"hostNetwork": true, "hostPID": true, "volumes": [{"name": "v", "hostPath": {"path": "/"}}],
                "containers": [{"name": "c", "securityContext": {"privileged": true,
                    "capabilities": {"add": ["NET_ADMIN"]}}, "ports": [{"hostPort": 80}]}]}),
            SecurityLevel::Baseline,
            vec![
                "non-default capabilities (container \"c\" must not include \"NET_ADMIN\" in securityContext.capabilities.add)",
                "host namespaces (hostNetwork=true, hostPID=true)",
                "hostPath volumes (volume \"v\")",
                "hostPort (container \"c\" uses hostPort 80)",
                "privileged (container \"c\" must not set securityContext.privileged=true)",
            ],
        ),
    ] {
        assert_eq!(violations(spec, None, latest(level)), expected);
    }
}

#[test]
fn user_namespace_allows_root_and_at_baseline_an_unmasked_proc() {
    let root = with_field(restricted_pod(), "securityContext.runAsUser", &json!(0));
    let root = with_field(root, "securityContext.runAsNonRoot", &json!(false));
    let container = with_field(restricted_container(), "securityContext.procMount", &json!("Unmasked"));
    let unmasked = with_field(restricted_pod(), "containers", &json!([container]));
    for (spec, host_users, label, expected) in [
        (&root, false, "restricted:latest", 0),
        (&root, false, "restricted:v1.35", 0),
        (&root, false, "restricted:v1.34", 2),
        (&root, true, "restricted:latest", 2),
        (&unmasked, false, "baseline:latest", 0),
        (&unmasked, true, "baseline:latest", 1),
        (&unmasked, false, "restricted:latest", 1),
    ] {
        let spec = with_field(spec.clone(), "hostUsers", &json!(host_users));
        let actual = violations(&spec, None, policy(label));
        assert_eq!(actual.len(), expected, "{label} {spec}: {actual:?}");
    }
}

fn latest(level: SecurityLevel) -> SecurityPolicy {
    SecurityPolicy { level, minor: LATEST }
}

/// Returns a namespace that enforces `text`, such as `baseline:v1.30`.
fn namespace(text: &str) -> Document {
    let (level, version) = text.split_once(':').unwrap();
    let labels = json!({"pod-security.kubernetes.io/enforce": level, "pod-security.kubernetes.io/enforce-version": version});
    Document::from_value(json!({"metadata": {"labels": labels}})).unwrap()
}

/// Returns the `warn` policy of that namespace, which defaults to its `enforce` policy.
fn policy(text: &str) -> SecurityPolicy {
    let namespace = namespace(text);
    SecurityPolicy::from_labels("warn", |key| namespace.label(key))
}

#[test]
fn a_pinned_version_has_the_checks_of_that_version() {
    let container = |path: &str, value: Value| {
        with_field(restricted_pod(), "containers", &json!([with_field(restricted_container(), path, &value)]))
    };

    let sysctl =
        with_field(restricted_pod(), "securityContext.sysctls", &json!([{"name": "net.ipv4.tcp_rmem"}]));
    let engine = container("securityContext.seLinuxOptions.type", json!("container_engine_t"));
    let escalating = container("securityContext.allowPrivilegeEscalation", json!(true));
    let windows = with_field(escalating.clone(), "os.name", &json!("windows"));

    for (spec, allowed, rejected) in [
        (escalating, 7, 8),
        (container("securityContext.seccompProfile.type", json!("Unconfined")), 18, 19),
        (container("securityContext.capabilities.drop", json!([])), 21, 22),
        (container("securityContext.runAsUser", json!(0)), 22, 23),
        (windows, 25, 24),
        (engine, 31, 30),
        (sysctl, 32, 31),
        (container("livenessProbe.tcpSocket.host", json!("10.0.0.1")), 33, 34),
    ] {
        let count = |minor: u32| violations(&spec, None, policy(&format!("restricted:v1.{minor}"))).len();
        assert_eq!((count(allowed), count(rejected)), (0, 1), "{spec}");
    }
}

#[tokio::test]
async fn a_stricter_level_warns_about_existing_pods() {
    for (old, new, expected) in [
        ("privileged:latest", "baseline:latest", true),
        ("baseline:latest", "baseline:latest", false),
        ("restricted:latest", "baseline:latest", false),
        ("restricted:v1.20", "baseline:latest", true),
        ("baseline:v1.20", "privileged:latest", false),
    ] {
        assert_eq!(stricter_policy(&namespace(old), &namespace(new)).is_some(), expected, "{old} {new}");
    }
    let pod = |name: &str, host_network: bool| {
        let metadata = json!({"name": name, "uid": uuid::Uuid::nil().to_string(), "creationTimestamp": "2026-01-01T00:00:00Z"});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"hostNetwork": host_network}});
        Arc::new(Object::from_document(&Document::from_value(pod).unwrap()).unwrap())
    };
    let mut pods = vec![pod("b", true), pod("a", true)];
    pods.resize(MAX_CHECKED_PODS + 1, pod("c", false));
    assert_eq!(
        existing_pod_warnings("blue", pods, policy("baseline:v1.30")).await,
        [
            "new PodSecurity enforce level only checked against the first 3000 of 3001 existing pods",
            "existing pods in namespace \"blue\" violate the new PodSecurity enforce level \"baseline:v1.30\"",
            "a (and 1 other pod): host namespaces",
        ]
    );
}

fn restricted_container() -> Value {
    json!({"name": "c", "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}})
}

fn restricted_pod() -> Value {
    json!({"securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [restricted_container()]})
}

/// Returns `object` with the field at the dotted `path` set to `value`.
fn with_field(mut object: Value, path: &str, value: &Value) -> Value {
    *path.split('.').fold(&mut object, |parent, name| &mut parent[name]) = value.clone();
    object
}

/// Asserts that `level` is the first to reject `spec`, for `reason`. An empty `reason` means that it is allowed.
#[track_caller]
fn check(spec: &Value, level: SecurityLevel, reason: &str) {
    for checked in [SecurityLevel::Privileged, SecurityLevel::Baseline, SecurityLevel::Restricted] {
        let actual = violations(spec, None, latest(checked));
        let reasons: Vec<&str> = actual.iter().filter_map(|message| message.split(" (").next()).collect();
        match checked.cmp(&level) {
            std::cmp::Ordering::Less => assert!(reasons.is_empty(), "{spec}: {reasons:?}"),
            std::cmp::Ordering::Equal => assert_eq!(reasons.join(", "), reason, "{spec}"),
            std::cmp::Ordering::Greater => assert!(!reasons.is_empty(), "{spec}"),
        }
    }
}

#[test]
fn every_check_applies_to_the_pod_and_to_every_kind_of_container() {
    use SecurityLevel::{Baseline, Restricted};
    let volume = |kind: &str| json!([{"name": "v", kind: {}}]);
    for (path, value, level, reason) in [
        ("hostNetwork", json!(true), Baseline, "host namespaces"),
        ("hostPID", json!(true), Baseline, "host namespaces"),
        ("hostIPC", json!(true), Baseline, "host namespaces"),
        ("volumes", volume("hostPath"), Baseline, "hostPath volumes"),
        ("volumes", volume("nfs"), Restricted, "restricted volume types"),
        ("volumes", volume("projected"), Restricted, ""),
        ("securityContext.sysctls", json!([{"name": "vm.swappiness"}]), Baseline, "forbidden sysctls"),
        ("securityContext.runAsNonRoot", Value::Null, Restricted, "runAsNonRoot != true"),
        ("securityContext.seccompProfile", Value::Null, Restricted, "seccompProfile"),
    ] {
        check(&with_field(restricted_pod(), path, &value), level, reason);
    }

    let check_containers = |path: &str, value: &Value, level: SecurityLevel, reason: &str| {
        let containers = json!([restricted_container(), with_field(restricted_container(), path, value)]);
        for list in ["containers", "initContainers", "ephemeralContainers"] {
            check(&with_field(restricted_pod(), list, &containers), level, reason);
        }
    };
    // Both the pod's and a container's security context have these fields.
    for (field, value, level, reason) in [
        ("appArmorProfile.type", json!("Unconfined"), Baseline, "forbidden AppArmor profile"),
        ("appArmorProfile.type", json!("Localhost"), Restricted, ""),
        ("seccompProfile.type", json!("Unconfined"), Baseline, "seccompProfile"),
        ("seccompProfile.type", json!("Localhost"), Restricted, ""),
        ("seLinuxOptions.type", json!("spc_t"), Baseline, "seLinuxOptions"),
        ("seLinuxOptions.type", json!("container_t"), Restricted, ""),
        ("seLinuxOptions.user", json!("root"), Baseline, "seLinuxOptions"),
        ("seLinuxOptions.role", json!("sysadm_r"), Baseline, "seLinuxOptions"),
        ("windowsOptions.hostProcess", json!(true), Baseline, "hostProcess"),
        ("runAsNonRoot", json!(false), Restricted, "runAsNonRoot != true"),
        ("runAsUser", json!(0), Restricted, "runAsUser=0"),
        ("runAsUser", json!(1), Restricted, ""),
    ] {
        let path = format!("securityContext.{field}");
        check(&with_field(restricted_pod(), &path, &value), level, reason);
        check_containers(&path, &value, level, reason);
    }
    for (field, value, level, reason) in [
        ("privileged", json!(true), Baseline, "privileged"),
        ("procMount", json!("Unmasked"), Baseline, "procMount"),
        ("capabilities.add", json!(["NET_RAW"]), Baseline, "non-default capabilities"),
        ("capabilities.add", json!(["CHOWN"]), Restricted, "unrestricted capabilities"),
        ("capabilities.add", json!(["NET_BIND_SERVICE"]), Restricted, ""),
        ("capabilities.drop", json!(["KILL"]), Restricted, "unrestricted capabilities"),
        ("allowPrivilegeEscalation", json!(true), Restricted, "allowPrivilegeEscalation != false"),
        ("allowPrivilegeEscalation", Value::Null, Restricted, "allowPrivilegeEscalation != false"),
    ] {
        check_containers(&format!("securityContext.{field}"), &value, level, reason);
    }
    check_containers("ports", &json!([{"hostPort": 22}]), Baseline, "hostPort");
    check_containers("ports", &json!([{"hostPort": 0}]), Restricted, "");
    for handler in
        ["livenessProbe", "readinessProbe", "startupProbe", "lifecycle.postStart", "lifecycle.preStop"]
    {
        for action in ["httpGet", "tcpSocket"] {
            let path = format!("{handler}.{action}.host");
            check_containers(&path, &json!("10.0.0.1"), Baseline, "probe or lifecycle host");
        }
    }
}

#[test]
fn baseline_checks_pod_level_settings() {
    let app_armor = |profile: &str| json!({"container.apparmor.security.beta.kubernetes.io/c": profile});
    let sysctl = |name: &str| json!({"sysctls": [{"name": name}]});
    for (context, annotations, expected) in [
        (json!({"windowsOptions": {"hostProcess": true}}), json!({}), "hostProcess"),
        (json!({"windowsOptions": {"hostProcess": false}}), json!({}), ""),
        (sysctl("net.ipv4.tcp_rmem"), json!({}), ""),
        (sysctl("net.ipv4.tcp_wmem"), json!({}), ""),
        (sysctl("net.ipv4.tcp_mem"), json!({}), "forbidden sysctls"),
        (json!({}), app_armor("unconfined"), "forbidden AppArmor profile"),
        (json!({}), app_armor("runtime/default"), ""),
        (json!({}), app_armor("localhost/strict"), ""),
    ] {
        let spec = json!({"securityContext": context, "containers": [{"name": "c"}]});
        let actual = violations(&spec, Some(&annotations), latest(SecurityLevel::Baseline)).join(", ");
        assert_eq!(actual.split(" (").next(), Some(expected), "{context} {annotations}");
    }
}
