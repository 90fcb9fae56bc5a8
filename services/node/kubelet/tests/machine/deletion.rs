//! Tests the deletion of pods, of their ServiceAccounts and of the Node.

use std::time::{Duration, Instant};

use dev_testkit::check_time;
use http::Method;
use serde_json::{Value, json};

use crate::machine::rig::{DEFAULT, NODE, NodeRig, pod};

const READ_TOKEN: &str = "cat /var/run/secrets/kubernetes.io/serviceaccount/token";

pub async fn a_forced_deletion_kills_the_pod(rig: &NodeRig) {
    let uid = run_stubborn_pod(rig, "forced", "default").await;
    let started = Instant::now();
    delete(rig, &format!("{}?gracePeriodSeconds=0", pod("forced"))).await;
    wait_until_stopped(rig, &uid).await;
    check_time("the end of a force-deleted pod", started.elapsed(), Duration::from_secs(1)).unwrap();
}

pub async fn a_recreated_account_gives_its_pods_new_tokens(rig: &NodeRig) {
    rig.create(&format!("{DEFAULT}/serviceaccounts"), "app", json!({})).await;
    run_stubborn_pod(rig, "client", "app").await;
    check_token_is_replaced(rig, "client", "app").await;

    delete(rig, &pod("client")).await;
    check_token_is_replaced(rig, "client", "app").await;
    rig.delete_pod("client").await;
}

pub async fn terminations_continue_after_a_restart(rig: &mut NodeRig) {
    rig.create(&format!("{DEFAULT}/serviceaccounts"), "slow", json!({})).await;
    let (_, orphan_uid) =
        tokio::join!(run_stubborn_pod(rig, "slow", "slow"), run_stubborn_pod(rig, "orphan", "default"));
    rig.kubelet.stop(Duration::from_secs(60)).await;
    delete(rig, &pod("slow")).await;
    delete(rig, &format!("{}?gracePeriodSeconds=0", pod("orphan"))).await;

    rig.restart(json!({})).await;
    tokio::join!(wait_until_stopped(rig, &orphan_uid), check_token_is_replaced(rig, "slow", "slow"));
    rig.delete_pod("slow").await;
}

pub async fn a_deleted_node_returns_unless_it_was_cordoned(rig: &mut NodeRig) {
    rig.patch(NODE, json!({ "spec": { "unschedulable": true } })).await;
    delete(rig, NODE).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(rig.field(NODE, "").await, Value::Null);
    rig.restart(json!({})).await;
    rig.wait_for_condition("Ready", "True").await;

    let started = Instant::now();
    delete(rig, NODE).await;
    rig.wait_for_condition("Ready", "True").await;
    check_time("the return of a deleted Node", started.elapsed(), Duration::from_millis(1500)).unwrap();
}

/// Runs some time after the Node has returned, so that it need not wait for the next renewal.
pub async fn the_lease_belongs_to_the_current_node(rig: &NodeRig) {
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n1";
    rig.wait_for_field(lease, "/metadata/ownerReferences/0/uid", rig.field(NODE, "/metadata/uid").await)
        .await;
}

/// Recreates the account of the pod `name`, and checks that only the pod's new token is valid.
async fn check_token_is_replaced(rig: &NodeRig, name: &str, account: &str) {
    let is_valid = async |token: &str| {
        let review = json!({ "spec": { "token": token } });
        let review = rig.api.create("/apis/authentication.k8s.io/v1/tokenreviews", &review).await.unwrap();
        review["status"]["authenticated"] == true
    };
    let old_token = rig.sh(name, READ_TOKEN).await;
    assert!(is_valid(&old_token).await);

    delete(rig, &format!("{DEFAULT}/serviceaccounts/{account}")).await;
    rig.create(&format!("{DEFAULT}/serviceaccounts"), account, json!({})).await;
    let started = Instant::now();
    rig.eventually("the pod has a new token", async || is_valid(&rig.sh(name, READ_TOKEN).await).await).await;
    check_time("the replacement of a token", started.elapsed(), Duration::from_secs(4)).unwrap();
    assert!(!is_valid(&old_token).await);
}

/// Runs a pod that ignores SIGTERM, with a grace period that is longer than the rig's timeout. Returns its UID.
async fn run_stubborn_pod(rig: &NodeRig, name: &str, account: &str) -> String {
    let spec = json!({ "serviceAccountName": account, "terminationGracePeriodSeconds": 1000 });
    let uid = rig.create_pod(name, spec, json!({ "command": ["sleep", "1000"] })).await;
    rig.wait_for_field(&pod(name), "/status/phase", "Running").await;
    uid
}

async fn wait_until_stopped(rig: &NodeRig, uid: &str) {
    let labels = [("io.kubernetes.pod.uid".to_owned(), uid.to_owned())];
    let is_stopped = async || {
        let containers = rig.cri.list_containers(labels.clone().into()).await.unwrap();
        containers
            .iter()
            .all(|container| container.state() == node_runtime::cri::ContainerState::ContainerExited)
    };
    rig.eventually("the pod's containers have stopped", is_stopped).await;
}

async fn delete(rig: &NodeRig, path: &str) {
    let (code, body) = rig.api.call(Method::DELETE, path, None).await.unwrap();
    assert_eq!(code, 200, "{body}");
}

pub async fn a_pod_whose_shim_hangs_is_deleted(rig: &NodeRig) {
    use nix::sys::signal::{Signal, kill};

    rig.create_pod("hung", json!({}), json!({})).await;
    rig.wait_for_field(&pod("hung"), "/status/phase", "Running").await;
    let labels = [("io.kubernetes.pod.name".to_owned(), "hung".to_owned())];
    let sandbox = rig.cri.list_pod_sandboxes(labels.into()).await.unwrap().remove(0).id;
    let is_shim = |pid: &i32| {
        let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        command.contains("containerd-shim") && command.contains(&sandbox)
    };
    let mut pids = std::fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());

    // The rig kills its shims when it stops, also after a failure.
    kill(nix::unistd::Pid::from_raw(pids.find(is_shim).unwrap()), Signal::SIGSTOP).unwrap();
    rig.delete_pod("hung").await;
    rig.wait_for_warning("shim, which did not respond").await;
}
