//! Bind-mounts a `subPath` of a volume safely.
//!
//! The tenant controls the volume's content and may create a symlink to any path on the node. The path is
//! therefore opened with `RESOLVE_BENEATH`, which cannot leave the volume. The open file descriptor is then
//! bind-mounted to a path owned by the kubelet. The name is not used again, because its target may have
//! changed.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, mkdirat, openat, openat2};

use crate::mounts;

/// Bind-mounts `sub_path` of the volume at `volume` to `target`. Missing directories are created with the
/// volume's mode.
pub fn bind(volume: &Path, sub_path: &str, target: &Path) -> io::Result<()> {
    let root = openat(CWD, volume, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let source_fd = if sub_path.is_empty() { root } else { open_or_create(&root, sub_path)? };
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }
    if FileType::from_raw_mode(fstat(&source_fd)?.st_mode) == FileType::Directory {
        fs::create_dir_all(target)?;
    } else if !target.exists() {
        fs::write(target, b"")?;
    }
    let source = format!("/proc/self/fd/{}", source_fd.as_raw_fd());
    mounts::bind(Path::new(&source), target)
}

/// Follows the symlinks in `sub_path` as the host does, and returns the result relative to the volume. Returns `None` if
/// it is outside the volume.
///
/// `RESOLVE_BENEATH` refuses every absolute link, even one that ends in the volume. This function only finds another
/// name for [`bind`] to check. Call it only for a directory of the host, because the result reveals which paths
/// exist outside the volume.
pub fn resolve_links(volume: &Path, sub_path: &str) -> Option<String> {
    let sub_path = Path::new(sub_path);
    if !sub_path.components().all(|component| matches!(component, Component::Normal(_) | Component::CurDir)) {
        return None;
    }

    let volume = volume.canonicalize().ok()?;
    let (resolved, missing) = sub_path.ancestors().find_map(|existing| {
        Some((volume.join(existing).canonicalize().ok()?, sub_path.strip_prefix(existing).ok()?))
    })?;
    let relative: PathBuf = resolved.strip_prefix(&volume).ok()?.iter().chain(missing).collect();
    relative.into_os_string().into_string().ok()
}

fn open_or_create(root: &OwnedFd, sub_path: &str) -> io::Result<OwnedFd> {
    let mut walked = String::new();
    for component in Path::new(sub_path).components() {
        let Component::Normal(name) = component else {
            if component == Component::CurDir {
                continue;
            }
            return Err(io::Error::other(format!("subPath {sub_path:?} is outside its volume")));
        };

        let name = name.to_str().ok_or_else(|| io::Error::other("subPath is not UTF-8"))?;
        let parent = if walked.is_empty() { None } else { Some(open_beneath(root, &walked)?) };
        if !walked.is_empty() {
            walked.push('/');
        }
        walked.push_str(name);

        match open_beneath(root, &walked) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let parent = parent.as_ref().unwrap_or(root);
                match mkdirat(parent, name, Mode::from_raw_mode(0o700)) {
                    Ok(()) => copy_volume_mode(&open_beneath(root, &walked)?, fstat(root)?.st_mode)?,
                    Err(rustix::io::Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Err(error) => return Err(error),
        }
    }

    open_beneath(root, if walked.is_empty() { "." } else { &walked })
}

/// Gives a new directory the volume's mode regardless of the umask, because the container may run as another
/// user. Keeps the setgid bit inherited from the parent.
fn copy_volume_mode(new_dir: &OwnedFd, volume_mode: u32) -> io::Result<()> {
    let path = format!("/proc/self/fd/{}", new_dir.as_raw_fd());
    let inherited = fstat(new_dir)?.st_mode & 0o2000;
    fs::set_permissions(path, fs::Permissions::from_mode(volume_mode & 0o1777 | inherited))
}

fn open_beneath(root: &OwnedFd, path: &str) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    Ok(openat2(root, path, flags, Mode::empty(), resolve)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// Covers CVE-2021-25741.
    #[test]
    fn a_sub_path_never_leaves_its_volume() {
        let volume = tempfile::tempdir().unwrap();
        fs::create_dir(volume.path().join("in")).unwrap();
        fs::write(volume.path().join("in/file"), "x").unwrap();
        symlink("in/file", volume.path().join("fine")).unwrap();
        symlink("/etc", volume.path().join("absolute")).unwrap();
        symlink("../..", volume.path().join("upwards")).unwrap();
        let root = openat(CWD, volume.path(), OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).unwrap();
        for (sub_path, is_allowed) in [
            ("in/file", true),
            ("fine", true),
            ("new/folder", true),
            ("./in", true),
            ("absolute", false),
            ("absolute/passwd", false),
            ("upwards", false),
            ("../x", false),
            ("/etc", false),
        ] {
            assert_eq!(open_or_create(&root, sub_path).is_ok(), is_allowed, "{sub_path}");
        }
        assert!(volume.path().join("new/folder").is_dir());
    }

    #[test]
    fn new_directory_gets_the_volume_mode() {
        let volume = tempfile::tempdir().unwrap();
        for mode in [0o777, 0o750, 0o1777] {
            fs::set_permissions(volume.path(), fs::Permissions::from_mode(mode)).unwrap();
            let root = openat(CWD, volume.path(), OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).unwrap();
            open_or_create(&root, &format!("{mode}/b")).unwrap();
            for created in [format!("{mode}"), format!("{mode}/b")] {
                let actual =
                    fs::metadata(volume.path().join(&created)).unwrap().permissions().mode() & 0o1777;
                assert_eq!(actual, mode, "{created}");
            }
        }
    }

    #[test]
    fn links_of_a_host_directory_are_followed_only_into_the_volume() {
        let host = tempfile::tempdir().unwrap();
        let volume = host.path().join("volume");
        let alias = host.path().join("alias");
        fs::create_dir_all(volume.join("in")).unwrap();
        fs::create_dir(host.path().join("volume2")).unwrap();
        fs::write(volume.join("in/file"), "x").unwrap();
        symlink(&volume, &alias).unwrap();
        for (name, target) in [
            ("absolute", volume.join("in")),
            ("file", volume.join("absolute/file")),
            ("aliased", alias.join("in")),
            ("itself", volume.clone()),
            ("returning", "../volume/in".into()),
            ("sibling", host.path().join("volume2")),
            ("upwards", volume.join("..")),
            ("dangling", host.path().join("missing")),
            ("cycle", volume.join("cycle")),
            ("magic", "/proc/self/root/etc".into()),
        ] {
            symlink(target, volume.join(name)).unwrap();
        }

        let root = openat(CWD, &alias, OFlags::PATH, Mode::empty()).unwrap();
        for (sub_path, expected) in [
            ("absolute", Some("in")),
            ("./absolute/new/folder", Some("in/new/folder")),
            ("file", Some("in/file")),
            ("aliased/file", Some("in/file")),
            ("itself", Some("")),
            ("returning", Some("in")),
            ("sibling", None),
            ("sibling/new", None),
            ("upwards", None),
            ("dangling", None),
            ("cycle", None),
            ("magic", None),
            ("../volume/in", None),
        ] {
            let resolved = resolve_links(&alias, sub_path).unwrap_or(sub_path.to_owned());
            let actual = open_or_create(&root, &resolved).is_ok().then_some(resolved.as_str());
            assert_eq!(actual, expected, "{sub_path}");
        }
        assert!(!host.path().join("missing").exists() && !host.path().join("volume2/new").exists());
    }
}
