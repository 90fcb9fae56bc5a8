//! Tests a container's environment on its node: resolver settings, host paths and memory limits.

use serde_json::json;

use super::node::{TestNode, WAIT, container, idle, path};

pub async fn resolv_conf_follows_dns_policy(node: &TestNode) {
    let dns_config = json!({ "nameservers": ["192.0.2.53"], "searches": ["own.test"], "options": [{ "name": "ndots", "value": "2" }] });
    for (name, spec, lines) in [
        (
            "dns-cluster",
            json!({ "dnsPolicy": "ClusterFirst" }),
            [" svc.cluster.local cluster.local", "ndots:5"],
        ),
        (
            "dns-own",
            json!({ "dnsPolicy": "None", "dnsConfig": dns_config }),
            ["search own.test nameserver 192.0.2.53", "ndots:2"],
        ),
    ] {
        node.run(name, idle(json!({}), spec)).await;
        let file = node.exec(name, "cat /etc/resolv.conf").await;
        assert!(lines.iter().all(|line| file.contains(line)), "{name}: {file}");
    }
}

pub async fn a_host_path_is_waited_for_until_it_has_its_type(node: &TestNode) {
    node.shell("mkdir typed");
    let paths = [("made", "FileOrCreate"), ("typed", "File")];
    let volumes = paths.map(
        |(name, kind)| json!({ "name": name, "hostPath": { "path": node.dir.join(name), "type": kind } }),
    );
    let mounts = paths.map(|(name, _)| json!({ "name": name, "mountPath": format!("/{name}") }));
    node.create("typed", idle(json!({ "volumeMounts": mounts }), json!({ "volumes": volumes }))).await;
    WAIT.assert("the directory is rejected", async || node.api.has_event("typed is not a file").await).await;
    node.shell("rmdir typed; echo now > typed");
    node.ready("typed").await;
    assert_eq!(node.exec("typed", "cat /made /typed").await, "now");
}

pub async fn container_over_memory_limit_is_reported_as_oom_killed(node: &TestNode) {
    let limits = json!({ "resources": { "limits": { "memory": "32Mi" } } });
    // The runtime receives the OOM event separately from the exit, and only while the container is running.
    let main = container(
        "main",
        "sleep 2; dd if=/dev/zero of=/dev/null bs=200M count=1; code=$?; sleep 2; exit $code",
        limits,
    );
    node.create("greedy", json!({ "restartPolicy": "Never", "containers": [main] })).await;
    let pod = node.wait_for_status("greedy", "/phase", "Failed").await;
    let terminated = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
    assert!(terminated["reason"] == "OOMKilled" && terminated["exitCode"] == 137, "{terminated}");
}

pub async fn a_pod_with_a_mistyped_bandwidth_can_be_deleted(node: &TestNode) {
    let annotations = json!({ "kubernetes.io/egress-bandwidth": "10Mbit" });
    node.create_annotated("mistyped", annotations, idle(json!({}), json!({}))).await;
    WAIT.assert("the rate is refused", async || node.api.has_event("egress-bandwidth is not a").await).await;
    node.begin_deletion("mistyped", 1).await;
    node.wait_deleted("mistyped").await;
}

pub async fn a_pod_with_too_many_containers_is_rejected(node: &TestNode) {
    let containers: Vec<_> =
        (0..300).map(|number| container(&format!("c{number}"), "true", json!({}))).collect();
    node.create("crowded", json!({ "containers": containers })).await;
    let pod = node.wait_for_status("crowded", "/reason", "PodTooLarge").await;
    assert_eq!(pod["status"]["phase"], "Failed");
    WAIT.assert("an Event names the limit", async || node.api.has_event("at most 256 containers").await)
        .await;

    node.begin_deletion("crowded", 30).await;
    node.wait_deleted("crowded").await;
}

pub async fn a_running_pod_cannot_outgrow_its_limit(node: &TestNode) {
    let labels = json!({ "path": "labels", "fieldRef": { "fieldPath": "metadata.labels" } });
    let volumes = json!([{ "name": "info", "downwardAPI": { "items": [labels] } }]);
    let mounts = json!({ "volumeMounts": [{ "name": "info", "mountPath": "/info" }] });
    node.run("grows", idle(mounts, json!({ "volumes": volumes }))).await;

    let tolerations = vec![json!({ "operator": "Exists" }); 30_000];
    let update =
        json!({ "metadata": { "labels": { "size": "large" } }, "spec": { "tolerations": tolerations } });
    node.api.patch(&path("grows"), &update).await.unwrap();
    WAIT.assert("an Event names the update", async || {
        node.api.has_event("ignores an update of the pod").await
    })
    .await;
    assert_eq!(node.exec("grows", "cat /info/labels").await, "");

    node.api.patch(&path("grows"), &json!({ "spec": { "tolerations": [] } })).await.unwrap();
    WAIT.assert("the label arrives", async || node.exec("grows", "cat /info/labels").await.contains("large"))
        .await;
    node.begin_deletion("grows", 1).await;
    node.wait_deleted("grows").await;
}

pub async fn environments_are_limited_for_the_namespace(node: &TestNode) {
    // Each container has 7 MiB of variables. `runAsNonRoot` refuses it later, so the runtime need not store them.
    let fields = json!({
        "env": [
            { "name": "A", "value": "x".repeat(256) },
            { "name": "B", "value": "$(A)".repeat(256) },
            { "name": "C", "value": "$(B)".repeat(112) },
        ],
        "securityContext": { "runAsNonRoot": true, "runAsUser": 0 },
    });
    for (name, count, expected) in [("over-limit", 40, true), ("after-deletion", 2, false)] {
        let containers: Vec<_> =
            (0..count).map(|number| container(&format!("c{number:02}"), "true", fields.clone())).collect();
        node.create(name, json!({ "containers": containers })).await;

        let last_reason = format!("/containerStatuses/{}/state/waiting/reason", count - 1);
        let status =
            node.wait_for_status(name, &last_reason, "CreateContainerConfigError").await["status"].take();
        assert_eq!(
            status.to_string().contains("on this node would take more than its share"),
            expected,
            "{status}"
        );

        node.begin_deletion(name, 0).await;
        node.wait_deleted(name).await;
    }
}
