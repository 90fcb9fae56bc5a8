//! The load generator. It sends the same requests to every proxy, and checks each response's status and length.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::stream::{self, StreamExt, TryStreamExt};
use hyper::header::{COOKIE, HeaderValue};
use hyper::{HeaderMap, StatusCode, Version};
use reqwest::{Certificate, Client, ClientBuilder};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

use crate::lab::{Lab, START_WAIT};
use crate::table::{session_cookie, visited_host};

/// The size of a small response's body.
pub const SMALL_BYTES: usize = 1024;

/// A response that sends nothing for this long has failed.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub type WebSocket = WebSocketStream<TlsStream<TcpStream>>;

/// Equal requests, of which `in_flight` are sent concurrently.
#[derive(Clone, Copy)]
pub struct Requests {
    pub count: usize,
    pub in_flight: usize,
    pub response_bytes: usize,
}

/// A browser that has signed in. It has one connection with HTTP/2, and one for each request in flight with HTTP/1.1.
pub struct Visitor {
    client: Client,
    version: Version,
    host: String,
}

impl Visitor {
    pub fn new(lab: &Lab, address: SocketAddr, version: Version) -> Result<Visitor> {
        let mut headers = HeaderMap::new();
        headers.insert(COOKIE, HeaderValue::try_from(session_cookie())?);
        let builder = client_builder(lab, address)?.default_headers(headers);
        let builder =
            if version == Version::HTTP_2 { builder.http2_prior_knowledge() } else { builder.http1_only() };
        Ok(Visitor { client: builder.build()?, version, host: visited_host() })
    }

    /// Returns the latency of each request.
    pub async fn send(&self, requests: Requests) -> Result<Vec<Duration>> {
        let gets = stream::iter(0..requests.count).map(|_| self.get(requests.response_bytes));
        gets.buffer_unordered(requests.in_flight).try_collect().await
    }

    /// Returns the time until the last byte of a response with this size.
    pub async fn get(&self, bytes: usize) -> Result<Duration> {
        let started = Instant::now();
        let mut response = self.client.get(format!("https://{}/{bytes}", self.host)).send().await?;
        let status = response.status();
        ensure!(status == StatusCode::OK, "the response is {status}: {}", response.text().await?);
        ensure!(response.version() == self.version, "the response has the version {:?}", response.version());

        let mut received = 0;
        while let Some(chunk) = response.chunk().await? {
            received += chunk.len();
        }
        ensure!(received == bytes, "the response has {received} of {bytes} bytes");
        Ok(started.elapsed())
    }
}

fn client_builder(lab: &Lab, address: SocketAddr) -> Result<ClientBuilder> {
    // The URLs have no port, so that of `address` applies.
    Ok(Client::builder()
        .resolve(&visited_host(), address)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .read_timeout(READ_TIMEOUT)
        .tls_certs_only([Certificate::from_pem(lab.ca.cert_pem().as_bytes())?]))
}

/// Waits until a request to `address` reaches the application.
pub async fn wait_until_serving(lab: &Lab, address: SocketAddr) -> Result<()> {
    let visitor = Visitor::new(lab, address, Version::HTTP_11)?;
    let get = async || visitor.get(SMALL_BYTES).await;
    START_WAIT.until_ok(&format!("{address} serves"), get).await.map(drop)
}

pub async fn status_without_session(lab: &Lab, address: SocketAddr) -> Result<StatusCode> {
    let client = client_builder(lab, address)?.build()?;
    Ok(client.get(format!("https://{}/{SMALL_BYTES}", visited_host())).send().await?.status())
}

/// Opens `count` WebSockets, each on its own connection.
pub async fn open_websockets(lab: &Lab, address: SocketAddr, count: usize) -> Result<Vec<WebSocket>> {
    let tls = TlsConnector::from(base_net::tls::client(lab.ca.cert_pem(), None, &["http/1.1"])?);
    let mut sockets = Vec::new();
    for number in 1..=count {
        let opened = open_websocket(&tls, address).await;
        sockets.push(opened.with_context(|| format!("failed to open WebSocket {number}"))?);
    }
    Ok(sockets)
}

async fn open_websocket(tls: &TlsConnector, address: SocketAddr) -> Result<WebSocket> {
    let host = visited_host();
    let mut request = format!("wss://{host}/").into_client_request()?;
    request.headers_mut().insert(COOKIE, HeaderValue::try_from(session_cookie())?);

    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let stream = tls.connect(ServerName::try_from(host)?, socket).await?;
    let (websocket, _) =
        tokio_tungstenite::client_async_with_config(request, stream, Some(websocket_config())).await?;
    Ok(websocket)
}

/// With the default buffer of 128 KiB, thousands of WebSockets would take hundreds of megabytes.
pub fn websocket_config() -> WebSocketConfig {
    WebSocketConfig::default().read_buffer_size(4096)
}
