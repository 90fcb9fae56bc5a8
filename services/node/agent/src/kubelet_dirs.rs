//! Mounts the kubelet's directory, the container logs and the static pods' manifests at the paths of a stock node.
//!
//! The files stay in the data directory. An update from 0.1.0 therefore moves nothing, and the containers that mount the
//! old paths, as well as an agent that is rolled back, see the same files and mounts.

use std::io;
use std::path::{Path, PathBuf};

use node_kubelet::PodSettings;
use node_network::stock_paths::{self, KUBELET_DIR, LOGS_DIR, MANIFESTS_DIR};
use tracing::warn;

use crate::config::{AgentError, NodeConfig};

/// Entries that only a kubelet or kubeadm creates in the kubelet's directory.
const KUBELET_FILES: [&str; 3] = ["pod-resources", "cpu_manager_state", "config.yaml"];

/// The node's pull credentials, which a machine's owner or user data may have written before the join.
const CREDENTIAL_FILES: [&str; 2] = ["config.json", ".dockercfg"];

/// Returns the directory that is mounted on [`KUBELET_DIR`].
pub fn backing_dir(config: &NodeConfig) -> PathBuf {
    config.data_dir.join("kubelet")
}

/// Returns each of the node's directories with its stock path.
fn own_and_stock_paths(config: &NodeConfig) -> [(PathBuf, PathBuf); 3] {
    let own = backing_dir(config);
    let logs = |name: &str| (own.join("logs").join(name), Path::new(LOGS_DIR).join(name));
    [(own.clone(), KUBELET_DIR.into()), logs("pods"), logs("containers")]
}

/// Returns true if the machine's programs would no longer see their files in [`KUBELET_DIR`] after [`mount`].
fn hides_files(config: &NodeConfig) -> bool {
    let stock = Path::new(KUBELET_DIR);
    !config.own_namespaces && !stock_paths::is_same_file(&backing_dir(config), stock) && has_entries(stock)
}

/// Returns `OtherKubelet` if a stock kubelet or another node of this machine uses [`KUBELET_DIR`].
pub fn check(config: &NodeConfig) -> Result<(), AgentError> {
    let mut files = KUBELET_FILES.iter().map(|name| Path::new(KUBELET_DIR).join(name));
    match files.find(|path| path.exists()) {
        Some(file) if hides_files(config) => Err(AgentError::OtherKubelet { file }),
        _ => Ok(()),
    }
}

/// Mounts the directories, unless an earlier agent has.
///
/// # Errors
/// `OtherKubelet`, or `StockPath` if a mount fails. The node must not run then: a CSI driver would mount volumes where
/// the kubelet does not see them, and pods would write to the node's disk.
pub fn mount(config: &NodeConfig) -> Result<(), AgentError> {
    check(config)?;
    if hides_files(config) {
        for name in CREDENTIAL_FILES {
            let path = Path::new(KUBELET_DIR).join(name);
            move_file(&path, &backing_dir(config)).map_err(|cause| AgentError::StockPath { path, cause })?;
        }
    }
    if hides_files(config) {
        warn!(dir = %backing_dir(config).display(), "the kubelet's directory hides the files in {KUBELET_DIR}");
    }
    own_and_stock_paths(config).into_iter().try_for_each(|(own, path)| {
        stock_paths::mirror_dir(&own, &path).map_err(|cause| AgentError::StockPath { path, cause })
    })
}

/// Moves `file` into `dir`, if it exists. A hidden copy would return after its owner has deleted the visible one.
fn move_file(file: &Path, dir: &Path) -> io::Result<()> {
    let (Ok(content), Some(name)) = (std::fs::read(file), file.file_name()) else { return Ok(()) };
    std::fs::create_dir_all(dir)?;
    base_files::replace_private(&dir.join(name), &content)?;
    std::fs::remove_file(file)
}

fn own_manifests_dir(config: &NodeConfig) -> PathBuf {
    backing_dir(config).join(PodSettings::default().static_pod_path)
}

/// Makes the kubelet read static pods from [`MANIFESTS_DIR`], unless `staticPodPath` names another directory. The
/// node's own directory is mounted there, unless the machine has files at that path. A failure is only logged.
pub fn use_stock_manifests(config: &mut NodeConfig) {
    let own = own_manifests_dir(config);
    let settings = config.pods.get_or_insert_default();
    if settings.static_pod_path != PodSettings::default().static_pod_path {
        return;
    }

    match stock_paths::mount_dir(&own, Path::new(MANIFESTS_DIR), config.own_namespaces) {
        // A change of the directory would stop the node's static pods.
        Ok(false) if has_entries(&own) => {
            warn!("ignoring {MANIFESTS_DIR}, because {} has manifests too", own.display());
        }
        Ok(_) => settings.static_pod_path = MANIFESTS_DIR.into(),
        Err(error) => warn!(error = %base_error::chain(&error), "failed to mount {MANIFESTS_DIR}"),
    }
}

fn has_entries(dir: &Path) -> bool {
    dir.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

/// Undoes [`mount`] and [`use_stock_manifests`]. Failures are logged.
pub fn unmount(config: &NodeConfig) {
    let manifests = (own_manifests_dir(config), PathBuf::from(MANIFESTS_DIR));
    for (own, stock) in own_and_stock_paths(config).into_iter().chain([manifests]) {
        if let Err(error) = stock_paths::unmirror_dir(&own, &stock) {
            warn!(error = %base_error::chain(&error), "failed to unmount {}", stock.display());
        }
    }
}
