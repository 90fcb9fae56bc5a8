//! A blocking client for links.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use fleet_model::link::TOKEN_HEADER;
use futures::{SinkExt, StreamExt};
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, Upgraded, Version};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::WAIT;

/// It allows for a large upload on a busy machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A link's URL, and the token that requests to it have.
#[derive(Debug, Clone)]
pub(super) struct TestLink {
    pub url: String,
    token: Option<String>,
}

impl TestLink {
    /// Returns a link without a token. `url` may end with a newline, as the CLI's output does.
    pub(super) fn new(url: &str) -> TestLink {
        TestLink { url: url.trim_end().to_owned(), token: None }
    }

    pub(super) fn with_token(&self, token: &str) -> TestLink {
        TestLink { url: self.url.clone(), token: Some(token.trim_end().to_owned()) }
    }

    pub(super) fn without_token(&self) -> TestLink {
        TestLink::new(&self.url)
    }
}

/// A complete response.
#[derive(Debug)]
pub(super) struct Page {
    pub status: u16,
    pub version: Version,
    pub edge: Option<SocketAddr>,
    pub body: String,
}

impl Page {
    /// Checks the status, and that the body contains `text`.
    pub(super) fn check(self, status: u16, text: &str) -> Result<Page> {
        ensure!(
            self.status == status && self.body.contains(text),
            "expected {status} with {text:?}, but got {}: {:.500}",
            self.status,
            self.body
        );
        Ok(self)
    }

    /// Returns the application's description of the request.
    pub(super) fn description(self) -> Result<Value> {
        Ok(serde_json::from_str(&self.check(200, "sha256")?.body)?)
    }
}

pub(super) struct Visitor {
    client: Client,
    runtime: Runtime,
}

impl Visitor {
    pub(super) fn new(client: ClientBuilder) -> Result<Visitor> {
        // With a thread of its own, the client notices between requests that an edge has closed a connection.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(Visitor { client: client.timeout(REQUEST_TIMEOUT).build()?, runtime })
    }

    /// Runs `future`, for at most the time of one request.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        self.runtime.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, future).await })?
    }

    pub(super) fn request(&self, method: Method, link: &TestLink, path: &str) -> RequestBuilder {
        let request = self.client.request(method, format!("{}{path}", link.url));
        match &link.token {
            Some(token) => request.header(TOKEN_HEADER, token.as_str()),
            None => request,
        }
    }

    pub(super) fn send(&self, request: RequestBuilder) -> Result<Page> {
        self.block_on(async {
            let response = request.send().await?;
            Ok(Page {
                status: response.status().as_u16(),
                version: response.version(),
                edge: response.remote_addr(),
                body: response.text().await?,
            })
        })
    }

    pub(super) fn get(&self, link: &TestLink, path: &str) -> Result<Page> {
        self.send(self.request(Method::GET, link, path))
    }

    /// Repeats a request until the response has `status`, and contains `text`.
    pub(super) fn wait_for(&self, link: &TestLink, path: &str, status: u16, text: &str) -> Result<Page> {
        let goal = format!("the response of {}{path}", link.url);
        WAIT.every_ms(50).blocking_until_ok(&goal, || self.get(link, path)?.check(status, text))
    }

    /// Waits until the link reaches the application, and returns the description of that request.
    pub(super) fn wait_until_served(&self, link: &TestLink) -> Result<Value> {
        self.wait_for(link, "/request", 200, "sha256")?.description()
    }

    /// Opens a WebSocket. The client must speak only HTTP/1.1.
    pub(super) fn open_websocket(&self, link: &TestLink) -> Result<TestWebSocket<'_>> {
        let request = self
            .request(Method::GET, link, "/socket")
            .header("connection", "upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", generate_key());
        let stream = self.block_on(async {
            let response = request.send().await?;
            ensure!(response.status().as_u16() == 101, "{response:?}");
            Ok(WebSocketStream::from_raw_socket(response.upgrade().await?, Role::Client, None).await)
        })?;
        Ok(TestWebSocket { visitor: self, stream })
    }
}

pub(super) struct TestWebSocket<'a> {
    visitor: &'a Visitor,
    stream: WebSocketStream<Upgraded>,
}

impl TestWebSocket<'_> {
    /// Sends `text`, and checks that the application returns it.
    pub(super) fn check_echo(&mut self, text: &str) -> Result<()> {
        let stream = &mut self.stream;
        self.visitor.block_on(async {
            stream.send(Message::text(text)).await?;
            let reply = stream.next().await.context("the WebSocket has closed")??;
            ensure!(reply.to_text()?.ends_with(&format!(" says {text}")), "{reply:?}");
            Ok(())
        })
    }

    pub(super) fn wait_until_closed(mut self) -> Result<()> {
        let stream = &mut self.stream;
        let closed = self.visitor.block_on(async {
            let event = stream.next().await;
            ensure!(matches!(event, None | Some(Err(_) | Ok(Message::Close(_)))), "{event:?}");
            Ok(())
        });
        closed.context("the WebSocket is still open")
    }
}
