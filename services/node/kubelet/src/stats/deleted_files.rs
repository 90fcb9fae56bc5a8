//! Finds the files that a pod has deleted but keeps open or mapped. They take disk space, and no directory lists them.
//!
//! Upstream sees such files only on a file system with project quotas.
//!
//! Not here: files that only a thread with its own descriptor table or a message in a socket refers to.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::path::Path;

use node_volumes::DiskUsage;
use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags, statx};

/// Maximum number of descriptors and mappings that are examined for one namespace. So many take about a second.
pub const MAX_REFERENCES: usize = 200_000;

/// The deleted files of one pod.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeletedFiles {
    /// On the file system of the kubelet's directory.
    pub on_node_fs: DiskUsage,
    /// In the containers' writable layers.
    pub on_image_fs: DiskUsage,
}

/// Measures the deleted files of `processes`. `kubelet_dir` identifies the node's file system. This call blocks, and
/// examines at most `max_references` descriptors and mappings.
pub fn measure(processes: &BTreeSet<i32>, kubelet_dir: &Path, max_references: usize) -> DeletedFiles {
    let node_device = cached_stat(kubelet_dir).as_ref().map(device);

    // Descriptors come first, because every process maps dozens of libraries.
    let references = ["fd", "map_files"].into_iter().flat_map(|kind| {
        processes.iter().flat_map(move |pid| {
            let root_device = cached_stat(format!("/proc/{pid}/root").as_ref()).as_ref().map(device);
            let entries = fs::read_dir(format!("/proc/{pid}/{kind}")).into_iter().flatten().flatten();
            entries.map(move |entry| (entry.path(), root_device))
        })
    });

    let mut deleted = DeletedFiles::default();
    let mut counted = HashSet::new();
    for (link, root_device) in references.take(max_references) {
        let Some(file) = cached_stat(&link).filter(is_deleted_file) else { continue };
        let usage = match Some(device(&file)) {
            found if found == node_device => &mut deleted.on_node_fs,
            found if found == root_device => &mut deleted.on_image_fs,
            _ => continue,
        };
        if counted.insert((device(&file), file.stx_ino)) {
            usage.bytes += file.stx_blocks * 512;
            usage.inodes += 1;
        }
    }
    deleted
}

/// Follows links, and does not ask the server of a network file system, which may hang.
fn cached_stat(path: &Path) -> Option<Statx> {
    statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS).ok()
}

fn device(file: &Statx) -> (u32, u32) {
    (file.stx_dev_major, file.stx_dev_minor)
}

fn is_deleted_file(file: &Statx) -> bool {
    file.stx_nlink == 0 && FileType::from_raw_mode(file.stx_mode.into()) == FileType::RegularFile
}
