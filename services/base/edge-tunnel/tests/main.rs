//! Tests both ends of a tunnel together, over connections in memory.

mod lifetime;
mod misbehaving_peer;
mod speed;
mod streams;

use std::io;
use std::sync::Arc;

use base_edge_tunnel::{
    AppConnection, AppProtocol, ByteStream, LinkDialer, Refusal, Tunnel, TunnelStream, serve,
};
use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const TARGET: &str = "web/api:80";
const SOCKET_BYTES: usize = 128 * 1024;

/// A pod's end of a connection.
struct Pod {
    io: DuplexStream,
    retire: CancellationToken,
    abort: CancellationToken,
    /// Cancelled when the node has dropped the connection.
    ended: CancellationToken,
}

/// Connects the link `web` to the test, never responds for the link `slow`, and knows no other link.
struct TestDialer(mpsc::UnboundedSender<Pod>);

impl LinkDialer for TestDialer {
    fn dial<'a>(
        &'a self,
        link_id: &'a str,
        target: &'a str,
    ) -> BoxFuture<'a, Result<AppConnection, Refusal>> {
        Box::pin(async move {
            match (link_id, target) {
                ("web", TARGET) => {}
                ("slow", _) => std::future::pending::<()>().await,
                _ => return Err(Refusal::UnknownLink),
            }

            let (near, far) = duplex(SOCKET_BYTES);
            let ended = CancellationToken::new();
            let mut app = AppConnection::new(near, AppProtocol::Http2);
            app.guard = Box::new(ended.clone().drop_guard());
            let pod = Pod { io: far, retire: app.retire.clone(), abort: app.abort.clone(), ended };
            self.0.send(pod).map_err(|_| Refusal::Unreachable)?;
            Ok(app)
        })
    }
}

struct Ends {
    tunnel: Tunnel,
    pods: mpsc::UnboundedReceiver<Pod>,
    node_drain: CancellationToken,
    edge: JoinHandle<()>,
    node: JoinHandle<io::Result<()>>,
}

impl Ends {
    fn start() -> Ends {
        let (edge_io, node_io) = duplex(SOCKET_BYTES);
        Ends::over(edge_io, node_io)
    }

    fn over(edge_io: impl ByteStream, node_io: impl ByteStream) -> Ends {
        let (tunnel, running) = Tunnel::new(edge_io);
        let (sender, pods) = mpsc::unbounded_channel();
        let node_drain = CancellationToken::new();
        let node = tokio::spawn(serve(node_io, Arc::new(TestDialer(sender)), node_drain.clone()));
        Ends { tunnel, pods, node_drain, edge: tokio::spawn(running), node }
    }

    async fn open(&mut self) -> (TunnelStream, Pod) {
        let (stream, protocol) = self.tunnel.open("web", TARGET).await.unwrap();
        assert_eq!(protocol, AppProtocol::Http2);
        (stream, self.pods.recv().await.unwrap())
    }
}

/// Sends a byte in each direction.
async fn exchange(stream: &mut TunnelStream, pod: &mut Pod) {
    stream.write_u8(1).await.unwrap();
    assert_eq!(pod.io.read_u8().await.unwrap(), 1);
    pod.io.write_u8(2).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 2);
}

/// Returns bytes that do not repeat at the size of a block, frame or window.
fn pattern(length: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..251).collect();
    let mut bytes = period.repeat(length.div_ceil(period.len()));
    bytes.truncate(length);
    bytes
}
