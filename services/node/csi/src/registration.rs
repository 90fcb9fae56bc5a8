//! Finds drivers: each puts a socket into `plugins_registry`, and is gone when that is.

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use node_volumes::host_path::on_this_node;
use tokio::time::Instant;

use crate::driver::{Connection, Driver};
use crate::proto::registration_client::RegistrationClient;
use crate::proto::{InfoRequest, PluginInfo, RegistrationStatus};
use crate::{Csi, CsiError};

pub(crate) const FOLDER: &str = "plugins_registry";

/// Listing a folder of a few entries costs microseconds, and cannot miss an event.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Sockets are asked in turn, so one that hangs must not hold the others for long.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest pause before a socket that failed is asked again.
const RETRY_MAX: Duration = Duration::from_secs(120);

/// Takes the plug-ins that register in the same folder and are no CSI drivers.
pub trait OtherPlugins: Send + Sync {
    /// One has answered on `socket`, and serves at `endpoint` of this node. `None`: its type is not for this taker.
    fn add(&self, socket: &Path, info: &PluginInfo, endpoint: PathBuf) -> Option<Result<(), String>>;
    /// Whoever registered on `socket` is gone.
    fn remove(&self, socket: &Path);
}

struct Socket {
    /// Tells it from an earlier one of the same name.
    made: SystemTime,
    pause: Duration,
    /// `None` once it is registered.
    due: Option<Instant>,
}

impl Csi {
    /// Registers drivers as they come and go, and keeps the cluster told of them and their volumes, for ever.
    pub async fn run(self: Arc<Csi>, others: Arc<dyn OtherPlugins>) {
        let mut known: BTreeMap<PathBuf, Socket> = BTreeMap::new();
        // The uid of the Node that has heard all: one that is made anew has lost its labels and its CSINode.
        let mut announced_to = None;
        loop {
            let found = sockets(&self.root.join(FOLDER));
            known.retain(|path, socket| {
                let stays = found.get(path) == Some(&socket.made);
                if !stays {
                    others.remove(path);
                }
                if !stays && self.drivers.lock().remove(path).is_some() {
                    announced_to = None;
                }
                stays
            });
            for (path, made) in found {
                let now = Instant::now();
                let socket =
                    known.entry(path.clone()).or_insert(Socket { made, pause: LOOK_EVERY, due: Some(now) });
                if socket.due.take_if(|due| *due <= now).is_none() {
                    continue;
                }
                let registered = tokio::time::timeout(REGISTER_TIMEOUT, self.register(&path, &*others)).await;
                if let Err(error) = registered.unwrap_or_else(|late| Err(CsiError::Unmet(late.to_string()))) {
                    tracing::warn!(socket = %path.display(), %error, "plug-in is not registered");
                    others.remove(&path);
                    if self.drivers.lock().remove(&path).is_some() {
                        announced_to = None;
                    }
                    socket.due = Some(Instant::now() + socket.pause);
                    socket.pause = (socket.pause * 2).min(RETRY_MAX);
                }
            }
            if let Err(error) = self.catch_up(&mut announced_to).await {
                tracing::debug!(%error, "the cluster does not know of CSI drivers and volumes yet");
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    async fn catch_up(&self, announced_to: &mut Option<String>) -> Result<(), CsiError> {
        let Some(node) = self.node.borrow().clone() else { return Ok(()) };
        if *announced_to != node.metadata.uid {
            *self.reported.lock().await = None;
            self.announce_drivers().await?;
            announced_to.clone_from(&node.metadata.uid);
        }
        self.report_in_use().await
    }

    async fn register(&self, socket: &Path, others: &dyn OtherPlugins) -> Result<(), CsiError> {
        let connection = Connection::open(socket)?;
        let mut plugin = RegistrationClient::new(connection.channel());
        let info = plugin.get_info(InfoRequest {}).await.map_err(CsiError::of_call("GetInfo"))?.into_inner();
        let added = async {
            let endpoint = if info.endpoint.is_empty() { socket } else { Path::new(&info.endpoint) };
            if let Some(added) = others.add(socket, &info, on_this_node(&self.root, endpoint)) {
                return added.map_err(CsiError::Unmet);
            }
            check(&info).map_err(CsiError::Unmet)?;
            let driver = Driver::ask(&self.root, &info.name, endpoint).await?;
            self.drivers.lock().insert(socket.to_owned(), Arc::new(driver));
            self.announce_drivers().await
        };
        let added = added.await;
        let error = added.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let status = RegistrationStatus { plugin_registered: added.is_ok(), error };
        let told = plugin.notify_registration_status(status).await;
        added?;
        told.map_err(CsiError::of_call("NotifyRegistrationStatus"))?;
        tracing::info!(driver = info.name, kind = info.r#type, "plug-in is registered");
        Ok(())
    }
}

fn sockets(folder: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let socket = |entry: std::fs::DirEntry| {
        let meta = entry.metadata().ok().filter(|meta| meta.file_type().is_socket())?;
        let hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        (!hidden).then_some((entry.path(), meta.modified().ok()?))
    };
    std::fs::read_dir(folder).into_iter().flatten().flatten().filter_map(socket).collect()
}

/// Whether this is a plug-in that we can talk to. Its name becomes that of a folder.
fn check(info: &PluginInfo) -> Result<(), String> {
    let name = &info.name;
    if info.r#type != "CSIPlugin" {
        return Err(format!("no handler registered for plugin type: {}", info.r#type));
    }
    if !name.starts_with(|first: char| first.is_ascii_alphanumeric()) || name.contains('/') {
        return Err(format!("{name:?} is no name of a driver"));
    }
    if !info.supported_versions.iter().any(|one| one.trim_start_matches('v').starts_with("1.")) {
        return Err(format!("driver {name} supports no version 1.x of CSI"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_csi_drivers_of_version_one_register() {
        for (kind, name, version, registers) in [
            ("CSIPlugin", "ebs.csi.aws.com", "1.0.0", true),
            ("CSIPlugin", "disk", "v1.9.0", true),
            ("CSIPlugin", "disk", "0.3.0", false),
            ("CSIPlugin", "..", "1.0.0", false),
            ("CSIPlugin", "a/../..", "1.0.0", false),
            ("DevicePlugin", "gpu", "1.0.0", false),
        ] {
            let supported_versions = vec![version.into()];
            let info = PluginInfo {
                r#type: kind.into(),
                name: name.into(),
                endpoint: String::new(),
                supported_versions,
            };
            assert_eq!(check(&info).is_ok(), registers, "{info:?}");
        }
    }
}
