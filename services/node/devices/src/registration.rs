//! Serves device plug-in registrations on `device-plugins/kubelet.sock`.
//!
//! Most plug-ins are written in Go and send the socket's path as `:authority`, which is invalid and which our
//! HTTP/2 library rejects. The socket serves one method and needs no request header, so the headers of every
//! request are discarded and replaced with fixed headers for that method.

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

use crate::plugins::DevicePluginManager;
use crate::proto::plugin::registration_server::{Registration, RegistrationServer};
use crate::proto::plugin::{Empty, RegisterRequest};

/// A registration is one short call, so both the number of connections and their lifetime are small.
const MAX_CONNECTIONS: usize = 16;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(10);

// RFC 9113, sections 3.4 and 6.
const PREFACE_BYTES: u64 = 24;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Method, scheme, path and content type in HPACK (RFC 7541), without its dynamic table.
const REGISTER_HEADERS: &[u8] = b"\x83\x86\x04\x1e/v1beta1.Registration/Register\x0f\x10\x10application/grpc";

/// Binds `kubelet.sock` in `dir`. Removes all existing sockets first, which signals plug-ins to register
/// again.
pub(crate) fn listen(dir: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(dir)?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            fs::remove_file(entry.path())
                .or_else(|error| if entry.path().exists() { Err(error) } else { Ok(()) })?;
        }
    }
    // The directory's path may be too long for `bind`.
    let dir = fs::File::open(dir)?;
    UnixListener::bind(format!("/proc/self/fd/{}/kubelet.sock", dir.as_raw_fd()))
}

/// Serves registrations, and retries if the socket could not be created. The kubelet must start on a full
/// disk, because it is the component that frees disk space.
pub(crate) async fn serve(mut bind_result: io::Result<UnixListener>, plugins: Arc<DevicePluginManager>) {
    let listener = loop {
        match bind_result {
            Ok(listener) => break listener,
            Err(error) => {
                tracing::warn!(
                    error = %base_error::chain(&error),
                    "failed to listen for device plug-in registrations; will retry"
                )
            }
        }
        tokio::time::sleep(LISTEN_RETRY_INTERVAL).await;
        bind_result = listen(&plugins.dir);
    };
    let incoming = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    let handle_connection = |accepted: io::Result<(UnixStream, _)>| async {
        match accepted {
            Ok((socket, _)) => drop(
                tokio::time::timeout(CONNECTION_TIMEOUT, serve_connection(socket, plugins.clone())).await,
            ),
            // Most likely out of file descriptors.
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    };
    incoming.for_each_concurrent(MAX_CONNECTIONS, handle_connection).await;
}

/// Serves one connection until either side closes it.
async fn serve_connection(mut socket: UnixStream, plugins: Arc<DevicePluginManager>) {
    let (proxy_end, server_end) = tokio::io::duplex(4096);
    let ((from_plugin, mut to_plugin), (mut from_server, to_server)) =
        (socket.split(), tokio::io::split(proxy_end));
    let incoming = stream::iter([io::Result::Ok(server_end)]).chain(stream::pending());
    let server = tonic::transport::Server::builder()
        .serve_with_incoming(RegistrationServer::new(RegistrationService(plugins)), incoming);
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
        let mut frame_header = [0; 9];
        from.read_exact(&mut frame_header).await?;
        let [high, middle, low, kind, flags, stream @ ..] = frame_header;
        let mut payload = (&mut from).take(u32::from_be_bytes([0, high, middle, low]).into());
        if kind == HEADERS {
            let frame_header =
                [0, 0, REGISTER_HEADERS.len() as u8, HEADERS, (flags & END_STREAM) | END_HEADERS];
            to.write_all(&[&frame_header[..], &stream, REGISTER_HEADERS].concat()).await?;
        }
        if matches!(kind, HEADERS | CONTINUATION) {
            tokio::io::copy(&mut payload, &mut tokio::io::sink()).await?;
        } else {
            tokio::io::copy(&mut AsyncReadExt::chain(&frame_header[..], payload), &mut to).await?;
        }
    }
}

struct RegistrationService(Arc<DevicePluginManager>);

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(&self, request: Request<RegisterRequest>) -> tonic::Result<Response<Empty>> {
        let RegisterRequest { version, endpoint, resource_name } = request.into_inner();
        if endpoint.contains('/') {
            return Err(Status::invalid_argument(
                "the endpoint must be the name of a socket in the kubelet's device plug-in directory",
            ));
        }
        let added = self.0.add(&resource_name, self.0.dir.join(endpoint), &[version]);
        added
            .map(|()| Response::new(Empty {}))
            .map_err(|error| Status::invalid_argument(format!("{error:#}")))
    }
}
