//! Tests a container's environment on its node: resolver settings, host paths and memory limits.

use serde_json::json;

use super::node::{TestNode, WAIT, container, idle};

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
