//! Finds and ends the processes that outlive a node agent.
//!
//! containerd, shims and containers keep running when the agent ends. [`clean_up_runtime`] finds them by
//! the socket they serve or report to, kills them by PID, and unmounts everything under the node's
//! directories. While the node runs, [`kill_stray_shims`] kills shims that containerd has lost track of.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base_files::mountinfo::{self, MountEntry};
use futures::future::BoxFuture;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::CriClient;

/// Interval between scans for stray shims. A shim is killed only if two consecutive scans find it, because
/// the CRI also does not list a sandbox that is still being created.
const STRAY_SCAN_INTERVAL: Duration = Duration::from_secs(15);

/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time to wait for a killed containerd to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Kills every process left by the containerd at `socket`, and unmounts everything below `dirs`.
///
/// Also kills that containerd if it is still running. Returns the number of processes killed.
///
/// # Errors
/// Fails if `/proc` cannot be read. A mount that cannot be removed is only logged.
pub fn clean_up_runtime<'a>(socket: &'a Path, dirs: &'a [&'a Path]) -> BoxFuture<'a, io::Result<usize>> {
    Box::pin(async move {
        // Kill containerd first, or it would clean up after the shims concurrently.
        let mut killed = signal_daemons(socket, Signal::SIGKILL, EXIT_TIMEOUT).await?;
        // A container's processes are children of its shim. Kill them first, because they cannot be found once
        // the shim has exited.
        for (shim, _) in find_shims(socket)? {
            for child in children_of(shim)? {
                killed += usize::from(kill(child, Signal::SIGKILL).is_ok());
            }
            killed += usize::from(kill(shim, Signal::SIGKILL).is_ok());
        }
        if killed > 0 {
            // Mounts stay busy until the last process has exited.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        for dir in dirs {
            unmount_below(dir)?;
        }
        Ok(killed)
    })
}

/// Kills the shim of a sandbox of the containerd at `socket`. Returns false if the sandbox has none.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub fn kill_shim(socket: &Path, sandbox: &str) -> io::Result<bool> {
    let mut killed = false;
    for (shim, _) in find_shims(socket)?.into_iter().filter(|(_, id)| id == sandbox) {
        killed |= kill(shim, Signal::SIGKILL).is_ok();
    }
    Ok(killed)
}

/// Periodically kills shims that have neither a sandbox nor a child process. containerd 1.6 leaks one when
/// the creation of a sandbox is interrupted just after its shim has started.
pub(crate) async fn kill_stray_shims(socket: PathBuf) {
    let Ok(cri) = CriClient::connect(&socket) else { return };
    let mut suspects = Vec::new();
    loop {
        tokio::time::sleep(STRAY_SCAN_INTERVAL).await;
        let Ok(sandboxes) = cri.list_pod_sandboxes(HashMap::new()).await else { continue };
        let strays = stray_shims(&socket, |id| sandboxes.iter().any(|one| one.id == id)).unwrap_or_default();
        for (shim, sandbox) in strays.iter().filter(|stray| suspects.contains(*stray)) {
            let killed = kill(*shim, Signal::SIGKILL).is_ok();
            tracing::info!(pid = %shim, sandbox, killed, "killing a shim that has no sandbox");
        }
        suspects = strays;
    }
}

fn stray_shims(socket: &Path, is_sandbox: impl Fn(&str) -> bool) -> io::Result<Vec<(Pid, String)>> {
    let mut shims = find_shims(socket)?;
    shims
        .retain(|(shim, id)| !is_sandbox(id) && children_of(*shim).is_ok_and(|children| children.is_empty()));
    Ok(shims)
}

/// Stops the containerd that serves `socket`, if there is one, with SIGTERM and then SIGKILL. Containers keep running.
pub(crate) async fn stop_daemon(socket: &Path) {
    for (signal, timeout) in [(Signal::SIGTERM, STOP_TIMEOUT), (Signal::SIGKILL, EXIT_TIMEOUT)] {
        if let Err(error) = signal_daemons(socket, signal, timeout).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to look for containerd's process");
        }
    }
}

/// Sends `signal` to the containerd processes that serve `socket` and returns their number. Waits up to `timeout` for
/// them to exit, because they hold the database lock.
async fn signal_daemons(socket: &Path, signal: Signal, timeout: Duration) -> io::Result<usize> {
    let daemons = find_daemons(socket)?;
    for daemon in &daemons {
        if let Err(cause) = kill(*daemon, signal) {
            tracing::debug!(
                pid = %daemon,
                error = %base_error::chain(&cause),
                "containerd has already exited"
            );
        }
    }
    let deadline = tokio::time::Instant::now() + timeout;
    while daemons.iter().any(|daemon| is_containerd(*daemon)) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(daemons.len())
}

/// Unmounts everything below `dir`, deepest first.
pub(crate) fn unmount_below(dir: &Path) -> io::Result<()> {
    let table = mountinfo::read("/proc/self")?;
    for point in mounts_below(table, dir) {
        if let Err(cause) = nix::mount::umount2(&point, nix::mount::MntFlags::MNT_DETACH) {
            tracing::warn!(
                mount = %point.display(),
                error = %base_error::chain(&cause),
                "failed to unmount leftover mount"
            );
        }
    }
    Ok(())
}

/// Returns the mount points below `dir` in a mountinfo table, most recent first.
fn mounts_below(table: Vec<MountEntry>, dir: &Path) -> Vec<PathBuf> {
    let points = table.into_iter().rev().map(|mount| mount.mount_point);
    points.filter(|point| point != dir && point.starts_with(dir)).collect()
}

/// Finds containerd processes whose configuration file names `socket`. Zombies are skipped because they have
/// no command line.
pub(crate) fn find_daemons(socket: &Path) -> io::Result<Vec<Pid>> {
    let mut daemons = Vec::new();
    for pid in processes()? {
        let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        // Any process can choose its command line, and so be adopted or make the agent read a FIFO or `/dev/zero`.
        let Some(file) = config_path(&command).filter(|_| is_trusted(pid)) else { continue };
        let text = std::fs::read_to_string(file).unwrap_or_default();
        if config_names_socket(&text, socket) {
            daemons.push(pid);
        }
    }
    Ok(daemons)
}

/// Returns true if `pid` has this process's real user and PID namespace, so that it belongs neither to another user nor
/// to an unprivileged pod.
fn is_trusted(pid: Pid) -> bool {
    let identity = |process: &str| {
        let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        let uid = status.lines().find_map(|line| line.strip_prefix("Uid:"))?.split_whitespace().next()?;
        Some((uid.to_owned(), std::fs::read_link(format!("/proc/{process}/ns/pid")).ok()?))
    };
    identity("self").is_some_and(|own| identity(&pid.to_string()) == Some(own))
}

/// Returns true if `pid` is a containerd with a configuration file, and has not exited.
pub(crate) fn is_containerd(pid: Pid) -> bool {
    config_path(&std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()).is_some()
}

/// Returns the configuration file named on a containerd command line.
fn config_path(command: &[u8]) -> Option<&Path> {
    let mut args = command.split(|byte| *byte == 0);
    let name = Path::new(std::str::from_utf8(args.next()?).ok()?);
    name.ends_with("containerd").then_some(())?;
    args.find(|arg| *arg == b"--config")?;
    Some(Path::new(std::str::from_utf8(args.next()?).ok()?))
}

fn config_names_socket(configuration: &str, socket: &Path) -> bool {
    let line = format!("address = {}", serde_json::Value::from(socket.display().to_string()));
    configuration.lines().any(|config_line| config_line.trim() == line)
}

/// Returns the PID and sandbox ID of each shim that reports to `socket`.
fn find_shims(socket: &Path) -> io::Result<Vec<(Pid, String)>> {
    let address = socket.display().to_string();
    let mut shims = Vec::new();
    for pid in processes()? {
        let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let arguments: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
        let is_shim = arguments.first().is_some_and(|name| name.ends_with(b"containerd-shim-runc-v2"));
        let flag_value = |flag: &[u8]| arguments.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1]);
        if is_shim && flag_value(b"-address") == Some(address.as_bytes()) {
            shims.push((pid, String::from_utf8_lossy(flag_value(b"-id").unwrap_or_default()).into_owned()));
        }
    }
    Ok(shims)
}

fn children_of(parent: Pid) -> io::Result<Vec<Pid>> {
    let mut children = Vec::new();
    for pid in processes()? {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The process name, in parentheses, may itself contain spaces and parentheses.
        let fields = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace());
        let ppid = fields.and_then(|mut fields| fields.nth(1)).and_then(|ppid| ppid.parse().ok());
        if ppid == Some(parent.as_raw()) {
            children.push(pid);
        }
    }
    Ok(children)
}

fn processes() -> io::Result<Vec<Pid>> {
    let entries = std::fs::read_dir("/proc")?;
    let names = entries.filter_map(Result::ok).map(|entry| entry.file_name());
    Ok(names.filter_map(|name| name.to_str()?.parse().ok()).map(Pid::from_raw).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifies_containerd_by_its_config_file() {
        for (command, file) in [
            (&b"containerd\0--config\0/d/c.toml\0"[..], Some("/d/c.toml")),
            (b"/usr/bin/containerd\0--config\0/d/c.toml\0", Some("/d/c.toml")),
            (b"/usr/bin/containerd\0", None),
            (b"containerd\0--config\0", Some("")),
            (b"containerd-shim-runc-v2\0--config\0/d/c.toml\0", None),
            (b"vi\0--config\0/d/c.toml\0", None),
            (b"", None),
        ] {
            assert_eq!(config_path(command), file.map(Path::new), "{}", String::from_utf8_lossy(command));
        }
        let text = "[grpc]\n  address = \"/run/n1/c.sock\"\n";
        assert!(config_names_socket(text, Path::new("/run/n1/c.sock")));
        assert!(!config_names_socket(text, Path::new("/run/n1/c")));
        assert!(!config_names_socket("", Path::new("/run/n1/c.sock")));
    }

    #[test]
    #[ignore = "needs root; run `cargo xtask test --system`"]
    fn processes_of_other_users_and_of_pods_cannot_pose_as_containerd() {
        use std::io::Read;
        use std::process::{Command, Stdio};

        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("containerd.sock");
        let config = dir.path().join("config.toml");
        std::fs::write(&config, format!("address = \"{}\"", socket.display())).unwrap();

        let script = r#"exec -a containerd sh -c 'echo; read end' sh --config "$0""#;
        for (wrapper, expected) in [("", 1), ("setpriv --reuid=65534", 0), ("unshare --pid --fork", 0)] {
            let mut command = Command::new("env");
            command.args(wrapper.split_whitespace()).args(["bash", "-c", script]).arg(&config);
            let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            process.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            let daemons = find_daemons(&socket).unwrap();
            process.wait().unwrap();
            assert_eq!(daemons.len(), expected, "{wrapper}");
        }
    }

    #[test]
    fn a_shim_is_stray_without_sandbox_and_process() {
        use std::io::Read;
        use std::os::unix::process::CommandExt;
        use std::process::{Command, Stdio};
        let socket = format!("/run/{}.sock", std::process::id());
        let idle = "echo; read end";
        let busy = "/bin/sh -c 'echo; read end'; true";
        let rows = [
            ("lost", idle, &*socket),
            ("known", idle, &socket),
            ("busy", busy, &socket),
            ("other", idle, "/x"),
        ];
        let mut shims = rows.map(|(id, script, address)| {
            let mut shim = Command::new("/bin/sh");
            shim.arg0("containerd-shim-runc-v2").args(["-c", script, "sh", "-id", id, "-address", address]);
            let mut shim = shim.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            shim.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            shim
        });
        let strays = stray_shims(Path::new(&socket), |id| id == "known").unwrap();
        shims.iter_mut().for_each(|shim| drop(shim.wait()));
        assert_eq!(strays.into_iter().map(|(_, id)| id).collect::<Vec<_>>(), ["lost"]);
    }

    #[test]
    fn mounts_below_lists_deepest_first_and_skips_siblings() {
        let table = "22 1 0:1 / / rw - ext4 /dev/vda rw\n\
                     30 22 0:2 / /run/n1 rw - tmpfs tmpfs rw\n\
                     31 30 0:3 / /run/n1/a\\040b rw - tmpfs tmpfs rw\n\
                     32 31 0:4 / /run/n1/a\\040b/c rw - tmpfs tmpfs rw\n\
                     33 22 0:5 / /run/n10/x rw - tmpfs tmpfs rw\n";
        let actual = mounts_below(mountinfo::parse(table.as_bytes()), Path::new("/run/n1"));
        assert_eq!(actual, ["/run/n1/a b/c", "/run/n1/a b"].map(PathBuf::from));
    }
}
