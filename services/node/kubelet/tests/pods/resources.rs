//! Requests and limits as the kernel has them, before and after a resize.

use serde_json::{Value, json};

use super::node::{IDLE, Node, condition, container, id, idle};

pub async fn containers_are_resized_in_place(node: &Node) {
    let size = |cpu: &str, memory: &str| json!({ "limits": { "cpu": cpu, "memory": memory }, "requests": { "cpu": cpu, "memory": memory } });
    let by_restart = json!([{ "resourceName": "memory", "restartPolicy": "RestartContainer" }]);
    let containers = [
        container("a", IDLE, json!({ "resources": size("300m", "64Mi") })),
        container("b", IDLE, json!({ "resources": size("300m", "64Mi"), "resizePolicy": by_restart })),
    ];
    let first =
        node.run("resized", json!({ "terminationGracePeriodSeconds": 1, "containers": containers })).await;
    let resize = async |a: &Value, b: &Value| {
        node.change(
            "resized",
            json!({ "containers": [{ "name": "a", "resources": a }, { "name": "b", "resources": b }] }),
        )
        .await;
    };
    // Each row: the containers' sizes, the limits of `a`, `b` and the pod in thousandths and MiB, the restarts of `b`.
    for (a, b, expected, restarts) in [
        (size("900m", "256Mi"), size("700m", "64Mi"), [(900, 256), (700, 64), (1600, 320)], 0),
        (size("200m", "96Mi"), size("300m", "48Mi"), [(200, 96), (300, 48), (500, 144)], 1),
    ] {
        resize(&a, &b).await;
        let pod = resized(node, "resized").await;
        let found =
            [id(&first, 0), id(&pod, 1), String::new()].map(|id| limits(node, &format!("podresized/{id}")));
        assert_eq!(found, expected);
        let told = &pod["status"]["containerStatuses"][1];
        assert_eq!(
            json!([told["resources"], told["allocatedResources"], told["restartCount"]]),
            json!([b, b["requests"], restarts])
        );
    }

    // A limit below what is in use waits until that is freed.
    node.exec("resized", "dd if=/dev/zero of=/dev/shm/held bs=1M count=40").await;
    resize(&size("200m", "32Mi"), &size("300m", "48Mi")).await;
    let stuck = node
        .until("resized", "stuck", |pod| condition(pod, "PodResizeInProgress")["reason"] == "Error")
        .await;
    assert_eq!(stuck["status"]["containerStatuses"][0]["resources"], size("200m", "96Mi"));
    node.exec("resized", "rm /dev/shm/held").await;
    resized(node, "resized").await;
    assert_eq!(limits(node, &format!("podresized/{}", id(&first, 0))), (200, 32));
}

pub async fn a_pod_shares_its_own_limits(node: &Node) {
    let size = |cpu: &str| json!({ "requests": { "cpu": "100m", "memory": "41Mi" }, "limits": { "cpu": cpu, "memory": "64Mi" } });
    let spec = json!({ "resources": size("500m"), "overhead": { "cpu": "50m", "memory": "16Mi" } });
    let pod = node.run("whole", idle(json!({}), spec)).await;
    let found = || [id(&pod, 0), String::new()].map(|id| limits(node, &format!("burstable/podwhole/{id}")));
    assert_eq!(found(), [(500, 64), (550, 80)]);
    node.change("whole", json!({ "resources": size("700m") })).await;
    assert_eq!(resized(node, "whole").await["status"]["resources"], size("700m"));
    assert_eq!(found(), [(700, 64), (750, 80)]);

    assert_eq!(figure(node, "burstable/podwhole", "pids.max", "pids.max"), 500);
    if node_kubelet::Cgroups::detect("/").unwrap().is_v2() {
        // A 64th of the node's memory earns a 64th of its swap, in whole pages; no request earns none.
        node.run("swapping", idle(json!({ "resources": { "requests": { "memory": "64Mi" } } }), json!({})))
            .await;
        let all_kib: i64 = node.shell("awk '/SwapTotal/ { print $2 }' /proc/meminfo").parse().unwrap();
        for (name, kib) in [("swapping", all_kib / 64), ("whole", 0)] {
            let bytes: i64 = node.exec(name, "cat /sys/fs/cgroup/memory.swap.max").await.parse().unwrap();
            assert_eq!(bytes >> 16, kib >> 6, "{name}");
        }
    }
    // Where the agent cannot lower a score, its own is the least.
    let least: i32 = node.shell("cat /proc/self/oom_score_adj").parse().unwrap();
    assert_eq!(node.exec("whole", "cat /proc/1/oom_score_adj").await, least.max(990).to_string());
}

pub async fn a_full_node_defers_refuses_and_preempts(node: &Node) {
    let cpus = |cpu: &str| json!({ "name": "main", "resources": { "requests": { "cpu": cpu } } });
    let short_grace = json!({ "terminationGracePeriodSeconds": 1 });
    tokio::join!(
        node.run("growing", idle(cpus("4"), short_grace.clone())),
        node.run("neighbour", idle(cpus("4"), short_grace))
    );
    let weight = |cgroup| figure(node, cgroup, "cpu.shares", "cpu.weight");
    assert!(weight("burstable") > weight("burstable/podgrowing") && weight("besteffort") <= 2);

    for (cpu, reason) in [("11", "Infeasible"), ("7", "Deferred")] {
        node.change("growing", json!({ "containers": [cpus(cpu)] })).await;
        assert_eq!(condition(&node.pod("growing").await, "PodResizePending")["reason"], reason);
    }
    // The next kubelet knows what was allocated, and what only asked for.
    node.kill_kubelet().await;
    node.create("late", idle(cpus("2"), json!({}))).await;
    node.start_kubelet().await;
    node.shows("late", "/reason", "OutOfcpu").await;
    node.change("growing", json!({})).await;
    node.shows("growing", "/containerStatuses/0/allocatedResources/cpu", "4").await;
    node.begin_deletion("neighbour", 0).await;
    node.shows("growing", "/containerStatuses/0/resources/requests/cpu", "7").await;

    node.run("critical", idle(cpus("5"), json!({ "priority": 2_000_000_000 }))).await;
    let victim = node.shows("growing", "/phase", "Failed").await;
    assert_eq!(victim["status"]["reason"], "Preempting");
    assert_eq!(condition(&victim, "DisruptionTarget")["reason"], "TerminationByKubelet");
}

async fn resized(node: &Node, name: &str) -> Value {
    let is_done = |pod: &Value| {
        ["PodResizePending", "PodResizeInProgress"].iter().all(|kind| condition(pod, kind).is_null())
    };
    node.until(name, "resized", |pod| is_done(pod) && crate::is_ready(pod)).await
}

/// In thousandths of a cpu, and in MiB.
fn limits(node: &Node, cgroup: &str) -> (i64, i64) {
    let cpu = figure(node, cgroup, "cpu.cfs_quota_us", "cpu.max");
    (cpu / 100, figure(node, cgroup, "memory.limit_in_bytes", "memory.max") >> 20)
}

/// The first number in a file of a cgroup below `kubepods`, in whichever version this machine has.
fn figure(node: &Node, cgroup: &str, v1: &str, v2: &str) -> i64 {
    let (path, controller) =
        (format!("{}/kubepods/{cgroup}", node.config.cgroup_root), v1.split('.').next().unwrap());
    let files = [format!("/sys/fs/cgroup/{controller}{path}/{v1}"), format!("/sys/fs/cgroup{path}/{v2}")];
    let text = files.iter().find_map(|file| std::fs::read_to_string(file).ok()).expect(&path);
    text.split_whitespace().next().unwrap().parse().unwrap()
}
