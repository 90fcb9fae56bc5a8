//! Translates security contexts and namespace options to the CRI. A container's settings take precedence over
//! its pod's.

use std::path::Path;

use k8s_openapi::api::core::v1::{Pod, PodSecurityContext, PodSpec, SELinuxOptions, SeccompProfile};
use node_runtime::cri::security_profile::ProfileType;
use node_runtime::cri::{
    Capability, Int64Value, LinuxContainerSecurityContext, LinuxSandboxSecurityContext, NamespaceMode,
    NamespaceOption, SeLinuxOption, SecurityProfile, SupplementalGroupsPolicy, UserNamespace,
};

use super::container::ContainerStart;
use crate::pod::PodExt;

/// Paths in `/proc` and `/sys` that expose or control the host. The lists match upstream.
const MASKED_PATHS: &[&str] = &[
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY_PATHS: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Returns the sandbox's security context, which applies to the pause process and limits all containers.
pub fn sandbox_context(pod: &Pod, user_namespace: Option<UserNamespace>) -> LinuxSandboxSecurityContext {
    let pod_context = pod_security_context(pod);
    LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod, user_namespace)),
        run_as_user: to_int64_value(pod_context.run_as_user),
        run_as_group: to_int64_value(pod_context.run_as_user.and(pod_context.run_as_group)),
        readonly_rootfs: false,
        supplemental_groups: groups(&pod_context),
        supplemental_groups_policy: groups_policy(&pod_context).into(),
        privileged: pod.all_containers().into_iter().any(|(_, container)| {
            container.security_context.as_ref().and_then(|context| context.privileged) == Some(true)
        }),
        seccomp: Some(profile("RuntimeDefault", None)),
        apparmor: None,
        selinux_options: pod_context.se_linux_options.map(selinux),
    }
}

/// Returns a container's security context, or an error if it violates `runAsNonRoot`.
pub fn container_context(start: &ContainerStart<'_>) -> Result<LinuxContainerSecurityContext, String> {
    let pod_context = pod_security_context(start.pod);
    let context = start.container.security_context.clone().unwrap_or_default();
    let privileged = context.privileged.unwrap_or(false);

    let user = context.run_as_user.or(pod_context.run_as_user);
    let group = context.run_as_group.or(pod_context.run_as_group);
    if context.run_as_non_root.or(pod_context.run_as_non_root).unwrap_or(false) {
        verify_non_root(start, user)?;
    }

    // The runtime rejects a group without a user, so use the image's user name or UID.
    let (user, username) = match (user, group, start.image.username.as_str()) {
        (None, Some(_), "") => (Some(start.image.uid.map_or(0, |uid| uid.value)), ""),
        (None, Some(_), name) => (None, name),
        (user, ..) => (user, ""),
    };

    let mut namespaces = namespaces(start.pod, start.user_namespace.clone());
    if let Some(target) = &start.target_id {
        namespaces.pid = NamespaceMode::Target.into();
        namespaces.target_id = target.clone();
    }

    let capabilities = context.capabilities.unwrap_or_default();
    let unmasked = privileged || context.proc_mount.as_deref() == Some("Unmasked");
    let paths = |list: &[&str]| list.iter().filter(|_| !unmasked).map(|path| (*path).to_owned()).collect();
    Ok(LinuxContainerSecurityContext {
        capabilities: Some(Capability {
            add_capabilities: capabilities.add.unwrap_or_default(),
            drop_capabilities: capabilities.drop.unwrap_or_default(),
        }),
        privileged,
        namespace_options: Some(namespaces),
        run_as_user: to_int64_value(user),
        run_as_group: to_int64_value(group),
        run_as_username: username.to_owned(),
        readonly_rootfs: context.read_only_root_filesystem.unwrap_or(false),
        supplemental_groups: [groups(&pod_context), start.mounted.supplemental_groups()].concat(),
        supplemental_groups_policy: groups_policy(&pod_context).into(),
        no_new_privs: context.allow_privilege_escalation == Some(false) && !privileged,
        masked_paths: paths(MASKED_PATHS),
        readonly_paths: paths(READ_ONLY_PATHS),
        seccomp: Some(if privileged {
            profile("Unconfined", None)
        } else {
            seccomp(
                context.seccomp_profile.or(pod_context.seccomp_profile),
                &start.seccomp_dir,
                start.seccomp_default,
            )
        }),
        // A runtime without AppArmor rejects the container instead of running it unconfined.
        apparmor: context
            .app_armor_profile
            .or(pod_context.app_armor_profile)
            .map(|requested| profile(&requested.type_, requested.localhost_profile)),
        selinux_options: context.se_linux_options.or(pod_context.se_linux_options).map(selinux),
    })
}

/// Returns a sysctl's name in dotted form. If the first separator is a slash, dots and slashes are swapped
/// (sysctl.d(5)).
pub fn sysctl_name(name: &str) -> String {
    if name.matches(['.', '/']).next() != Some("/") {
        return name.to_owned();
    }
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

fn namespaces(pod: &Pod, user_namespace: Option<UserNamespace>) -> NamespaceOption {
    let flag = |get: fn(&PodSpec) -> Option<bool>| pod.spec().and_then(get).unwrap_or(false);
    let host_or = |host: bool, other: NamespaceMode| if host { NamespaceMode::Node } else { other };
    let pid =
        if flag(|spec| spec.share_process_namespace) { NamespaceMode::Pod } else { NamespaceMode::Container };
    NamespaceOption {
        network: host_or(flag(|spec| spec.host_network), NamespaceMode::Pod).into(),
        ipc: host_or(flag(|spec| spec.host_ipc), NamespaceMode::Pod).into(),
        pid: host_or(flag(|spec| spec.host_pid), pid).into(),
        target_id: String::new(),
        userns_options: user_namespace,
    }
}

fn verify_non_root(start: &ContainerStart<'_>, user: Option<i64>) -> Result<(), String> {
    let subject = format!(
        "(pod: \"{}_{}({})\", container: {})",
        start.pod.name(),
        start.pod.namespace(),
        start.pod.uid(),
        start.container.name
    );
    match (user, start.image.uid, start.image.username.as_str()) {
        (Some(0), _, _) => Err(format!("container's runAsUser breaks non-root policy {subject}")),
        (Some(_), _, _) => Ok(()),
        (None, Some(uid), _) if !is_ordinary_user(uid.value) => {
            Err(format!("container has runAsNonRoot and image will run as root {subject}"))
        }
        (None, Some(_), _) => Ok(()),
        (None, None, "") => Err(format!("container has runAsNonRoot and image will run as root {subject}")),
        (None, None, name) => Err(format!(
            "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root {subject}"
        )),
    }
}

/// Returns true for a UID that is safely non-root. Older runtimes truncate an image's UID to 32 bits, or use
/// root if it is too large (CVE-2024-40635).
fn is_ordinary_user(uid: i64) -> bool {
    i32::try_from(uid).is_ok_and(|uid| uid > 0)
}

fn pod_security_context(pod: &Pod) -> PodSecurityContext {
    pod.spec().and_then(|spec| spec.security_context.clone()).unwrap_or_default()
}

fn groups(pod_context: &PodSecurityContext) -> Vec<i64> {
    pod_context.supplemental_groups.iter().flatten().copied().chain(pod_context.fs_group).collect()
}

fn groups_policy(pod_context: &PodSecurityContext) -> SupplementalGroupsPolicy {
    pod_context
        .supplemental_groups_policy
        .as_deref()
        .and_then(SupplementalGroupsPolicy::from_str_name)
        .unwrap_or_default()
}

/// Returns the seccomp profile of an unprivileged container. `dir` holds the node's profile files.
fn seccomp(requested: Option<SeccompProfile>, dir: &Path, seccomp_default: bool) -> SecurityProfile {
    let in_dir = |file: String| dir.join(file).display().to_string();
    match requested {
        Some(requested) => profile(&requested.type_, requested.localhost_profile.map(in_dir)),
        None if seccomp_default => profile("RuntimeDefault", None),
        None => profile("Unconfined", None),
    }
}

/// Converts a seccomp or AppArmor profile. The API and the CRI use the same type names.
fn profile(kind: &str, localhost: Option<String>) -> SecurityProfile {
    let kind = ProfileType::from_str_name(kind).unwrap_or(ProfileType::RuntimeDefault);
    SecurityProfile { profile_type: kind.into(), localhost_ref: localhost.unwrap_or_default() }
}

fn selinux(SELinuxOptions { user, role, type_, level }: SELinuxOptions) -> SeLinuxOption {
    let [user, role, r#type, level] = [user, role, type_, level].map(Option::unwrap_or_default);
    SeLinuxOption { user, role, r#type, level }
}

fn to_int64_value(value: Option<i64>) -> Option<Int64Value> {
    value.map(|value| Int64Value { value })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seccomp_default_applies_only_without_a_profile() {
        for (requested, seccomp_default, expected) in [
            (None, false, ProfileType::Unconfined),
            (None, true, ProfileType::RuntimeDefault),
            (Some("Unconfined"), true, ProfileType::Unconfined),
        ] {
            let requested = requested
                .map(|kind: &str| SeccompProfile { type_: kind.to_owned(), localhost_profile: None });
            assert_eq!(seccomp(requested, Path::new("/"), seccomp_default).profile_type, i32::from(expected));
        }
    }

    #[test]
    fn a_user_that_wraps_around_counts_as_root() {
        for (uid, expected) in
            [(1, true), (65534, true), (0, false), (-1, false), (1 << 31, false), (1 << 32, false)]
        {
            assert_eq!(is_ordinary_user(uid), expected, "{uid}");
        }
    }
}
