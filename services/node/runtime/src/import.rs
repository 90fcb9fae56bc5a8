//! Images for machines without a registry: every tar of a folder is imported, at the start and whenever one is
//! added or replaced.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use tokio::process::Command;

use crate::Cri;

/// How often the folder is listed.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// One version of a file: its path, length and time of change.
type Version = (PathBuf, u64, SystemTime);

pub struct Importer {
    socket: PathBuf,
    folder: PathBuf,
    snapshotter: &'static str,
    /// Imported, or found corrupt and reported once.
    done: BTreeSet<Version>,
}

impl Importer {
    pub fn new(socket: &Path, folder: &Path, snapshotter: &'static str) -> Importer {
        Importer { socket: socket.to_owned(), folder: folder.to_owned(), snapshotter, done: BTreeSet::new() }
    }

    /// Looks for news for ever.
    pub async fn run(mut self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.import_new().await;
        }
    }

    /// In the order of their names. One that fails keeps no other back.
    pub async fn import_new(&mut self) {
        let found = self.list();
        self.done.retain(|version| found.contains(version));
        for version in &found - &self.done {
            if let Err(reason) = self.import(&version.0).await {
                tracing::warn!(file = %version.0.display(), reason, "failed to import image archive");
                if !self.containerd_answers().await {
                    return;
                }
            }
            self.done.insert(version);
        }
    }

    fn list(&self) -> BTreeSet<Version> {
        let paths = std::fs::read_dir(&self.folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let version = |path: PathBuf| {
            // A pipe would be waited for, and the node with it.
            let file = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
            Some((path, file.len(), file.modified().ok()?))
        };
        paths.filter(|path| path.extension().is_some_and(|end| end == "tar")).filter_map(version).collect()
    }

    /// With the `ctr` that ships with containerd. The reason of a failure is one line.
    async fn import(&self, tar: &Path) -> Result<(), String> {
        let mut command = Command::new("ctr");
        command.arg("--address").arg(&self.socket).args(["--namespace", "k8s.io", "images", "import"]);
        command.args(["--snapshotter", self.snapshotter]).arg(tar).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.map_err(|cause| format!("failed to start ctr: {cause}"))?;
        if output.status.success() {
            return Ok(());
        }
        let said = String::from_utf8_lossy(&output.stderr);
        Err(said.trim().lines().next_back().unwrap_or("ctr failed without output").to_owned())
    }

    async fn containerd_answers(&self) -> bool {
        let Ok(cri) = Cri::connect(&self.socket) else { return false };
        cri.version().await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_and_links_to_them_are_imported() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link, pipe] = ["file.tar", "link.tar", "pipe.tar"].map(|name| folder.path().join(name));
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(pipe).status().unwrap().success());
        let found = Importer::new(Path::new(""), folder.path(), "native").list();
        assert_eq!(found.into_iter().map(|version| version.0).collect::<Vec<_>>(), [file, link]);
    }
}
