//! Walks over folders whose content a pod controls: to remove them, to measure them, to give them to a group.
//!
//! A pod may swap any name for a symlink at any moment, and a mount below a folder shows somebody else's data.
//! So each entry is opened from its parent's descriptor, and the kernel refuses to follow a link or to cross a
//! mount. No table of mounts is consulted, which could be out of date.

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

/// Folders that are open at once. Each holds a descriptor, and a pod can nest them without end.
const DEPTH: usize = 128;

/// Further levels that are counted. Each takes 16 bytes here, and so many take 4 GiB of a pod's limit on ext4.
const COUNTED_DEPTH: usize = 1 << 20;

const FOLDER: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// What a folder and all below it take of their file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUsage {
    pub bytes: u64,
    pub inodes: u64,
}

/// When a volume's files are given to the pod's `fsGroup`: its `fsGroupChangePolicy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangePolicy {
    Always,
    OnRootMismatch,
}

/// Removes a folder with all in it, and fails rather than remove anything through a mount. No folder is fine.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let busy =
        || io::Error::new(io::ErrorKind::ResourceBusy, format!("{} contains a mount point", path.display()));
    let root = match open(path, FOLDER | OFlags::NOFOLLOW, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };
    if crate::mounts::is_mounted(path)? {
        return Err(busy());
    }
    let mut again = true;
    while std::mem::take(&mut again) {
        walk(&root, |parent, name, entry| match entry {
            Entry::Mount => Err(busy()),
            Entry::TooDeep(stat) => {
                again = true;
                Ok(renameat(parent, name, &root, format!(".removing-{}", stat.st_ino))?)
            }
            Entry::Open(_, stat) => {
                let flags = if is_folder(stat) { AtFlags::REMOVEDIR } else { AtFlags::empty() };
                Ok(unlinkat(parent, name, flags)?)
            }
        })?;
    }
    fs::remove_dir(path)
}

/// Counts as `du -x` does: blocks rather than lengths, and a file with several names once.
pub fn disk_usage(path: &Path) -> io::Result<DiskUsage> {
    let (mut usage, mut linked) = (DiskUsage::default(), HashSet::new());
    let mut count = |stat: &Stat| {
        if stat.st_nlink < 2 || is_folder(stat) || linked.insert(stat.st_ino) {
            usage.bytes += u64::try_from(stat.st_blocks).unwrap_or(0) * 512;
            usage.inodes += 1;
        }
    };
    walk(&open(path, FOLDER, Mode::empty())?, |parent, name, entry| {
        match entry {
            Entry::Open(_, stat) => count(stat),
            Entry::TooDeep(stat) => {
                count(stat);
                if let Err(error) = count_deep(parent, name, &mut count) {
                    tracing::debug!(folder = %path.display(), %error, "failed to count all deeply nested directories");
                }
            }
            Entry::Mount => {}
        }
        Ok(())
    })?;
    Ok(usage)
}

/// Shows `count` everything below a folder without keeping those above open: the way back is by `..`, and ends
/// where that is no longer the folder that we came from.
fn count_deep(parent: BorrowedFd<'_>, name: &CStr, count: &mut impl FnMut(&Stat)) -> io::Result<()> {
    let step = |from: BorrowedFd<'_>, name: &CStr, flags: OFlags| {
        openat2(from, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_XDEV)
    };
    let mut above = Vec::new();
    let mut here = Dir::new(step(parent, name, FOLDER)?)?;
    loop {
        let Some(entry) = here.next().transpose()? else {
            let Some((inode, offset)) = above.pop() else { return Ok(()) };
            here = Dir::new(step(here.fd()?, c"..", FOLDER)?)?;
            if here.stat()?.st_ino != inode {
                return Err(io::Error::other("a directory was moved during the walk"));
            }
            here.seek(offset)?;
            continue;
        };
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let fd = match step(here.fd()?, name, OFlags::PATH) {
            Err(Errno::NOENT | Errno::XDEV) => continue,
            other => other?,
        };
        let stat = fstat(&fd)?;
        count(&stat);
        if is_folder(&stat) && above.len() < COUNTED_DEPTH {
            above.push((here.stat()?.st_ino, entry.offset()));
            here = Dir::new(step(fd.as_fd(), c".", FOLDER)?)?;
        }
    }
}

/// Gives a volume to a group: files become readable and writable for it, folders pass the group on.
///
/// The top comes last, so that `OnRootMismatch` takes up a change that was interrupted.
pub(crate) fn give_to_group(path: &Path, gid: u32, policy: ChangePolicy) -> io::Result<()> {
    let root = open(path, FOLDER, Mode::empty())?;
    let top = fstat(&root)?;
    if policy == ChangePolicy::OnRootMismatch && top.st_gid == gid && top.st_mode & 0o2770 == 0o2770 {
        return Ok(());
    }
    let give = |fd: BorrowedFd<'_>, stat: &Stat| -> io::Result<()> {
        chownat(fd, "", None, Some(Gid::from_raw(gid)), AtFlags::EMPTY_PATH)?;
        if FileType::from_raw_mode(stat.st_mode) == FileType::Symlink {
            return Ok(());
        }
        // chown clears setgid on files, hence the mode comes second.
        let mode = stat.st_mode & 0o7777 | if is_folder(stat) { 0o2770 } else { 0o660 };
        fs::set_permissions(format!("/proc/self/fd/{}", fd.as_raw_fd()), Permissions::from_mode(mode))
    };
    walk(&root, |_, name, entry| {
        // A file that cannot be changed (immutable, or on a server that squashes root) keeps no pod back.
        if let Entry::Open(fd, stat) = entry
            && let Err(error) = give(fd, stat)
        {
            tracing::debug!(volume = %path.display(), ?name, %error, "failed to change the group of a file");
        }
        Ok(())
    })?;
    if let Err(error) = give(root.as_fd(), &top) {
        tracing::warn!(volume = %path.display(), %error, "failed to change the group of a volume");
    }
    Ok(())
}

enum Entry<'a> {
    /// A file, or a folder after all that is in it.
    Open(BorrowedFd<'a>, &'a Stat),
    /// A folder at [`DEPTH`], which is not entered.
    TooDeep(&'a Stat),
    Mount,
}

/// Shows `visit` everything below `root`, with its parent and its name there.
fn walk(
    root: &OwnedFd,
    mut visit: impl FnMut(BorrowedFd<'_>, &CStr, Entry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let enter = |fd: &OwnedFd| Dir::new(openat(fd, ".", FOLDER, Mode::empty())?);
    let mut above: Vec<(Dir, CString)> = Vec::new();
    let mut here = enter(root)?;
    loop {
        let Some(entry) = here.next().transpose()? else {
            let Some((parent, name)) = above.pop() else { return Ok(()) };
            visit(parent.fd()?, &name, Entry::Open(here.fd()?, &here.stat()?))?;
            here = parent;
            continue;
        };
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = match openat2(here.fd()?, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
            Err(Errno::NOENT) => continue,
            Err(Errno::XDEV) => {
                visit(here.fd()?, name, Entry::Mount)?;
                continue;
            }
            other => other?,
        };
        let stat = fstat(&fd)?;
        if !is_folder(&stat) {
            visit(here.fd()?, name, Entry::Open(fd.as_fd(), &stat))?;
        } else if above.len() < DEPTH {
            above.push((std::mem::replace(&mut here, enter(&fd)?), name.to_owned()));
        } else {
            visit(here.fd()?, name, Entry::TooDeep(&stat))?;
        }
    }
}

fn is_folder(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::Directory
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;
    use crate::mounts;

    #[test]
    fn removal_follows_no_link_and_ends_at_any_depth() {
        let folder = tempfile::tempdir().unwrap();
        let (volume, outside) = (folder.path().join("volume"), folder.path().join("outside"));
        fs::create_dir_all(volume.join("d/".repeat(3 * DEPTH))).unwrap();
        fs::create_dir_all(outside.join("data")).unwrap();
        symlink(&outside, volume.join("link")).unwrap();
        remove_tree(&volume).unwrap();
        remove_tree(&volume).unwrap();
        assert!(!volume.exists() && outside.join("data").exists());
    }

    #[test]
    fn nothing_is_removed_or_counted_through_a_mount() {
        if !nix::unistd::geteuid().is_root() {
            println!("skipped: mounting needs root");
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let [pod, point, disk] = ["pod", "pod/mount", "disk"].map(|name| folder.path().join(name));
        fs::create_dir_all(&point).unwrap();
        fs::create_dir_all(disk.join("data")).unwrap();
        // Of the same file system, so that the device number does not give it away.
        mounts::bind(&disk, &point).unwrap();
        let refused = [&pod, &point].map(|path| remove_tree(path).map_err(|error| error.kind()));
        let counted = disk_usage(&pod);
        mounts::unmount(&point).unwrap();
        assert_eq!(refused, [Err(io::ErrorKind::ResourceBusy); 2]);
        assert_eq!(counted.unwrap().inodes, 0);
        assert!(disk.join("data").exists());
    }

    #[test]
    fn usage_counts_blocks_and_each_file_once() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("a"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(folder.path().join("a"), folder.path().join("b")).unwrap();
        fs::File::create(folder.path().join("sparse")).unwrap().set_len(1 << 30).unwrap();
        let usage = disk_usage(folder.path()).unwrap();
        assert_eq!((usage.bytes >> 20, usage.inodes), (1, 2));
    }

    #[test]
    fn depth_hides_nothing_from_the_count() {
        let folder = tempfile::tempdir().unwrap();
        let bottom = folder.path().join("d/".repeat(2 * DEPTH));
        for branch in ["a", "b", "c"].map(|name| bottom.join(name)) {
            fs::create_dir_all(&branch).unwrap();
            fs::write(branch.join("file"), vec![1; 1 << 20]).unwrap();
            symlink(folder.path(), branch.join("link")).unwrap();
        }
        let usage = disk_usage(folder.path()).unwrap();
        assert!(usage.bytes >= 3 << 20 && usage.inodes == 2 * DEPTH as u64 + 9, "{usage:?}");
    }

    #[test]
    fn a_group_gets_the_files_as_the_policy_says() {
        let gid = nix::unistd::getegid().as_raw();
        for (top, policy, expected) in [
            (0o755, ChangePolicy::Always, 0o660),
            (0o2775, ChangePolicy::Always, 0o660),
            (0o775, ChangePolicy::OnRootMismatch, 0o660),
            (0o2775, ChangePolicy::OnRootMismatch, 0o600),
        ] {
            let volume = tempfile::tempdir().unwrap();
            let inside = tempfile::NamedTempFile::new_in(volume.path()).unwrap();
            let outside = tempfile::NamedTempFile::new().unwrap();
            symlink(outside.path(), volume.path().join("link")).unwrap();
            fs::set_permissions(volume.path(), Permissions::from_mode(top)).unwrap();
            give_to_group(volume.path(), gid, policy).unwrap();
            let modes = [volume.path(), inside.path(), outside.path()]
                .map(|path| fs::metadata(path).unwrap().mode() & 0o7777);
            assert_eq!(modes, [0o2775, expected, 0o600], "{top:o} {policy:?}");
        }
    }
}
