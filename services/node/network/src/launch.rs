//! Builds the command that starts a node's process in its own namespaces.
//!
//! This uses `nsenter` and `unshare` from util-linux. Both exec the program, so the child's PID is the node's
//! PID. `ip netns exec` is not suitable because it mounts a new `/sys`, which hides the cgroup mounts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::host::NodeNetwork;

/// Returns the command that runs `binary node run --config FILE` in a node's network namespace and in new
/// mount and UTS namespaces. The caller starts and supervises the process.
pub fn command_line(network: &NodeNetwork, binary: &Path, config: &Path) -> (PathBuf, Vec<OsString>) {
    let mut arguments: Vec<OsString> = vec![format!("--net=/run/netns/{}", network.netns).into()];
    let inner = ["--", "unshare", "--mount", "--uts", "--propagation", "private", "--"];
    arguments.extend(inner.map(OsString::from));
    arguments.push(binary.into());
    arguments.extend(["node", "run", "--config"].map(OsString::from));
    arguments.push(config.into());
    (PathBuf::from("nsenter"), arguments)
}
