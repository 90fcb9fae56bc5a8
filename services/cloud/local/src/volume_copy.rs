//! Copies the data file of a volume as it is at one moment, while a machine may be writing to it.
//!
//! The writers of a mounted file system wait during the copy. Nothing can stop those of a raw block device, so a copy
//! counts only if the kernel has seen no write to the device meanwhile.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::volumes::run;

/// Copies `$1` to standard output. `$2` is the loop device's directory in sysfs, or empty. If standard input is a
/// directory, its file system is frozen meanwhile.
///
/// This is a process of its own, so that the file system thaws even if the provider is killed. It gets the target as an
/// open file, so that it then cannot overwrite the next provider's copy. The first `sync` shortens the freeze.
const COPY_SCRIPT: &str = r#"trap '' HUP INT TERM PIPE
writes() {
    [ -n "$1" ] || return 0
    read -r _ running < "$1/inflight" && [ "$running" = 0 ] || return
    read -r _ _ _ _ written _ _ _ _ _ _ discarded _ < "$1/stat" && echo "$written $discarded"
}
changed() {
    echo 'the volume was written to during the copy, and has no mounted file system to freeze' >&2
    exit 1
}
if [ -d /proc/self/fd/0 ]; then
    sync --file-system /proc/self/fd/0 && fsfreeze --freeze /proc/self/fd/0 || exit
    trap 'fsfreeze --unfreeze /proc/self/fd/0 || exit 1' EXIT
fi
before=$(writes "$2") || changed
cp --sparse=always --reflink=auto -- "$1" /proc/self/fd/1 || exit
after=$(writes "$2") && [ "$after" = "$before" ] || changed"#;

/// Mounts the device on standard input at `$1`, and thaws its file system.
const THAW_SCRIPT: &str = r#"mount "$(readlink /proc/self/fd/0)" "$1" && fsfreeze --unfreeze "$1""#;

/// Copies `source` into `target`. `device` is the loop device of `source`. The copy is sparse, and has every write that
/// was flushed before the call. `before_freeze` runs if a file system is about to be frozen.
pub(crate) fn copy(
    source: &Path,
    device: Option<&File>,
    target: &File,
    before_freeze: impl FnOnce() -> std::io::Result<()>,
) -> Result<()> {
    let mut command = Command::new("sh");
    // A signal to the provider's process group must not reach the script.
    command.args(["-c", COPY_SCRIPT, "sh"]).arg(source).stdout(target.try_clone()?).process_group(0);

    if let Some(device) = device {
        device.sync_all()?;
        let number = device.metadata()?.rdev();
        command.arg(format!("/sys/dev/block/7:{}", minor_of(number)));
        if let Some(directory) = open_mount(number) {
            before_freeze()?;
            command.stdin(directory);
        }
    }
    run(&mut command).map(drop)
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
