//! Tests container order, hooks, restarts, updates of a running pod, and static pods.

use serde_json::json;

use super::node::{DEMO, TestNode, command, condition, container, container_id, idle};

pub async fn containers_start_and_stop_in_order(node: &TestNode) {
    let exec = |script: &str| json!({ "exec": { "command": command(script) } });
    let long_running_script =
        |name: &str| format!("trap 'note {name}-term; exit 0' TERM; note {name}; sleep 1000 & wait");
    let sidecar = |name: &str, hooks| {
        let probe =
            json!({ "exec": { "command": command(&format!("await_note {name}")) }, "timeoutSeconds": 100 });
        container(
            name,
            &long_running_script(name),
            json!({ "restartPolicy": "Always", "startupProbe": probe, "lifecycle": hooks }),
        )
    };

    let hooks = json!({
        "postStart": exec("await_note main; sleep 1; note post-start"),
        "preStop": exec("await_note early-hook; note pre-stop"),
    });
    let spec = json!({
        "initContainers": [
            sidecar("first", json!({ "preStop": exec("note early-hook") })),
            container("init", "note init", json!({})),
            sidecar("second", json!({ "preStop": { "sleep": { "seconds": 1 } } })),
        ],
        "containers": [
            container("main", &long_running_script("main"), json!({ "lifecycle": hooks })),
            container("last", "trap 'exit 0' TERM; note last; sleep 1000 & wait", json!({})),
        ],
    });

    let pod = node.run("order", spec).await;
    assert!(condition(&pod, "Ready")["reason"].is_null(), "the reason for being unready is cleared");
    let startup_journal = "first init second main post-start last";
    node.wait_for_journal("order", startup_journal).await;

    node.begin_deletion("order", 1000).await;
    node.wait_deleted("order").await;
    assert_eq!(
        node.journal("order"),
        format!("{startup_journal} early-hook pre-stop main-term second-term first-term")
    );
}

pub async fn a_shorter_grace_period_interrupts_a_hook(node: &TestNode) {
    let hooks = json!({ "preStop": { "exec": { "command": command("note hook; exec sleep 1000") } } });
    let script = "trap 'note term' TERM; note up; while true; do sleep 1000 & wait; done";
    node.run("hurried", json!({ "containers": [container("main", script, json!({ "lifecycle": hooks }))] }))
        .await;
    node.wait_for_journal("hurried", "up").await;

    node.begin_deletion("hurried", 1000).await;
    node.wait_for_journal("hurried", "up hook").await;
    node.begin_deletion("hurried", 0).await;
    node.wait_deleted("hurried").await;
    assert_eq!(node.journal("hurried"), "up hook term");
}

pub async fn a_crash_loop_backs_off(node: &TestNode) {
    let main = container("main", "printf why > /dev/termination-log; exit 3", json!({}));
    node.create("crash", json!({ "containers": [main] })).await;
    let pod = node.wait_for_waiting_reason("crash", "CrashLoopBackOff").await;
    let last = &pod["status"]["containerStatuses"][0]["lastState"]["terminated"];
    assert_eq!(
        json!([pod["status"]["phase"], last["exitCode"], last["message"]]),
        json!(["Running", 3, "why"])
    );
    node.change("crash", json!({ "activeDeadlineSeconds": 1 })).await;
    assert_eq!(
        node.wait_for_status("crash", "/phase", "Failed").await["status"]["reason"],
        "DeadlineExceeded"
    );
}

pub async fn rules_restart_one_container_or_all(node: &TestNode) {
    for (name, action, journal) in
        [("one", "Restart", "init main main"), ("all", "RestartAllContainers", "init main init main")]
    {
        let rules = json!([{ "action": action, "exitCodes": { "operator": "In", "values": [42] } }]);
        let restart_fields = json!({ "restartPolicy": "Never", "restartPolicyRules": rules });
        let main = container("main", "note main; if mkdir /out/once; then exit 42; fi", restart_fields);
        let inits = [container("init", "note init", json!({}))];
        node.create(name, json!({ "restartPolicy": "Never", "initContainers": inits, "containers": [main] }))
            .await;
        node.wait_for_status(name, "/phase", "Succeeded").await;
        assert_eq!(node.journal(name), journal);
    }
}

pub async fn a_running_pod_follows_its_spec(node: &TestNode) {
    let env = json!([{ "name": "WORD", "valueFrom": { "fileKeyRef": { "volumeName": "out", "path": "env", "key": "A" } } }]);
    let inits = [container("init", r#"echo "A='from-file'" > /out/env"#, json!({}))];
    let first = node
        .run(
            "changing",
            idle(json!({ "env": env }), json!({ "initContainers": inits, "restartPolicy": "Never" })),
        )
        .await;

    let debugger = container(
        "debug",
        "note $(tr '\\0' '\\n' < /proc/1/environ | grep WORD)",
        json!({ "targetContainerName": "main" }),
    );
    node.change("changing", json!({ "ephemeralContainers": [debugger] })).await;
    node.wait_for_status("changing", "/ephemeralContainerStatuses/0/state/terminated/exitCode", 0).await;
    assert_eq!(node.journal("changing"), "WORD=from-file", "it sees its target's processes");

    // A changed image restarts the container regardless of the restart policy, and an invalid image can be
    // corrected.
    node.change("changing", json!({ "containers": [{ "name": "main", "image": "Not An Image" }] })).await;
    node.wait_for_waiting_reason("changing", "InvalidImageName").await;
    node.change("changing", json!({ "containers": [{ "name": "main", "image": DEMO }] })).await;
    let second = node.ready("changing").await;
    assert_ne!(container_id(&second, 0), container_id(&first, 0));
    assert_eq!(condition(&second, "Ready")["observedGeneration"], 4);
}

pub async fn static_pods_follow_their_files(node: &TestNode) {
    let write = |version: &str| {
        let script = format!("trap 'note {version}-term; exit 0' TERM; note {version}; sleep 1000 & wait");
        let volumes = json!([{ "name": "out", "hostPath": { "path": node.dir.join("out/static") } }]);
        let spec = json!({ "volumes": volumes, "containers": [container("main", &script, json!({}))] });
        let pod =
            json!({ "kind": "Pod", "metadata": { "name": "static", "namespace": "blue" }, "spec": spec });
        node.write("kubelet/manifests/static.json", &pod.to_string());
    };
    write("v1");
    let mirror = node.ready("static-n1").await;
    assert_eq!(mirror["metadata"]["ownerReferences"][0]["kind"], "Node");
    node.begin_deletion("static-n1", 30).await;
    node.wait_for("static-n1", "replaced", |pod| pod["metadata"]["uid"] != mirror["metadata"]["uid"]).await;
    assert_eq!(
        container_id(&node.ready("static-n1").await, 0),
        container_id(&mirror, 0),
        "deleting a mirror stops nothing"
    );
    write("v2");
    node.wait_for_journal("static", "v1 v1-term v2").await;
    node.shell("rm kubelet/manifests/static.json");
    node.wait_deleted("static-n1").await;
}
