//! The runtime's state of one pod, in the form that planning uses.
//!
//! [`observe`] queries the runtime, and the rest is plain data. Containers store their pod, restart count and
//! more in labels and annotations with upstream's names, so that a restarted kubelet recognizes them.

use std::collections::{BTreeMap, HashMap};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::LinuxContainerUser;
use node_runtime::cri::{ContainerState, ContainerStatus, PodSandboxState};
use node_runtime::{CriClient, CriError};

/// Labels and annotations that identify containers.
pub mod label {
    pub const POD_NAME: &str = "io.kubernetes.pod.name";
    pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    pub const POD_UID: &str = "io.kubernetes.pod.uid";
    pub const CONTAINER: &str = "io.kubernetes.container.name";
    pub const HASH: &str = "io.kubernetes.container.hash";
    pub const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
    pub const MESSAGE_PATH: &str = "io.kubernetes.container.terminationMessagePath";
    pub const MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
    pub const GRACE: &str = "io.kubernetes.pod.terminationGracePeriod";
    pub const RUN: &str = "dev.roadstead.container.run";
}

/// Maximum size of a termination message, and of the log tail that is used as a fallback. These match
/// upstream.
const MAX_MESSAGE_BYTES: usize = 4096;
const MAX_MESSAGE_LOG_BYTES: usize = 2048;
const MAX_MESSAGE_LOG_LINES: usize = 80;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedPod {
    /// Newest first.
    pub sandboxes: Vec<ObservedSandbox>,
    /// Newest first among containers of the same name.
    pub containers: Vec<ObservedContainer>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ObservedSandbox {
    pub id: String,
    pub attempt: u32,
    pub ready: bool,
    pub created_ns: i64,
    pub ips: Vec<String>,
}

/// One container of the pod, running or not.
#[derive(Debug, Clone, PartialEq)]
pub struct ObservedContainer {
    pub id: String,
    pub name: String,
    pub sandbox: String,
    /// Number of earlier starts of this container.
    pub attempt: u32,
    /// Number of earlier restarts of all containers of the pod ([`super::restart`]).
    pub run: u32,
    pub spec_hash: String,
    pub image: String,
    pub image_ref: String,
    /// The user that the container was started as (KEP-3619). Reported by containerd 2.0 and later.
    pub user: Option<LinuxContainerUser>,
    pub created_ns: i64,
    pub state: ObservedState,
}

#[derive(Debug, Clone, PartialEq)]
pub enum ObservedState {
    /// Created but not started, because the start failed or was interrupted.
    Created,
    Running {
        started: Timestamp,
    },
    Exited(ContainerExit),
    /// The runtime lost track of it.
    Unknown,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ContainerExit {
    pub started: Option<Timestamp>,
    pub finished: Timestamp,
    pub code: i32,
    pub reason: String,
    pub message: String,
}

impl ObservedPod {
    /// Returns the newest container with this name, in any sandbox.
    pub fn latest(&self, name: &str) -> Option<&ObservedContainer> {
        self.containers.iter().find(|container| container.name == name)
    }
    /// Returns all containers with this name, newest first.
    pub fn instances<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ObservedContainer> {
        self.containers.iter().filter(move |container| container.name == name)
    }
    pub fn running(&self) -> impl Iterator<Item = &ObservedContainer> {
        self.containers.iter().filter(|container| container.is_running())
    }
}

impl ObservedContainer {
    pub fn is_running(&self) -> bool {
        matches!(self.state, ObservedState::Running { .. })
    }
    pub fn exit(&self) -> Option<&ContainerExit> {
        match &self.state {
            ObservedState::Exited(exit) => Some(exit),
            ObservedState::Created | ObservedState::Running { .. } | ObservedState::Unknown => None,
        }
    }
}

/// A cache of exited containers by ID, whose status cannot change. Entries are dropped when their container
/// is removed.
pub type ExitedCache = HashMap<String, ObservedContainer>;

/// Reads all sandboxes and containers of one pod from the runtime.
pub async fn observe(
    cri: &CriClient,
    uid: &str,
    logs: &Path,
    exited: &mut ExitedCache,
) -> Result<ObservedPod, CriError> {
    let labels = HashMap::from([(label::POD_UID.to_owned(), uid.to_owned())]);
    let (sandboxes, containers) =
        tokio::try_join!(cri.list_pod_sandboxes(labels.clone()), cri.list_containers(labels))?;

    let mut observed = ObservedPod::default();
    for sandbox in sandboxes {
        let ready = sandbox.state() == PodSandboxState::SandboxReady;
        let mut ips = Vec::new();
        if ready {
            match cri.pod_sandbox_status(&sandbox.id).await {
                Ok(status) => {
                    let network = status.network.unwrap_or_default();
                    ips.extend(Some(network.ip).filter(|ip| !ip.is_empty()));
                    ips.extend(network.additional_ips.into_iter().map(|additional| additional.ip));
                }
                Err(error) if error.is_not_found() => continue,
                Err(error) => return Err(error),
            }
        }
        let attempt = sandbox.metadata.as_ref().map_or(0, |meta| meta.attempt);
        observed.sandboxes.push(ObservedSandbox {
            id: sandbox.id,
            attempt,
            ready,
            created_ns: sandbox.created_at,
            ips,
        });
    }
    for container in containers {
        if let Some(cached) = exited.get(&container.id) {
            observed.containers.push(cached.clone());
            continue;
        }
        let status = match cri.container_status(&container.id).await {
            Ok(status) => status,
            Err(error) if error.is_not_found() => continue,
            Err(error) => return Err(error),
        };
        let instance = observe_container(&container.pod_sandbox_id, status, logs).await;
        if instance.exit().is_some() {
            exited.insert(instance.id.clone(), instance.clone());
        }
        observed.containers.push(instance);
    }
    // Sort by attempt first, because the clock may have been set back between two attempts.
    observed.sandboxes.sort_by_key(|sandbox| std::cmp::Reverse((sandbox.attempt, sandbox.created_ns)));
    observed.containers.sort_by_key(|instance| std::cmp::Reverse((instance.attempt, instance.created_ns)));
    let existing: BTreeMap<&str, ()> =
        observed.containers.iter().map(|instance| (instance.id.as_str(), ())).collect();
    exited.retain(|id, _| existing.contains_key(id.as_str()));
    Ok(observed)
}

async fn observe_container(sandbox: &str, status: ContainerStatus, logs: &Path) -> ObservedContainer {
    let meta = status.metadata.clone().unwrap_or_default();
    let annotation = |key: &str| status.annotations.get(key).cloned().unwrap_or_default();

    let state = match status.state() {
        ContainerState::ContainerCreated => ObservedState::Created,
        ContainerState::ContainerRunning => {
            ObservedState::Running { started: timestamp_from_nanos(status.started_at) }
        }
        ContainerState::ContainerUnknown => ObservedState::Unknown,
        ContainerState::ContainerExited if was_interrupted(&status) => ObservedState::Created,
        ContainerState::ContainerExited => {
            let reason = status.reason.clone();
            let code = status.exit_code;
            let reason = if !reason.is_empty() {
                reason
            } else if code == 0 {
                "Completed".into()
            } else {
                "Error".into()
            };
            ObservedState::Exited(ContainerExit {
                started: (status.started_at > 0).then(|| timestamp_from_nanos(status.started_at)),
                finished: timestamp_from_nanos(status.finished_at),
                code,
                reason,
                message: termination_message(&status, logs).await,
            })
        }
    };

    ObservedContainer {
        name: status.labels.get(label::CONTAINER).cloned().unwrap_or(meta.name),
        sandbox: sandbox.to_owned(),
        attempt: annotation(label::RESTART_COUNT).parse().unwrap_or(meta.attempt),
        run: annotation(label::RUN).parse().unwrap_or(0),
        spec_hash: annotation(label::HASH),
        image: status.image.clone().map(|image| image.image).unwrap_or_default(),
        image_ref: status.image_ref.clone(),
        user: status.user.and_then(|user| user.linux).map(|user| LinuxContainerUser {
            uid: user.uid,
            gid: user.gid,
            supplemental_groups: Some(user.supplemental_groups).filter(|groups| !groups.is_empty()),
        }),
        created_ns: status.created_at,
        state,
        id: status.id,
    }
}

/// Returns true if the kubelet exited during the start, before a process existed. This is not a failure of
/// the container.
fn was_interrupted(status: &ContainerStatus) -> bool {
    let mentions = |text| status.message.contains(text);
    // If the call is canceled while the shim starts, the shim is killed and only the signal is reported.
    let cancelled =
        mentions("context canceled") || (mentions("failed to start shim") && mentions("signal: killed"));
    status.reason == "StartError" && cancelled && !status.message.starts_with("failed to start")
}

/// Returns the termination message: the runtime's message, such as the reason why the container could not
/// start, followed by the file that the container wrote or, if the policy allows that, the tail of its log.
async fn termination_message(status: &ContainerStatus, logs: &Path) -> String {
    let path = status.annotations.get(label::MESSAGE_PATH).map(String::as_str).unwrap_or_default();
    let mount = status.mounts.iter().find(|mount| !path.is_empty() && mount.container_path == path);
    let mut message = match mount {
        Some(mount) => read_message(mount.host_path.clone()).await,
        None => String::new(),
    };
    let fallback = status.annotations.get(label::MESSAGE_POLICY).map(String::as_str);
    if message.is_empty()
        && status.exit_code != 0
        && fallback == Some("FallbackToLogsOnError")
        && Path::new(&status.log_path).starts_with(logs)
    {
        message =
            crate::logs::tail(Path::new(&status.log_path), MAX_MESSAGE_LOG_LINES, MAX_MESSAGE_LOG_BYTES)
                .await;
    }
    let separator = if status.message.is_empty() || message.is_empty() { "" } else { ": " };
    format!("{}{separator}{message}", status.message)
}

/// Reads the end of a termination message file. The path is untrusted, because a pod can mount any part of a
/// volume in its place.
async fn read_message(path: String) -> String {
    let read = move || {
        let mut bytes = Vec::new();
        // An unreadable message is treated as empty.
        let _ = crate::pod_file::open(Path::new("/"), &path).and_then(|mut file| {
            let start = file.metadata()?.len().saturating_sub(MAX_MESSAGE_BYTES as u64);
            file.seek(SeekFrom::Start(start))?;
            file.take(MAX_MESSAGE_BYTES as u64).read_to_end(&mut bytes)
        });
        String::from_utf8_lossy(&bytes).into_owned()
    };
    tokio::task::spawn_blocking(read).await.unwrap_or_default()
}

/// Converts CRI nanoseconds since the epoch to a timestamp, truncated to the API's precision of seconds.
pub fn timestamp_from_nanos(ns: i64) -> Timestamp {
    Timestamp::from_second(ns.div_euclid(1_000_000_000)).unwrap_or(Timestamp::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    #[tokio::test]
    async fn termination_message_follows_the_message_of_the_runtime() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("message");
        let log = directory.path().join("0.log");
        std::fs::write(&log, "").unwrap();

        let end = "x".repeat(MAX_MESSAGE_BYTES);
        let too_long = format!("start{end}");
        for (runtime_message, written, expected) in [
            ("no such file", "", "no such file"),
            ("killed", "why", "killed: why"),
            ("", too_long.as_str(), end.as_str()),
        ] {
            std::fs::write(&file, written).unwrap();
            let annotations =
                [(label::MESSAGE_PATH, "/message"), (label::MESSAGE_POLICY, "FallbackToLogsOnError")];
            let status = ContainerStatus {
                exit_code: 128,
                message: runtime_message.to_owned(),
                log_path: log.display().to_string(),
                annotations: annotations
                    .into_iter()
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .collect(),
                mounts: vec![node_runtime::cri::Mount {
                    container_path: "/message".to_owned(),
                    host_path: file.display().to_string(),
                    ..Default::default()
                }],
                ..Default::default()
            };

            assert_eq!(termination_message(&status, directory.path()).await, expected);
        }
    }

    #[test]
    fn a_start_was_interrupted_only_if_no_process_can_have_run() {
        for (message, interrupted) in [
            ("failed to create containerd task: context canceled", true),
            ("failed to create containerd task: failed to start shim: start failed: : signal: killed", true),
            ("failed to create containerd task: runc create failed: signal: killed", false),
            ("failed to start containerd task: context canceled", false),
        ] {
            let status = ContainerStatus {
                reason: "StartError".into(),
                message: message.into(),
                ..Default::default()
            };
            assert_eq!(was_interrupted(&status), interrupted, "{message}");
        }
    }

    #[tokio::test]
    async fn samples_of_labels_identify_the_same_container() {
        for sample in NodeSample::all() {
            let document = sample.document(&sample.root().join("container-labels.json"));
            let status = ContainerStatus {
                labels: serde_json::from_value(document["labels"].clone()).unwrap(),
                annotations: serde_json::from_value(document["annotations"].clone()).unwrap(),
                ..Default::default()
            };
            assert_eq!(status.labels[label::POD_UID], NodeSample::POD_UID);
            assert_eq!(status.annotations[label::MESSAGE_PATH], "/dev/termination-log");
            assert_eq!(status.annotations[label::MESSAGE_POLICY], "FallbackToLogsOnError");

            let observed = observe_container("", status, sample.root()).await;
            assert_eq!((observed.name.as_str(), observed.attempt, observed.run), ("main", 3, 1));

            // Another hash would restart every container when the agent is updated.
            let container = serde_json::json!({ "name": "main", "image": "registry.example.com/web:1.2" });
            assert_eq!(
                observed.spec_hash,
                crate::pod::spec_hash(&serde_json::from_value(container).unwrap())
            );
        }
    }
}
