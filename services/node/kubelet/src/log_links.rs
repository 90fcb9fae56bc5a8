//! Maintains `/var/log/containers`, which has a symlink to each container's log, named after its pod and container.
//! Log collectors read it (kubernetes.io/docs, "Logging Architecture").

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;

use crate::pod::PodExt;
use crate::pods::PodManager;
use crate::translate::container::log_path;
use crate::translate::sandbox::log_dir;

/// The directory of log symlinks, relative to the directory of the machine's logs.
pub const LINKS_DIR: &str = "containers";

/// Maximum length of a file name before `.log`, given the limit of 255 bytes.
const STEM_BYTES: usize = 251;

/// Creates the log symlink of a started container and returns its path. [`sync_links`] retries after a
/// failure.
pub fn link(logs_dir: &Path, pod: &Pod, container: &str, attempt: u32, id: &str) -> PathBuf {
    let stem = format!("{}_{}_{container}-{id}", pod.name(), pod.namespace());
    let path = logs_dir.join(LINKS_DIR).join(format!("{stem:.STEM_BYTES$}.log"));
    // The target is relative, so that it resolves both on the host and inside a collector's container.
    let target = log_dir(Path::new("../pods"), pod).join(log_path(container, attempt));
    if !fs::read_link(&path).is_ok_and(|current_target| current_target == target) {
        // A truncated name may equal that of the previous container.
        let _ = fs::remove_file(&path);
        if let Err(error) = std::os::unix::fs::symlink(target, &path) {
            tracing::warn!(
                path = %path.display(),
                error = %base_error::chain(&error),
                "failed to create log symlink"
            );
        }
    }
    path
}

/// Creates the log symlinks of all running containers, and removes dangling ones.
pub fn sync_links(logs_dir: &Path, pods: &PodManager) -> io::Result<()> {
    // Keep the links of running containers, whose logs are briefly missing during rotation.
    let mut running = HashSet::new();
    for (pod, snapshot) in pods.all() {
        running.extend(
            snapshot
                .observed
                .running()
                .map(|instance| link(logs_dir, &pod, &instance.name, instance.attempt, &instance.id)),
        );
    }
    let links = fs::read_dir(logs_dir.join(LINKS_DIR))?.flatten().map(|entry| entry.path());
    links.filter(|path| !running.contains(path) && !path.exists()).try_for_each(fs::remove_file)
}
