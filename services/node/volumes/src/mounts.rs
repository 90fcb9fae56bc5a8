//! Mounts: the few system calls that volumes need.

use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::{FsFlags, statvfs};
use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat2};
use rustix::io::Errno;

/// True when something is mounted exactly there. Does not read the table of mounts, which grows with the pods.
pub fn is_mounted(path: &Path) -> io::Result<bool> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(true) };
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let entered = open(Path::new(".").join(parent), flags, Mode::empty()).and_then(|parent| {
        openat2(parent, name, flags | OFlags::NOFOLLOW, Mode::empty(), ResolveFlags::NO_XDEV)
    });
    match entered {
        Err(Errno::XDEV) => Ok(true),
        Ok(_) | Err(Errno::NOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Everything mounted below `folder` or on it, each before what is mounted in it.
pub fn mounted_below(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let table = fs::read("/proc/self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    let mut below: Vec<PathBuf> = points(&table).filter(|point| point.starts_with(folder)).collect();
    below.sort();
    Ok(below)
}

/// Memory as a file system; `size` in bytes, or half of the machine's when there is no limit.
pub fn mount_tmpfs(path: &Path, size: Option<i64>) -> io::Result<()> {
    let options = match size {
        Some(bytes) if bytes > 0 => format!("mode=0777,size={bytes}"),
        _ => "mode=0777".to_owned(),
    };
    mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options.as_str()))?;
    Ok(())
}

/// Huge pages of `page_bytes` each as a file system. The pod's cgroup limits how many.
pub fn mount_hugetlbfs(path: &Path, page_bytes: i64) -> io::Result<()> {
    let options = format!("mode=0777,pagesize={page_bytes}");
    Ok(mount(Some("nodev"), path, Some("hugetlbfs"), MsFlags::empty(), Some(options.as_str()))?)
}

/// Shows `source` (file or folder) at `target` as well.
pub fn bind(source: &Path, target: &Path) -> io::Result<()> {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
    Ok(())
}

/// From now on, what is mounted or unmounted below `path` is not passed on to where it was bound from.
pub fn receive_only(path: &Path) -> io::Result<()> {
    change(path, MsFlags::MS_SLAVE | MsFlags::MS_REC)
}

/// Makes the bind mount at `path` and all mounts below it read-only; what they were bound from stays as it is.
pub fn make_read_only(path: &Path) -> io::Result<()> {
    // A mount that arrived later would be writable.
    change(path, MsFlags::MS_PRIVATE | MsFlags::MS_REC)?;
    for point in mounted_below(path)? {
        let has = statvfs(&point)?.flags();
        let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
        flags.set(MsFlags::MS_NOSUID, has.contains(FsFlags::ST_NOSUID));
        flags.set(MsFlags::MS_NODEV, has.contains(FsFlags::ST_NODEV));
        flags.set(MsFlags::MS_NOEXEC, has.contains(FsFlags::ST_NOEXEC));
        change(&point, flags)?;
    }
    Ok(())
}

/// Undoes a mount with all below it, even one that is still in use: it vanishes when its last user does.
pub fn unmount(path: &Path) -> io::Result<()> {
    // Or the mounts below a bound folder of the machine would be taken from the machine as well.
    receive_only(path)?;
    umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    Ok(())
}

fn change(path: &Path, flags: MsFlags) -> io::Result<()> {
    Ok(mount(None::<&str>, path, None::<&str>, flags, None::<&str>)?)
}

fn points(table: &str) -> impl Iterator<Item = PathBuf> {
    table.lines().filter_map(|line| line.split(' ').nth(4)).map(|field| {
        // mountinfo writes blanks and backslashes in octal.
        let pairs = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
        PathBuf::from(pairs.iter().fold(field.to_owned(), |text, (from, to)| text.replace(from, to)))
    })
}
