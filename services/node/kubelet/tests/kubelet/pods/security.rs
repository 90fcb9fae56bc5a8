//! Tests security contexts, namespaces and runtime classes from inside containers.

use serde_json::json;

use super::node::{TestNode, WAIT, container, container_id, idle};

pub async fn restricted_pod_is_confined_by_its_security_context(node: &TestNode) {
    let profile = json!({ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{ "names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO" }] });
    node.write("kubelet/seccomp/no-mkdir.json", &profile.to_string());

    let container_context = json!({
        "runAsUser": 1001, "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false,
        "capabilities": { "drop": ["ALL"], "add": ["NET_BIND_SERVICE"] },
    });
    let pod_context = json!({
        "runAsUser": 1000, "runAsGroup": 2000, "runAsNonRoot": true, "supplementalGroups": [3000], "fsGroup": 4000,
        "seccompProfile": { "type": "Localhost", "localhostProfile": "no-mkdir.json" },
        "sysctls": [{ "name": "kernel/shm_rmid_forced", "value": "1" }],
    });
    let spec = json!({ "securityContext": pod_context, "shareProcessNamespace": true, "hostname": "inner" });
    node.run("restricted", idle(json!({ "securityContext": container_context }), spec)).await;

    for (script, expected) in [
        ("id -u; id -G; hostname; cat /proc/1/comm", "1001 2000 3000 4000 inner pause"),
        ("grep -E 'CapBnd|NoNewPrivs' /proc/self/status", "CapBnd: 0000000000000400 NoNewPrivs: 1"),
        (
            "touch /tmp/a || echo read-only; touch /dev/shm/a && ! mkdir /dev/shm/b && echo filtered",
            "read-only filtered",
        ),
        (
            "cat /proc/sys/kernel/shm_rmid_forced; wc -c < /proc/interrupts; grep -c '/proc/sys proc ro' /proc/mounts",
            "1 0 1",
        ),
        // A process that is not root has no effective capability.
        ("httpd -p 443 && cat /proc/sys/net/ipv4/ping_group_range", "0 2147483647"),
    ] {
        assert_eq!(node.exec("restricted", script).await, expected, "{script}");
    }
}

pub async fn privileged_pod_shares_host_namespaces(node: &TestNode) {
    let class = json!({ "metadata": { "name": "other" }, "handler": "crun" });
    node.api.put("/apis/node.k8s.io/v1/runtimeclasses/other", class).await;
    let spec = json!({ "hostNetwork": true, "hostPID": true, "hostIPC": true, "runtimeClassName": "other" });
    let pod = node.run("privileged", idle(json!({ "securityContext": { "privileged": true } }), spec)).await;
    let script =
        "for kind in net pid ipc; do readlink /proc/self/ns/$kind; done; grep CapEff /proc/self/status";
    assert_eq!(node.exec("privileged", script).await, node.shell(script));
    assert_eq!(pod["status"]["podIP"], pod["status"]["hostIP"]);
    assert!(node.shell("cat crun.log").contains(&container_id(&pod, 0)), "its class's handler runs it");
}

pub async fn the_node_opens_no_device_or_pipe_for_a_pod(node: &TestNode) {
    assert_eq!(node.shell("stat -c %a kubelet"), "750", "volumes are hidden from the machine's users");
    // /dev/zero stands for the machine's disk.
    let inits = [container("init", "mknod /out/device c 1 5 && mknod /out/pipe p", json!({}))];
    let containers = ["device", "pipe"].map(|name| {
        let mounts = json!([{ "name": "out", "mountPath": "/message", "subPath": name }]);
        container(name, "true", json!({ "volumeMounts": mounts, "terminationMessagePath": "/message" }))
    });
    node.create(
        "prying",
        json!({ "restartPolicy": "Never", "initContainers": inits, "containers": containers }),
    )
    .await;
    let pod = node.wait_for_status("prying", "/phase", "Succeeded").await;
    let terminated = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
    assert_eq!(json!([terminated["exitCode"], terminated["message"]]), json!([0, null]));
}

pub async fn unsatisfiable_pods_are_rejected(node: &TestNode) {
    let port = json!([{ "containerPort": 7002, "hostPort": 7002 }]);
    let no_root = json!({ "securityContext": { "runAsNonRoot": true }, "ports": port });
    node.create("root", idle(no_root, json!({ "hostNetwork": true }))).await;
    node.wait_for_waiting_reason("root", "CreateContainerConfigError").await;
    for (name, container_fields, spec, reason) in [
        ("same-port", json!({ "ports": port }), json!({}), "NodePorts"),
        (
            "elsewhere",
            json!({}),
            json!({ "nodeSelector": { "kubernetes.io/hostname": "n2" } }),
            "NodeAffinity",
        ),
        (
            "unsafe",
            json!({}),
            json!({ "securityContext": { "sysctls": [{ "name": "kernel.msgmax", "value": "1" }] } }),
            "SysctlForbidden",
        ),
    ] {
        node.create(name, idle(container_fields, spec)).await;
        assert_eq!(node.wait_for_status(name, "/phase", "Failed").await["status"]["reason"], reason);
        node.begin_deletion(name, 30).await;
        node.wait_deleted(name).await;
    }
}

pub async fn user_namespace_is_used_or_pod_does_not_start(node: &TestNode) {
    if node.cri.features().await.unwrap().user_namespaces.is_empty() {
        node.create("own-users", idle(json!({}), json!({ "hostUsers": false }))).await;
        WAIT.assert("hostUsers is refused", async || {
            node.api.has_event("does not support user namespaces").await
        })
        .await;
        node.wait_for_status("own-users", "/phase", "Pending").await;
        return;
    }

    let name = json!([{ "path": "name", "mode": 0o400, "fieldRef": { "fieldPath": "metadata.name" } }]);
    let volumes =
        json!([{ "name": "empty", "emptyDir": {} }, { "name": "facts", "downwardAPI": { "items": name } }]);
    let mounts =
        json!([{ "name": "empty", "mountPath": "/empty" }, { "name": "facts", "mountPath": "/facts" }]);
    let container_fields = json!({ "volumeMounts": mounts, "securityContext": { "procMount": "Unmasked" } });
    node.run("own-users", idle(container_fields, json!({ "hostUsers": false, "volumes": volumes }))).await;

    for (script, expected) in [
        ("read a b c < /proc/self/uid_map; echo $a $((b >= 524288)) $c", "0 1 65536"),
        ("touch /empty/a && stat -c %u /empty /empty/a; cat /facts/name", "0 0 own-users"),
        ("grep -q ' /proc/sys ' /proc/mounts || echo unmasked", "unmasked"),
    ] {
        assert_eq!(node.exec("own-users", script).await, expected, "{script}");
    }

    let reported = node.api.get("/api/v1/nodes/n1").await.unwrap();
    assert_eq!(reported["status"]["runtimeHandlers"][0]["features"]["userNamespaces"], true);
}

pub async fn strict_groups_are_reported_or_refused(node: &TestNode) {
    let context = json!({ "runAsUser": 7, "runAsGroup": 8, "supplementalGroups": [9], "supplementalGroupsPolicy": "Strict" });
    node.create("strict", idle(json!({}), json!({ "securityContext": context }))).await;
    let is_supported = node.cri.features().await.unwrap().supplemental_groups_policy;
    if is_supported {
        let user = &node.ready("strict").await["status"]["containerStatuses"][0]["user"];
        assert_eq!(user["linux"], json!({ "uid": 7, "gid": 8, "supplementalGroups": [8, 9] }));
    } else {
        node.wait_for_status("strict", "/reason", "SupplementalGroupsPolicyNotSupported").await;
    }
    WAIT.assert("the Node reports whether the policy is supported", async || {
        let reported = node.api.get("/api/v1/nodes/n1").await.unwrap_or_default();
        reported["status"]["features"]["supplementalGroupsPolicy"] == is_supported
    })
    .await;
}
