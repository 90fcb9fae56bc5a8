//! Tests of the scheduler against the in-memory fake API.

#![allow(clippy::disallowed_methods, reason = "tests serve no tenants")]

mod devices;

use std::sync::Arc;

use api_machinery::{Gvr, Status, StatusReason};
use serde_json::{Value, json};
use tenant_client::fake::{FakeApi, TokioClock, wait_until};
use tenant_scheduler::{Scheduler, SchedulerOptions};
use tokio_util::sync::CancellationToken;

const PODS: Gvr = Gvr::core("pods");
const NODES: Gvr = Gvr::core("nodes");
const EVENTS: Gvr = Gvr::core("events");

fn start() -> (FakeApi, CancellationToken) {
    let clock = TokioClock::shared();
    let api = FakeApi::new(clock.clone());
    let stop = CancellationToken::new();
    let config =
        SchedulerOptions { holder: "cell-1".to_owned(), version: api_kinds::EmulationVersion::LATEST };
    tokio::spawn(Scheduler::run(Arc::new(api.clone()), clock, config, stop.clone()));
    (api, stop)
}
fn node(api: &FakeApi, name: &str, cpu: &str) {
    api.put(
        &NODES,
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name},
        "status": {"allocatable": {"cpu": cpu, "memory": "8Gi", "pods": "110"}}}),
    );
}
fn pod(api: &FakeApi, name: &str, cpu: &str, priority: i32) {
    api.put(
        &PODS,
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "d"},
        "spec": {"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
        "status": {"phase": "Pending"}}),
    );
}
fn node_of(api: &FakeApi, name: &str) -> String {
    let pod = api.read(&PODS, "d", name).unwrap_or(Value::Null);
    pod["spec"]["nodeName"].as_str().unwrap_or_default().to_owned()
}
fn is_deleting(api: &FakeApi, name: &str) -> bool {
    !api.read(&PODS, "d", name).unwrap()["metadata"]["deletionTimestamp"].is_null()
}
/// Returns the reason and message of the pod's first condition.
fn condition_text(api: &FakeApi, name: &str) -> String {
    let condition = &api.read(&PODS, "d", name).unwrap()["status"]["conditions"][0];
    ["reason", "message"].map(|part| condition[part].as_str().unwrap_or_default()).join(": ")
}
fn reasons(api: &FakeApi) -> Vec<String> {
    let events = api.all(&EVENTS).into_iter();
    let mut reasons: Vec<String> =
        events.filter_map(|event| Some(event["reason"].as_str()?.to_owned())).collect();
    reasons.sort();
    reasons.dedup();
    reasons
}

#[tokio::test(start_paused = true)]
async fn binds_pods_and_reports_failures() {
    let (api, _stop) = start();
    node(&api, "n1", "4");
    for index in 0..4 {
        pod(&api, &format!("p{index}"), "1", 0);
    }
    wait_until("four pods are bound", || (0..4).all(|index| node_of(&api, &format!("p{index}")) == "n1"))
        .await;
    pod(&api, "late", "1", 0);
    wait_until("the fifth pod is reported unschedulable", || {
        let pod = api.read(&PODS, "d", "late").unwrap();
        let expected = "0/1 nodes are available: 1 Insufficient cpu. no new claims to deallocate, preemption: \
            0/1 nodes are available: 1 No preemption victims found for incoming pod.";
        pod["status"]["conditions"][0]["message"] == expected
    })
    .await;
    wait_until("events are written", || reasons(&api) == ["FailedScheduling", "Scheduled"]).await;
    node(&api, "n2", "1");
    wait_until("a new node is used", || node_of(&api, "late") == "n2").await;
    let lease = Gvr::new("coordination.k8s.io", "v1", "leases");
    wait_until("the Lease names the leader", || {
        api.read(&lease, "kube-system", "kube-scheduler")
            .is_some_and(|lease| lease["spec"]["holderIdentity"] == "cell-1")
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn pending_pod_is_bound_when_capacity_is_freed() {
    let (api, _stop) = start();
    node(&api, "n1", "1");
    pod(&api, "a", "1", 0);
    wait_until("the first is bound", || node_of(&api, "a") == "n1").await;
    pod(&api, "b", "1", 0);
    wait_until("the second waits", || reasons(&api).contains(&"FailedScheduling".to_owned())).await;
    api.remove(&PODS, "d", "a");
    wait_until("it gets the freed capacity", || node_of(&api, "b") == "n1").await;
}

#[tokio::test(start_paused = true)]
async fn retries_a_failed_binding() {
    let (api, _stop) = start();
    api.fail_next("bind", "pods", Status::failure(500, StatusReason::InternalError, "not now"));
    node(&api, "n1", "1");
    pod(&api, "a", "1", 0);
    let expected = "SchedulerError: running Bind plugin \"DefaultBinder\": not now";
    wait_until("the failure is reported", || condition_text(&api, "a") == expected).await;
    wait_until("it is eventually bound", || node_of(&api, "a") == "n1").await;
}

#[tokio::test(start_paused = true)]
async fn preempts_a_lower_priority_pod() {
    let (api, _stop) = start();
    node(&api, "n1", "1");
    pod(&api, "lesser", "1", 0);
    wait_until("the low-priority pod is bound", || node_of(&api, "lesser") == "n1").await;
    pod(&api, "greater", "1", 1000);
    wait_until("the low-priority pod is deleted", || {
        let lesser = api.read(&PODS, "d", "lesser").unwrap();
        !lesser["metadata"]["deletionTimestamp"].is_null()
    })
    .await;
    assert_eq!(api.read(&PODS, "d", "greater").unwrap()["status"]["nominatedNodeName"], "n1");
    api.remove(&PODS, "d", "lesser");
    wait_until("the high-priority pod is bound", || node_of(&api, "greater") == "n1").await;
}

#[tokio::test(start_paused = true)]
async fn relists_after_watch_expires() {
    let (api, _stop) = start();
    node(&api, "n1", "2");
    pod(&api, "a", "1", 0);
    wait_until("bound", || node_of(&api, "a") == "n1").await;
    api.fail_next("watch", "pods", Status::expired("compacted"));
    api.compact();
    pod(&api, "b", "1", 0);
    wait_until("bound after a relist", || node_of(&api, "b") == "n1").await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_scheduler_writes_nothing() {
    let (api, _stop) = start();
    node(&api, "n1", "2");
    pod(&api, "a", "1", 0);
    wait_until("bound", || node_of(&api, "a") == "n1").await;
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    api.clear_writes();
    tokio::time::sleep(std::time::Duration::from_secs(3600)).await;
    assert_eq!(api.writes(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn profiles_come_from_a_config_map() {
    let (api, _stop) = start();
    node(&api, "n1", "4");
    let pending = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mine", "namespace": "d"},
        "spec": {"schedulerName": "mine", "containers": []}, "status": {"phase": "Pending"}});
    api.put(&PODS, pending);
    pod(&api, "plain", "1", 0);
    wait_until("the known profile is served", || node_of(&api, "plain") == "n1").await;
    assert_eq!(node_of(&api, "mine"), "", "no profile has that name");

    let set_configuration = |text: &str| {
        let meta = json!({"name": "kube-scheduler", "namespace": "kube-system"});
        let map =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta, "data": {"config.yaml": text}});
        api.put(&Gvr::core("configmaps"), map);
    };

    set_configuration(
        "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\nprofiles: 7\n",
    );
    wait_until("the invalid configuration is reported", || {
        reasons(&api).contains(&"InvalidConfiguration".to_owned())
    })
    .await;

    set_configuration(concat!(
        "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n",
        "profiles:\n- schedulerName: default-scheduler\n- schedulerName: mine\n"
    ));
    wait_until("the new profile is served", || node_of(&api, "mine") == "n1").await;
    pod(&api, "later", "1", 0);
    wait_until("the old profile is still served", || node_of(&api, "later") == "n1").await;
}

#[tokio::test(start_paused = true)]
async fn binds_pod_after_its_volume_is_provisioned() {
    let (api, _stop) = start();
    node(&api, "n1", "4");
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "c"},
        "provisioner": "x.io/csi", "volumeBindingMode": "WaitForFirstConsumer"});
    api.put(&Gvr::new("storage.k8s.io", "v1", "storageclasses"), class);
    let claims = Gvr::core("persistentvolumeclaims");
    let claim = |annotations: Value, volume: &str| {
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": "data", "namespace": "d", "annotations": annotations},
            "spec": {"storageClassName": "c", "volumeName": volume}})
    };
    api.put(&claims, claim(json!({}), ""));
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let pending = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db", "namespace": "d"},
        "spec": {"containers": [], "volumes": [volume]}, "status": {"phase": "Pending"}});
    api.put(&PODS, pending);
    let selected = "volume.kubernetes.io/selected-node";
    wait_until("the claim has the selected node", || {
        api.read(&claims, "d", "data").unwrap()["metadata"]["annotations"][selected] == "n1"
    })
    .await;
    assert_eq!(node_of(&api, "db"), "", "not before the volume is there");
    api.put(&claims, claim(json!({selected: "n1", "pv.kubernetes.io/bind-completed": "yes"}), "v1"));
    wait_until("the pod follows", || node_of(&api, "db") == "n1").await;
}

#[tokio::test(start_paused = true)]
async fn gated_pod_is_scheduled_after_gates_are_removed() {
    let (api, _stop) = start();
    node(&api, "n1", "4");
    let gated = |gates: Value| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "g", "namespace": "d"},
            "spec": {"containers": [], "schedulingGates": gates}, "status": {"phase": "Pending"}})
    };
    api.put(&PODS, gated(json!([{"name": "x.io/wait"}])));
    pod(&api, "other", "1", 0);
    wait_until("another is bound", || node_of(&api, "other") == "n1").await;
    assert_eq!(node_of(&api, "g"), "");
    api.put(&PODS, gated(json!([])));
    wait_until("it is bound", || node_of(&api, "g") == "n1").await;
}

/// Time is paused: it passes only while the scheduler waits for a timer.
#[tokio::test(start_paused = true)]
async fn preemptors_are_bound_without_backoff() {
    let (api, _stop) = start();
    let names = |prefix: &'static str| (0..5).map(move |index| format!("{prefix}{index}"));
    names("n").for_each(|name| node(&api, &name, "1"));
    names("low").for_each(|name| pod(&api, &name, "1", 0));
    wait_until("the nodes are full", || names("low").all(|name| !node_of(&api, &name).is_empty())).await;
    let began = tokio::time::Instant::now();
    names("high").for_each(|name| pod(&api, &name, "1", 9));
    for name in names("low") {
        wait_until("the victim is terminating", || is_deleting(&api, &name)).await;
        api.remove(&PODS, "d", &name);
    }
    wait_until("all have a node", || names("high").all(|name| !node_of(&api, &name).is_empty())).await;
    assert_eq!(began.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn deleting_a_nominated_pod_frees_its_capacity() {
    let (api, _stop) = start();
    node(&api, "n1", "2");
    pod(&api, "victim", "1", 0);
    wait_until("the first is bound", || node_of(&api, "victim") == "n1").await;
    pod(&api, "greater", "2", 9);
    wait_until("the victim is terminating", || is_deleting(&api, "victim")).await;
    pod(&api, "small", "1", 0);
    wait_until("the small one waits", || condition_text(&api, "small").contains("Insufficient cpu")).await;
    let began = tokio::time::Instant::now();
    api.remove(&PODS, "d", "greater");
    wait_until("it gets the freed capacity", || node_of(&api, "small") == "n1").await;
    assert_eq!(began.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn expensive_pod_fails_and_others_are_scheduled() {
    // Each taint is compared with every toleration.
    const COUNT: usize = 40_000;
    let (api, _stop) = start();
    node(&api, "plain", "4");
    let taints = vec![json!({"key": "t", "effect": "NoSchedule"}); COUNT];
    api.put(&NODES, json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "tainted"}, "spec": {"taints": taints}}));

    let mut tolerations = vec![json!({"key": "a"}); COUNT];
    tolerations.push(json!({"operator": "Exists"}));
    api.put(
        &PODS,
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "expensive", "namespace": "d"},
        "spec": {"priority": 10, "containers": [{"name": "c"}], "tolerations": tolerations}}),
    );
    pod(&api, "ordinary", "1", 0);

    wait_until("both pods have an Event", || reasons(&api) == ["FailedScheduling", "Scheduled"]).await;
    assert_eq!(node_of(&api, "ordinary"), "plain");
    wait_until("the failure is in the pod's condition", || {
        condition_text(&api, "expensive")
            .starts_with("SchedulerError: scheduling this pod needs too much CPU")
    })
    .await;
    assert_eq!(node_of(&api, "expensive"), "");
}
