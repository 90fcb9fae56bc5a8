//! One node `n1` of a real cluster, and short words for what the cases do with it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base_net::pki::{Ca, Profile, YEAR};
use base_net::tasks::Tasks;
use dev_testkit::{ApiClient, Fleet};
use http::Method;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use node_kubelet::{Capacity, Cgroups, Config, Kubelet, Serving};
use node_runtime::{Containerd, ContainerdConfig, Cri, images, sweep};
use serde_json::{Value, json};

pub const NODE: &str = "/api/v1/nodes/n1";
pub const DEFAULT: &str = "/api/v1/namespaces/default";
pub const VOLUMES: &str = "/api/v1/persistentvolumes";

const PATIENCE: Duration = Duration::from_secs(90);

pub struct Rig {
    pub api: ApiClient,
    pub ca: Ca,
    pub cri: Cri,
    pub kubelet: Kubelet,
    pub config: Config,
    containerd: Containerd,
    folder: tempfile::TempDir,
}

impl Rig {
    pub async fn start(fleet: &Fleet) -> Rig {
        let api = ApiClient::new(&fleet.kubeconfig().unwrap()).unwrap();
        let folder = tempfile::Builder::new().prefix("machine").tempdir().unwrap();
        let containerd = containerd(folder.path()).await;
        let ca = Ca::generate("test-ca").unwrap();
        let config = config(fleet, folder.path(), &ca).await;
        // A disk that a pod can fill.
        mount_tmpfs(&config.root_dir);
        let kubelet = Kubelet::run(config.clone(), &Tasks::new()).await.unwrap();
        let rig = Rig {
            api,
            ca,
            cri: Cri::connect(&config.cri_socket).unwrap(),
            kubelet,
            config,
            containerd,
            folder,
        };
        rig.until(&format!("{DEFAULT}/serviceaccounts/default"), "/metadata/name", "default").await;
        rig.until_condition("Ready", "True").await;
        rig
    }

    /// Another kubelet, with these settings in place of the usual ones of their names.
    pub async fn restart(&mut self, settings: Value) {
        self.kubelet.stop(PATIENCE).await;
        self.config.machine = machine(settings);
        self.kubelet = Kubelet::run(self.config.clone(), &Tasks::new()).await.unwrap();
    }

    pub async fn stop(self) {
        self.kubelet.stop_pods(Duration::ZERO).await.unwrap();
        self.containerd.stop().await;
        sweep(self.containerd.socket(), &[self.folder.path()]).await.unwrap();
        Cgroups::detect(&self.config.cgroup_root).unwrap().remove_all().unwrap();
    }

    /// A folder of the machine, outside the kubelet's.
    pub fn folder(&self, name: &str) -> PathBuf {
        let path = self.folder.path().join(name);
        fs::create_dir_all(&path).unwrap();
        path
    }

    pub async fn create(&self, collection: &str, name: &str, mut object: Value) -> Value {
        object["metadata"]["name"] = json!(name);
        self.api.create(collection, &object).await.unwrap()
    }

    pub async fn patch(&self, path: &str, patch: Value) {
        let request =
            self.api.request(Method::PATCH, path).header("content-type", "application/merge-patch+json");
        let answer = request.body(patch.to_string()).send().await.unwrap();
        assert!(answer.status().is_success(), "{path}: {}", answer.text().await.unwrap());
    }

    /// Null for what does not exist.
    pub async fn field(&self, path: &str, pointer: &str) -> Value {
        let (code, object) = self.api.call(Method::GET, path, None).await.unwrap();
        assert!(matches!(code, 200 | 404), "{object}");
        object.pointer(pointer).filter(|_| code == 200).cloned().unwrap_or_default()
    }

    pub async fn eventually(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let started = Instant::now();
        while !holds().await {
            assert!(
                started.elapsed() < PATIENCE,
                "timed out waiting until: {what}\n{}",
                self.warnings().await
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        println!("after {} ms: {what}", started.elapsed().as_millis());
    }

    pub async fn until(&self, path: &str, pointer: &str, wanted: impl Into<Value>) {
        let wanted = wanted.into();
        self.eventually(&format!("{path} {pointer} is {wanted}"), async || {
            self.field(path, pointer).await == wanted
        })
        .await;
    }

    pub async fn until_condition(&self, kind: &str, status: &str) {
        let holds = async || condition(&self.field(NODE, "/status").await, kind)["status"] == status;
        self.eventually(&format!("{kind} is {status}"), holds).await;
    }

    pub async fn until_warned(&self, text: &str) {
        self.eventually(text, async || self.warnings().await.contains(text)).await;
    }

    async fn warnings(&self) -> String {
        let events = self.field(&format!("{DEFAULT}/events?fieldSelector=type=Warning"), "/items").await;
        let line =
            |one: &Value| format!("{}: {}", one["involvedObject"]["name"], one["message"].as_str().unwrap());
        events.as_array().unwrap().iter().map(line).collect::<Vec<_>>().join("\n")
    }

    /// A pod of one container on this node; gives its uid.
    pub async fn create_pod(&self, name: &str, mut spec: Value, mut container: Value) -> String {
        container["name"] = json!("main");
        container["image"] = json!("roadstead.local/demo:1");
        spec["containers"] = json!([container]);
        spec["nodeName"] = json!("n1");
        let pod = self.create(&format!("{DEFAULT}/pods"), name, json!({ "spec": spec })).await;
        pod["metadata"]["uid"].as_str().unwrap().to_owned()
    }

    /// With one volume, at `/v`.
    pub async fn create_pod_with(&self, name: &str, mut volume: Value) -> String {
        volume["name"] = json!("v");
        let spec = json!({ "volumes": [volume], "securityContext": { "fsGroup": 2000 } });
        self.create_pod(name, spec, json!({ "volumeMounts": [{ "name": "v", "mountPath": "/v" }] })).await
    }

    pub async fn delete_pod(&self, name: &str) {
        self.api.call(Method::DELETE, &format!("{}?gracePeriodSeconds=1", pod(name)), None).await.unwrap();
        self.until(&pod(name), "", Value::Null).await;
    }

    /// What a script prints in the pod, once that runs.
    pub async fn sh(&self, name: &str, script: &str) -> String {
        self.until(&pod(name), "/status/phase", "Running").await;
        let id = self.field(&pod(name), "/status/containerStatuses/0/containerID").await;
        let id = id.as_str().unwrap().trim_start_matches("containerd://");
        let command = ["sh", "-c", &format!("exec 2>&1; {script}")].map(str::to_owned).to_vec();
        let ran = self.cri.exec_sync(id, command, PATIENCE).await.unwrap();
        String::from_utf8_lossy(&ran.stdout).trim().to_owned()
    }

    /// A PersistentVolume and a claim of one name, bound; gives the volume for a pod.
    pub async fn claim(&self, name: &str, mut volume: Value) -> Value {
        volume["spec"]["capacity"] = json!({ "storage": "1Gi" });
        volume["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
        volume["spec"]["claimRef"] = json!({ "namespace": "default", "name": name });
        let mut spec = claim_spec(name);
        spec["volumeMode"] = self.create(VOLUMES, name, volume).await["spec"]["volumeMode"].take();
        self.create(&format!("{DEFAULT}/persistentvolumeclaims"), name, json!({ "spec": spec })).await;
        self.until(&format!("{DEFAULT}/persistentvolumeclaims/{name}"), "/status/phase", "Bound").await;
        json!({ "name": name, "persistentVolumeClaim": { "claimName": name } })
    }
}

pub fn pod(name: &str) -> String {
    format!("{DEFAULT}/pods/{name}")
}

pub fn claim_spec(volume: &str) -> Value {
    let resources = json!({ "requests": { "storage": "1Gi" } });
    json!({ "accessModes": ["ReadWriteOnce"], "storageClassName": "", "volumeName": volume, "resources": resources })
}

pub fn condition(status: &Value, kind: &str) -> Value {
    status["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|one| one["type"] == kind)
        .cloned()
        .unwrap_or_default()
}

/// Of 64 MiB.
pub fn mount_tmpfs(path: &Path) {
    fs::create_dir_all(path).unwrap();
    mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some("size=64m")).unwrap();
}

/// False when nothing was mounted there.
pub fn unmount(path: &Path) -> bool {
    umount2(path, MntFlags::MNT_DETACH).is_ok()
}

fn machine(settings: Value) -> node_kubelet::MachineConfig {
    let mut all = json!({
        "housekeepingInterval": "200ms",
        "systemReserved": { "memory": "64Mi" },
        "evictionHard": { "memory.available": "192Mi", "nodefs.available": "24Mi" },
        "imageMinimumGCAge": "0s",
    });
    all.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
    serde_json::from_value(all).unwrap()
}

async fn containerd(folder: &Path) -> Containerd {
    images::pause().unwrap().write_to(&folder.join("images")).unwrap();
    for version in 1..=3 {
        images::demo_of_this_machine(version).await.unwrap().write_to(&folder.join("images")).unwrap();
    }
    let ipam =
        json!({ "type": "host-local", "subnet": "10.244.7.0/24", "dataDir": folder.join("addresses") });
    let network =
        json!({ "cniVersion": "0.4.0", "name": "pods", "plugins": [{ "type": "ptp", "ipam": ipam }] });
    fs::create_dir(folder.join("cni")).unwrap();
    fs::write(folder.join("cni/10-pods.conflist"), network.to_string()).unwrap();
    let config = ContainerdConfig {
        root: folder.join("root"),
        state: folder.join("state"),
        socket: folder.join("containerd.sock"),
        config_file: folder.join("config.toml"),
        log_file: folder.join("containerd.log"),
        cni_conf_dir: folder.join("cni"),
        cni_bin_dir: "/usr/lib/cni".into(),
        images_dir: folder.join("images"),
        search_path: "/usr/sbin:/usr/bin:/sbin:/bin".into(),
    };
    Containerd::start(config, &Tasks::new()).await.unwrap()
}

async fn config(fleet: &Fleet, folder: &Path, ca: &Ca) -> Config {
    let kubeconfig = kube::config::Kubeconfig::read_from(fleet.demo_kubeconfig()).unwrap();
    let mut client = kube::Config::from_custom_kubeconfig(kubeconfig, &Default::default()).await.unwrap();
    client.proxy_url = None;
    client.auth_info.impersonate = Some("system:node:n1".into());
    client.auth_info.impersonate_groups = Some(vec!["system:nodes".into()]);
    let profile = Profile {
        common_name: "n1".into(),
        dns_names: vec!["n1".into()],
        server: true,
        lifetime: YEAR,
        ..Profile::default()
    };
    let (_, identity) = tokio::sync::watch::channel(Some(ca.issue(&profile).unwrap()));
    Config {
        node_name: "n1".into(),
        root_dir: folder.join("kubelet"),
        client: client.try_into().unwrap(),
        cri_socket: folder.join("containerd.sock"),
        cgroup_root: format!("/roadstead-test-{}", folder.file_name().unwrap().display()),
        node_ips: vec!["127.0.0.1".parse().unwrap()],
        cluster_dns: vec!["10.96.0.10".parse().unwrap()],
        cluster_domain: "cluster.local".into(),
        resolv_conf: "/dev/null".into(),
        capacity: Capacity {
            cpu_millis: 2000,
            memory_bytes: 512 << 20,
            ephemeral_storage_bytes: 1 << 30,
            pods: 110,
        },
        labels: BTreeMap::new(),
        taints: Vec::new(),
        serving: Serving {
            listen: "127.0.0.1:0".parse().unwrap(),
            identity,
            client_ca_pem: ca.cert_pem().to_owned(),
        },
        clock: base_clock::SystemClock::shared(),
        machine: machine(json!({})),
        pods: Default::default(),
        on_addresses: None,
    }
}
