//! Builds a container's CRI configuration: command, mounts, identity and limits.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod};
use node_runtime::cri::{
    ContainerConfig, ContainerMetadata, Image, ImageSpec, KeyValue, LinuxContainerConfig, UserNamespace,
};
use node_volumes::PodVolumes;

use crate::lifecycle::observed::label;
use crate::pod::{PodExt, spec_hash};
use crate::resources::qos;
use crate::translate::env::expand_command;
use crate::translate::{mounts, security};

/// The inputs for one start of a container.
pub struct ContainerStart<'a> {
    pub pod: &'a Pod,
    pub container: &'a Container,
    pub attempt: u32,
    /// See [`crate::lifecycle::restart`].
    pub run: u32,
    pub image: &'a Image,
    pub environment: &'a BTreeMap<String, String>,
    pub mounted: &'a PodVolumes,
    /// The result of [`mounts::volume_mounts`].
    pub volume_mounts: Vec<node_runtime::cri::Mount>,
    /// The file to mount as `/etc/hosts`.
    pub hosts_file: &'a Path,
    /// The host path of the termination message file.
    pub message_file: PathBuf,
    pub seccomp_dir: PathBuf,
    /// See [`crate::PodSettings::seccomp_default`].
    pub seccomp_default: bool,
    /// The container whose PID namespace an ephemeral container joins.
    pub target_id: Option<String>,
    /// The pod's own user namespace.
    pub user_namespace: Option<UserNamespace>,
    pub host: qos::HostResources,
}

pub const DEFAULT_MESSAGE_PATH: &str = "/dev/termination-log";

/// The file in a pod's directory that is mounted as `/etc/hosts`.
pub const HOSTS_FILE: &str = "etc-hosts";
/// The subdirectory of a pod's directory that holds termination messages.
pub const MESSAGES_DIR: &str = "containers";

/// Returns the container's CRI configuration, or an error message for its status.
pub fn config(start: &ContainerStart<'_>) -> Result<ContainerConfig, String> {
    let ContainerStart { pod, container, attempt, .. } = *start;
    let value_of = |name: &str| start.environment.get(name).cloned();

    let message_path = container.termination_message_path.as_deref().filter(|path| !path.is_empty());
    let message_path = message_path.unwrap_or(DEFAULT_MESSAGE_PATH);
    let message_policy = container.termination_message_policy.as_deref().unwrap_or("File");

    let labels = [
        (label::POD_NAME, pod.name()),
        (label::POD_NAMESPACE, pod.namespace()),
        (label::POD_UID, pod.uid()),
        (label::CONTAINER, container.name.as_str()),
    ];
    let annotations = [
        (label::HASH, spec_hash(container)),
        (label::RESTART_COUNT, attempt.to_string()),
        (label::RUN, start.run.to_string()),
        (label::MESSAGE_PATH, message_path.to_owned()),
        (label::MESSAGE_POLICY, message_policy.to_owned()),
        (label::GRACE, pod.grace_s().to_string()),
    ];

    let environment = start.environment.iter();
    Ok(ContainerConfig {
        metadata: Some(ContainerMetadata { name: container.name.clone(), attempt }),
        image: Some(ImageSpec {
            image: start.image.id.clone(),
            user_specified_image: container.image.clone().unwrap_or_default(),
            ..ImageSpec::default()
        }),
        command: expand_command(container.command.as_deref(), &value_of)?,
        args: expand_command(container.args.as_deref(), &value_of)?,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: environment
            .map(|(key, value)| KeyValue { key: key.clone(), value: value.clone().into_bytes() })
            .collect(),
        mounts: mounts::mounts(start, message_path),
        devices: mounts::devices(start)?,
        cdi_devices: Vec::new(),
        labels: labels.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        annotations: annotations
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect::<HashMap<_, _>>(),
        log_path: log_path(&container.name, attempt),
        stdin: container.stdin.unwrap_or(false),
        stdin_once: container.stdin_once.unwrap_or(false),
        tty: container.tty.unwrap_or(false),
        linux: Some(LinuxContainerConfig {
            resources: Some(qos::container_resources(pod, container, start.host)),
            security_context: Some(security::container_context(start)?),
        }),
    })
}

/// Returns a container's log path, relative to the pod's log directory.
pub fn log_path(container: &str, attempt: u32) -> String {
    format!("{container}/{attempt}.log")
}
