//! Tries the privileged operations of a node. The user ID says too little, because root in a container lacks them.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::ProbeError;
use crate::programs::{UNSHARE, find_program, search_dirs};

/// The capability's bit, from `linux/capability.h`.
const CAP_NET_ADMIN: u64 = 1 << 12;

/// Checks that this process may set up nodes. It needs only util-linux, and leaves nothing behind.
///
/// # Errors
/// Returns `NotPermitted` with the first operation that is refused, or `MissingPrograms` without `unshare`.
pub fn check_privileges() -> Result<(), ProbeError> {
    let require =
        |is_permitted: bool, action| is_permitted.then_some(()).ok_or(ProbeError::NotPermitted { action });
    let unshare = find_program(UNSHARE.name, &search_dirs())
        .ok_or_else(|| ProbeError::MissingPrograms(vec![UNSHARE]))?;
    let succeeds = |args: &[&str]| {
        Command::new(&unshare).args(args).output().is_ok_and(|output| output.status.success())
    };

    require(
        succeeds(&["--net", "--uts", "--pid", "--fork", "--mount-proc", "/bin/sh", "-c", ":"]),
        "create namespaces and mount file systems (CAP_SYS_ADMIN)",
    )?;
    require(!is_in_user_namespace(), "administer the machine from inside its user namespace")?;
    require(has_net_admin(), "configure networks (CAP_NET_ADMIN)")?;
    // The setting belongs to the new network namespace, which ends with the shell.
    require(
        succeeds(&["--net", "/bin/sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"]),
        "change kernel settings in /proc/sys",
    )?;
    require(can_create_cgroup(), "create cgroups")
}

/// Only the initial user namespace maps every user ID to itself.
fn is_in_user_namespace() -> bool {
    fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| map.split_whitespace().ne(["0", "0", "4294967295"]))
}

/// Reads the effective capabilities, because `ip` and `nft` may not be installed yet.
fn has_net_admin() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap_or_default();
    u64::from_str_radix(effective.trim(), 16).is_ok_and(|mask| mask & CAP_NET_ADMIN != 0)
}

fn can_create_cgroup() -> bool {
    // These are the only hierarchy of cgroup v2, and one of those of cgroup v1.
    let hierarchies = ["/sys/fs/cgroup", "/sys/fs/cgroup/cpu"].map(Path::new);
    let Some(hierarchy) = hierarchies.into_iter().find(|dir| dir.join("cgroup.procs").exists()) else {
        return false;
    };

    let name = format!("roadstead-probe-{}-{:?}", std::process::id(), std::thread::current().id());
    let cgroup = hierarchy.join(name);
    fs::create_dir_all(&cgroup).and_then(|()| fs::remove_dir(&cgroup)).is_ok()
}
