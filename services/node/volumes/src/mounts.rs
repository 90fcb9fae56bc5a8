//! Wrappers around the mount system calls.

use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::{FsFlags, statvfs};
use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat2};
use rustix::io::Errno;

/// Returns true if `path` is a mount point. Does not read the mount table, which grows with the number of
/// pods.
pub fn is_mounted(path: &Path) -> io::Result<bool> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(true) };
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let open_result = open(Path::new(".").join(parent), flags, Mode::empty()).and_then(|parent| {
        openat2(parent, name, flags | OFlags::NOFOLLOW, Mode::empty(), ResolveFlags::NO_XDEV)
    });
    match open_result {
        Err(Errno::XDEV) => Ok(true),
        Ok(_) | Err(Errno::NOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the mount points at or below `dir`, parents first.
pub fn mounted_below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let table = base_files::mountinfo::read("/proc/self")?;
    let mut mount_points: Vec<PathBuf> =
        table.into_iter().map(|mount| mount.mount_point).filter(|point| point.starts_with(dir)).collect();
    mount_points.sort();
    Ok(mount_points)
}

/// Mounts a tmpfs of `size` bytes. Without a size, the limit is half of the machine's memory.
pub fn mount_tmpfs(path: &Path, size: Option<i64>) -> io::Result<()> {
    // The kernel's default mode, which upstream's memory volumes have.
    let options = match size {
        Some(bytes) if bytes > 0 => format!("mode=1777,size={bytes}"),
        _ => "mode=1777".to_owned(),
    };
    mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options.as_str()))?;
    Ok(())
}

/// Mounts a hugetlbfs with pages of `page_bytes`. The pod's cgroup limits the number of pages.
pub fn mount_hugetlbfs(path: &Path, page_bytes: i64) -> io::Result<()> {
    let options = format!("mode=0777,pagesize={page_bytes}");
    Ok(mount(Some("nodev"), path, Some("hugetlbfs"), MsFlags::empty(), Some(options.as_str()))?)
}

/// Recursively bind-mounts the file or directory `source` at `target`.
pub fn bind(source: &Path, target: &Path) -> io::Result<()> {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
    Ok(())
}

/// Sets `rslave` propagation: mounts and unmounts below `path` no longer propagate to the source of the bind
/// mount.
pub fn make_rslave(path: &Path) -> io::Result<()> {
    change_mount_flags(path, MsFlags::MS_SLAVE | MsFlags::MS_REC)
}

/// Makes the bind mount at `path` and all mounts below it read-only. Their sources are not affected.
pub fn make_read_only(path: &Path) -> io::Result<()> {
    // Stop propagation first, because a mount that propagated in later would be writable.
    change_mount_flags(path, MsFlags::MS_PRIVATE | MsFlags::MS_REC)?;
    for point in mounted_below(path)? {
        let current_flags = statvfs(&point)?.flags();
        let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
        flags.set(MsFlags::MS_NOSUID, current_flags.contains(FsFlags::ST_NOSUID));
        flags.set(MsFlags::MS_NODEV, current_flags.contains(FsFlags::ST_NODEV));
        flags.set(MsFlags::MS_NOEXEC, current_flags.contains(FsFlags::ST_NOEXEC));
        change_mount_flags(&point, flags)?;
    }
    Ok(())
}

/// Lazily unmounts `path` and everything below it. A busy mount is released when its last user closes it.
pub fn unmount(path: &Path) -> io::Result<()> {
    // Otherwise the unmount would propagate to the host's own mounts below a bind-mounted directory.
    match make_rslave(path) {
        // The export was deleted on its NFS server. It can still be unmounted.
        Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => {}
        result => result?,
    }
    umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    Ok(())
}

fn change_mount_flags(path: &Path, flags: MsFlags) -> io::Result<()> {
    Ok(mount(None::<&str>, path, None::<&str>, flags, None::<&str>)?)
}
