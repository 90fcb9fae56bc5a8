//! The node that the cases share, and words for making pods and waiting for them.

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base_clock::{Clock, SharedClock};
use base_net::pki::Ca;
use base_net::tasks::Tasks;
use futures::FutureExt;
use jiff::{SignedDuration, Timestamp};
use node_kubelet::{Cgroups, Config, Kubelet};
use node_runtime::{Containerd, Cri, images, sweep};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::api::{FakeApi, merge};

pub const DEMO: &str = "roadstead.local/demo:1";

/// Runs until it is asked to stop, and then ends with 0.
pub const IDLE: &str = "trap 'exit 0' TERM; sleep 1000 & wait";

const PATIENCE: Duration = Duration::from_secs(180);

pub struct Node {
    pub folder: PathBuf,
    pub api: FakeApi,
    pub cri: Cri,
    pub clock: Arc<SetClock>,
    pub config: Config,
    kubelet: Mutex<Option<Kubelet>>,
}

/// The machine's clock, and what a test has added to it.
pub struct SetClock {
    real: SharedClock,
    /// To the wall clock, and to the monotonic one.
    pub ahead: Mutex<(SignedDuration, Duration)>,
}

impl Clock for SetClock {
    fn now(&self) -> Timestamp {
        self.real.now() + self.ahead.lock().0
    }
    fn monotonic(&self) -> Duration {
        self.real.monotonic() + self.ahead.lock().1
    }
}

/// Runs the test `name` again in namespaces of its own, and there `story` on a fresh node.
pub fn on_a_node(name: &str, story: impl AsyncFnOnce(&Node)) {
    if !nix::unistd::geteuid().is_root() {
        return println!("skipped: namespaces and containerd need root");
    }
    // All files are in this /run, which spares containerd's database the disk and vanishes with the test.
    let first = "ip link set lo up && mount -t tmpfs -o size=4g tmpfs /run && ";
    if let Some(status) = dev_testkit::alone(name, &["--net"], first).unwrap() {
        return assert!(status.success());
    }
    tracing_subscriber::fmt().with_ansi(false).init();
    let threads = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    threads.block_on(async {
        let node = Node::new().await;
        let mut runtime = crate::runtime(&node.folder);
        runtime.search_path += ":/run/node/bin";
        let containerd = Containerd::start(runtime, &Tasks::new()).await.unwrap();
        node.start_kubelet().await;
        let outcome = AssertUnwindSafe(story(&node)).catch_unwind().await;
        node.kill_kubelet().await;
        containerd.stop().await;
        let cgroups = Cgroups::detect(&node.config.cgroup_root).unwrap();
        eventually("the node's cgroups are gone", async || {
            sweep(containerd.socket(), &[]).await.is_ok() && cgroups.remove_all().is_ok()
        })
        .await;
        assert!(outcome.is_ok());
    });
}

impl Node {
    async fn new() -> Node {
        let (folder, api) = (PathBuf::from("/run/node"), FakeApi::new());
        images::demo_of_this_machine(1).await.unwrap().write_to(&folder.join("images")).unwrap();
        crate::network(&folder.join("cni"));
        let mut config = crate::config(&folder, &api, &Ca::generate("test-ca").unwrap());
        let clock = Arc::new(SetClock { real: config.clock, ahead: Mutex::default() });
        config.clock = clock.clone();
        config.cgroup_root = format!("/roadstead-test-{:08x}", rand::random::<u32>());
        config.capacity.cpu_millis = 10_000;
        config.capacity.memory_bytes = 4 << 30;
        config.pods.swap_behavior = serde_json::from_value(json!("LimitedSwap")).unwrap();
        config.pods.pod_pids_limit = Some(500);
        config.pods.max_parallel_image_pulls = 3.try_into().unwrap();
        config.pods.image_credential_provider_config = Some(folder.join("providers.yaml"));
        config.pods.image_credential_provider_bin_dir = Some("/bin".into());
        let cri = Cri::connect(&config.cri_socket).unwrap();
        let node = Node { folder, api, cri, clock, config, kubelet: Mutex::default() };
        node.write("providers.yaml", super::images::PROVIDERS);
        // A second runtime, which leaves word of whom it ran; and a disk for pods' folders that is soon full.
        node.write("bin/crun", "#!/bin/sh\necho \"$@\" >> /run/node/crun.log\nexec runc \"$@\"\n");
        node.shell(
            "chmod +x bin/crun && mkdir -p kubelet/pods && mount -t tmpfs -o size=8m tmpfs kubelet/pods",
        );
        node
    }

    pub async fn start_kubelet(&self) {
        let kubelet = Kubelet::run(self.config.clone(), &Tasks::new()).await.unwrap();
        *self.kubelet.lock() = Some(kubelet);
    }

    /// Every task is dropped where it stands and every call to the runtime cut off, as by SIGKILL.
    pub async fn kill_kubelet(&self) {
        let Some(kubelet) = self.kubelet.lock().take() else { return };
        kubelet.stop(PATIENCE).await;
    }

    /// Binds a pod to the node. Its uid is its name.
    pub async fn create(&self, name: &str, spec: Value) {
        self.create_annotated(name, json!({}), spec).await;
    }

    pub async fn create_annotated(&self, name: &str, annotations: Value, mut spec: Value) {
        let out = json!({ "name": "out", "hostPath": { "path": self.folder.join("out").join(name), "type": "DirectoryOrCreate" } });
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

    /// Patches a pod's spec and waits until the kubelet has seen that.
    pub async fn change(&self, name: &str, spec: Value) {
        let generation = self.pod(name).await["metadata"]["generation"].as_i64().unwrap() + 1;
        self.api.patch(&path(name), &json!({ "metadata": { "generation": generation }, "spec": spec })).await;
        self.shows(name, "/observedGeneration", generation).await;
    }

    pub async fn begin_deletion(&self, name: &str, grace_s: i64) {
        let metadata =
            json!({ "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace_s });
        self.api.patch(&path(name), &json!({ "metadata": metadata })).await;
    }

    /// Waits until neither the cluster nor the runtime has anything of the pod.
    pub async fn gone(&self, name: &str) {
        self.until(name, "gone", Value::is_null).await;
        let labels = [("io.kubernetes.pod.name".to_owned(), name.to_owned())];
        let has_none =
            async || self.cri.list_pod_sandboxes(labels.clone().into()).await.is_ok_and(|all| all.is_empty());
        eventually(&format!("{name} has no sandbox"), has_none).await;
    }

    pub async fn pod(&self, name: &str) -> Value {
        self.api.get(&path(name)).await.unwrap_or_default()
    }

    /// The pod, once it is `enough`.
    pub async fn until(&self, name: &str, what: &str, enough: impl Fn(&Value) -> bool) -> Value {
        let since = Instant::now();
        loop {
            let pod = self.pod(name).await;
            if enough(&pod) {
                return pod;
            }
            assert!(since.elapsed() < PATIENCE, "{name} is not {what}: {}", pod["status"]);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn ready(&self, name: &str) -> Value {
        self.until(name, "ready", crate::is_ready).await
    }

    /// The pod, once its status has `value` at `pointer`.
    pub async fn shows(&self, name: &str, pointer: &str, value: impl Into<Value>) -> Value {
        let value = value.into();
        self.until(name, &format!("{pointer} = {value}"), |pod| {
            pod["status"].pointer(pointer) == Some(&value)
        })
        .await
    }

    /// The pod, once its first container waits for this reason.
    pub async fn waits(&self, name: &str, reason: &str) -> Value {
        self.shows(name, "/containerStatuses/0/state/waiting/reason", reason).await
    }

    /// The words that a script prints in the pod's first container.
    pub async fn exec(&self, name: &str, script: &str) -> String {
        let command = ["sh", "-c", script].map(str::to_owned).into();
        words(&self.cri.exec_sync(&id(&self.pod(name).await, 0), command, PATIENCE).await.unwrap().stdout)
    }

    /// The words that a script prints on the node, in its folder.
    pub fn shell(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-c", script]).current_dir(&self.folder).output().unwrap();
        assert!(output.status.success(), "{script}: {}", words(&output.stderr));
        words(&output.stdout)
    }

    pub fn write(&self, file: &str, text: &str) {
        let file = self.folder.join(file);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, text).unwrap();
    }

    pub fn journal(&self, name: &str) -> String {
        words(&std::fs::read(self.folder.join("out").join(name).join("journal")).unwrap_or_default())
    }

    /// Waits until the pod's journal is just this.
    pub async fn notes(&self, name: &str, journal: &str) {
        eventually(&format!("{name} notes {journal:?}"), async || self.journal(name).len() >= journal.len())
            .await;
        assert_eq!(self.journal(name), journal, "{name}");
    }
}

/// A container that runs `script`, with `more` of its fields.
pub fn container(name: &str, script: &str, more: Value) -> Value {
    let mounts = json!([{ "name": "out", "mountPath": "/out" }]);
    let mut container =
        json!({ "name": name, "image": DEMO, "command": command(script), "volumeMounts": mounts });
    merge(&mut container, &more);
    container
}

/// The spec of a pod with one container that idles, with `more` of the container's fields and of the spec's.
pub fn idle(more: Value, mut spec: Value) -> Value {
    spec["containers"] = json!([container("main", IDLE, more)]);
    spec
}

/// A script that can `note` words in the journal and wait until the journal has `heard` one.
pub fn command(script: &str) -> Value {
    let helpers = r#"note() { echo "$@" >> /out/journal; }; heard() { until grep -qs "$1" /out/journal; do sleep 0.1; done; }"#;
    json!(["sh", "-c", format!("{helpers}; {script}")])
}

pub fn path(name: &str) -> String {
    format!("/api/v1/namespaces/blue/pods/{name}")
}

/// The runtime's id of a main container.
pub fn id(pod: &Value, index: usize) -> String {
    pod["status"]["containerStatuses"][index]["containerID"]
        .as_str()
        .unwrap_or_default()
        .replace("containerd://", "")
}

/// Null if the pod has none of that type.
pub fn condition<'a>(pod: &'a Value, kind: &str) -> &'a Value {
    let mut all = pod["status"]["conditions"].as_array().into_iter().flatten();
    all.find(|one| one["type"] == kind).unwrap_or(&Value::Null)
}

pub async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    let since = Instant::now();
    while !holds().await {
        assert!(since.elapsed() < PATIENCE, "timed out waiting until: {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn words(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ")
}
