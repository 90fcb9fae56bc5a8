//! Helpers for reading Pod objects.

use std::borrow::Cow;

pub use api_helpers::ContainerRole;
use api_helpers::PodView;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec, PodStatus};

/// Default seconds between the stop signal and SIGKILL.
pub const DEFAULT_GRACE_S: i64 = 30;

/// The annotation that names a pod's source: `file` or `http` for a static pod.
pub const CONFIG_SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";

/// The priority of `system-cluster-critical`.
pub const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Accessors for a Pod. Missing fields return their defaults, since the API server normally fills them in.
pub trait PodExt {
    fn name(&self) -> &str;
    fn namespace(&self) -> &str;
    fn uid(&self) -> &str;
    /// Returns all containers with their roles: init containers in order, then main containers, then
    /// ephemeral containers.
    fn all_containers(&self) -> Vec<(ContainerRole, Cow<'_, Container>)>;
    /// Returns init and main containers. Ephemeral containers are omitted, because they have neither
    /// resources nor ports.
    fn containers(&self) -> impl Iterator<Item = (ContainerRole, &Container)>;
    /// Returns true if the pod comes from a manifest on this node. The annotation alone is not enough,
    /// because any user can set it.
    fn is_static(&self) -> bool;
    /// Returns true for a static pod or one with a system priority. The node preempts other pods for it.
    fn is_critical(&self) -> bool;
    /// Returns true if a kubelet has reported a status for the pod, so that it is past admission.
    fn is_acknowledged(&self) -> bool;
    /// Returns true if both pods have the same namespace and name.
    fn has_same_name(&self, other: &Pod) -> bool;
    fn is_deleted(&self) -> bool;
    /// Returns the seconds between the stop signal and SIGKILL, from the deletion request or else the spec.
    fn grace_s(&self) -> i64;
    fn is_host_network(&self) -> bool;
    /// Returns true if the phase in this object's status is Succeeded or Failed.
    fn is_terminal(&self) -> bool;
    fn spec(&self) -> Option<&PodSpec>;
}

impl PodExt for Pod {
    fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }
    fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }
    fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }
    fn all_containers(&self) -> Vec<(ContainerRole, Cow<'_, Container>)> {
        let Some(spec) = &self.spec else { return Vec::new() };
        let ephemeral = spec.ephemeral_containers.iter().flatten().map(|source| {
            let container = Container {
                args: source.args.clone(),
                command: source.command.clone(),
                env: source.env.clone(),
                env_from: source.env_from.clone(),
                image: source.image.clone(),
                image_pull_policy: source.image_pull_policy.clone(),
                name: source.name.clone(),
                resources: source.resources.clone(),
                security_context: source.security_context.clone(),
                stdin: source.stdin,
                stdin_once: source.stdin_once,
                termination_message_path: source.termination_message_path.clone(),
                termination_message_policy: source.termination_message_policy.clone(),
                tty: source.tty,
                volume_devices: source.volume_devices.clone(),
                volume_mounts: source.volume_mounts.clone(),
                working_dir: source.working_dir.clone(),
                ..Container::default()
            };
            (ContainerRole::Ephemeral, Cow::Owned(container))
        });

        self.containers().map(|(role, source)| (role, Cow::Borrowed(source))).chain(ephemeral).collect()
    }
    fn containers(&self) -> impl Iterator<Item = (ContainerRole, &Container)> {
        PodView::from(self).containers()
    }
    fn is_static(&self) -> bool {
        let source = self
            .metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get(CONFIG_SOURCE_ANNOTATION));
        self.metadata.resource_version.is_none()
            && source.is_some_and(|source| source == "file" || source == "http")
    }
    fn is_critical(&self) -> bool {
        self.is_static() || self.spec().and_then(|spec| spec.priority) >= Some(CRITICAL_PRIORITY)
    }
    fn is_acknowledged(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.start_time.is_some())
    }
    fn has_same_name(&self, other: &Pod) -> bool {
        (self.namespace(), self.name()) == (other.namespace(), other.name())
    }
    fn is_deleted(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }
    fn grace_s(&self) -> i64 {
        let spec = self.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
        let deletion = self.metadata.deletion_grace_period_seconds.filter(|_| self.is_deleted());
        deletion.or(spec).unwrap_or(DEFAULT_GRACE_S).max(0)
    }
    fn is_host_network(&self) -> bool {
        self.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or(false)
    }
    fn is_terminal(&self) -> bool {
        let phase = self.status.as_ref().and_then(|status| status.phase.as_deref());
        matches!(phase, Some("Succeeded" | "Failed"))
    }
    fn spec(&self) -> Option<&PodSpec> {
        self.spec.as_ref()
    }
}

/// The statuses of all kinds of containers.
pub fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let lists =
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten()
}

/// Returns the hash that identifies a container's spec. A running container with a different hash is
/// restarted.
///
/// As in upstream, only name and image are hashed, because resources can change in place. Uses FNV-1a,
/// because the hash is stored in an annotation and must be the same in every build.
pub fn spec_hash(container: &Container) -> String {
    let image = container.image.as_deref().unwrap_or_default();
    let bytes = container.name.bytes().chain([0]).chain(image.bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{hash:x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ephemeral_container_keeps_its_volumes() {
        let container = serde_json::json!({
            "name": "debug",
            "volumeDevices": [{ "name": "disk", "devicePath": "/dev/disk" }],
            "volumeMounts": [{ "name": "files", "mountPath": "/files" }],
        });
        let spec = serde_json::json!({ "containers": [], "ephemeralContainers": [container] });
        let pod: Pod = serde_json::from_value(serde_json::json!({ "metadata": {}, "spec": spec })).unwrap();
        assert_eq!(serde_json::to_value(&pod.all_containers()[0].1).unwrap(), container);
    }
}
