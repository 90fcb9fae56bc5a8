//! Who a pod's processes are and what they may do: namespaces and security contexts. Where a container and its pod
//! both say something, the container has the word.

use std::path::Path;

use k8s_openapi::api::core::v1::{Pod, PodSecurityContext, PodSpec, SELinuxOptions};
use node_runtime::cri::security_profile::ProfileType;
use node_runtime::cri::{
    Capability, Int64Value, LinuxContainerSecurityContext, LinuxSandboxSecurityContext, NamespaceMode,
    NamespaceOption, SeLinuxOption, SecurityProfile, SupplementalGroupsPolicy, UserNamespace,
};

use super::container::Start;
use crate::pod::PodExt;

/// Paths of /proc and /sys that tell a container about the machine, or let it change it; upstream's lists.
const MASKED: &[&str] = &[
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
const READ_ONLY: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The context of the pause process, and the bounds of all containers.
pub fn of_sandbox(pod: &Pod, users: Option<UserNamespace>) -> LinuxSandboxSecurityContext {
    let whole = of_pod(pod);
    LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod, users)),
        run_as_user: number(whole.run_as_user),
        run_as_group: number(whole.run_as_user.and(whole.run_as_group)),
        readonly_rootfs: false,
        supplemental_groups: groups(&whole),
        supplemental_groups_policy: groups_policy(&whole).into(),
        privileged: pod
            .roles()
            .into_iter()
            .any(|(_, one)| one.security_context.and_then(|own| own.privileged) == Some(true)),
        seccomp: Some(profile("RuntimeDefault", None)),
        apparmor: None,
        selinux_options: whole.se_linux_options.map(selinux),
    }
}

/// A container's context, or why it must not start.
pub fn of_container(start: &Start<'_>) -> Result<LinuxContainerSecurityContext, String> {
    let whole = of_pod(start.pod);
    let own = start.container.security_context.clone().unwrap_or_default();
    let privileged = own.privileged.unwrap_or(false);
    let (user, group) = (own.run_as_user.or(whole.run_as_user), own.run_as_group.or(whole.run_as_group));
    if own.run_as_non_root.or(whole.run_as_non_root).unwrap_or(false) {
        must_not_be_root(start, user)?;
    }
    // The runtime refuses a group without a user: the image's is meant then, by name or by number.
    let (user, username) = match (user, group, start.image.username.as_str()) {
        (None, Some(_), "") => (Some(start.image.uid.map_or(0, |uid| uid.value)), ""),
        (None, Some(_), name) => (None, name),
        (user, ..) => (user, ""),
    };
    let mut namespaces = namespaces(start.pod, start.users.clone());
    if let Some(target) = &start.target_id {
        namespaces.pid = NamespaceMode::Target.into();
        namespaces.target_id = target.clone();
    }
    let capabilities = own.capabilities.unwrap_or_default();
    let unmasked = privileged || own.proc_mount.as_deref() == Some("Unmasked");
    let paths = |list: &[&str]| list.iter().filter(|_| !unmasked).map(|path| (*path).to_owned()).collect();
    let in_folder = |file: String| Path::join(&start.seccomp_folder, file).display().to_string();
    Ok(LinuxContainerSecurityContext {
        capabilities: Some(Capability {
            add_capabilities: capabilities.add.unwrap_or_default(),
            drop_capabilities: capabilities.drop.unwrap_or_default(),
        }),
        privileged,
        namespace_options: Some(namespaces),
        run_as_user: number(user),
        run_as_group: number(group),
        run_as_username: username.to_owned(),
        readonly_rootfs: own.read_only_root_filesystem.unwrap_or(false),
        supplemental_groups: groups(&whole),
        supplemental_groups_policy: groups_policy(&whole).into(),
        no_new_privs: own.allow_privilege_escalation == Some(false) && !privileged,
        masked_paths: paths(MASKED),
        readonly_paths: paths(READ_ONLY),
        seccomp: Some(match own.seccomp_profile.or(whole.seccomp_profile).filter(|_| !privileged) {
            Some(wanted) => profile(&wanted.type_, wanted.localhost_profile.map(in_folder)),
            None => profile("Unconfined", None),
        }),
        // A runtime without AppArmor refuses the container, rather than run it unconfined.
        apparmor: own
            .app_armor_profile
            .or(whole.app_armor_profile)
            .map(|wanted| profile(&wanted.type_, wanted.localhost_profile)),
        selinux_options: own.se_linux_options.or(whole.se_linux_options).map(selinux),
    })
}

/// A sysctl's name with dots. Where the first separator is a slash, the two have swapped roles (sysctl.d(5)).
pub fn sysctl_name(name: &str) -> String {
    if name.matches(['.', '/']).next() != Some("/") {
        return name.to_owned();
    }
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

fn namespaces(pod: &Pod, users: Option<UserNamespace>) -> NamespaceOption {
    let flag = |get: fn(&PodSpec) -> Option<bool>| pod.spec().and_then(get).unwrap_or(false);
    let host_or = |host: bool, other: NamespaceMode| if host { NamespaceMode::Node } else { other };
    let pid =
        if flag(|spec| spec.share_process_namespace) { NamespaceMode::Pod } else { NamespaceMode::Container };
    NamespaceOption {
        network: host_or(flag(|spec| spec.host_network), NamespaceMode::Pod).into(),
        ipc: host_or(flag(|spec| spec.host_ipc), NamespaceMode::Pod).into(),
        pid: host_or(flag(|spec| spec.host_pid), pid).into(),
        target_id: String::new(),
        userns_options: users,
    }
}

fn must_not_be_root(start: &Start<'_>, user: Option<i64>) -> Result<(), String> {
    let whom = format!(
        "(pod: \"{}_{}({})\", container: {})",
        start.pod.name(),
        start.pod.namespace(),
        start.pod.uid(),
        start.container.name
    );
    match (user, start.image.uid, start.image.username.as_str()) {
        (Some(0), _, _) => Err(format!("container's runAsUser breaks non-root policy {whom}")),
        (Some(_), _, _) => Ok(()),
        (None, Some(uid), _) if !is_ordinary_user(uid.value) => {
            Err(format!("container has runAsNonRoot and image will run as root {whom}"))
        }
        (None, Some(_), _) => Ok(()),
        (None, None, "") => Err(format!("container has runAsNonRoot and image will run as root {whom}")),
        (None, None, name) => Err(format!(
            "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root {whom}"
        )),
    }
}

/// Older runtimes cut an image's user down to 32 bits, or take root for one that is too large (CVE-2024-40635).
fn is_ordinary_user(uid: i64) -> bool {
    i32::try_from(uid).is_ok_and(|uid| uid > 0)
}

fn of_pod(pod: &Pod) -> PodSecurityContext {
    pod.spec().and_then(|spec| spec.security_context.clone()).unwrap_or_default()
}

fn groups(whole: &PodSecurityContext) -> Vec<i64> {
    whole.supplemental_groups.iter().flatten().copied().chain(whole.fs_group).collect()
}

fn groups_policy(whole: &PodSecurityContext) -> SupplementalGroupsPolicy {
    whole
        .supplemental_groups_policy
        .as_deref()
        .and_then(SupplementalGroupsPolicy::from_str_name)
        .unwrap_or_default()
}

/// Of seccomp or AppArmor, whose types the API and the CRI call by the same names.
fn profile(kind: &str, localhost: Option<String>) -> SecurityProfile {
    let kind = ProfileType::from_str_name(kind).unwrap_or(ProfileType::RuntimeDefault);
    SecurityProfile { profile_type: kind.into(), localhost_ref: localhost.unwrap_or_default() }
}

fn selinux(SELinuxOptions { user, role, type_, level }: SELinuxOptions) -> SeLinuxOption {
    let [user, role, r#type, level] = [user, role, type_, level].map(Option::unwrap_or_default);
    SeLinuxOption { user, role, r#type, level }
}

fn number(value: Option<i64>) -> Option<Int64Value> {
    value.map(|value| Int64Value { value })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_that_wraps_around_counts_as_root() {
        for (uid, expected) in
            [(1, true), (65534, true), (0, false), (-1, false), (1 << 31, false), (1 << 32, false)]
        {
            assert_eq!(is_ordinary_user(uid), expected, "{uid}");
        }
    }
}
