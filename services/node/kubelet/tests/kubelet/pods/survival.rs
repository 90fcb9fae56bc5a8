//! Tests the node's tolerance of faults. An unrelated pod runs throughout and must not be affected.

use std::time::Duration;

use dev_testkit::Scenarios;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use jiff::SignedDuration;
use serde_json::json;

use super::node::{TestNode, WAIT, command, container, container_id, idle, path};

/// Environment variable for longer runs: the number of rounds in which the kubelet is killed at timed
/// intervals while pods start and stop. These runs are not reproducible, so each bug they find becomes its
/// own test case.
const KILL_ROUNDS: &str = "ROADSTEAD_KILL_ROUNDS";

/// A script that records its start, and exits when the test writes `stop`.
const RUN_UNTIL_STOPPED: &str =
    "trap 'exit 0' TERM; note up $WORD; until rm /out/stop; do sleep 0.2; done 2> /dev/null";

pub async fn survives_a_sequence_of_faults(node: &TestNode) {
    // A single probe that is counted as failed would restart the pod.
    let probe = |script: &str, period_s: u32| json!({ "exec": { "command": command(script) }, "periodSeconds": period_s, "failureThreshold": 1, "timeoutSeconds": 100 });
    let liveness = probe("if rm /out/hold; then note held; exec sleep 60; fi", 1);
    let probes = json!({ "livenessProbe": liveness, "readinessProbe": probe("true", 1000) });
    let before = node.run("bystander", idle(probes, json!({}))).await;

    // Each check changes the pod, so concurrent scenarios take turns.
    let check_lock = tokio::sync::Mutex::new(());
    let assert_unaffected = async || {
        let _guard = check_lock.lock().await;
        node.change("bystander", json!({})).await;
        let status = &node.pod("bystander").await["status"];
        assert_eq!(
            status["containerStatuses"], before["status"]["containerStatuses"],
            "the bystander was affected"
        );
    };
    let scenarios = Scenarios::from_env();
    let survive = async |name: &str, fault: LocalBoxFuture<'_, ()>| {
        scenarios.run_async(name, fault.then(|()| assert_unaffected()).map(Ok)).await;
    };

    survive("containerd_kill", containerd_is_killed(node).boxed_local()).await;
    let kubelet_kills = async {
        the_kubelet_is_killed_in_every_phase(node).await;
        for round in 0..std::env::var(KILL_ROUNDS).map_or(0, |rounds| rounds.parse().unwrap()) {
            the_kubelet_is_killed_at_any_moment(node, round).await;
        }
    };
    survive("kubelet_kills", kubelet_kills.boxed_local()).await;

    // The outage moves the clock forward, so that it can then be set back.
    let outage = async {
        the_api_server_is_down_for_an_hour(node).await;
        assert_unaffected().await;
        the_clock_is_set_back_while_the_disk_is_full(node).await;
    };
    survive("outage_clock_and_disk", outage.boxed_local()).await;

    tokio::join!(
        survive("hung_container", a_container_hangs(node).boxed_local()),
        survive("dead_sandbox", a_sandbox_dies(node).boxed_local()),
        survive("lost_task", the_runtime_loses_a_task(node).boxed_local()),
    );
    scenarios.finish().unwrap();
}

async fn containerd_is_killed(node: &TestNode) {
    node.run("meanwhile", json!({ "containers": [container("main", RUN_UNTIL_STOPPED, json!({}))] })).await;
    // In the middle of a probe.
    node.write("out/bystander/hold", "");
    node.wait_for_journal("bystander", "held").await;
    // These are the processes of the test's own namespace.
    node.shell("kill -KILL $(grep -lsx containerd /proc/[0-9]*/comm | cut -d/ -f3)");
    node.write("out/meanwhile/stop", "");
    node.wait_for_journal("meanwhile", "up up").await;
    remove(node, "meanwhile").await;
}

async fn the_kubelet_is_killed_in_every_phase(node: &TestNode) {
    let gate = |name: &str| format!("note {name}; until test -e /out/{name}; do sleep 0.1; done");
    // The pause lets the runtime finish starting the hook, so that the kill always happens while it runs.
    let hook = |name: &str| json!({ "exec": { "command": command(&format!("await_note main; test -e /out/{name} || {{ sleep 0.5; {}; }}", gate(name))) } });
    let script =
        format!("trap 'trap \"\" TERM; {}; exit 0' TERM; note main; sleep 1000 & wait", gate("term"));
    let main = container(
        "main",
        &script,
        json!({ "lifecycle": { "postStart": hook("post"), "preStop": hook("pre") } }),
    );

    let inits = [container("init", &gate("init"), json!({}))];
    node.create("phases", json!({ "restartPolicy": "Never", "initContainers": inits, "containers": [main] }))
        .await;
    node.run("orphan", idle(json!({}), json!({}))).await;

    // Each phase finishes while the kubelet is down.
    let kill_in = async |phase: &str, journal: &str| {
        node.wait_for_journal("phases", journal).await;
        node.kill_kubelet().await;
        node.write(&format!("out/phases/{phase}"), "");
        if phase == "term" {
            node.api.remove(&path("orphan")).await;
        }
        node.start_kubelet().await;
    };

    node.wait_for_status("phases", "/initContainerStatuses/0/started", true).await;
    kill_in("init", "init").await;
    kill_in("post", "init main post").await;
    node.ready("phases").await;

    node.begin_deletion("phases", 1000).await;
    kill_in("pre", "init main post pre").await;
    kill_in("term", "init main post pre term").await;
    tokio::join!(node.wait_deleted("phases"), node.wait_deleted("orphan"));
    assert_eq!(node.journal("phases"), "init main post pre term", "nothing ran twice");
}

/// Simulates a kubelet killed during a start, which leaves a running task for a container that the CRI
/// considers exited.
async fn the_runtime_loses_a_task(node: &TestNode) {
    let inits = [container("init", "mkdir /out/once || exec sleep 1000", json!({}))];
    let pod = node.run("lossy", idle(json!({}), json!({ "initContainers": inits }))).await;
    let id = pod["status"]["initContainerStatuses"][0]["containerID"]
        .as_str()
        .unwrap()
        .replace("containerd://", "");
    node.shell(&format!("ctr -a $PWD/containerd.sock -n k8s.io tasks start --detach --null-io {id}"));
    WAIT.assert("its container is removed", async || node.cri.remove_container(&id).await.is_ok()).await;
    remove(node, "lossy").await;
}

async fn the_kubelet_is_killed_at_any_moment(node: &TestNode, round: u64) {
    let inits = [container("init", "true", json!({}))];
    let spec = idle(json!({}), json!({ "initContainers": inits, "terminationGracePeriodSeconds": 1 }));

    // Each kubelet runs longer than the previous one, and sees pods at every stage.
    let lives_ms = [20, 50, 90, 140, 200, 300].map(|life_ms| life_ms * (1 + round % 5));
    let names = lives_ms.map(|life_ms| format!("cut-{round}-{life_ms}"));
    let live_for = async |life_ms| {
        tokio::time::sleep(Duration::from_millis(life_ms)).await;
        node.kill_kubelet().await;
        node.start_kubelet().await;
    };

    for (name, life_ms) in names.iter().zip(lives_ms) {
        node.create(name, spec.clone()).await;
        live_for(life_ms).await;
    }

    for name in &names {
        let pod = node.ready(name).await;
        let containers = node
            .cri
            .list_containers([("io.kubernetes.pod.uid".to_owned(), name.clone())].into())
            .await
            .unwrap();
        let running = containers
            .into_iter()
            .filter(|instance| instance.state() == node_runtime::cri::ContainerState::ContainerRunning);
        assert_eq!(
            running.map(|instance| instance.id).collect::<Vec<_>>(),
            [container_id(&pod, 0)],
            "{name} runs just once"
        );
    }

    for (name, life_ms) in names[1..].iter().zip(lives_ms) {
        node.begin_deletion(name, 1).await;
        live_for(life_ms).await;
    }

    // One pod is deleted from the API while the kubelet is down.
    node.kill_kubelet().await;
    node.api.remove(&path(&names[0])).await;
    node.start_kubelet().await;
    for name in &names {
        node.wait_deleted(name).await;
    }
}

async fn the_api_server_is_down_for_an_hour(node: &TestNode) {
    let volumes = json!([{ "name": "token", "projected": { "sources": [{ "serviceAccountToken": { "path": "token" } }] } }]);
    node.api.put("/api/v1/namespaces/blue/configmaps/words", json!({ "data": { "WORD": "kept" } })).await;
    let mounts = json!([{ "name": "out", "mountPath": "/out" }, { "name": "token", "mountPath": "/token" }]);
    let fields = json!({ "envFrom": [{ "configMapRef": { "name": "words" } }], "volumeMounts": mounts });
    let main = container("main", RUN_UNTIL_STOPPED, fields);
    node.run("alone", json!({ "volumes": volumes, "containers": [main] })).await;
    node.api.set_unavailable(true);
    *node.clock.offsets.lock() = (SignedDuration::from_hours(1), Duration::from_secs(3600));
    node.write("out/alone/stop", "");
    node.wait_for_journal("alone", "up kept up kept").await;
    // The node lifecycle controller does this to the pods of an unreachable node.
    node.api
        .patch(
            &path("bystander"),
            &json!({ "status": { "conditions": [{ "type": "Ready", "status": "False" }] } }),
        )
        .await;
    node.api.set_unavailable(false);
    node.wait_for_status("alone", "/containerStatuses/0/restartCount", 1).await;
    node.ready("bystander").await;
    remove(node, "alone").await;
}

async fn the_clock_is_set_back_while_the_disk_is_full(node: &TestNode) {
    node.shell("! head -c 16M /dev/zero > kubelet/pods/bystander/filler");
    node.create("no-room", idle(json!({}), json!({}))).await;
    node.wait_for("no-room", "reporting the full disk", |pod| {
        pod["status"].to_string().contains("No space left")
    })
    .await;
    // After this, the next retry would be due in an hour.
    node.clock.offsets.lock().0 = SignedDuration::ZERO;
    node.shell("rm kubelet/pods/bystander/filler");
    node.ready("no-room").await;
    remove(node, "no-room").await;
}

async fn a_container_hangs(node: &TestNode) {
    let hook = json!({ "exec": { "command": command("note hangs; exec sleep 1000") } });
    let main =
        container("main", "exec sleep 1000", json!({ "lifecycle": { "postStart": hook, "preStop": hook } }));
    node.create("hung", json!({ "containers": [main] })).await;
    node.wait_for_journal("hung", "hangs").await;
    node.begin_deletion("hung", 1000).await;
    node.wait_for_journal("hung", "hangs hangs").await;
    node.begin_deletion("hung", 1).await;
    node.wait_deleted("hung").await;
    assert_eq!(node.journal("hung"), "hangs hangs", "a shorter grace period runs no hook again");
}

async fn a_sandbox_dies(node: &TestNode) {
    let main = container("main", "trap 'note term; exit 0' TERM; note up; sleep 1000 & wait", json!({}));
    let old = node
        .run(
            "homeless",
            json!({ "initContainers": [container("init", "note init", json!({}))], "containers": [main] }),
        )
        .await;
    node.wait_for_journal("homeless", "init up").await;
    let sandboxes = node
        .cri
        .list_pod_sandboxes([("io.kubernetes.pod.uid".to_owned(), "homeless".to_owned())].into())
        .await;
    let address = node.dir.join("cni/addresses/pods").join(old["status"]["podIP"].as_str().unwrap());
    assert!(address.exists());
    node.shell(&format!(
        "ctr -a $PWD/containerd.sock -n k8s.io tasks kill -s KILL {}",
        sandboxes.unwrap()[0].id
    ));
    node.wait_for_journal("homeless", "init up term init up").await;
    let new = node.wait_for_status("homeless", "/containerStatuses/0/restartCount", 1).await;
    assert_eq!(new["status"]["podIPs"], json!([{ "ip": new["status"]["podIP"] }]));
    WAIT.assert("its old address is released", async || !address.exists()).await;
    remove(node, "homeless").await;
}

/// Starts as many pods as the node allows, and one too many.
pub async fn fill_node_concurrently(node: &TestNode) {
    let names: Vec<String> =
        (0..=node.config.capacity.pods).map(|number| format!("burst-{number}")).collect();
    for name in &names {
        node.create(name, idle(json!({}), json!({}))).await;
    }
    let mut refused = Vec::new();
    for name in &names {
        let pod = node
            .wait_for(name, "settled", |pod| {
                crate::kubelet::is_ready(pod) || pod["status"]["phase"] == "Failed"
            })
            .await;
        refused.extend(pod["status"].get("reason").cloned());
    }
    assert_eq!(refused, ["OutOfpods"]);
}

async fn remove(node: &TestNode, name: &str) {
    node.begin_deletion(name, 0).await;
    node.wait_deleted(name).await;
}
