//! Imports images on machines without a registry. Every tar file in a directory is imported at startup and
//! whenever it is added or replaced.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use tokio::process::Command;

use crate::CriClient;

/// Interval between scans of the directory.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Identifies a version of a file by path, size and modification time.
type FileVersion = (PathBuf, u64, SystemTime);

pub struct ImageImporter {
    socket: PathBuf,
    dir: PathBuf,
    snapshotter: &'static str,
    /// Files that were imported, or found corrupt and reported once.
    processed: BTreeSet<FileVersion>,
}

impl ImageImporter {
    pub fn new(socket: &Path, dir: &Path, snapshotter: &'static str) -> ImageImporter {
        ImageImporter {
            socket: socket.to_owned(),
            dir: dir.to_owned(),
            snapshotter,
            processed: BTreeSet::new(),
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
            self.processed.retain(|version| archives.contains(version));
            for version in &archives - &self.processed {
                if let Err(reason) = self.import(&version.0).await {
                    tracing::warn!(file = %version.0.display(), reason, "failed to import image archive");
                    if !self.is_containerd_reachable().await {
                        return;
                    }
                }
                self.processed.insert(version);
            }
        })
    }

    fn list_archives(&self) -> BTreeSet<FileVersion> {
        let paths = std::fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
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
