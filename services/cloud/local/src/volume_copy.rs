//! Copies the data files of volumes as they are at one moment, while a machine may be writing to them.
//!
//! All mounted file systems are frozen before the first copy begins, and their writers wait until the last has ended.
//! Nothing can stop the writers of a raw block device, so the copies count only if the kernel has seen no write to any
//! device without a frozen file system meanwhile.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result};

use crate::volumes::{check_output, run};

/// Freezes the file system of the directory on standard output. Standard input is a socket. The script writes a line to
/// it once it is ready, freezes when it reads a line, confirms that with another, and thaws when the socket is closed.
///
/// This is a process of its own, so that the file system thaws at once if the provider is killed. The `sync` shortens
/// the freeze.
const FREEZE_SCRIPT: &str = r#"trap '' HUP INT TERM PIPE
exec 3>&1 1>&0
sync --file-system /proc/self/fd/3 || exit
echo && read -r _ || exit 0
fsfreeze --freeze /proc/self/fd/3 || exit
echo && read -r _
fsfreeze --unfreeze /proc/self/fd/3"#;

/// Mounts the device on standard input at `$1`, and thaws its file system.
const THAW_SCRIPT: &str = r#"mount "$(readlink /proc/self/fd/0)" "$1" && fsfreeze --unfreeze "$1""#;

/// One data file to copy.
pub(crate) struct FileCopy {
    pub source: PathBuf,
    /// The loop device of `source`, if it has one.
    pub device: Option<File>,
    /// It is an open file, so that the copy of a killed provider cannot overwrite that of the next one.
    pub target: File,
}

/// Makes all `copies`. They are sparse, and have every write that was flushed before the call. `before_freeze` gets the
/// index of each copy whose file system is about to be frozen.
///
/// Returns false if the copies are useless, because a device was written to.
pub(crate) fn copy(copies: &[FileCopy], before_freeze: &dyn Fn(usize) -> io::Result<()>) -> Result<bool> {
    let mut freeze = Freeze::default();
    let outcome = freeze_and_copy(copies, before_freeze, &mut freeze);
    // The error of a script comes first, because it explains a broken socket.
    freeze.end().and(outcome)
}

fn freeze_and_copy(
    copies: &[FileCopy],
    before_freeze: &dyn Fn(usize) -> io::Result<()>,
    freeze: &mut Freeze,
) -> Result<bool> {
    let mut device_numbers = Vec::new();
    for (index, copy) in copies.iter().enumerate() {
        let Some(device) = &copy.device else { continue };
        device.sync_all()?;
        let number = device.metadata()?.rdev();
        match open_mount(number) {
            // Its counters prove nothing: `fsync` works during a freeze, and the kernel counts its flush as a write.
            Some(directory) => {
                before_freeze(index)?;
                freeze.add(directory)?;
            }
            None => device_numbers.push(number),
        }
    }

    freeze.begin().context("failed to freeze a file system")?;
    let Some(before) = write_counters(&device_numbers)? else { return Ok(false) };

    // The copies run at the same time, and are flushed only after the thaw.
    let children: Vec<io::Result<Child>> = copies.iter().map(start_copy).collect();
    wait_for_all("cp", children)?;
    Ok(write_counters(&device_numbers)? == Some(before))
}

/// The file systems that are frozen together.
#[derive(Default)]
struct Freeze {
    /// A process of [`FREEZE_SCRIPT`] for each file system.
    scripts: Vec<Child>,
    sockets: Vec<UnixStream>,
    began_at: Option<Instant>,
}

impl Freeze {
    /// Prepares to freeze the file system of `directory`.
    fn add(&mut self, directory: File) -> io::Result<()> {
        let (socket, script_socket) = UnixStream::pair()?;
        let mut command = Command::new("sh");
        command.args(["-c", FREEZE_SCRIPT]).stdin(OwnedFd::from(script_socket)).stdout(directory);
        // A signal to the provider's process group must not reach the script.
        self.scripts.push(spawn(command.process_group(0))?);
        self.sockets.push(socket);
        Ok(())
    }

    /// Returns once all file systems are frozen. None is frozen before all are ready.
    fn begin(&mut self) -> io::Result<()> {
        self.read_lines()?;
        self.began_at = Some(Instant::now());
        self.sockets.iter_mut().try_for_each(|socket| socket.write_all(b"\n"))?;
        self.read_lines()
    }

    /// Waits for the next line of every script.
    fn read_lines(&mut self) -> io::Result<()> {
        self.sockets.iter_mut().try_for_each(|socket| socket.read_exact(&mut [0]))
    }

    /// Thaws all file systems, and logs the length of the pause.
    fn end(self) -> Result<()> {
        let volumes = self.scripts.len();
        for socket in self.sockets {
            // Unlike closing, this also works while a child of another thread briefly shares the socket.
            let _ = socket.shutdown(Shutdown::Both);
        }
        let thawed = wait_for_all("fsfreeze", self.scripts.into_iter().map(Ok).collect());

        if let Some(began_at) = self.began_at.filter(|_| volumes > 0) {
            let pause_ms = u64::try_from(began_at.elapsed().as_millis()).unwrap_or(u64::MAX);
            tracing::info!(pause_ms, volumes, "froze volumes for a snapshot");
        }
        thawed
    }
}

fn start_copy(copy: &FileCopy) -> io::Result<Child> {
    let mut command = Command::new("cp");
    command.args(["--sparse=always", "--reflink=auto", "--"]).arg(&copy.source).arg("/proc/self/fd/1");
    spawn(command.stdin(Stdio::null()).stdout(copy.target.try_clone()?))
}

fn spawn(command: &mut Command) -> io::Result<Child> {
    command.env("PATH", node_network::search_path()).stderr(Stdio::piped()).spawn()
}

/// Waits for every child, even after a failure, and returns the first error.
fn wait_for_all(program: &str, children: Vec<io::Result<Child>>) -> Result<()> {
    let mut outcome = Ok(());
    for child in children {
        let output = check_output(program, child.and_then(Child::wait_with_output));
        outcome = outcome.and(output.map(drop));
    }
    outcome
}

/// Returns the numbers of writes and discards that the loop devices have completed, or `None` while a write is running.
/// The fields are described in the kernel's `Documentation/ABI/stable/sysfs-block`.
fn write_counters(device_numbers: &[u64]) -> Result<Option<Vec<u64>>> {
    let mut counters = Vec::new();
    for number in device_numbers {
        let read = |file: &str, index: usize| -> Result<u64> {
            let path = format!("/sys/dev/block/7:{}/{file}", minor_of(*number));
            let text = fs::read_to_string(&path).with_context(|| format!("failed to read {path}"))?;
            let field = text.split_whitespace().nth(index).and_then(|field| field.parse().ok());
            field.with_context(|| format!("{path} has an unknown format"))
        };
        if read("inflight", 1)? > 0 {
            return Ok(None);
        }
        counters.extend([read("stat", 4)?, read("stat", 11)?]);
    }
    Ok(Some(counters))
}

/// Thaws the file system on `device`, in case the script of a copy was killed. A file system stays frozen even after its
/// last unmount, so it is mounted again at the directory `scratch`, in a mount namespace of its own.
pub(crate) fn thaw(device: &File, scratch: &Path) {
    let Ok(device) = device.try_clone() else { return };
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", THAW_SCRIPT, "sh"]).arg(scratch).stdin(device);
    // This normally fails, because the script has thawed the file system itself.
    if run(&mut command).is_ok() {
        tracing::warn!("thawed a volume after an interrupted snapshot");
    }
}

/// Returns the minor number of a device, as `minor(3)` does.
fn minor_of(device_number: u64) -> u64 {
    (device_number & 0xff) | ((device_number >> 12) & 0xffff_ff00)
}

/// Opens a directory of the file system on the loop device `device_number`. It is mounted only in the namespaces of a
/// machine, which are reached through their processes.
fn open_mount(device_number: u64) -> Option<File> {
    let open_in = |process: PathBuf| {
        let mounts = base_files::mountinfo::read(&process).ok()?;
        // Loop devices have the major number 7.
        let paths = mounts
            .iter()
            .filter(|mount| mount.device.starts_with("7:"))
            .filter_map(|mount| Some(process.join("root").join(mount.mount_point.strip_prefix("/").ok()?)));
        let mut directories = paths.filter(|path| path.is_dir()).filter_map(|path| File::open(path).ok());
        // Check the open directory. Freezing the host's own file system would stop the host.
        directories
            .find(|directory| directory.metadata().is_ok_and(|metadata| metadata.dev() == device_number))
    };
    fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path()).find_map(open_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_thaws_whenever_the_provider_disappears() {
        // These functions take the place of the programs.
        let script = format!("sync() {{ :; }}\nfsfreeze() {{ echo \"$1\" >&2; }}\n{FREEZE_SCRIPT}");

        for (steps, expected) in [(0, ""), (1, ""), (2, "--freeze --unfreeze"), (3, "--freeze --unfreeze")] {
            let (mut socket, script_socket) = UnixStream::pair().unwrap();
            let mut command = Command::new("sh");
            command.args(["-c", &script]).stdin(OwnedFd::from(script_socket)).stdout(Stdio::null());
            let child = spawn(&mut command).unwrap();
            for step in 0..steps {
                let done = if step == 1 { socket.write_all(b"\n") } else { socket.read_exact(&mut [0]) };
                done.unwrap();
            }
            drop(socket);

            let output = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
            let actual: Vec<&str> = output.lines().filter(|line| line.starts_with("--")).collect();
            assert_eq!(actual.join(" "), expected, "after {steps} steps");
        }
    }
}
