//! A visitor's HTTP client, which sends headers exactly as the test gives them.

use std::time::Duration;

use base_edge_tunnel::ByteStream;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderMap, Request, Response, StatusCode, Uri};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);

pub type TestBody = UnsyncBoxBody<Bytes, hyper::Error>;
pub type Headers<'a> = &'a [(&'a str, &'a str)];
pub type Socket = TokioIo<Upgraded>;

pub async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.expect("timed out")
}

pub fn full(bytes: impl Into<Bytes>) -> TestBody {
    Full::new(bytes.into()).map_err(|never| -> hyper::Error { match never {} }).boxed_unsync()
}

pub fn streamed(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> TestBody {
    StreamBody::new(frames.map(Ok::<_, hyper::Error>)).boxed_unsync()
}

/// Returns a body, and the sender of its frames.
pub fn channel() -> (futures::channel::mpsc::UnboundedSender<Frame<Bytes>>, TestBody) {
    let (sender, frames) = futures::channel::mpsc::unbounded();
    (sender, streamed(frames))
}

pub fn request(method: &str, url: &str, headers: Headers<'_>, body: TestBody) -> Request<TestBody> {
    let builder = Request::builder().method(method).uri(url);
    headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value)).body(body).unwrap()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http1,
    Http2,
}

pub enum Client {
    Http1(http1::SendRequest<TestBody>),
    Http2(http2::SendRequest<TestBody>),
}

impl Client {
    pub async fn over<S: ByteStream>(stream: S, protocol: Protocol) -> Client {
        let stream = TokioIo::new(stream);
        if protocol == Protocol::Http2 {
            let (sender, connection) =
                http2::handshake::<_, _, TestBody>(TokioExecutor::new(), stream).await.unwrap();
            tokio::spawn(connection);
            return Client::Http2(sender);
        }
        let (sender, connection) = http1::handshake::<_, TestBody>(stream).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        Client::Http1(sender)
    }

    /// Sends a request with an absolute URL, and returns when the response begins.
    pub async fn send(&mut self, mut request: Request<TestBody>) -> hyper::Result<Response<Incoming>> {
        match self {
            Client::Http2(sender) => soon(sender.send_request(request)).await,
            Client::Http1(sender) => {
                let url = request.uri().clone();
                request.headers_mut().insert("host", url.authority().unwrap().as_str().parse().unwrap());
                *request.uri_mut() = Uri::from(url.path_and_query().unwrap().clone());
                soon(sender.ready()).await?;
                soon(sender.send_request(request)).await
            }
        }
    }

    pub async fn open(&mut self, url: &str, headers: Headers<'_>) -> Response<Incoming> {
        self.send(request("GET", url, headers, full(""))).await.unwrap()
    }

    pub async fn call(&mut self, method: &str, url: &str, headers: Headers<'_>) -> Reply {
        Reply::read(self.send(request(method, url, headers, full(""))).await.unwrap()).await
    }

    /// Returns the status if the upgrade is refused.
    pub async fn websocket(mut self, url: &str, headers: Headers<'_>) -> Result<Socket, StatusCode> {
        let headers = [headers, &[("connection", "Upgrade"), ("upgrade", "websocket")][..]].concat();
        let response = self.open(url, &headers).await;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(response.status());
        }
        Ok(TokioIo::new(soon(hyper::upgrade::on(response)).await.unwrap()))
    }
}

/// A whole response.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub text: String,
}

impl Reply {
    pub async fn read(response: Response<Incoming>) -> Reply {
        let (head, body) = response.into_parts();
        let bytes = soon(body.collect()).await.unwrap().to_bytes();
        Reply {
            status: head.status.as_u16(),
            headers: head.headers,
            text: String::from_utf8_lossy(&bytes).into_owned(),
        }
    }

    pub fn header(&self, name: &str) -> Vec<&str> {
        self.headers.get_all(name).into_iter().map(|value| value.to_str().unwrap()).collect()
    }

    /// Returns the values of a header that the application has received.
    pub fn received(&self, name: &str) -> Vec<&str> {
        self.text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
    }
}

pub async fn next_data(body: &mut Incoming) -> Bytes {
    soon(body.frame()).await.unwrap().unwrap().into_data().unwrap()
}

/// Reads a body to its end, and expects that to be an error.
pub async fn assert_breaks_off(mut body: Incoming) {
    let reading = async { while body.frame().await.expect("the body looks complete").is_ok() {} };
    soon(reading).await;
}

pub async fn assert_echoes(socket: &mut Socket, message: &[u8]) {
    let (mut reader, mut writer) = tokio::io::split(socket);
    let mut echo = vec![0; message.len()];
    let write = async {
        writer.write_all(message).await?;
        writer.flush().await
    };
    soon(futures::future::try_join(write, reader.read_exact(&mut echo))).await.unwrap();
    assert!(echo == message, "the echo differs");
}

pub async fn assert_closes(stream: &mut (impl AsyncReadExt + Unpin)) {
    let mut byte = [0];
    let read = soon(stream.read(&mut byte)).await;
    assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
}
