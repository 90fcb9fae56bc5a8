//! Safely opens files that a pod has created.
//!
//! A container can create FIFOs and device nodes. Its cgroup prevents it from opening a device, but does not
//! restrict the kubelet, which could be made to read the host's disk, arm a watchdog, or block forever. A
//! file's type is therefore checked before it is opened.

use std::fs::{File, ReadDir};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

/// Opens `path` for reading if it is a regular file. Symlinks are resolved within `root` and cannot escape
/// it.
pub fn open(root: &Path, path: &str) -> io::Result<File> {
    let path_fd = resolve(root, path)?;
    if !path_fd.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    // Without `NONBLOCK`, the open would wait for a file lease held by the pod.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(format!("/proc/self/fd/{}", path_fd.as_raw_fd()), flags, Mode::empty())?.into())
}

/// Lists the directory at `path`, which is resolved as in [`open`]. Only the entries' names and types are valid.
pub fn read_dir(root: &Path, path: &str) -> io::Result<ReadDir> {
    let path_fd = resolve(root, path)?;
    std::fs::read_dir(format!("/proc/self/fd/{}", path_fd.as_raw_fd()))
}

fn resolve(root: &Path, path: &str) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags, Mode::empty())?;
    Ok(openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT)?.into())
}
