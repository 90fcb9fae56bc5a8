//! Publishes the block devices of cloud volumes, for the built-in CSI driver. All functions block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::Command;

use crate::{command, device, mounts};

/// The type of ext2, ext3 and ext4 in `linux/magic.h`.
const EXT_MAGIC: rustix::fs::FsWord = 0xEF53;
/// The start of an EBS volume's path. AWS documents that a new one has zeros or pseudorandom data.
const EBS_PREFIX: &str = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_";

/// [`mount`] expands the file system offline if no other pod has it mounted.
const OFFLINE_EXPANSION_ADVICE: &str = "to finish the expansion, delete the pods that use this claim \
    (a rolling restart is not enough, because it keeps the volume mounted)";

/// Mounts the device at `path` on the directory `target`, and grows its file system to the device's size. A blank device
/// is formatted first, unless `read_only`.
pub fn mount(
    path: &str,
    fs_type: &str,
    options: &[String],
    read_only: bool,
    target: &Path,
) -> io::Result<()> {
    if mounts::is_mounted(target)? {
        return Ok(());
    }

    let is_ebs = path.starts_with(EBS_PREFIX);
    let path = resolve(path)?;
    let mut options = options.to_vec();
    if fs_type == "xfs" {
        // A volume that was restored from a snapshot has the UUID of its source.
        options.push("nouuid".to_owned());
    }

    let fs_type = Some(fs_type).filter(|name| !name.is_empty());
    if is_ebs && !read_only {
        device::format_if_unwritten(&path, fs_type.unwrap_or("ext4"))?;
    }
    device::mount(&path, fs_type, &options, read_only, target)?;
    if read_only || device::expand(&path, target).is_ok() || rustix::fs::statfs(target)?.f_type != EXT_MAGIC {
        return Ok(());
    }

    // A mounted ext4 grows only with CAP_SYS_RESOURCE, which sandboxed hosts lack. Both programs refuse a device that
    // another pod has mounted. `e2fsck` also reports a failure after a successful repair.
    mounts::unmount(target)?;
    let _ = command::run("e2fsck", Command::new("e2fsck").args(["-f", "-p", &path]));
    if let Err(error) = command::run("resize2fs", Command::new("resize2fs").arg(&path)) {
        tracing::warn!(device = path, error = %base_error::chain(&error), "failed to expand file system");
    }
    device::mount(&path, fs_type, &options, read_only, target)
}

/// Makes the device at `path` appear as the file `target`.
pub fn bind(path: &str, target: &Path) -> io::Result<()> {
    if mounts::is_mounted(target)? {
        return Ok(());
    }
    let path = resolve(path)?;
    File::create(target)?;
    mounts::bind(Path::new(&path), target)
}

/// Undoes [`mount`] or [`bind`], and leaves `target` in place.
pub fn unmount(target: &Path) -> io::Result<()> {
    if !mounts::is_mounted(target)? {
        return Ok(());
    }

    // The device is detached next. The unmount is lazy, so it writes nothing while any process has a file open there.
    if target.is_dir()
        && let Err(error) = File::open(target).and_then(|dir| Ok(rustix::fs::syncfs(dir)?))
    {
        tracing::warn!(path = %target.display(), error = %base_error::chain(&error), "failed to sync file system");
    }
    mounts::unmount(target)
}

/// Grows the file system at `target` to the size of its device. A raw device needs no change.
pub fn expand(target: &Path) -> io::Result<()> {
    let metadata = fs::metadata(target)?;
    if !metadata.is_dir() {
        return Ok(());
    }
    let number = std::os::unix::fs::MetadataExt::dev(&metadata);
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    // Btrfs has no such link, and its program needs no device.
    let link = fs::read_link(link).unwrap_or_default();
    let path = Path::new("/dev").join(link.file_name().unwrap_or_default());
    let is_ext = rustix::fs::statfs(target)?.f_type == EXT_MAGIC;
    device::expand(&path.to_string_lossy(), target).map_err(|error| {
        if is_ext { io::Error::other(format!("{error}; {OFFLINE_EXPANSION_ADVICE}")) } else { error }
    })
}

/// Follows the links from `path` to a block device.
fn resolve(path: &str) -> io::Result<String> {
    let is_device =
        |resolved: &Path| resolved.metadata().is_ok_and(|found| found.file_type().is_block_device());
    let resolved = fs::canonicalize(path).ok().filter(|resolved| is_device(resolved));
    let resolved =
        resolved.ok_or_else(|| io::Error::other(format!("the block device {path:?} has not appeared")))?;
    Ok(resolved.to_string_lossy().into_owned())
}
