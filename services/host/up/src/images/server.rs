//! Receives image archives, stores them for their cluster, and removes those of purged clusters.
//!
//! A stored archive is named `SEQUENCE-NAMES.tar`. Machines import in name order, so the newest image gets a tag that
//! several archives have. `NAMES` is a digest of the images' names, by which a new build finds the one that it replaces.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use base_files::ensure_private_dir;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use client_cli::layout::DataDirLayout;
use manager_server::Manager;
use node_local::loaded_images::{self, ImportState};
use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::{LoadResponse, LoadedImages, archive, open_socket};

/// Time for all machines to import an archive. They share one disk, and an image may have several gigabytes.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between checks for purged clusters. Each makes one query for each cluster that has images.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);

/// More than a cluster's ID needs.
const MAX_HEADER_BYTES: u64 = 128;

/// Each write to a file is passed to another thread, so small ones are slow.
const BUFFER_BYTES: usize = 1 << 20;

pub(crate) struct ImageServer {
    pub layout: DataDirLayout,
    pub manager: Manager,
    pub simulated: bool,
}

impl ImageServer {
    /// Serves until `tasks` is stopped. A failure is only logged, because the fleet must also start on a full disk.
    pub fn start(self, tasks: &TaskGroup) {
        // Remove the temporary files of uploads that a crash has interrupted.
        for path in list(&self.store()) {
            if path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".tmp")) {
                let _ = fs::remove_file(path);
            }
        }

        let server = Arc::new(self);
        tasks.spawn(server.clone().remove_purged());

        // The previous run has left its socket.
        let _ = fs::remove_file(server.layout.image_socket());
        match open_socket(&server.layout, |path| UnixListener::bind(path)) {
            Ok(listener) => tasks.spawn(server.accept(listener, tasks.clone())),
            Err(error) => tracing::warn!(
                error = %base_error::chain(&error),
                "failed to create the socket of `roadstead image load`"
            ),
        }
    }

    fn store(&self) -> PathBuf {
        self.layout.cloud_local().join(cloud_local::IMAGES_DIR)
    }

    /// Returns the user who has the operator's token. After `sudo`, that is not the user of this process.
    fn operator_uid(&self) -> Result<u32> {
        Ok(fs::symlink_metadata(self.layout.admin_token())?.uid())
    }

    async fn accept(self: Arc<Self>, listener: UnixListener, tasks: TaskGroup) {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            let server = self.clone();
            tasks.spawn(async move {
                let response = server.load(&mut stream).await;
                let response = response.unwrap_or_else(|error| LoadResponse::Failed(format!("{error:#}")));
                let line = format!("{}\n", serde_json::json!(response));
                // The client may have been interrupted.
                let _ = stream.write_all(line.as_bytes()).await;
            });
        }
    }

    #[expect(clippy::disallowed_methods, reason = "only the operator loads images")]
    async fn load(&self, stream: &mut UnixStream) -> Result<LoadResponse> {
        // The socket's mode depends on the umask.
        let caller = stream.peer_cred()?.uid();
        ensure!(
            caller == 0 || caller == self.operator_uid()?,
            "only the user who started the fleet may load images"
        );

        let mut request = BufReader::with_capacity(BUFFER_BYTES, stream);
        let mut header = String::new();
        (&mut request).take(MAX_HEADER_BYTES).read_line(&mut header).await?;
        let cluster: ClusterId = header.trim().parse()?;
        if !self.manager.has_cluster(cluster).await? {
            return Ok(LoadResponse::UnknownCluster);
        }

        ensure_private_dir(&self.store())?;
        let upload = NamedTempFile::new_in(self.store())?;
        let mut writer = tokio::fs::File::from_std(upload.reopen()?);
        tokio::io::copy_buf(&mut request, &mut writer).await.context("failed to store the file")?;
        let (file, images) = tokio::task::spawn_blocking(|| archive::prepare(upload)).await??;

        let dir = self.store().join(cluster.to_string());
        ensure_private_dir(&dir)?;
        let suffix = format!("-{:.16x}.tar", Sha256::digest(images.join(" ")));
        let earlier = list(&dir);
        let path = dir.join(format!("{:020}{suffix}", next_sequence(&earlier)));
        file.persist(&path).map_err(|error| error.error)?;
        base_files::sync_parent(&path)?;

        // The previous build stays until the new one has proved usable.
        let machines = self.wait_for_machines(&path).await.inspect_err(|_| drop(fs::remove_file(&path)))?;
        for replaced in earlier.iter().filter(|path| path.to_string_lossy().ends_with(&suffix)) {
            // A concurrent load may have removed it.
            let _ = fs::remove_file(replaced);
        }
        Ok(LoadResponse::Loaded(LoadedImages { images, machines, simulated: self.simulated }))
    }

    /// Waits until the cluster's running machines have imported `archive`, and returns their number. The others import
    /// it before their kubelet starts.
    async fn wait_for_machines(&self, archive: &Path) -> Result<usize> {
        let mut nodes = list(&self.layout.nodes());
        nodes.extend(cloud_local::node_dirs(&self.layout.cloud_local()));

        let deadline = Instant::now() + IMPORT_TIMEOUT;
        let mut imported = 0;
        for node in nodes {
            loop {
                ensure!(archive.exists(), "another load has replaced the image, or the cluster was purged");
                match loaded_images::import_state(&node, archive) {
                    ImportState::NotImporting => break,
                    ImportState::Imported => {
                        imported += 1;
                        break;
                    }
                    ImportState::Failed(reason) => bail!("a machine failed to import it: {reason}"),
                    ImportState::Pending if Instant::now() > deadline => {
                        bail!("the machine in {} did not import it within {IMPORT_TIMEOUT:?}", node.display())
                    }
                    ImportState::Pending => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        }
        Ok(imported)
    }

    async fn remove_purged(self: Arc<Self>) {
        loop {
            for dir in list(&self.store()) {
                if let Some(cluster) = dir.file_name().and_then(|name| name.to_str()?.parse().ok())
                    && matches!(self.manager.has_cluster(cluster).await, Ok(false))
                    && let Err(error) = tokio::fs::remove_dir_all(&dir).await
                {
                    tracing::warn!(%cluster, error = %base_error::chain(&error), "failed to remove loaded images");
                }
            }
            tokio::time::sleep(CLEANUP_INTERVAL).await;
        }
    }
}

/// Returns a number above those of `archives`. It follows the clock, because machines remember the result of a removed
/// archive by its name.
fn next_sequence(archives: &[PathBuf]) -> u128 {
    let sequence = |path: &PathBuf| path.file_name()?.to_str()?.split('-').next()?.parse::<u128>().ok();
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    archives.iter().filter_map(sequence).fold(now, u128::max).saturating_add(1)
}

/// Returns the entries of a directory that may not exist.
fn list(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
