//! Runs the machine's programs for mounting, formatting and resizing. All functions block.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

use crate::mounts;

/// Time after which `mount` is killed. An NFS server that does not respond would otherwise delay the pod's
/// deletion by minutes.
const MOUNT_TIMEOUT: &str = "45s";

/// Runs a program to its end. The error contains the program's error output on one line, because
/// `kubectl get events` shows only the first line of a message.
pub(crate) fn run(name: &str, command: &mut Command) -> io::Result<()> {
    let output = command
        .output()
        .map_err(|cause| io::Error::new(cause.kind(), format!("failed to run {name}: {cause}")))?;
    if output.status.success() {
        return Ok(());
    }
    let outcome = if output.status.signal().is_some() { "timed out or was killed" } else { "failed" };
    let stderr = String::from_utf8_lossy(&output.stderr);
    let words: Vec<&str> = stderr.split_whitespace().collect();
    let separator = if words.is_empty() { "" } else { ": " };
    Err(io::Error::other(format!("{name} {outcome}{separator}{}", words.join(" "))))
}

/// Mounts `source` at the directory `target`, which is created. Uses `mount(8)`, because the kernel does not
/// accept all of a PersistentVolume's `mountOptions`, and does not resolve or negotiate with NFS servers.
pub(crate) fn mount(fs_type: &str, source: &str, target: &Path, options: &[String]) -> io::Result<()> {
    std::fs::create_dir_all(target)?;
    // `timeout` also kills `mount.nfs`, and does so even if the agent has stopped.
    let mut command = Command::new("timeout");
    command.args(["-s", "KILL", MOUNT_TIMEOUT, "mount", "-n", "-t", fs_type]);
    if !options.is_empty() {
        command.arg("-o").arg(options.join(","));
    }
    run("mount", command.args(["--", source]).arg(target))?;
    // With `nofail` or `bg`, success does not mean that anything is mounted. The pod's data would then be
    // written to the node's disk, and deleted with the pod.
    if mounts::is_mounted(target)? {
        Ok(())
    } else {
        Err(io::Error::other("mount succeeded without mounting"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_one_line() {
        for (script, expected) in [
            ("printf 'first\\n    second\\n' >&2; exit 1", "sh failed: first second"),
            ("kill -KILL $$", "sh timed out or was killed"),
        ] {
            let error = run("sh", Command::new("sh").args(["-c", script])).unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
    }
}
