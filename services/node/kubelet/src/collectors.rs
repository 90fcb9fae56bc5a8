//! Shows containers' logs where collectors look for them (kubernetes.io/docs, "Logging Architecture").
//!
//! The files stay in the kubelet's folder, so that nodes can share a machine. `logs/containers` has a link to each,
//! whose name tells a collector whose log it is; a container that mounts `/var/log` gets both folders on top.
//!
//! Not here: a hostPath or subPath that names one of the two folders itself (`node_volumes::host_path`).

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;
use node_runtime::cri::{Mount, MountPropagation};
use node_volumes::host_path::{LOG_FOLDERS, STOCK_LOGS, on_this_node};

use crate::pod::PodExt;
use crate::pods::Pods;
use crate::translate::container::{Start, log_path};
use crate::translate::sandbox::log_folder;

/// Below the kubelet's folder.
pub const LINKS: &str = "logs/containers";

/// What a file's name can have before `.log`.
const STEM_BYTES: usize = 251;

/// Links the log of a container that has started, and gives the link's path. [`tidy`] makes up for a failure.
pub fn link(root: &Path, pod: &Pod, container: &str, attempt: u32, id: &str) -> PathBuf {
    let stem = format!("{}_{}_{container}-{id}", pod.name(), pod.namespace());
    let path = root.join(LINKS).join(format!("{stem:.STEM_BYTES$}.log"));
    // Relative, so that it holds on the machine and wherever a collector mounts the folders.
    let target = log_folder(Path::new("../pods"), pod).join(log_path(container, attempt));
    if !fs::read_link(&path).is_ok_and(|found| found == target) {
        // A name that was cut short may be that of the container before.
        let _ = fs::remove_file(&path);
        if let Err(error) = std::os::unix::fs::symlink(target, &path) {
            tracing::warn!(path = %path.display(), %error, "failed to create log symlink");
        }
    }
    path
}

/// Links the logs of all running containers, and removes the links whose logs are gone.
pub fn tidy(root: &Path, pods: &Pods) -> io::Result<()> {
    // Their logs are missing for a moment when they are rotated.
    let mut running = HashSet::new();
    for (pod, view) in pods.all() {
        running.extend(view.seen.running().map(|one| link(root, &pod, &one.name, one.attempt, &one.id)));
    }
    let links = fs::read_dir(root.join(LINKS))?.flatten().map(|entry| entry.path());
    links.filter(|path| !running.contains(path) && !path.exists()).try_for_each(fs::remove_file)
}

/// Adds this node's log folders wherever the container has the machine's `/var/log`, unless it mounts its own there.
pub fn add_mounts(root: &Path, start: &Start<'_>, mounts: &mut Vec<Mount>) -> io::Result<()> {
    for wanted in start.container.volume_mounts.iter().flatten() {
        let Ok(volume) = start.mounted.volume(&wanted.name) else { continue };
        let source = volume.path.join(wanted.sub_path.as_deref().unwrap_or_default());
        if source != Path::new(STOCK_LOGS) || wanted.sub_path_expr.is_some() {
            continue;
        }
        let at = Path::new("/").join(&wanted.mount_path);
        let outer = mounts.iter().find(|one| Path::new(&one.container_path) == at);
        // Below a bidirectional mount, ours would spread to the machine and outlive the container.
        let outer = outer.filter(|one| one.propagation() != MountPropagation::PropagationBidirectional);
        let Some(readonly) = outer.map(|one| one.readonly) else { continue };
        for folder in LOG_FOLDERS {
            let (source, at) = (source.join(folder), at.join(folder));
            if mounts.iter().all(|one| Path::new(&one.container_path) != at) {
                // The runtime cannot make a mount point in a read-only mount.
                fs::create_dir_all(&source)?;
                let host_path = on_this_node(root, &source).display().to_string();
                let container_path = at.display().to_string();
                mounts.push(Mount { container_path, host_path, readonly, ..Mount::default() });
            }
        }
    }
    Ok(())
}
