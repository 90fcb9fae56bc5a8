//! A registered CSI driver and connections to it.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use node_volumes::host_path::{STOCK_ROOT, translate_stock_path};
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
    /// The kubelet's directory, if the driver's container mounts it at [`STOCK_ROOT`].
    mapped_root: Option<PathBuf>,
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
        let socket = translate_stock_path(root, endpoint);
        let connection = PluginConnection::open(&socket)?;
        let mut client = connection.node_client();
        let info =
            client.node_get_info(Empty {}).await.map_err(CsiError::for_call("NodeGetInfo"))?.into_inner();
        let response = client.node_get_capabilities(Empty {}).await;
        let offered = response.map_err(CsiError::for_call("NodeGetCapabilities"))?.into_inner().capabilities;
        let capabilities = offered.iter().filter_map(|capability| Some(capability.rpc?.r#type())).collect();
        let mapped_root = (socket != endpoint).then(|| root.to_owned());
        let volume_limit = AtomicI64::new(info.max_volumes_per_node);
        Ok(CsiDriver { name: name.to_owned(), info, volume_limit, capabilities, socket, mapped_root })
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
        let relative = self.mapped_root.as_ref().and_then(|root| path.strip_prefix(root).ok());
        relative
            .map_or_else(|| path.to_owned(), |relative| Path::new(STOCK_ROOT).join(relative))
            .display()
            .to_string()
    }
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
