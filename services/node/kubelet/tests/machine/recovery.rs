//! Tests that the node recovers by itself from a full disk, exhausted inodes or process IDs, and an absence of
//! containerd, and that it evicts only the pod that is at fault.
//!
//! Pods exhaust only the rig's tmpfs and the rig's cgroup. The tmpfs and the pods end with the test's namespaces.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::statvfs::{Statvfs, statvfs};
use serde_json::{Value, json};

use crate::machine::pressure::expect_failed;
use crate::machine::rig::{NODE, NodeRig, condition, pod};

/// A pod that uses a little of everything and must never be evicted. Its name sorts first, so it would lose a tie.
const QUIET: &str = "a-quiet-pod";

/// Directories of the host with a file each: a hostPath, a part of a persistent volume, and the target of links.
const KEPT_DIRS: [&str; 3] = ["kept-host", "kept-claim/part", "kept-link"];

/// Starts processes until that fails. The count is a second limit, in case the cgroup's limit does not apply.
const FORK_BOMB: &str = "(for i in $(seq 400); do sleep 999 & done)";

pub async fn a_disk_that_an_empty_dir_fills_is_freed(rig: &mut NodeRig) {
    fill_disk(rig, "fills-empty-dir", "cat /dev/zero >> /v/x", "ephemeral-storage", false).await;
}

pub async fn a_disk_that_a_deleted_file_fills_is_freed(rig: &mut NodeRig) {
    for (name, file) in [("hides-in-empty-dir", "/v/x"), ("hides-in-root", "/x")] {
        let script = format!("[ $open ] || {{ exec 3> {file}; rm {file}; open=1; }}; cat /dev/zero >&3");
        fill_disk(rig, name, &script, "ephemeral-storage", false).await;
    }
}

pub async fn a_disk_that_a_container_fills_is_freed(rig: &mut NodeRig) {
    fill_disk(rig, "fills-root", "cat /dev/zero >> /x", "ephemeral-storage", true).await;
    fill_disk(rig, "fills-hosts", "cat /dev/zero >> /etc/hosts", "ephemeral-storage", false).await;
    fill_disk(rig, "fills-message", "cat /dev/zero >> /dev/termination-log", "ephemeral-storage", false)
        .await;
}

pub async fn exhausted_inodes_are_freed(rig: &mut NodeRig) {
    for (name, dir, restarts) in [("files-in-empty-dir", "/v", true), ("files-in-root", "/etc", false)] {
        fill_disk(
            rig,
            name,
            &format!("while echo -n > {dir}/$((i += 1)); do true; done"),
            "inodes",
            restarts,
        )
        .await;
    }
}

pub async fn a_disk_at_95_percent_evicts_only_the_writer(rig: &mut NodeRig) {
    let quiet = prepare(rig).await;
    let before = disk(rig);
    let blocks = before.blocks_available() - before.blocks() / 20;
    let script = format!("dd if=/dev/zero of=/x bs={} count={blocks}", before.fragment_size());
    start(rig, "writer", &script).await;

    expect_failed(rig, "writer", "Evicted", "low on resource: ephemeral-storage").await;
    expect_recovery(rig, "DiskPressure", &quiet).await;
}

pub async fn a_critical_pod_that_fills_the_disk_is_evicted(rig: &mut NodeRig) {
    let quiet = prepare(rig).await;
    let available = disk(rig).blocks_available() * disk(rig).fragment_size();
    let script = format!("head -c {} /dev/zero > /x; exec sleep 999", available * 3 / 4);
    let spec = json!({ "priorityClassName": "system-node-critical" });
    rig.create_pod("claims-priority", spec, json!({ "command": ["sh", "-c", script] })).await;

    expect_failed(rig, "claims-priority", "Evicted", "low on resource: ephemeral-storage").await;
    expect_recovery(rig, "DiskPressure", &quiet).await;
}

pub async fn a_dead_container_is_emptied_instead_of_evicting_a_pod(rig: &mut NodeRig) {
    let quiet = prepare(rig).await;
    let before = disk(rig);
    // Each attempt stays above the threshold of 24 MiB, but two together do not.
    let mib = ((before.blocks_available() * before.fragment_size()) >> 20) - 30;
    let script = format!("dd if=/dev/zero of=/x bs=1M count={mib}; mkdir /v/once && exit 1; touch /done");
    start(rig, "restarts", &script).await;

    rig.wait_for_field(&pod("restarts"), "/status/containerStatuses/0/restartCount", 1).await;
    run_script(rig, "restarts").await;
    rig.eventually("the second attempt has written", async || {
        rig.sh("restarts", "ls /done").await == "/done"
    })
    .await;
    let has_space = async || (disk(rig).blocks_available() * before.fragment_size()) >> 20 >= 24;
    rig.eventually("the first attempt's files are deleted", has_space).await;
    assert_eq!(rig.field(&pod("restarts"), "/status/reason").await, Value::Null);
    rig.delete_pod("restarts").await;
    expect_recovery(rig, "DiskPressure", &quiet).await;
}

pub async fn a_fork_bomb_is_evicted(rig: &mut NodeRig) {
    let quiet = prepare(rig).await;
    let cgroup = pids_cgroup(rig);
    let machine_limit =
        ["pid_max", "threads-max"].map(|name| number(&Path::new("/proc/sys/kernel").join(name)));
    assert!(
        Some(number(&cgroup.join("kubepods/pids.max"))) < machine_limit.into_iter().min(),
        "pods cannot take all process IDs of the machine"
    );

    let limit = number(&cgroup.join("pids.current")) + 150;
    fs::write(cgroup.join("pids.max"), limit.to_string()).unwrap();
    start(rig, "forks", FORK_BOMB).await;
    expect_failed(rig, "forks", "Evicted", "low on resource: pids").await;
    expect_recovery(rig, "PIDPressure", &quiet).await;
    fs::write(cgroup.join("pids.max"), "max").unwrap();
}

/// containerd and its shims cannot stop a container without starting a process.
pub async fn process_ids_are_freed_without_containerd(rig: &mut NodeRig) {
    let quiet = prepare(rig).await;
    let cgroup = pids_cgroup(rig);
    let used = || number(&cgroup.join("pids.current"));
    start(rig, "many", "for i in $(seq 100); do sleep 999 & done; touch /done").await;
    rig.eventually("the processes run", async || rig.sh("many", "ls /done").await == "/done").await;

    rig.stop_containerd().await;
    let limit = used();
    fs::write(cgroup.join("pids.max"), limit.to_string()).unwrap();
    rig.eventually("the processes are gone", async || used() < limit - 100).await;
    fs::write(cgroup.join("pids.max"), "max").unwrap();

    rig.start_containerd().await;
    expect_failed(rig, "many", "Evicted", "low on resource: pids").await;
    expect_recovery(rig, "PIDPressure", &quiet).await;
}

pub async fn the_node_stays_ready_while_containerd_is_away(rig: &mut NodeRig) {
    let quiet = prepare(rig).await;
    let before = rig.field(NODE, "/status").await;
    rig.stop_containerd().await;

    // A new extended resource makes the kubelet report its status at once.
    rig.patch(&format!("{NODE}/status"), json!({ "status": { "capacity": { "example.com/away": "1" } } }))
        .await;
    rig.wait_for_field(NODE, "/status/allocatable/example.com~1away", "1").await;
    let during = rig.field(NODE, "/status").await;
    rig.start_containerd().await;

    assert_eq!(condition(&during, "Ready")["status"], "True");
    assert_eq!(during["nodeInfo"], before["nodeInfo"]);
    assert!(during["images"].as_array().is_some_and(|images| !images.is_empty()), "{during}");
    expect_recovery(rig, "DiskPressure", &quiet).await;
}

/// The absence spans a check of the runtime, and many probes that cannot run.
pub async fn pods_stay_ready_while_containerd_is_away_for_11_seconds(rig: &mut NodeRig) {
    let quiet = prepare(rig).await;
    let probe = json!({ "exec": { "command": ["true"] }, "periodSeconds": 1, "timeoutSeconds": 5 });
    rig.create_pod("probed", json!({}), json!({ "readinessProbe": probe, "livenessProbe": probe })).await;
    rig.wait_for_field(&pod("probed"), "/status/containerStatuses/0/ready", true).await;

    // A condition that changes and changes back has a new transition time.
    let readiness = async |rig: &NodeRig| {
        let node = condition(&rig.field(NODE, "/status").await, "Ready");
        let status = rig.field(&pod("probed"), "/status").await;
        json!([
            node["status"],
            node["lastTransitionTime"],
            condition(&status, "Ready"),
            status["containerStatuses"]
        ])
    };
    let before = readiness(rig).await;

    rig.stop_containerd().await;
    let stopped_at = Instant::now();
    while stopped_at.elapsed() < Duration::from_secs(11) {
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(readiness(rig).await, before, "after {:?}", stopped_at.elapsed());
    }
    rig.start_containerd().await;

    expect_recovery(rig, "DiskPressure", &quiet).await;
    assert_eq!(readiness(rig).await, before);
    rig.delete_pod("probed").await;
}

/// Removes the quiet pod, and restores the rig's settings.
pub async fn clean_up(rig: &mut NodeRig) {
    if !rig.field(&pod(QUIET), "").await.is_null() {
        rig.delete_pod(QUIET).await;
        rig.restart(json!({})).await;
    }
}

/// Runs `script` again and again in a new pod, so that it also takes the space that garbage collection frees. With
/// `restarts`, the kubelet is restarted while the disk is full.
async fn fill_disk(rig: &mut NodeRig, name: &str, script: &str, resource: &str, restarts: bool) {
    let quiet = prepare(rig).await;
    let available = |rig: &NodeRig| match resource {
        "inodes" => disk(rig).files_free(),
        _ => disk(rig).blocks_available(),
    };
    let before = available(rig);

    start(rig, name, &format!("while true; do {script}; sleep 0.02; done")).await;
    rig.eventually("the disk is full", async || available(rig) == 0).await;
    if restarts {
        rig.restart(settings()).await;
    }
    expect_failed(rig, name, "Evicted", &format!("low on resource: {resource}")).await;
    expect_recovery(rig, "DiskPressure", &quiet).await;
    assert!(available(rig) > before * 9 / 10, "{name}: {} of {before} came back", available(rig));
}

/// Returns settings with which the node takes new pods as soon as a shortage has ended.
fn settings() -> Value {
    json!({ "evictionPressureTransitionPeriod": "0s" })
}

/// Starts the quiet pod unless it runs already, and returns the status of its container.
async fn prepare(rig: &mut NodeRig) -> Value {
    if rig.field(&pod(QUIET), "").await.is_null() {
        rig.restart(settings()).await;
        for name in KEPT_DIRS {
            fs::write(rig.host_dir(name).join("data"), "").unwrap();
        }
        let source = json!({ "path": rig.host_dir("kept-claim") });
        rig.claim("kept", json!({ "spec": { "hostPath": source } })).await;
        start(rig, QUIET, "touch /own; head -c 300000 /dev/zero > /v/own").await;
    }
    rig.field(&pod(QUIET), "/status/containerStatuses/0").await
}

/// Waits until the node has no pressure and starts pods from the same image again. Checks that the quiet pod has
/// not noticed, and that no data outside the evicted pod is lost.
async fn expect_recovery(rig: &NodeRig, pressure: &str, quiet: &Value) {
    rig.wait_for_condition(pressure, "False").await;
    rig.create_pod("afterward", json!({ "restartPolicy": "Never" }), json!({ "command": ["true"] })).await;
    rig.wait_for_field(&pod("afterward"), "/status/phase", "Succeeded").await;
    rig.delete_pod("afterward").await;

    let status = rig.field(&pod(QUIET), "/status").await;
    assert_eq!(status["reason"], Value::Null, "{status}");
    assert_eq!(status["containerStatuses"][0], *quiet);
    assert_eq!(condition(&status, "Ready")["status"], "True");
    // Listing the directories bypasses what the overlay has cached.
    assert_eq!(rig.sh(QUIET, "ls / /v | grep -cx own").await, "2", "a running pod keeps its files");
    for name in KEPT_DIRS {
        assert!(rig.host_dir(name).join("data").exists(), "{name}");
    }
}

/// Starts a pod that runs `script`, keeps running and ignores SIGTERM. It has an emptyDir at `/v`. It also has
/// mounts of the [`KEPT_DIRS`] and links to them, through which the kubelet must delete nothing.
async fn start(rig: &NodeRig, name: &str, script: &str) {
    let [host, _, linked] = KEPT_DIRS.map(|name| rig.host_dir(name));
    let volumes = json!([
        { "name": "v", "emptyDir": {} },
        { "name": "host", "hostPath": { "path": host } },
        { "name": "claim", "persistentVolumeClaim": { "claimName": "kept" } },
    ]);
    let mounts = json!([
        { "name": "v", "mountPath": "/v" },
        { "name": "host", "mountPath": "/v/host" },
        { "name": "claim", "mountPath": "/claim", "subPath": "part" },
    ]);

    let links = format!("ln -sn {0} /link; ln -sn {0} /v/link", linked.display());
    let gate = "until rm /v/go; do sleep 0.05; done";
    let script = format!("exec 2> /dev/null; {links}; {gate}; {script}; exec sleep 999");
    let container = json!({ "command": ["sh", "-c", script], "volumeMounts": mounts });
    rig.create_pod(name, json!({ "volumes": volumes }), container).await;
    run_script(rig, name).await;
}

/// Lets the pod's script begin once containerd has recorded the container's start, which needs disk space.
async fn run_script(rig: &NodeRig, name: &str) {
    rig.wait_for_field(&pod(name), "/status/containerStatuses/0/ready", true).await;
    let uid = rig.field(&pod(name), "/metadata/uid").await;
    let pod_dir = rig.config.root_dir.join("pods").join(uid.as_str().unwrap());
    fs::write(pod_dir.join("volumes/kubernetes.io~empty-dir/v/go"), "").unwrap();
}

/// Returns the state of the node's disk, after checking that it is the rig's small tmpfs.
fn disk(rig: &NodeRig) -> Statvfs {
    let dirs = [rig.config.root_dir.clone(), rig.containerd_root()];
    let [kubelet, containerd] = dirs.map(|dir| dir.metadata().unwrap().dev());
    let disk = statvfs(&rig.config.root_dir).unwrap();
    assert!(kubelet == containerd && disk.blocks() * disk.fragment_size() < 128 << 20);
    disk
}

/// Returns the directory of the cgroup that the rig created for its node, with cgroup v1 or v2.
fn pids_cgroup(rig: &NodeRig) -> PathBuf {
    let root = &rig.config.cgroup_root;
    assert!(root.starts_with("/roadstead-test-"));
    let dirs = ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"].map(|mount| PathBuf::from(format!("{mount}{root}")));
    dirs.into_iter().find(|dir| dir.join("pids.max").exists()).unwrap()
}

fn number(file: &Path) -> u64 {
    fs::read_to_string(file).unwrap().trim().parse().unwrap()
}
