//! Tests pods that the node terminates: for exceeding their limits, under node pressure, and at shutdown.
//!
//! The node has 512 MiB of memory and a disk of 64 MiB, so the machine itself never runs low.

use serde_json::{Value, json};

use crate::machine::rig::{NodeRig, condition, pod};

pub async fn a_pod_over_its_storage_limit_is_evicted(rig: &NodeRig) {
    let limited = json!({ "limits": { "ephemeral-storage": "1Mi" } });
    for (name, file) in [("hosts", "/etc/hosts"), ("last-words", "/dev/termination-log")] {
        start(rig, name, &format!("head -c 1100000 /dev/zero >> {file}"), json!({}), limited.clone()).await;
        expect_failed(rig, name, "Evicted", "exceeds the total limit of containers 1Mi").await;
    }
    let uid = start(rig, "verbose", "head -c 2000000 /dev/zero", json!({}), limited).await;
    start(rig, "hoarder", "head -c 2000000 /dev/zero > /v/x", json!({ "sizeLimit": "1Mi" }), json!({})).await;
    expect_failed(rig, "verbose", "Evicted", "exceeds the total limit of containers 1Mi").await;
    let status =
        expect_failed(rig, "hoarder", "Evicted", "Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\"")
            .await;
    assert_eq!(condition(&status, "DisruptionTarget"), Value::Null);
    let log = rig.config.root_dir.join(format!("logs/pods/default_verbose_{uid}/main/0.log"));
    let pod_labels = [("io.kubernetes.pod.uid".to_owned(), uid)];
    let freed = async || {
        !log.exists() && rig.cri.list_containers(pod_labels.clone().into()).await.unwrap().is_empty()
    };
    rig.eventually("its log and container are removed", freed).await;
}

/// Leaves the pod `critical` running.
pub async fn pod_that_causes_pressure_is_evicted(rig: &mut NodeRig) {
    rig.create_pod("modest", json!({}), json!({})).await;
    start_pod_that_records_termination(rig, "critical", "system-node-critical", "0").await;
    rig.wait_for_field(&pod("modest"), "/status/phase", "Running").await;
    start(rig, "glutton", "dd if=/dev/zero bs=300M count=1 | sleep 999", json!({}), json!({})).await;
    let status =
        expect_failed(rig, "glutton", "Evicted", "low on resource: memory. Threshold quantity: 192Mi").await;
    assert_eq!(condition(&status, "DisruptionTarget")["reason"], "TerminationByKubelet");
    rig.wait_for_condition("MemoryPressure", "True").await;
    rig.create_pod("late", json!({}), json!({})).await;
    expect_failed(rig, "late", "Evicted", "The node had condition: [MemoryPressure]").await;

    // A name with a digest makes the image look pulled.
    let pulled = format!("example.com/demo@sha256:{}", "1".repeat(64));
    let mut ctr = std::process::Command::new("ctr");
    ctr.arg("-a").arg(&rig.config.cri_socket).args([
        "-n",
        "k8s.io",
        "images",
        "tag",
        "roadstead.local/demo:2",
        &pulled,
    ]);
    assert!(ctr.status().unwrap().success());
    let has_image = async |name: &str| rig.cri.image_status(name).await.unwrap().is_some();
    rig.eventually("the image is known by its digest", async || has_image(&pulled).await).await;
    let burstable = json!({ "requests": { "memory": "1Mi" } });
    start(rig, "filler", "dd if=/dev/zero of=/v/x bs=1M count=48", json!({}), burstable).await;
    expect_failed(rig, "filler", "Evicted", "low on resource: ephemeral-storage").await;
    rig.wait_for_condition("DiskPressure", "True").await;
    assert_eq!(
        (has_image(&pulled).await, has_image("roadstead.local/demo:3").await),
        (false, true),
        "imported images stay"
    );
    let freed =
        async || node_volumes::disk_usage(&rig.config.root_dir).is_ok_and(|used| used.bytes < 8 << 20);
    rig.eventually("the disk is free again", freed).await;

    // The eviction reason shows that the pod survived both earlier shortages.
    rig.restart(json!({ "evictionSoft": { "pid.available": "1G" }, "evictionSoftGracePeriod": { "pid.available": "200ms" } })).await;
    expect_failed(rig, "modest", "Evicted", "low on resource: pids").await;
    rig.wait_for_condition("PIDPressure", "True").await;
}

pub async fn critical_pods_terminate_last_at_shutdown(rig: &mut NodeRig) {
    // If the previous scenario has run, the pod's termination also shows that it survived the pressure.
    if rig.field(&pod("critical"), "").await.is_null() {
        start_pod_that_records_termination(rig, "critical", "system-node-critical", "0").await;
    }
    rig.restart(json!({ "shutdownGracePeriod": "2m", "shutdownGracePeriodCriticalPods": "1m" })).await;
    rig.wait_for_condition("PIDPressure", "False").await;
    start_pod_that_records_termination(rig, "ordinary", "", "0.5").await;
    rig.kubelet.shut_down().await;
    assert_eq!(std::fs::read_to_string(rig.host_dir("ends").join("order")).unwrap(), "ordinary\ncritical\n");
    for name in ["ordinary", "critical"] {
        expect_failed(rig, name, "Terminated", "imminent node shutdown").await;
    }
    rig.wait_for_condition("Ready", "False").await;
    rig.create_pod("too-late", json!({}), json!({})).await;
    expect_failed(rig, "too-late", "NodeShutdown", "the node is shutting down").await;
}

/// Creates a pod with an emptyDir at `/v` that runs `script` and keeps running.
async fn start(rig: &NodeRig, name: &str, script: &str, empty_dir: Value, resources: Value) -> String {
    let command = json!(["sh", "-c", format!("trap 'exit 1' TERM; {script} & sleep 999 & wait")]);
    let container = json!({ "command": command, "resources": resources, "volumeMounts": [{ "name": "v", "mountPath": "/v" }] });
    rig.create_pod(name, json!({ "volumes": [{ "name": "v", "emptyDir": empty_dir }] }), container).await
}

async fn start_pod_that_records_termination(rig: &NodeRig, name: &str, class: &str, takes_s: &str) {
    let dir = rig.host_dir("ends");
    let script = format!(
        "trap 'sleep {takes_s}; echo {name} >> /v/order; exit 1' TERM; touch /v/{name}; sleep 999 & wait"
    );
    let spec =
        json!({ "priorityClassName": class, "volumes": [{ "name": "v", "hostPath": { "path": dir } }] });
    rig.create_pod(
        name,
        spec,
        json!({ "command": ["sh", "-c", script], "volumeMounts": [{ "name": "v", "mountPath": "/v" }] }),
    )
    .await;
    rig.eventually("the signal handler is installed", async || dir.join(name).exists()).await;
}

pub async fn expect_failed(rig: &NodeRig, name: &str, reason: &str, message: &str) -> Value {
    rig.wait_for_field(&pod(name), "/status/phase", "Failed").await;
    let status = rig.field(&pod(name), "/status").await;
    assert!(
        status["reason"] == reason && status["message"].as_str().unwrap().contains(message),
        "{name}: {status}"
    );
    status
}
