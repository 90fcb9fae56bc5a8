//! Cleans up behind a node that was killed.
//!
//! containerd, shims and containers live on when the agent is killed. [`sweep`] finds them by the socket they
//! serve or report to, ends them by their ids, and undoes the mounts under the node's folders. While the node runs,
//! [`end_stray_shims`] does so for shims that containerd has lost.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::Cri;

/// Between two looks for stray shims. One must be seen twice: a sandbox that is being made is in no list either.
const STRAY_LOOK: Duration = Duration::from_secs(15);

/// How long a killed containerd may take to be gone.
const GONE_WITHIN: Duration = Duration::from_secs(5);

/// Ends every process that a containerd at `socket` left behind and unmounts all below `folders`.
///
/// Ends that containerd too, if an agent that was killed left it running. Gives the number of processes ended.
pub async fn sweep(socket: &Path, folders: &[&Path]) -> io::Result<usize> {
    // It would clean up after the shims at the same time as we do.
    let mut ended = end_daemons(socket).await?;
    // A container's processes are children of its shim; with the shim gone they are nobody's, so they go first.
    for (shim, _) in shims_of(socket)? {
        for child in children_of(shim)? {
            ended += usize::from(kill(child, Signal::SIGKILL).is_ok());
        }
        ended += usize::from(kill(shim, Signal::SIGKILL).is_ok());
    }
    if ended > 0 {
        // Mounts are busy until the last process is really gone.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    for folder in folders {
        unmount_below(folder)?;
    }
    Ok(ended)
}

/// Ends shims that have no sandbox and no process, for ever. containerd 1.6 leaves one behind when a sandbox's creation
/// is cut off just after its shim has started.
pub(crate) async fn end_stray_shims(socket: PathBuf) {
    let Ok(cri) = Cri::connect(&socket) else { return };
    let mut suspects = Vec::new();
    loop {
        tokio::time::sleep(STRAY_LOOK).await;
        let Ok(sandboxes) = cri.list_pod_sandboxes(HashMap::new()).await else { continue };
        let strays = stray_shims(&socket, |id| sandboxes.iter().any(|one| one.id == id)).unwrap_or_default();
        for (shim, sandbox) in strays.iter().filter(|stray| suspects.contains(*stray)) {
            let ended = kill(*shim, Signal::SIGKILL).is_ok();
            tracing::info!(pid = %shim, sandbox, ended, "killing a shim that has no sandbox");
        }
        suspects = strays;
    }
}

fn stray_shims(socket: &Path, is_sandbox: impl Fn(&str) -> bool) -> io::Result<Vec<(Pid, String)>> {
    let mut shims = shims_of(socket)?;
    shims
        .retain(|(shim, id)| !is_sandbox(id) && children_of(*shim).is_ok_and(|children| children.is_empty()));
    Ok(shims)
}

/// Ends containerds that serve `socket`; containers live on. Waits until they are gone, since one that is left
/// keeps the database locked. Gives their number.
pub(crate) async fn end_daemons(socket: &Path) -> io::Result<usize> {
    let daemons = daemons_of(socket)?;
    for daemon in &daemons {
        if let Err(cause) = kill(*daemon, Signal::SIGKILL) {
            tracing::debug!(pid = %daemon, %cause, "containerd has already exited");
        }
    }
    let deadline = tokio::time::Instant::now() + GONE_WITHIN;
    while !daemons_of(socket)?.is_empty() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(daemons.len())
}

/// Undoes every mount below `folder`, deepest first.
pub(crate) fn unmount_below(folder: &Path) -> io::Result<()> {
    let table = std::fs::read_to_string("/proc/self/mountinfo")?;
    for point in mounts_below(&table, folder) {
        if let Err(cause) = nix::mount::umount2(point.as_str(), nix::mount::MntFlags::MNT_DETACH) {
            tracing::warn!(mount = point, %cause, "failed to unmount leftover mount");
        }
    }
    Ok(())
}

/// Mount points of a mountinfo table that lie below `folder`, the latest mounted first.
fn mounts_below(table: &str, folder: &Path) -> Vec<String> {
    let points = table.lines().filter_map(|line| line.split(' ').nth(4)).map(unescape);
    let mut below: Vec<String> =
        points.filter(|point| Path::new(point) != folder && Path::new(point).starts_with(folder)).collect();
    below.reverse();
    below
}

/// mountinfo writes blanks and backslashes in octal.
fn unescape(field: &str) -> String {
    let mut plain = field.to_owned();
    for (escaped, character) in [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")] {
        plain = plain.replace(escaped, character);
    }
    plain
}

/// containerds by the configuration that they were started with; a zombie has no command line any more.
fn daemons_of(socket: &Path) -> io::Result<Vec<Pid>> {
    let mut daemons = Vec::new();
    for pid in processes()? {
        let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let Some(file) = configuration_of(&command) else { continue };
        let text = std::fs::read_to_string(file).unwrap_or_default();
        if serves(&text, socket) {
            daemons.push(pid);
        }
    }
    Ok(daemons)
}

/// The configuration that a containerd's command line names.
fn configuration_of(command: &[u8]) -> Option<&Path> {
    let mut words = command.split(|byte| *byte == 0);
    let name = Path::new(std::str::from_utf8(words.next()?).ok()?);
    name.ends_with("containerd").then_some(())?;
    words.find(|word| *word == b"--config")?;
    Some(Path::new(std::str::from_utf8(words.next()?).ok()?))
}

fn serves(configuration: &str, socket: &Path) -> bool {
    let line = format!("address = {}", serde_json::Value::from(socket.display().to_string()));
    configuration.lines().any(|have| have.trim() == line)
}

/// Each with the id that it was started for, which is its sandbox's.
fn shims_of(socket: &Path) -> io::Result<Vec<(Pid, String)>> {
    let address = socket.display().to_string();
    let mut shims = Vec::new();
    for pid in processes()? {
        let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let arguments: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
        let is_shim = arguments.first().is_some_and(|name| name.ends_with(b"containerd-shim-runc-v2"));
        let after = |flag: &[u8]| arguments.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1]);
        if is_shim && after(b"-address") == Some(address.as_bytes()) {
            shims.push((pid, String::from_utf8_lossy(after(b"-id").unwrap_or_default()).into_owned()));
        }
    }
    Ok(shims)
}

fn children_of(parent: Pid) -> io::Result<Vec<Pid>> {
    let mut children = Vec::new();
    for pid in processes()? {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The name, in brackets, may itself hold blanks and brackets.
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
    fn a_containerd_is_known_by_its_configuration() {
        for (command, file) in [
            (&b"containerd\0--config\0/d/c.toml\0"[..], Some("/d/c.toml")),
            (b"/usr/bin/containerd\0--config\0/d/c.toml\0", Some("/d/c.toml")),
            (b"/usr/bin/containerd\0", None),
            (b"containerd\0--config\0", Some("")),
            (b"containerd-shim-runc-v2\0--config\0/d/c.toml\0", None),
            (b"vi\0--config\0/d/c.toml\0", None),
            (b"", None),
        ] {
            assert_eq!(
                configuration_of(command),
                file.map(Path::new),
                "{}",
                String::from_utf8_lossy(command)
            );
        }
        let text = "[grpc]\n  address = \"/run/n1/c.sock\"\n";
        assert!(serves(text, Path::new("/run/n1/c.sock")));
        assert!(!serves(text, Path::new("/run/n1/c")));
        assert!(!serves("", Path::new("/run/n1/c.sock")));
    }

    #[test]
    fn a_shim_is_stray_without_sandbox_and_process() {
        use std::io::Read;
        use std::os::unix::process::CommandExt;
        use std::process::{Command, Stdio};
        let socket = format!("/run/{}.sock", std::process::id());
        let (idle, busy) = ("echo; read end", "/bin/sh -c 'echo; read end'; true");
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
    fn deeper_mounts_come_first_and_neighbours_stay() {
        let table = "22 1 0:1 / / rw - ext4 /dev/vda rw\n\
                     30 22 0:2 / /run/n1 rw - tmpfs tmpfs rw\n\
                     31 30 0:3 / /run/n1/a\\040b rw - tmpfs tmpfs rw\n\
                     32 31 0:4 / /run/n1/a\\040b/c rw - tmpfs tmpfs rw\n\
                     33 22 0:5 / /run/n10/x rw - tmpfs tmpfs rw\n";
        assert_eq!(mounts_below(table, Path::new("/run/n1")), ["/run/n1/a b/c", "/run/n1/a b"]);
    }
}
