//! Imports images on machines without a registry. Every tar file in a directory is imported at startup and
//! whenever it is added or replaced. So are those in its subdirectory [`LOADED_IMAGES_DIR`], whose results are also
//! recorded for [`import_result`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use tokio::process::Command;

use crate::CriClient;

/// Interval between scans of the directory. It is short, because `roadstead image load` waits for the next scan.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The subdirectory with the archives of `roadstead image load`. The local machines of a cluster share it.
pub const LOADED_IMAGES_DIR: &str = "loaded";

/// The file in the images directory that holds the [`ImportResults`], as JSON.
const RESULTS_FILE: &str = "loaded.json";

/// The result of each archive in [`LOADED_IMAGES_DIR`], by file name.
type ImportResults = BTreeMap<String, Result<(), String>>;

/// Returns the result of importing `file_name` from the [`LOADED_IMAGES_DIR`] of `images_dir`, or `None` if the node has
/// not finished with that file.
pub fn import_result(images_dir: &Path, file_name: &str) -> Option<Result<(), String>> {
    // A file that is being written does not parse.
    let content = std::fs::read(images_dir.join(RESULTS_FILE)).ok()?;
    serde_json::from_slice::<ImportResults>(&content).ok()?.remove(file_name)
}

/// Identifies a version of a file by path, size and modification time.
type FileVersion = (PathBuf, u64, SystemTime);

pub struct ImageImporter {
    socket: PathBuf,
    dir: PathBuf,
    snapshotter: &'static str,
    /// Files that were imported, or found corrupt and reported once.
    processed: BTreeMap<FileVersion, Result<(), String>>,
}

impl ImageImporter {
    pub fn new(socket: &Path, dir: &Path, snapshotter: &'static str) -> ImageImporter {
        ImageImporter {
            socket: socket.to_owned(),
            dir: dir.to_owned(),
            snapshotter,
            processed: BTreeMap::new(),
        }
    }

    /// Scans for new files forever.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                tokio::time::sleep(SCAN_INTERVAL).await;
                self.import_new().await;
            }
        })
    }

    /// Imports new files in name order. A failed import does not block the others.
    pub fn import_new(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let archives = self.list_archives();
            self.processed.retain(|version, _| archives.contains(version));
            for version in archives {
                if self.processed.contains_key(&version) {
                    continue;
                }

                let result = self.import(&version.0).await;
                if let Err(reason) = &result {
                    tracing::warn!(file = %version.0.display(), reason, "failed to import image archive");
                    if !self.is_containerd_reachable().await {
                        return;
                    }
                }
                self.processed.insert(version, result);
                if let Err(error) = self.record_results() {
                    tracing::warn!(error = %base_error::chain(&error), "failed to record an image import");
                }
            }
        })
    }

    fn record_results(&self) -> std::io::Result<()> {
        let loaded_dir = self.dir.join(LOADED_IMAGES_DIR);
        let mut results = ImportResults::new();
        for ((path, _, _), result) in &self.processed {
            if let Ok(file_name) = path.strip_prefix(&loaded_dir) {
                results.insert(file_name.display().to_string(), result.clone());
            }
        }
        if results.is_empty() {
            return Ok(());
        }
        std::fs::write(self.dir.join(RESULTS_FILE), serde_json::to_vec(&results)?)
    }

    fn list_archives(&self) -> BTreeSet<FileVersion> {
        let dirs = [self.dir.clone(), self.dir.join(LOADED_IMAGES_DIR)];
        let paths =
            dirs.into_iter().flat_map(std::fs::read_dir).flatten().flatten().map(|entry| entry.path());
        let version = |path: PathBuf| {
            // Reading a FIFO would block the import, and with it the node's startup.
            let file = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
            Some((path, file.len(), file.modified().ok()?))
        };
        paths
            .filter(|path| path.extension().is_some_and(|extension| extension == "tar"))
            .filter_map(version)
            .collect()
    }

    /// Imports one file with containerd's `ctr`. The error is a single line.
    async fn import(&self, tar: &Path) -> Result<(), String> {
        let mut command = Command::new("ctr");
        command.arg("--address").arg(&self.socket).args(["--namespace", "k8s.io", "images", "import"]);
        command.args(["--snapshotter", self.snapshotter]).arg(tar).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.map_err(|cause| format!("failed to start ctr: {cause}"))?;
        if output.status.success() {
            tracing::info!(file = %tar.display(), "imported image archive");
            return Ok(());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(stderr.trim().lines().next_back().unwrap_or("ctr failed without output").to_owned())
    }

    async fn is_containerd_reachable(&self) -> bool {
        let Ok(cri) = CriClient::connect(&self.socket) else { return false };
        cri.version().await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_and_links_to_them_are_imported() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, pipe] = ["file.tar", "link.tar", "pipe.tar"].map(|name| dir.path().join(name));
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(pipe).status().unwrap().success());
        let archives = ImageImporter::new(Path::new(""), dir.path(), "native").list_archives();
        assert_eq!(archives.into_iter().map(|version| version.0).collect::<Vec<_>>(), [file, link]);
    }
}
