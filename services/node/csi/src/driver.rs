//! A registered CSI driver and connections to it.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use tonic::transport::{Channel, Endpoint};

use crate::CsiError;
use crate::proto::node_client::NodeClient;
use crate::proto::rpc::Type as Capability;
use crate::proto::{Empty, NodeGetInfoResponse};

/// Upstream's timeout for a call. It is long because staging may format a disk.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct CsiDriver {
    pub name: String,
    /// The response at registration.
    pub info: NodeGetInfoResponse,
    /// The latest `max_volumes_per_node`. Zero means no limit.
    pub volume_limit: AtomicI64,
    pub capabilities: Vec<Capability>,
    socket: PathBuf,
    /// The kubelet's directory.
    root: PathBuf,
    /// The path of `root` in the driver's endpoint. A bind mount gives the directory a second path, and the driver's
    /// container mounts only the one that it was configured with.
    root_in_container: PathBuf,
}

/// A gRPC connection to a plug-in's Unix socket. The socket is addressed through a file descriptor, because
/// its path may exceed the 107 bytes that `connect` accepts.
pub struct PluginConnection {
    channel: Channel,
    _socket: OwnedFd,
}

impl CsiDriver {
    /// Queries the node info and capabilities of the driver at `endpoint`.
    pub async fn query(root: &Path, name: &str, endpoint: &Path) -> Result<CsiDriver, CsiError> {
        let socket = endpoint.to_owned();
        let connection = PluginConnection::open(&socket)?;
        let mut client = connection.node_client();
        let info =
            client.node_get_info(Empty {}).await.map_err(CsiError::for_call("NodeGetInfo"))?.into_inner();
        let response = client.node_get_capabilities(Empty {}).await;
        let offered = response.map_err(CsiError::for_call("NodeGetCapabilities"))?.into_inner().capabilities;
        let capabilities = offered.iter().filter_map(|capability| Some(capability.rpc?.r#type())).collect();
        let volume_limit = AtomicI64::new(info.max_volumes_per_node);
        Ok(CsiDriver {
            name: name.to_owned(),
            info,
            volume_limit,
            capabilities,
            socket,
            root: root.to_owned(),
            root_in_container: root_in_endpoint(root, endpoint).to_owned(),
        })
    }

    pub fn supports(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Opens a connection. Each operation uses a new one, because a restarted driver creates a new socket.
    pub fn connect(&self) -> Result<PluginConnection, CsiError> {
        PluginConnection::open(&self.socket)
    }

    /// Translates a host path to the path inside the driver's container.
    pub fn container_path(&self, path: &Path) -> String {
        path.strip_prefix(&self.root)
            .map_or_else(|_| path.to_owned(), |relative| self.root_in_container.join(relative))
            .display()
            .to_string()
    }
}

/// Returns the ancestor of `endpoint` that is the directory `root`, or `root` if there is none.
fn root_in_endpoint<'a>(root: &'a Path, endpoint: &'a Path) -> &'a Path {
    let id = |dir: &Path| dir.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    id(root).and_then(|root_id| endpoint.ancestors().find(|dir| id(dir) == Some(root_id))).unwrap_or(root)
}

impl PluginConnection {
    /// Opens the socket file. The connection is established on the first call.
    pub fn open(path: &Path) -> Result<PluginConnection, CsiError> {
        let open = || -> io::Result<PluginConnection> {
            let socket = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            let endpoint = Endpoint::try_from(format!("unix:///proc/self/fd/{}", socket.as_raw_fd()));
            let endpoint = endpoint.map_err(io::Error::other)?.connect_timeout(CALL_TIMEOUT);
            Ok(PluginConnection { channel: endpoint.timeout(CALL_TIMEOUT).connect_lazy(), _socket: socket })
        };
        open().map_err(CsiError::for_file(path))
    }

    /// Returns true if a process accepts connections on the socket. A killed plug-in leaves its file behind.
    pub async fn is_listening(path: &Path) -> bool {
        let Ok(socket) = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) else {
            return false;
        };
        tokio::net::UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd())).await.is_ok()
    }

    /// Returns the channel, which is only usable while `self` is alive.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns a CSI node client, which is only usable while `self` is alive.
    pub(crate) fn node_client(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_gets_the_path_of_the_kubelets_directory_that_it_knows() {
        let dir = tempfile::tempdir().unwrap();
        let [root, alias] = ["root", "alias"].map(|name| dir.path().join(name));
        std::fs::create_dir(&root).unwrap();
        std::os::unix::fs::symlink(&root, &alias).unwrap();

        for (parent, expected) in [(root.as_path(), &root), (&alias, &alias), (dir.path(), &root)] {
            assert_eq!(root_in_endpoint(&root, &parent.join("plugins/disk/csi.sock")), expected);
        }
    }
}
