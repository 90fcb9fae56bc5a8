//! From a container of a pod to the runtime's words for it: command, mounts, identity, limits.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod};
use node_runtime::cri::{
    ContainerConfig, ContainerMetadata, Image, ImageSpec, KeyValue, LinuxContainerConfig, UserNamespace,
};
use node_volumes::Mounted;

use crate::lifecycle::observed::label;
use crate::pod::{PodExt, mark};
use crate::resources::qos;
use crate::translate::env::expand;
use crate::translate::{mounts, security};

/// What one start of a container needs beside the pod's document.
pub struct Start<'a> {
    pub pod: &'a Pod,
    pub container: &'a Container,
    pub attempt: u32,
    /// See [`crate::lifecycle::restart`].
    pub run: u32,
    pub image: &'a Image,
    pub environment: &'a BTreeMap<String, String>,
    pub mounted: &'a Mounted,
    /// The hosts file to show in the container.
    pub hosts_file: &'a Path,
    /// Where the container may leave its last words.
    pub message_file: PathBuf,
    pub seccomp_folder: PathBuf,
    /// The container whose processes an ephemeral one is to see.
    pub target_id: Option<String>,
    /// The pod's own user namespace.
    pub users: Option<UserNamespace>,
    pub host: qos::Host,
}

pub const DEFAULT_MESSAGE_PATH: &str = "/dev/termination-log";

/// In a pod's folder: what its containers see as `/etc/hosts`.
pub const HOSTS_FILE: &str = "etc-hosts";
/// In a pod's folder: where its containers' termination messages are.
pub const MESSAGES_FOLDER: &str = "containers";

/// The container's configuration, or a sentence on why it can have none.
pub fn config(start: &Start<'_>) -> Result<ContainerConfig, String> {
    let Start { pod, container, attempt, .. } = *start;
    let value_of = |name: &str| start.environment.get(name).cloned();
    let expanded = |list: &Option<Vec<String>>| -> Vec<String> {
        list.iter().flatten().map(|word| expand(word, &value_of)).collect()
    };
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
        (label::HASH, mark(container)),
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
        command: expanded(&container.command),
        args: expanded(&container.args),
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: environment
            .map(|(key, value)| KeyValue { key: key.clone(), value: value.clone().into_bytes() })
            .collect(),
        mounts: mounts::mounts(start, message_path)?,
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
            security_context: Some(security::of_container(start)?),
        }),
    })
}

/// Below the pod's log folder.
pub fn log_path(container: &str, attempt: u32) -> String {
    format!("{container}/{attempt}.log")
}

/// An error with its causes, in one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut line = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        line += &format!(": {cause}");
        source = cause.source();
    }
    line
}
