//! Finds drivers: each puts a socket into `plugins_registry` or a folder below it, and is gone when that is.

use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use node_volumes::host_path::on_this_node;
use tokio::task::JoinSet;

use crate::driver::{Connection, Driver};
use crate::proto::registration_client::RegistrationClient;
use crate::proto::{InfoRequest, PluginInfo, RegistrationStatus};
use crate::{Csi, CsiError};

pub(crate) const FOLDER: &str = "plugins_registry";

/// Listing a folder of a few entries costs microseconds, and cannot miss an event.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Entries looked at in one search, those nearest the top first; and so the most sockets that are asked at once.
const ENTRIES: usize = 512;

/// After this, a socket that hangs counts as one that failed.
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
    /// The one task that asks it, so that it holds up no other. A set, since that ends its tasks when dropped.
    asking: JoinSet<()>,
}

impl Csi {
    /// Registers drivers as they come and go, and keeps the cluster told of them and their volumes, for ever.
    pub async fn run(self: Arc<Csi>, others: Arc<dyn OtherPlugins>) {
        let mut known: BTreeMap<PathBuf, Socket> = BTreeMap::new();
        loop {
            let found = sockets(&self.root.join(FOLDER));
            for (path, mut socket) in std::mem::take(&mut known) {
                if found.get(&path) == Some(&socket.made) {
                    known.insert(path, socket);
                } else {
                    socket.asking.shutdown().await;
                    self.forget(&path, &*others).await;
                }
            }
            for (path, made) in found {
                known.entry(path).or_insert_with_key(|path| {
                    let mut asking = JoinSet::new();
                    asking.spawn(self.clone().ask_until_registered(path.clone(), others.clone()));
                    Socket { made, asking }
                });
            }
            if let Err(error) = self.catch_up().await {
                tracing::debug!(%error, "failed to report CSI drivers and volumes; will retry");
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    async fn ask_until_registered(self: Arc<Csi>, socket: PathBuf, others: Arc<dyn OtherPlugins>) {
        let mut pause = LOOK_EVERY;
        loop {
            let error = match tokio::time::timeout(REGISTER_TIMEOUT, self.register(&socket, &*others)).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(late) => late.to_string(),
            };
            tracing::warn!(socket = %socket.display(), error, "failed to register plug-in");
            self.forget(&socket, &*others).await;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
    }

    async fn forget(&self, socket: &Path, others: &dyn OtherPlugins) {
        others.remove(socket);
        let mut announced_to = self.announced_to.lock().await;
        if self.drivers.lock().remove(socket).is_some() {
            *announced_to = None;
        }
    }

    async fn catch_up(&self) -> Result<(), CsiError> {
        let Some(node) = self.node.borrow().clone() else { return Ok(()) };
        let mut announced_to = self.announced_to.lock().await;
        if *announced_to != node.metadata.uid {
            *self.reported.lock().await = None;
            self.announce_drivers().await?;
            announced_to.clone_from(&node.metadata.uid);
        }
        drop(announced_to);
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
            let mut announced_to = self.announced_to.lock().await;
            self.drivers.lock().insert(socket.to_owned(), Arc::new(driver));
            // A driver that the cluster refuses must be gone before the next is announced, or that would fail too.
            self.announce_drivers().await.inspect_err(|_| {
                self.drivers.lock().remove(socket);
                *announced_to = None;
            })
        };
        let added = added.await;
        let error = added.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let status = RegistrationStatus { plugin_registered: added.is_ok(), error };
        let told = plugin.notify_registration_status(status).await;
        added?;
        told.map_err(CsiError::of_call("NotifyRegistrationStatus"))?;
        tracing::info!(driver = info.name, kind = info.r#type, "registered plug-in");
        Ok(())
    }
}

/// What is hidden is passed over, and links are not followed.
fn sockets(top: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let (mut found, mut folders, mut left) = (BTreeMap::new(), VecDeque::from([top.to_owned()]), ENTRIES);
    while let Some(folder) = folders.pop_front() {
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten().take(left) {
            left -= 1;
            let hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            let Some(meta) = entry.metadata().ok().filter(|_| !hidden) else { continue };
            if meta.is_dir() {
                folders.push_back(entry.path());
            } else if meta.file_type().is_socket() {
                found.extend(meta.modified().map(|made| (entry.path(), made)));
            }
        }
    }
    found
}

/// Whether this is a plug-in that we can talk to. Its name becomes that of a folder.
fn check(info: &PluginInfo) -> Result<(), String> {
    let name = &info.name;
    if info.r#type != "CSIPlugin" {
        return Err(format!("no handler registered for plugin type: {}", info.r#type));
    }
    if !name.starts_with(|first: char| first.is_ascii_alphanumeric()) || name.contains('/') {
        return Err(format!("invalid driver name {name:?}"));
    }
    if !info.supported_versions.iter().any(|one| one.trim_start_matches('v').starts_with("1.")) {
        return Err(format!("driver {name} does not support CSI version 1.x"));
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
