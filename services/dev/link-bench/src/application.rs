//! The application behind every proxy. `GET /N` returns N bytes, and a WebSocket echoes its messages.

use std::convert::Infallible;
use std::fs;
use std::net::SocketAddr;

use anyhow::Result;
use base_edge_tunnel::ByteStream;
use base_net::pki::CertificateAndKey;
use bytes::Bytes;
use dev_testkit::free_port;
use futures::{SinkExt, TryStreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE,
};
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::lab::{ChildRole, Lab, LabFiles, Process};
use crate::visitor::{self, websocket_config};

/// No proxy compresses, so the content does not matter.
static CHUNK: [u8; 256 << 10] = [0; 256 << 10];

type ResponseBody = UnsyncBoxBody<Bytes, Infallible>;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ApplicationAddresses {
    /// For proxies, which speak HTTP/1.1 to it.
    pub plain: SocketAddr,
    /// For a direct connection, with the same TLS and HTTP as a proxy offers.
    pub tls: SocketAddr,
}

pub struct Application {
    pub addresses: ApplicationAddresses,
    _process: Process,
}

impl Application {
    pub async fn start(lab: &Lab) -> Result<Application> {
        let addresses = ApplicationAddresses { plain: free_port()?, tls: free_port()? };
        let process = lab.start_child(&ChildRole::Application(addresses))?;
        visitor::wait_until_serving(lab, addresses.tls).await?;
        Ok(Application { addresses, _process: process })
    }
}

/// Runs in the child process until that is killed.
pub async fn serve(files: LabFiles, addresses: ApplicationAddresses) -> Result<()> {
    let identity = CertificateAndKey {
        cert_pem: fs::read_to_string(files.wildcard_certificate)?,
        key_pem: fs::read_to_string(files.wildcard_key)?,
    };
    let acceptor = TlsAcceptor::from(base_net::tls::server(&identity, None, &["h2", "http/1.1"])?);
    let plain = TcpListener::bind(addresses.plain).await?;
    let tls = TcpListener::bind(addresses.tls).await?;
    tokio::try_join!(accept_all(plain, None), accept_all(tls, Some(acceptor))).map(drop)
}

async fn accept_all(listener: TcpListener, acceptor: Option<TlsAcceptor>) -> Result<()> {
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;

        let acceptor = acceptor.clone();
        tokio::spawn(async move {
            let Some(acceptor) = acceptor else { return serve_http(socket).await };
            // The load generator reports failed connections.
            if let Ok(stream) = acceptor.accept(socket).await {
                serve_http(stream).await;
            }
        });
    }
}

async fn serve_http(stream: impl ByteStream) {
    let builder = auto::Builder::new(TokioExecutor::new());
    let _ = builder.serve_connection_with_upgrades(TokioIo::new(stream), service_fn(handle)).await;
}

async fn handle(request: Request<Incoming>) -> Result<Response<ResponseBody>> {
    if let Some(key) = request.headers().get(SEC_WEBSOCKET_KEY) {
        let response = Response::builder()
            .status(StatusCode::SWITCHING_PROTOCOLS)
            .header(CONNECTION, "upgrade")
            .header(UPGRADE, "websocket")
            .header(SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()));
        tokio::spawn(echo(hyper::upgrade::on(request)));
        return Ok(response.body(Empty::<Bytes>::new().boxed_unsync())?);
    }

    let bytes: usize = request.uri().path().trim_start_matches('/').parse()?;
    let response =
        Response::builder().header(CONTENT_LENGTH, bytes).header(CONTENT_TYPE, "application/octet-stream");
    Ok(response.body(body_of(bytes))?)
}

fn body_of(bytes: usize) -> ResponseBody {
    let frames = (0..bytes).step_by(CHUNK.len()).map(move |offset| {
        let length = CHUNK.len().min(bytes - offset);
        Ok::<_, Infallible>(Frame::data(Bytes::from_static(&CHUNK[..length])))
    });
    StreamBody::new(stream::iter(frames)).boxed_unsync()
}

async fn echo(upgrade: OnUpgrade) -> Result<()> {
    let stream = TokioIo::new(upgrade.await?);
    let mut socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(websocket_config())).await;
    while let Some(message) = socket.try_next().await? {
        socket.send(message).await?;
    }
    Ok(())
}
