//! Creates and removes a node's cgroup in every hierarchy of the machine.
//!
//! With cgroup v1, the directory must exist in each hierarchy before a process starts in it. A new cpuset
//! accepts no process until it has CPUs and memory nodes, so these are copied from the parent.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tracing::warn;

use crate::RunId;

const ROOT: &str = "/sys/fs/cgroup";

/// The parent of the pods' cgroups on a node whose cgroup root is `/`.
pub const STOCK_PODS_CGROUP: &str = "/kubepods";

/// Returns true if any hierarchy has `cgroup`.
pub fn exists(cgroup: &str) -> bool {
    hierarchies().iter().any(|hierarchy| hierarchy.join(cgroup.trim_start_matches('/')).is_dir())
}

/// Returns the parent cgroup of all nodes of a run.
pub fn run_cgroup(run_id: &RunId) -> String {
    format!("/roadstead/{run_id}")
}

/// Returns the cgroup of one node of a run. The node's kubelet uses it as its cgroup root.
pub fn node_cgroup(run_id: &RunId, node: &str) -> String {
    format!("/roadstead/{run_id}/{node}")
}

#[derive(Debug, thiserror::Error)]
#[error("failed to prepare cgroup directory {}", path.display())]
pub struct CgroupError {
    path: PathBuf,
    #[source]
    cause: io::Error,
}

/// Creates `cgroup` (for example `/roadstead/ab12cd/node-1`) and its parents in every hierarchy.
///
/// # Errors
/// Returns `CgroupError` if a directory cannot be created or its controllers cannot be set up.
pub fn prepare(cgroup: &str) -> Result<(), CgroupError> {
    hierarchies().into_iter().try_for_each(|hierarchy| prepare_in(&hierarchy, cgroup))
}

/// Returns the mounted hierarchies: the single root of cgroup v2, or the controller directories of cgroup v1.
fn hierarchies() -> Vec<PathBuf> {
    let root = Path::new(ROOT);
    if root.join("cgroup.controllers").exists() {
        return vec![root.to_path_buf()];
    }
    let Ok(entries) = std::fs::read_dir(root) else { return Vec::new() };
    let dirs = entries.flatten().map(|entry| entry.path());
    // Skip symlinks such as `cpu -> cpu,cpuacct`, which would list a hierarchy twice.
    dirs.filter(|path| path.is_dir() && !path.is_symlink()).collect()
}

fn prepare_in(hierarchy: &Path, cgroup: &str) -> Result<(), CgroupError> {
    let mut current = hierarchy.to_path_buf();
    for part in cgroup.split('/').filter(|part| !part.is_empty() && *part != "..") {
        let parent = current.clone();
        current.push(part);
        match std::fs::create_dir(&current) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(CgroupError { path: current, cause: error });
            }
            _ => {}
        }

        let error_for = |path: PathBuf| move |cause| CgroupError { path, cause };
        if parent.join("cgroup.subtree_control").exists() && parent.join("cgroup.controllers").exists() {
            delegate_controllers(&parent).map_err(error_for(parent.clone()))?;
        }

        for file in ["cpuset.cpus", "cpuset.mems"] {
            let child_file = current.join(file);
            let parent_file = parent.join(file);
            let is_v1 = child_file.exists() && current.join("cgroup.clone_children").exists();
            if is_v1 && std::fs::read_to_string(&child_file).is_ok_and(|content| content.trim().is_empty()) {
                let inherited = std::fs::read_to_string(&parent_file).map_err(error_for(parent_file))?;
                std::fs::write(&child_file, inherited.trim()).map_err(error_for(child_file))?;
            }
        }
    }
    Ok(())
}

/// Enables all controllers of `parent` for its children (cgroup v2). The `unified` mount of a v1 system has
/// no controllers.
fn delegate_controllers(parent: &Path) -> io::Result<()> {
    let available = std::fs::read_to_string(parent.join("cgroup.controllers"))?;
    for controller in available.split_whitespace() {
        if let Err(error) = std::fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}")) {
            warn!(
                controller,
                dir = %parent.display(),
                error = %base_error::chain(&error),
                "failed to enable cgroup controller for pods"
            );
        }
    }
    Ok(())
}

/// Kills every process in `cgroup` and its descendants, then removes the directories. Failures are logged,
/// not returned.
pub async fn cleanup(cgroup: &str) {
    let relative = cgroup.trim_start_matches('/');
    if relative.is_empty() || relative.split('/').any(|part| part == "..") {
        return;
    }

    for hierarchy in hierarchies() {
        let dir = hierarchy.join(relative);
        if !dir.is_dir() {
            continue;
        }

        for _ in 0..20 {
            let mut pids = Vec::new();
            collect_pids(&dir, &mut pids);
            if pids.is_empty() {
                break;
            }
            for pid in pids {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL); // the process may have exited already
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        if let Err(error) = remove(&dir) {
            warn!(
                dir = %dir.display(),
                error = %base_error::chain(&error),
                "failed to remove cgroup directory"
            );
        }
    }
}

fn collect_pids(dir: &Path, pids: &mut Vec<i32>) {
    let procs = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    pids.extend(procs.lines().filter_map(|pid| pid.parse::<i32>().ok()).filter(|pid| *pid > 1));
    for child in children(dir) {
        collect_pids(&child, pids);
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    for child in children(dir) {
        remove(&child)?;
    }
    std::fs::remove_dir(dir)
}

fn children(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|e| e.path())
        .collect()
}
