//! Features missing from the CRI of containerd 1.6, implemented with containerd's own API on the same socket:
//! container exit events, images as read-only mounts (KEP-4639), the directories of writable layers, and
//! killing tasks that the CRI has lost track of.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::BoxFuture;
use nix::mount::{MsFlags, mount};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Streaming};

use crate::client::CALL_TIMEOUT;
use crate::{CriClient, CriError};

#[allow(clippy::all, rust_2018_idioms)]
mod wire {
    tonic::include_proto!("containerd.services.events.v1");
    tonic::include_proto!("containerd.services.snapshots.v1");
    tonic::include_proto!("containerd.services.tasks.v1");
}

/// The containerd namespace that the CRI plug-in uses.
const NAMESPACE: &str = "k8s.io";

/// Maximum time to wait for a killed task to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for finding a writable layer. It is short, because an eviction waits for it.
const LAYER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The kernel silently truncates mount options at one page, which would drop an image's lowest layers.
const MAX_MOUNT_DATA_BYTES: usize = 4095;

/// A stream of container and sandbox exit events.
#[derive(Debug)]
pub struct ExitEvents(Streaming<wire::Envelope>);

impl ExitEvents {
    /// Returns the ID of the next container that exits. The CRI reports the exit slightly later. Returns
    /// `None` when the connection to containerd is lost; later exits are then missed.
    pub async fn next(&mut self) -> Option<String> {
        Some(self.0.message().await.ok()??.event?.value?.container_id)
    }
}

/// A read-only snapshot of an image, which exists as long as a sandbox has its [`label`](ImageView::label).
///
/// containerd's garbage collector follows that label. A crash therefore cannot leak a view, and an image's
/// layers remain while a pod reads them, even if the image is removed.
#[derive(Debug, Clone)]
pub struct ImageView {
    /// See [`crate::RuntimeFeatures::snapshotter`].
    pub snapshotter: String,
    /// Unique on this node.
    pub key: String,
}

impl ImageView {
    /// Returns the label to set on the sandbox. The sandbox must exist before the view is mounted.
    pub fn label(&self) -> (String, String) {
        (format!("containerd.io/gc.ref.snapshot.{}/{}", self.snapshotter, self.key), self.key.clone())
    }
}

impl CriClient {
    /// Subscribes to container exits. containerd sends its response with the first event, so this may wait
    /// indefinitely.
    pub fn subscribe_exits(&self) -> BoxFuture<'_, Result<ExitEvents, CriError>> {
        Box::pin(async move {
            let filters = vec![format!(r#"topic=="/tasks/delete",namespace=="{NAMESPACE}""#)];
            let mut events = wire::events_client::EventsClient::new(self.channel.clone());
            let response = events.subscribe(wire::SubscribeRequest { filters }).await;
            Ok(ExitEvents(
                response.map_err(|status| CriError::from_status("subscribe", &status))?.into_inner(),
            ))
        })
    }

    /// Mounts the files of `image` read-only at the directory `target`. An existing view keeps the image it
    /// was created from.
    pub fn mount_image<'a>(
        &'a self,
        image: &'a str,
        view: &'a ImageView,
        target: &'a Path,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let mounts = self.get_or_create_view(image, view).await.map_err(io::Error::other)?;
            let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
            for wire::Mount { r#type: kind, source, options } in mounts {
                if kind == "bind" {
                    mount(Some(source.as_str()), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
                    // A bind mount takes flags only in a second step.
                    let flags = flags | MsFlags::MS_BIND | MsFlags::MS_REMOUNT;
                    mount(None::<&str>, target, None::<&str>, flags, None::<&str>)?;
                } else {
                    let (data, _open_layers) = mount_data(options)?;
                    mount(Some(source.as_str()), target, Some(kind.as_str()), flags, Some(data.as_str()))?;
                }
            }
            Ok(())
        })
    }

    /// Returns the directory that receives what a container writes to its root file system, or `None` if the
    /// container has been removed. containerd only reads for this, so it works on a full disk.
    ///
    /// `snapshotter` is [`crate::RuntimeFeatures::snapshotter`].
    pub fn writable_layer<'a>(
        &'a self,
        snapshotter: &'a str,
        container_id: &'a str,
    ) -> BoxFuture<'a, Result<Option<PathBuf>, CriError>> {
        Box::pin(async move {
            let mut snapshots = wire::snapshots_client::SnapshotsClient::new(self.channel.clone());
            let message = wire::MountsRequest { snapshotter: snapshotter.into(), key: container_id.into() };
            let call =
                tokio::time::timeout(LAYER_LOOKUP_TIMEOUT, snapshots.mounts(namespaced_request(message)));
            match call.await.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("no response"))) {
                Ok(response) => Ok(response.get_ref().mounts.iter().find_map(writable_dir)),
                Err(status) if status.code() == Code::NotFound => Ok(None),
                Err(status) => Err(CriError::from_status("mounts", &status)),
            }
        })
    }

    /// If `removal` failed because of a running task, kills that task so that the next attempt succeeds.
    ///
    /// If the caller of a start dies at the wrong moment, it leaves a task that the CRI does not know and
    /// never stops. The container could then never be removed.
    pub(crate) async fn kill_orphaned_task(&self, removal: &CriError) {
        let Some((_, rest)) = removal.message.split_once("cannot delete running task ") else { return };
        let container_id: String = rest.chars().take_while(char::is_ascii_hexdigit).collect();
        let task_request = || namespaced_request(wire::TaskRequest { container_id: container_id.clone() });
        let mut tasks = wire::tasks_client::TasksClient::new(self.channel.clone());
        let kill = wire::KillRequest { container_id: container_id.clone(), signal: 9, all: true };
        // Kill and wait both fail if the task has already exited. The result of the deletion shows whether it
        // has.
        if tasks.kill(namespaced_request(kill)).await.is_ok() {
            let _ = tokio::time::timeout(KILL_TIMEOUT, tasks.wait(task_request())).await;
        }
        let outcome = tasks.delete(task_request()).await.map(drop);
        tracing::info!(container_id, ?outcome, "killing the task left by an interrupted container start");
    }

    async fn get_or_create_view(&self, image: &str, view: &ImageView) -> Result<Vec<wire::Mount>, CriError> {
        let ImageView { snapshotter, key } = view.clone();
        let mut snapshots = wire::snapshots_client::SnapshotsClient::new(self.channel.clone());
        let mounts_request = wire::MountsRequest { snapshotter: snapshotter.clone(), key: key.clone() };
        let response = match snapshots.mounts(namespaced_request(mounts_request)).await {
            Err(status) if status.code() == Code::NotFound => {
                let parent = self.chain_id(image).await?;
                snapshots
                    .view(namespaced_request(wire::ViewSnapshotRequest { snapshotter, key, parent }))
                    .await
            }
            response => response,
        };
        Ok(response.map_err(|status| CriError::from_status("view", &status))?.into_inner().mounts)
    }
}

/// Returns the directory that a snapshot's mount writes to. Read-only layers are shared, and are never returned.
fn writable_dir(mount: &wire::Mount) -> Option<PathBuf> {
    match mount.r#type.as_str() {
        "overlay" => {
            mount.options.iter().find_map(|option| option.strip_prefix("upperdir=")).map(PathBuf::from)
        }
        "bind" if mount.options.iter().any(|option| option == "rw") => Some(PathBuf::from(&mount.source)),
        _ => None,
    }
}

/// Joins mount options. If they are too long, the layers are named by file descriptors, which must stay open
/// until the mount is done. That leaves room for about 180 layers; image builders stop at 127.
fn mount_data(mut options: Vec<String>) -> io::Result<(String, Vec<File>)> {
    let mut layers: Vec<File> = Vec::new();
    if options.join(",").len() > MAX_MOUNT_DATA_BYTES
        && let Some(option) = options.iter_mut().find(|option| option.starts_with("lowerdir="))
    {
        layers =
            option.trim_start_matches("lowerdir=").split(':').map(File::open).collect::<io::Result<_>>()?;
        let paths: Vec<String> =
            layers.iter().map(|layer| format!("/proc/self/fd/{}", layer.as_raw_fd())).collect();
        *option = format!("lowerdir={}", paths.join(":"));
    }
    let data = options.join(",");
    if data.len() <= MAX_MOUNT_DATA_BYTES {
        Ok((data, layers))
    } else {
        Err(io::Error::other("the image has too many layers for a volume"))
    }
}

fn namespaced_request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request.metadata_mut().insert("containerd-namespace", MetadataValue::from_static(NAMESPACE));
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writable_mount_has_a_writable_directory() {
        for (kind, options, expected) in [
            ("overlay", "index=off,workdir=/9/work,upperdir=/9/fs,lowerdir=/1/fs", Some("/9/fs")),
            ("overlay", "lowerdir=/2/fs:/1/fs", None),
            ("bind", "rbind,rw", Some("/source")),
            ("bind", "ro,rbind", None),
            ("ext4", "rw", None),
        ] {
            let options = options.split(',').map(str::to_owned).collect();
            let mount = wire::Mount { r#type: kind.into(), source: "/source".into(), options };
            assert_eq!(writable_dir(&mount), expected.map(PathBuf::from), "{mount:?}");
        }
    }

    #[test]
    fn the_layers_of_a_deep_image_fit_into_the_mount_options() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let layers: Vec<String> = (0..300).map(|index| format!("{}/{index:080}", root.display())).collect();
        for layer in &layers {
            std::fs::create_dir(layer).unwrap();
        }
        let options =
            |count: usize| vec!["index=off".to_owned(), format!("lowerdir={}", layers[..count].join(":"))];
        assert_eq!(mount_data(options(2)).unwrap().0, options(2).join(","));
        assert!(mount_data(options(300)).is_err());

        let (data, _open_layers) = mount_data(options(127)).unwrap();
        let links = data.strip_prefix("index=off,lowerdir=").unwrap().split(':');
        let targets: Vec<String> =
            links.map(|link| std::fs::read_link(link).unwrap().display().to_string()).collect();
        assert_eq!(targets, layers[..127].to_vec());
    }
}
