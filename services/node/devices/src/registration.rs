//! Serves `device-plugins/kubelet.sock`.
//!
//! Most plug-ins are written in Go and send the socket's path as `:authority`, which is no valid one and which our
//! HTTP/2 library refuses. The socket has one method and needs no header, so every request's headers are replaced,
//! unread, by those of that method.

use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::{StreamExt, stream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tonic::{Request, Response, Status};

use crate::plugins::Plugins;
use crate::proto::plugin::registration_server::{Registration, RegistrationServer};
use crate::proto::plugin::{Empty, RegisterRequest};

/// A registration is one short call, so few connections are served at a time and none for long.
const CONNECTIONS: usize = 16;
const CONNECTION_LIFE: Duration = Duration::from_secs(30);

const LISTEN_AGAIN_AFTER: Duration = Duration::from_secs(10);

// RFC 9113, sections 3.4 and 6.
const PREFACE_BYTES: u64 = 24;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Method, scheme, path and content type in HPACK (RFC 7541), without its dynamic table.
const REGISTER: &[u8] = b"\x83\x86\x04\x1e/v1beta1.Registration/Register\x0f\x10\x10application/grpc";

/// Removes all sockets first: that is how plug-ins learn that they must register again.
pub(crate) fn listen(folder: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(folder)?;
    for entry in fs::read_dir(folder)?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            fs::remove_file(entry.path())
                .or_else(|error| if entry.path().exists() { Err(error) } else { Ok(()) })?;
        }
    }
    // The folder's own path may be longer than `bind` takes.
    let folder = fs::File::open(folder)?;
    UnixListener::bind(format!("/proc/self/fd/{}/kubelet.sock", folder.as_raw_fd()))
}

/// Goes on trying if there is no socket yet: a kubelet must start on a full disk, since it is who makes room.
pub(crate) async fn serve(mut tried: io::Result<UnixListener>, plugins: Arc<Plugins>) {
    let listener = loop {
        match tried {
            Ok(listener) => break listener,
            Err(error) => {
                tracing::warn!(%error, "failed to listen for device plug-in registrations; will retry")
            }
        }
        tokio::time::sleep(LISTEN_AGAIN_AFTER).await;
        tried = listen(&plugins.folder);
    };
    let incoming = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    let one = |accepted: io::Result<(UnixStream, _)>| async {
        match accepted {
            Ok((socket, _)) => {
                drop(tokio::time::timeout(CONNECTION_LIFE, converse(socket, plugins.clone())).await)
            }
            // Out of descriptors, most likely.
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    };
    incoming.for_each_concurrent(CONNECTIONS, one).await;
}

/// Until either side hangs up.
async fn converse(mut socket: UnixStream, plugins: Arc<Plugins>) {
    let (near, far) = tokio::io::duplex(4096);
    let ((from_plugin, mut to_plugin), (mut from_server, to_server)) =
        (socket.split(), tokio::io::split(near));
    let incoming = stream::iter([io::Result::Ok(far)]).chain(stream::pending());
    let server = tonic::transport::Server::builder()
        .serve_with_incoming(RegistrationServer::new(Desk(plugins)), incoming);
    tokio::select! {
        _ = server => {}
        _ = replace_headers(from_plugin, to_server) => {}
        _ = tokio::io::copy(&mut from_server, &mut to_plugin) => {}
    }
}

async fn replace_headers(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    tokio::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    loop {
        let mut head = [0; 9];
        from.read_exact(&mut head).await?;
        let [high, middle, low, kind, flags, stream @ ..] = head;
        let mut payload = (&mut from).take(u32::from_be_bytes([0, high, middle, low]).into());
        if kind == HEADERS {
            let head = [0, 0, REGISTER.len() as u8, HEADERS, (flags & END_STREAM) | END_HEADERS];
            to.write_all(&[&head[..], &stream, REGISTER].concat()).await?;
        }
        if matches!(kind, HEADERS | CONTINUATION) {
            tokio::io::copy(&mut payload, &mut tokio::io::sink()).await?;
        } else {
            tokio::io::copy(&mut AsyncReadExt::chain(&head[..], payload), &mut to).await?;
        }
    }
}

struct Desk(Arc<Plugins>);

#[tonic::async_trait]
impl Registration for Desk {
    async fn register(&self, request: Request<RegisterRequest>) -> tonic::Result<Response<Empty>> {
        let RegisterRequest { version, endpoint, resource_name } = request.into_inner();
        if endpoint.contains('/') {
            return Err(Status::invalid_argument(
                "the endpoint must be the name of a socket in the kubelet's device plug-in directory",
            ));
        }
        let added = self.0.add(&resource_name, self.0.folder.join(endpoint), &[version]);
        added
            .map(|()| Response::new(Empty {}))
            .map_err(|error| Status::invalid_argument(format!("{error:#}")))
    }
}
