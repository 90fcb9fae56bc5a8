//! The node shared by the test cases, with helpers for creating pods and waiting for them.

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use base_clock::{Clock, SharedClock};
use base_net::pki::Ca;
use base_net::tasks::TaskGroup;
use base_poll::Wait;
use futures::FutureExt;
use jiff::{SignedDuration, Timestamp};
use node_kubelet::{CgroupManager, Kubelet, KubeletConfig};
use node_runtime::{Containerd, CriClient, clean_up_runtime, images};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::kubelet::api::{FakeApi, merge};

pub const DEMO: &str = "roadstead.local/demo:1";

/// A script that runs until SIGTERM and then exits with 0.
pub const IDLE: &str = "trap 'exit 0' TERM; sleep 1000 & wait";

const TIMEOUT: Duration = Duration::from_secs(180);
pub const WAIT: Wait = Wait::up_to(TIMEOUT).every_ms(100);

pub struct TestNode {
    pub dir: PathBuf,
    pub api: FakeApi,
    pub cri: CriClient,
    pub clock: Arc<OffsetClock>,
    pub config: KubeletConfig,
    kubelet: Mutex<Option<Kubelet>>,
}

/// The system clock plus an offset that the test controls.
pub struct OffsetClock {
    real: SharedClock,
    /// Offsets of the wall clock and of the monotonic clock.
    pub offsets: Mutex<(SignedDuration, Duration)>,
}

impl Clock for OffsetClock {
    fn now(&self) -> Timestamp {
        self.real.now() + self.offsets.lock().0
    }
    fn monotonic(&self) -> Duration {
        self.real.monotonic() + self.offsets.lock().1
    }
}

/// Re-executes the calling test in its own namespaces, and runs `test` there on a new node.
pub fn on_a_node(test: impl AsyncFnOnce(&TestNode)) {
    on_a_node_with_max_pods(110, test);
}

pub fn on_a_node_with_max_pods(max_pods: u32, test: impl AsyncFnOnce(&TestNode)) {
    // All files are in this `/run`, which keeps containerd's database off the disk and is removed with the
    // test.
    let setup_script = "ip link set lo up && mount -t tmpfs -o size=4g tmpfs /run && ";
    if let Some(status) = dev_testkit::rerun_in_namespaces(&["--net"], setup_script).unwrap() {
        return assert!(status.success());
    }

    tracing_subscriber::fmt().with_ansi(false).init();
    let tokio_runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    tokio_runtime.block_on(async {
        let mut node = TestNode::new().await;
        node.config.capacity.pods = max_pods;
        let mut runtime = crate::kubelet::runtime(&node.dir);
        runtime.search_path += ":/run/node/bin";
        let containerd = Containerd::start(runtime, &TaskGroup::new()).await.unwrap();
        node.start_kubelet().await;
        let outcome = AssertUnwindSafe(test(&node)).catch_unwind().await;

        node.kill_kubelet().await;
        containerd.stop().await;
        let cgroups = CgroupManager::detect(&node.config.cgroup_root).unwrap();
        WAIT.assert("the node's cgroups are gone", async || {
            clean_up_runtime(containerd.socket(), &[]).await.is_ok() && cgroups.remove_all().is_ok()
        })
        .await;
        assert!(outcome.is_ok());
    });
}

impl TestNode {
    async fn new() -> TestNode {
        let dir = PathBuf::from("/run/node");
        let api = FakeApi::new();
        images::demo_from_host_busybox(1).await.unwrap().write_to(&dir.join("images")).unwrap();
        crate::kubelet::network(&dir.join("cni"));

        let mut config = crate::kubelet::config(&dir, &api, &Ca::generate("test-ca").unwrap());
        let clock = Arc::new(OffsetClock { real: config.clock, offsets: Mutex::default() });
        config.clock = clock.clone();
        config.cgroup_root = format!("/roadstead-test-{:08x}", rand::random::<u32>());
        config.capacity.cpu_millis = 10_000;
        config.capacity.memory_bytes = 4 << 30;
        config.pods.swap_behavior = serde_json::from_value(json!("LimitedSwap")).unwrap();
        config.pods.pod_pids_limit = Some(500);
        // The namespace of the scenarios can use three of them.
        config.pods.max_parallel_image_pulls = 4.try_into().unwrap();
        config.pods.image_credential_provider_config = Some(dir.join("providers.yaml"));
        config.pods.image_credential_provider_bin_dir = Some("/bin".into());

        let cri = CriClient::connect(&config.cri_socket).unwrap();
        let node = TestNode { dir, api, cri, clock, config, kubelet: Mutex::default() };
        node.write("providers.yaml", super::images::PROVIDERS);

        // Add a second runtime that logs its invocations, and a small disk for pod directories that is easy
        // to fill.
        node.write("bin/crun", "#!/bin/sh\necho \"$@\" >> /run/node/crun.log\nexec runc \"$@\"\n");
        node.shell(
            "chmod +x bin/crun && mkdir -p kubelet/pods && mount -t tmpfs -o size=8m tmpfs kubelet/pods",
        );
        node
    }

    pub async fn start_kubelet(&self) {
        let kubelet = Kubelet::run(self.config.clone(), &TaskGroup::new()).await.unwrap();
        *self.kubelet.lock() = Some(kubelet);
    }

    /// Drops every task and cancels every runtime call immediately, as SIGKILL would.
    pub async fn kill_kubelet(&self) {
        let Some(kubelet) = self.kubelet.lock().take() else { return };
        kubelet.stop(TIMEOUT).await;
    }

    /// Binds a pod to the node. Its uid is its name.
    pub async fn create(&self, name: &str, spec: Value) {
        self.create_annotated(name, json!({}), spec).await;
    }

    pub async fn create_annotated(&self, name: &str, annotations: Value, mut spec: Value) {
        let out = json!({ "name": "out", "hostPath": { "path": self.dir.join("out").join(name), "type": "DirectoryOrCreate" } });
        spec["volumes"] = spec["volumes"].as_array().into_iter().flatten().cloned().chain([out]).collect();
        spec["nodeName"] = json!("n1");
        let mut metadata = json!({ "name": name, "namespace": "blue", "uid": name, "generation": 1 });
        metadata["annotations"] = annotations;
        self.api
            .put(
                &path(name),
                json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec }),
            )
            .await;
    }

    /// Creates a pod and waits until it is ready.
    pub async fn run(&self, name: &str, spec: Value) -> Value {
        self.create(name, spec).await;
        self.ready(name).await
    }

    /// Patches a pod's spec and waits until the kubelet has observed the change.
    pub async fn change(&self, name: &str, spec: Value) {
        let generation = self.pod(name).await["metadata"]["generation"].as_i64().unwrap() + 1;
        self.api.patch(&path(name), &json!({ "metadata": { "generation": generation }, "spec": spec })).await;
        self.wait_for_status(name, "/observedGeneration", generation).await;
    }

    pub async fn begin_deletion(&self, name: &str, grace_s: i64) {
        let metadata =
            json!({ "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace_s });
        self.api.patch(&path(name), &json!({ "metadata": metadata })).await;
    }

    /// Waits until the pod is removed from both the API and the runtime.
    pub async fn wait_deleted(&self, name: &str) {
        self.wait_for(name, "gone", Value::is_null).await;
        let labels = [("io.kubernetes.pod.name".to_owned(), name.to_owned())];
        let has_none = async || {
            self.cri
                .list_pod_sandboxes(labels.clone().into())
                .await
                .is_ok_and(|sandboxes| sandboxes.is_empty())
        };
        WAIT.assert(&format!("{name} has no sandbox"), has_none).await;
    }

    pub async fn pod(&self, name: &str) -> Value {
        self.api.get(&path(name)).await.unwrap_or_default()
    }

    /// Waits until the pod satisfies `predicate`, and returns it.
    pub async fn wait_for(&self, name: &str, description: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        let goal = format!("{name} is {description}");
        WAIT.every_ms(50).until(&goal, async || Ok(self.pod(name).await), predicate).await.unwrap()
    }

    pub async fn ready(&self, name: &str) -> Value {
        self.wait_for(name, "ready", crate::kubelet::is_ready).await
    }

    /// Waits until the pod's status has `value` at `pointer`, and returns the pod.
    pub async fn wait_for_status(&self, name: &str, pointer: &str, value: impl Into<Value>) -> Value {
        let value = value.into();
        self.wait_for(name, &format!("{pointer} = {value}"), |pod| {
            pod["status"].pointer(pointer) == Some(&value)
        })
        .await
    }

    /// Waits until the pod's first container has this waiting reason, and returns the pod.
    pub async fn wait_for_waiting_reason(&self, name: &str, reason: &str) -> Value {
        self.wait_for_status(name, "/containerStatuses/0/state/waiting/reason", reason).await
    }

    /// Runs a script in the pod's first container and returns its output, with whitespace normalized.
    pub async fn exec(&self, name: &str, script: &str) -> String {
        let command = ["sh", "-c", script].map(str::to_owned).into();
        normalize_whitespace(
            &self
                .cri
                .exec_sync(&container_id(&self.pod(name).await, 0), command, TIMEOUT)
                .await
                .unwrap()
                .stdout,
        )
    }

    /// Runs a script in the node's directory and returns its output, with whitespace normalized.
    pub fn shell(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-c", script]).current_dir(&self.dir).output().unwrap();
        assert!(output.status.success(), "{script}: {}", normalize_whitespace(&output.stderr));
        normalize_whitespace(&output.stdout)
    }

    pub fn write(&self, file: &str, text: &str) {
        let file = self.dir.join(file);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, text).unwrap();
    }

    pub fn journal(&self, name: &str) -> String {
        normalize_whitespace(
            &std::fs::read(self.dir.join("out").join(name).join("journal")).unwrap_or_default(),
        )
    }

    /// Waits until the pod's journal equals `journal`.
    pub async fn wait_for_journal(&self, name: &str, journal: &str) {
        WAIT.assert(&format!("{name} notes {journal:?}"), async || self.journal(name).len() >= journal.len())
            .await;
        assert_eq!(self.journal(name), journal, "{name}");
    }
}

/// Returns a container that runs `script`, with `extra_fields` added.
pub fn container(name: &str, script: &str, extra_fields: Value) -> Value {
    let mounts = json!([{ "name": "out", "mountPath": "/out" }]);
    let mut container =
        json!({ "name": name, "image": DEMO, "command": command(script), "volumeMounts": mounts });
    merge(&mut container, &extra_fields);
    container
}

/// Adds one idle container to `spec`. `extra_fields` are added to that container.
pub fn idle(extra_fields: Value, mut spec: Value) -> Value {
    spec["containers"] = json!([container("main", IDLE, extra_fields)]);
    spec
}

/// Returns a command for `script` with two shell functions: `note` appends to the journal, and `await_note`
/// waits until it contains a word.
pub fn command(script: &str) -> Value {
    let helpers = r#"note() { echo "$@" >> /out/journal; }; await_note() { until grep -qs "$1" /out/journal; do sleep 0.1; done; }"#;
    json!(["sh", "-c", format!("{helpers}; {script}")])
}

pub fn path(name: &str) -> String {
    format!("/api/v1/namespaces/blue/pods/{name}")
}

/// The runtime's id of a main container.
pub fn container_id(pod: &Value, index: usize) -> String {
    pod["status"]["containerStatuses"][index]["containerID"]
        .as_str()
        .unwrap_or_default()
        .replace("containerd://", "")
}

/// Returns the pod's condition of this type, or null.
pub fn condition<'a>(pod: &'a Value, kind: &str) -> &'a Value {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|entry| entry["type"] == kind).unwrap_or(&Value::Null)
}

fn normalize_whitespace(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ")
}
