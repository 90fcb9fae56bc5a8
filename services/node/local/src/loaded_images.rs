//! Connects a local node to the images that `roadstead image load` has stored for its cluster.
//!
//! The node's images directory has a link to the cluster's directory, which exists once an image has been loaded.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use base_files::ensure_private_dir;
use node_runtime::LOADED_IMAGES_DIR;

/// The progress of one node with one archive.
#[derive(Debug)]
pub enum ImportState {
    /// The node is not running, or belongs to another cluster.
    NotImporting,
    Pending,
    Imported,
    Failed(String),
}

/// Makes the node in `node_dir` import the archives in `cluster_dir`, now and later.
pub fn link(node_dir: &Path, cluster_dir: &Path) -> Result<()> {
    let cluster_dir = std::path::absolute(cluster_dir)?;
    if is_linked(node_dir, &cluster_dir) {
        return Ok(());
    }

    ensure_private_dir(&images_dir(node_dir))?;
    let link = images_dir(node_dir).join(LOADED_IMAGES_DIR);
    // There is an outdated link if the data directory has been moved.
    let _ = fs::remove_file(&link);
    std::os::unix::fs::symlink(cluster_dir, &link)
        .with_context(|| format!("failed to create {}", link.display()))
}

/// Returns the progress of the node in `node_dir` with `archive`, an absolute path in a cluster's directory.
pub fn import_state(node_dir: &Path, archive: &Path) -> ImportState {
    let is_in_cluster = archive.parent().is_some_and(|cluster_dir| is_linked(node_dir, cluster_dir));
    if !is_in_cluster || !node_agent::is_local_agent_running(node_dir) {
        return ImportState::NotImporting;
    }

    let file_name = archive.file_name().unwrap_or_default().to_string_lossy();
    match node_runtime::import_result(&images_dir(node_dir), &file_name) {
        None => ImportState::Pending,
        Some(Ok(())) => ImportState::Imported,
        Some(Err(reason)) => ImportState::Failed(reason),
    }
}

fn is_linked(node_dir: &Path, cluster_dir: &Path) -> bool {
    fs::read_link(images_dir(node_dir).join(LOADED_IMAGES_DIR)).is_ok_and(|target| target == cluster_dir)
}

/// The default of `NodeConfig::images_dir`, which local nodes use.
fn images_dir(node_dir: &Path) -> PathBuf {
    node_dir.join("images")
}
