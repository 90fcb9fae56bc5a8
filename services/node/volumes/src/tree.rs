//! Walks directory trees that a pod controls, to remove them, measure them, or change their group.
//!
//! A pod can replace any entry with a symlink at any time, and a mount below a directory exposes unrelated
//! data. Each entry is therefore opened relative to its parent's file descriptor, with flags that make the
//! kernel refuse to follow symlinks or cross mounts. The mount table is not used, because it could be stale.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, chownat, fstat, open, openat, openat2,
    renameat, unlinkat,
};
use rustix::io::Errno;

/// Maximum number of directories open at once. Each holds a file descriptor, and a pod can nest directories
/// without limit.
const MAX_OPEN_DEPTH: usize = 128;

/// Maximum number of additional levels counted by `disk_usage`. Each costs 16 bytes of memory. On ext4, this
/// many directories already use 4 GiB of the pod's limit.
const MAX_COUNTED_DEPTH: usize = 1 << 20;

const OPEN_DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Disk space and inodes used by a directory tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUsage {
    pub bytes: u64,
    pub inodes: u64,
}

/// The pod's `fsGroupChangePolicy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FsGroupChangePolicy {
    Always,
    OnRootMismatch,
}

/// Removes a directory tree. Succeeds if the directory does not exist.
///
/// # Errors
/// Returns `ResourceBusy` if the tree contains a mount. Nothing is removed through a mount.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    clear_tree(path)?;
    ignore_missing(rustix::fs::rmdir(path))
}

/// Like [`remove_tree`], but keeps the directory itself. Several calls may clear one directory at the same time.
pub fn clear_tree(path: &Path) -> io::Result<()> {
    let busy_error =
        || io::Error::new(io::ErrorKind::ResourceBusy, format!("{} contains a mount point", path.display()));
    let root = match open(path, OPEN_DIR_FLAGS | OFlags::NOFOLLOW, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };
    if crate::mounts::is_mounted(path)? {
        return Err(busy_error());
    }
    let mut needs_another_pass = true;
    while std::mem::take(&mut needs_another_pass) {
        walk(&root, |parent, name, entry| match entry {
            WalkEntry::Mount => Err(busy_error()),
            WalkEntry::TooDeep(stat) => {
                needs_another_pass = true;
                ignore_missing(renameat(parent, name, &root, format!(".removing-{}", stat.st_ino)))
            }
            WalkEntry::Open(_, stat) => {
                let flags = if is_dir(stat) { AtFlags::REMOVEDIR } else { AtFlags::empty() };
                ignore_missing(unlinkat(parent, name, flags))
            }
        })?;
    }
    Ok(())
}

fn ignore_missing(result: Result<(), Errno>) -> io::Result<()> {
    match result {
        Err(Errno::NOENT) => Ok(()),
        other => Ok(other?),
    }
}

/// Measures a tree like `du -x`: counts allocated blocks, counts hard-linked files once, and skips mounts.
pub fn disk_usage(path: &Path) -> io::Result<DiskUsage> {
    let mut usage = DiskUsage::default();
    let mut hard_linked_inodes = HashSet::new();
    let mut count = |stat: &Stat| {
        if stat.st_nlink < 2 || is_dir(stat) || hard_linked_inodes.insert(stat.st_ino) {
            usage.bytes += u64::try_from(stat.st_blocks).unwrap_or(0) * 512;
            usage.inodes += 1;
        }
    };

    walk(&open(path, OPEN_DIR_FLAGS, Mode::empty())?, |parent, name, entry| {
        match entry {
            WalkEntry::Open(_, stat) => count(stat),
            WalkEntry::TooDeep(stat) => {
                count(stat);
                if let Err(error) = count_deep(parent, name, &mut count) {
                    tracing::debug!(
                        dir = %path.display(),
                        error = %base_error::chain(&error),
                        "failed to count all deeply nested directories"
                    );
                }
            }
            WalkEntry::Mount => {}
        }
        Ok(())
    })?;
    Ok(usage)
}

/// Calls `count` for every entry below a directory without keeping the ancestors open. Returns to a parent
/// through `..`, and fails if that is no longer the same directory.
fn count_deep(parent: BorrowedFd<'_>, name: &CStr, count: &mut impl FnMut(&Stat)) -> io::Result<()> {
    let open_entry = |from: BorrowedFd<'_>, name: &CStr, flags: OFlags| {
        openat2(from, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_XDEV)
    };

    let mut ancestors = Vec::new();
    let mut current_dir = Dir::new(open_entry(parent, name, OPEN_DIR_FLAGS)?)?;
    loop {
        let Some(entry) = current_dir.next().transpose()? else {
            let Some((inode, offset)) = ancestors.pop() else { return Ok(()) };
            current_dir = Dir::new(open_entry(current_dir.fd()?, c"..", OPEN_DIR_FLAGS)?)?;
            if current_dir.stat()?.st_ino != inode {
                return Err(io::Error::other("a directory was moved during the walk"));
            }
            current_dir.seek(offset)?;
            continue;
        };

        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let fd = match open_entry(current_dir.fd()?, name, OFlags::PATH) {
            Err(Errno::NOENT | Errno::XDEV) => continue,
            other => other?,
        };

        let stat = fstat(&fd)?;
        count(&stat);
        if is_dir(&stat) && ancestors.len() < MAX_COUNTED_DEPTH {
            ancestors.push((current_dir.stat()?.st_ino, entry.offset()));
            current_dir = Dir::new(open_entry(fd.as_fd(), c".", OPEN_DIR_FLAGS)?)?;
        }
    }
}

/// Changes a volume's group to `gid`. Files become group-readable and group-writable, and directories get the
/// setgid bit.
///
/// The root is changed last, so that `OnRootMismatch` resumes an interrupted change.
pub(crate) fn set_group_ownership(path: &Path, gid: u32, policy: FsGroupChangePolicy) -> io::Result<()> {
    let root = open(path, OPEN_DIR_FLAGS, Mode::empty())?;
    let root_stat = fstat(&root)?;
    if policy == FsGroupChangePolicy::OnRootMismatch
        && root_stat.st_gid == gid
        && root_stat.st_mode & 0o2770 == 0o2770
    {
        return Ok(());
    }

    let change_group = |fd: BorrowedFd<'_>, stat: &Stat| -> io::Result<()> {
        chownat(fd, "", None, Some(Gid::from_raw(gid)), AtFlags::EMPTY_PATH)?;
        if FileType::from_raw_mode(stat.st_mode) == FileType::Symlink {
            return Ok(());
        }
        // chown clears setgid on files, hence the mode comes second.
        let mode = stat.st_mode & 0o7777 | if is_dir(stat) { 0o2770 } else { 0o660 };
        fs::set_permissions(format!("/proc/self/fd/{}", fd.as_raw_fd()), Permissions::from_mode(mode))
    };

    walk(&root, |_, name, entry| {
        // A file that cannot be changed (immutable, or on a server that squashes root) must not block the
        // pod.
        if let WalkEntry::Open(fd, stat) = entry
            && let Err(error) = change_group(fd, stat)
        {
            tracing::debug!(
                volume = %path.display(),
                ?name,
                error = %base_error::chain(&error),
                "failed to change the group of a file"
            );
        }
        Ok(())
    })?;

    if let Err(error) = change_group(root.as_fd(), &root_stat) {
        tracing::warn!(
            volume = %path.display(),
            error = %base_error::chain(&error),
            "failed to change the group of a volume"
        );
    }
    Ok(())
}

enum WalkEntry<'a> {
    /// A file, or a directory after its content has been visited.
    Open(BorrowedFd<'a>, &'a Stat),
    /// A directory at [`MAX_OPEN_DEPTH`], which is not entered.
    TooDeep(&'a Stat),
    Mount,
}

/// Calls `visit` with the parent directory and name of every entry below `root`.
fn walk(
    root: &OwnedFd,
    mut visit: impl FnMut(BorrowedFd<'_>, &CStr, WalkEntry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let enter = |fd: &OwnedFd| Dir::new(openat(fd, ".", OPEN_DIR_FLAGS, Mode::empty())?);
    let mut ancestors: Vec<(Dir, CString)> = Vec::new();
    let mut current_dir = enter(root)?;

    loop {
        let Some(entry) = current_dir.next().transpose()? else {
            let Some((parent, name)) = ancestors.pop() else { return Ok(()) };
            visit(parent.fd()?, &name, WalkEntry::Open(current_dir.fd()?, &current_dir.stat()?))?;
            current_dir = parent;
            continue;
        };

        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = match openat2(current_dir.fd()?, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
            Err(Errno::NOENT) => continue,
            Err(Errno::XDEV) => {
                visit(current_dir.fd()?, name, WalkEntry::Mount)?;
                continue;
            }
            other => other?,
        };

        let stat = fstat(&fd)?;
        if !is_dir(&stat) {
            visit(current_dir.fd()?, name, WalkEntry::Open(fd.as_fd(), &stat))?;
        } else if ancestors.len() < MAX_OPEN_DEPTH {
            ancestors.push((std::mem::replace(&mut current_dir, enter(&fd)?), name.to_owned()));
        } else {
            visit(current_dir.fd()?, name, WalkEntry::TooDeep(&stat))?;
        }
    }
}

fn is_dir(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::Directory
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;
    use crate::mounts;

    #[test]
    fn removal_follows_no_symlinks_and_handles_any_depth() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        let outside = dir.path().join("outside");
        fs::create_dir_all(volume.join("d/".repeat(3 * MAX_OPEN_DEPTH))).unwrap();
        fs::create_dir_all(outside.join("data")).unwrap();
        symlink(&outside, volume.join("link")).unwrap();
        remove_tree(&volume).unwrap();
        remove_tree(&volume).unwrap();
        assert!(!volume.exists() && outside.join("data").exists());
    }

    #[test]
    fn clearing_keeps_the_directory_and_follows_no_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let [layer, outside, link] = ["layer", "outside", "link"].map(|name| dir.path().join(name));
        fs::create_dir_all(layer.join("a/b")).unwrap();
        fs::create_dir_all(outside.join("data")).unwrap();
        symlink(&outside, layer.join("a/link")).unwrap();
        symlink(&outside, &link).unwrap();

        clear_tree(&layer).unwrap();
        assert!(clear_tree(&link).is_err());
        assert_eq!(fs::read_dir(&layer).unwrap().count(), 0);
        assert!(outside.join("data").exists());
    }

    #[test]
    #[ignore = "needs root; run `cargo xtask test --system`"]
    fn nothing_is_removed_or_counted_through_a_mount() {
        let dir = tempfile::tempdir().unwrap();
        let [pod, point, disk] = ["pod", "pod/mount", "disk"].map(|name| dir.path().join(name));
        fs::create_dir_all(&point).unwrap();
        fs::create_dir_all(disk.join("data")).unwrap();
        // Use the same file system, so that the mount cannot be detected by its device number.
        mounts::bind(&disk, &point).unwrap();
        let refused = [&pod, &point].map(|path| remove_tree(path).map_err(|error| error.kind()));
        let not_cleared = [&pod, &point].map(|path| clear_tree(path).map_err(|error| error.kind()));
        let counted = disk_usage(&pod);
        mounts::unmount(&point).unwrap();
        assert_eq!(refused, [Err(io::ErrorKind::ResourceBusy); 2]);
        assert_eq!(not_cleared, refused);
        assert_eq!(counted.unwrap().inodes, 0);
        assert!(disk.join("data").exists());
    }

    #[test]
    fn usage_counts_blocks_and_each_file_once() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(dir.path().join("a"), dir.path().join("b")).unwrap();
        fs::File::create(dir.path().join("sparse")).unwrap().set_len(1 << 30).unwrap();
        let usage = disk_usage(dir.path()).unwrap();
        assert_eq!((usage.bytes >> 20, usage.inodes), (1, 2));
    }

    #[test]
    fn usage_includes_deeply_nested_files() {
        let dir = tempfile::tempdir().unwrap();
        let bottom = dir.path().join("d/".repeat(2 * MAX_OPEN_DEPTH));
        for branch in ["a", "b", "c"].map(|name| bottom.join(name)) {
            fs::create_dir_all(&branch).unwrap();
            fs::write(branch.join("file"), vec![1; 1 << 20]).unwrap();
            symlink(dir.path(), branch.join("link")).unwrap();
        }
        let usage = disk_usage(dir.path()).unwrap();
        assert!(usage.bytes >= 3 << 20 && usage.inodes == 2 * MAX_OPEN_DEPTH as u64 + 9, "{usage:?}");
    }

    #[test]
    fn group_ownership_follows_change_policy() {
        let gid = nix::unistd::getegid().as_raw();
        for (root_mode, policy, expected) in [
            (0o755, FsGroupChangePolicy::Always, 0o660),
            (0o2775, FsGroupChangePolicy::Always, 0o660),
            (0o775, FsGroupChangePolicy::OnRootMismatch, 0o660),
            (0o2775, FsGroupChangePolicy::OnRootMismatch, 0o600),
        ] {
            let volume = tempfile::tempdir().unwrap();
            let inside = tempfile::NamedTempFile::new_in(volume.path()).unwrap();
            let outside = tempfile::NamedTempFile::new().unwrap();
            symlink(outside.path(), volume.path().join("link")).unwrap();
            fs::set_permissions(volume.path(), Permissions::from_mode(root_mode)).unwrap();
            set_group_ownership(volume.path(), gid, policy).unwrap();
            let modes = [volume.path(), inside.path(), outside.path()]
                .map(|path| fs::metadata(path).unwrap().mode() & 0o7777);
            assert_eq!(modes, [0o2775, expected, 0o600], "{root_mode:o} {policy:?}");
        }
    }
}
