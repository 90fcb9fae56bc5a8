//! Files that a pod has made and the node reads.
//!
//! A container may make pipes and device nodes. Its cgroup keeps it from opening a device, but not the kubelet: which
//! would read the machine's disk for it, arm a watchdog, or wait for ever. So a file's type is seen before it is opened.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

/// Opens `path` for reading if it is a regular file. Links are resolved within `root`, so none leads out of it.
pub fn open(root: &Path, path: &str) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags, Mode::empty())?;
    let found = File::from(openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT)?);
    if !found.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    // Or a lease that the pod holds on it would be waited for.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(format!("/proc/self/fd/{}", found.as_raw_fd()), flags, Mode::empty())?.into())
}
