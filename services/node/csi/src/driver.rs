//! One registered driver, and how it is reached.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use node_volumes::host_path::{STOCK_ROOT, on_this_node};
use rustix::fs::{Mode, OFlags};
use tonic::transport::{Channel, Endpoint};

use crate::CsiError;
use crate::proto::node_client::NodeClient;
use crate::proto::rpc::Type as Capability;
use crate::proto::{Empty, NodeGetInfoResponse};

/// Upstream's bound for a call; staging may have to format a disk.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Driver {
    pub name: String,
    pub info: NodeGetInfoResponse,
    pub capabilities: Vec<Capability>,
    socket: PathBuf,
    /// The kubelet's folder, if the driver knows it as [`STOCK_ROOT`].
    mapped_root: Option<PathBuf>,
}

/// A socket held by its descriptor: its own path may be longer than the 107 bytes that `connect` takes.
pub struct Connection {
    channel: Channel,
    _socket: OwnedFd,
}

impl Driver {
    /// Asks the driver that says it listens at `endpoint` what it is.
    pub async fn ask(root: &Path, name: &str, endpoint: &Path) -> Result<Driver, CsiError> {
        let socket = on_this_node(root, endpoint);
        let connection = Connection::open(&socket)?;
        let mut client = connection.node();
        let info =
            client.node_get_info(Empty {}).await.map_err(CsiError::of_call("NodeGetInfo"))?.into_inner();
        let answer = client.node_get_capabilities(Empty {}).await;
        let offered = answer.map_err(CsiError::of_call("NodeGetCapabilities"))?.into_inner().capabilities;
        let capabilities = offered.iter().filter_map(|one| Some(one.rpc?.r#type())).collect();
        let mapped_root = (socket != endpoint).then(|| root.to_owned());
        Ok(Driver { name: name.to_owned(), info, capabilities, socket, mapped_root })
    }

    pub fn can(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// A new connection for each operation, since a driver that starts again makes a new socket.
    pub fn connect(&self) -> Result<Connection, CsiError> {
        Connection::open(&self.socket)
    }

    /// A path of this node as the driver's container sees it.
    pub fn sees(&self, path: &Path) -> String {
        let below = self.mapped_root.as_ref().and_then(|root| path.strip_prefix(root).ok());
        below.map_or_else(|| path.to_owned(), |below| Path::new(STOCK_ROOT).join(below)).display().to_string()
    }
}

impl Connection {
    /// Connects with the first call.
    pub fn open(path: &Path) -> Result<Connection, CsiError> {
        let open = || -> io::Result<Connection> {
            let socket = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            let endpoint = Endpoint::try_from(format!("unix:///proc/self/fd/{}", socket.as_raw_fd()));
            let endpoint = endpoint.map_err(io::Error::other)?.connect_timeout(CALL_TIMEOUT);
            Ok(Connection { channel: endpoint.timeout(CALL_TIMEOUT).connect_lazy(), _socket: socket })
        };
        open().map_err(CsiError::of_file(path))
    }

    /// Of use for as long as `self` lives.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Of use for as long as `self` lives.
    pub(crate) fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel())
    }
}
