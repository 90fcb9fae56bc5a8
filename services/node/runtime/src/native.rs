//! What the CRI of containerd 1.6 lacks, done through containerd's own API on the same socket: news of containers
//! that end, images as read-only mounts (KEP-4639), and an end to tasks that it has lost.

use std::io;
use std::path::Path;
use std::time::Duration;

use nix::mount::{MsFlags, mount};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Streaming};

use crate::client::CALL_TIMEOUT;
use crate::{Cri, CriError};

#[allow(clippy::all, rust_2018_idioms)]
mod wire {
    tonic::include_proto!("containerd.services.events.v1");
    tonic::include_proto!("containerd.services.snapshots.v1");
    tonic::include_proto!("containerd.services.tasks.v1");
}

/// The namespace of containerd in which its CRI keeps everything.
const NAMESPACE: &str = "k8s.io";

/// How long a killed task is waited for.
const KILLED_WITHIN: Duration = Duration::from_secs(2);

/// The containers and sandboxes that end, as they do.
#[derive(Debug)]
pub struct Exits(Streaming<wire::Envelope>);

impl Exits {
    /// The next id; CRI knows of its end a moment later. `None` when containerd went away: ends are missed from then on.
    pub async fn next(&mut self) -> Option<String> {
        Some(self.0.message().await.ok()??.event?.value?.container_id)
    }
}

/// A read-only snapshot of an image, which lives as long as a sandbox carries its [`label`](ImageView::label).
///
/// containerd's garbage collector follows that label. So no crash leaks a view, and an image's layers stay while
/// a pod reads them, even if the image is removed.
#[derive(Debug, Clone)]
pub struct ImageView {
    /// See [`crate::Features::snapshotter`].
    pub snapshotter: String,
    /// Unique on this node.
    pub key: String,
}

impl ImageView {
    /// For the sandbox, which must exist before the view is mounted.
    pub fn label(&self) -> (String, String) {
        (format!("containerd.io/gc.ref.snapshot.{}/{}", self.snapshotter, self.key), self.key.clone())
    }
}

impl Cri {
    /// Subscribes to ends of containers. containerd answers with the first of them, so this may wait for ever.
    pub async fn exits(&self) -> Result<Exits, CriError> {
        let filters = vec![format!(r#"topic=="/tasks/delete",namespace=="{NAMESPACE}""#)];
        let mut events = wire::events_client::EventsClient::new(self.channel.clone());
        let answer = events.subscribe(wire::SubscribeRequest { filters }).await;
        Ok(Exits(answer.map_err(|status| CriError::of("subscribe", &status))?.into_inner()))
    }

    /// Mounts the files of `image` at the folder `target`. A view that exists keeps the image it was made of.
    pub async fn mount_image(&self, image: &str, view: &ImageView, target: &Path) -> io::Result<()> {
        let mounts = self.view(image, view).await.map_err(io::Error::other)?;
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        for wire::Mount { r#type: kind, source, options } in mounts {
            if kind == "bind" {
                mount(Some(source.as_str()), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
                // A bind mount takes flags only in a second step.
                let flags = flags | MsFlags::MS_BIND | MsFlags::MS_REMOUNT;
                mount(None::<&str>, target, None::<&str>, flags, None::<&str>)?;
            } else {
                mount(
                    Some(source.as_str()),
                    target,
                    Some(kind.as_str()),
                    flags,
                    Some(mount_data(&options)?.as_str()),
                )?;
            }
        }
        Ok(())
    }

    /// Ends the task that a removal failed for, if that was why; the next try then succeeds.
    ///
    /// A start whose caller dies at the wrong moment leaves a task that CRI does not know and never ends, and its
    /// container can never be removed.
    pub(crate) async fn end_lost_task(&self, removal: &CriError) {
        let Some((_, rest)) = removal.message.split_once("cannot delete running task ") else { return };
        let container_id: String = rest.chars().take_while(char::is_ascii_hexdigit).collect();
        let task = || in_namespace(wire::TaskRequest { container_id: container_id.clone() });
        let mut tasks = wire::tasks_client::TasksClient::new(self.channel.clone());
        let kill = wire::KillRequest { container_id: container_id.clone(), signal: 9, all: true };
        // Either fails for a task that has ended already; the deletion tells whether it has.
        if tasks.kill(in_namespace(kill)).await.is_ok() {
            let _ = tokio::time::timeout(KILLED_WITHIN, tasks.wait(task())).await;
        }
        let outcome = tasks.delete(task()).await.map(drop);
        tracing::info!(container_id, ?outcome, "killing the task left by an interrupted container start");
    }

    async fn view(&self, image: &str, view: &ImageView) -> Result<Vec<wire::Mount>, CriError> {
        let ImageView { snapshotter, key } = view.clone();
        let mut snapshots = wire::snapshots_client::SnapshotsClient::new(self.channel.clone());
        let existing = wire::MountsRequest { snapshotter: snapshotter.clone(), key: key.clone() };
        let answer = match snapshots.mounts(in_namespace(existing)).await {
            Err(status) if status.code() == Code::NotFound => {
                let parent = self.chain_id(image).await?;
                snapshots.view(in_namespace(wire::ViewSnapshotRequest { snapshotter, key, parent })).await
            }
            answer => answer,
        };
        Ok(answer.map_err(|status| CriError::of("view", &status))?.into_inner().mounts)
    }
}

/// The kernel cuts options off at one page without a word, which would lose an image's lowest layers.
fn mount_data(options: &[String]) -> io::Result<String> {
    let data = options.join(",");
    if data.len() < 4096 {
        Ok(data)
    } else {
        Err(io::Error::other("the image has too many layers for a volume"))
    }
}

fn in_namespace<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request.metadata_mut().insert("containerd-namespace", MetadataValue::from_static(NAMESPACE));
    request
}
