//! HTTP/2 and TLS clients for the attacker and the victim, with control over connections and source addresses.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use dev_testkit::Kubeconfig;
use reqwest::{Method, Response};
use serde_json::Value;
use tokio::net::{TcpSocket, TcpStream};

/// Length of the start of a response that is kept. An error names its cause within it.
const MAX_KEPT_BYTES: usize = 16 * 1024;

/// A cluster or a manager, and the credentials for it.
#[derive(Clone)]
pub struct Endpoint {
    pub address: SocketAddr,
    pub server_name: String,
    pub ca_pem: String,
    /// A client certificate and its key.
    pub identity_pem: Option<String>,
    pub token: Option<String>,
    /// Precedes every path.
    pub path_prefix: String,
    /// The loopback address to connect from, because limits apply per address.
    pub source: IpAddr,
}

impl Endpoint {
    pub fn cluster(config: Kubeconfig, source: IpAddr) -> Endpoint {
        Endpoint {
            address: config.address,
            server_name: config.server_name,
            ca_pem: config.ca_pem,
            identity_pem: Some(format!("{}{}", config.cert_pem, config.key_pem)),
            token: None,
            path_prefix: String::new(),
            source,
        }
    }

    /// Returns the same endpoint without credentials, for a client at `source`.
    pub fn anonymous(&self, source: IpAddr) -> Endpoint {
        Endpoint { identity_pem: None, token: None, source, ..self.clone() }
    }

    /// Returns a client with one connection, which it opens on first use.
    pub fn client(&self) -> Result<Client> {
        self.client_with_window(None)
    }

    /// Like `client`, with a flow control window for each stream. With 0, the server cannot send any body.
    pub fn client_with_window(&self, window_bytes: Option<u32>) -> Result<Client> {
        let mut builder = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([reqwest::Certificate::from_pem(self.ca_pem.as_bytes())?])
            .resolve(&self.server_name, self.address)
            .local_address(self.source)
            .http2_prior_knowledge()
            .http2_initial_stream_window_size(window_bytes);
        if let Some(identity_pem) = &self.identity_pem {
            builder = builder.identity(reqwest::Identity::from_pem(identity_pem.as_bytes())?);
        }
        let base = format!("https://{}:{}{}", self.server_name, self.address.port(), self.path_prefix);
        Ok(Client { http: builder.build()?, base, token: self.token.clone() })
    }

    pub async fn connect_tcp(&self) -> std::io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::new(self.source, 0))?;
        socket.connect(self.address).await
    }
}

/// A request with its encoded body, and the response that shows that it has reached the intended code.
#[derive(Clone)]
pub struct Call {
    method: Method,
    path: String,
    headers: Vec<(&'static str, &'static str)>,
    body: Bytes,
    /// 200 stands for any success.
    expected_status: u16,
    expected_text: &'static str,
}

impl Call {
    /// Creates a request that is expected to succeed.
    pub fn new(method: Method, path: &str, content_type: &'static str, body: String) -> Call {
        Call {
            method,
            path: path.to_owned(),
            headers: vec![("content-type", content_type)],
            body: body.into(),
            expected_status: 200,
            expected_text: "",
        }
    }

    pub fn get(path: &str) -> Call {
        Call::new(Method::GET, path, "application/json", String::new())
    }

    pub fn post(path: &str, body: Value) -> Call {
        Call::new(Method::POST, path, "application/json", body.to_string())
    }

    pub fn patch(path: &str, body: Value) -> Call {
        Call::new(Method::PATCH, path, "application/merge-patch+json", body.to_string())
    }

    pub fn delete(path: &str) -> Call {
        Call::new(Method::DELETE, path, "application/json", String::new())
    }

    pub fn header(mut self, name: &'static str, value: &'static str) -> Call {
        self.headers.push((name, value));
        self
    }

    /// Sets the expected status, and a text that the start of the response must contain.
    pub fn expecting(self, expected_status: u16, expected_text: &'static str) -> Call {
        Call { expected_status, expected_text, ..self }
    }

    pub fn is_expected(&self, reply: &Reply) -> bool {
        let status = if (200..300).contains(&reply.status) { 200 } else { reply.status };
        status == self.expected_status && reply.text.contains(self.expected_text)
    }

    /// Returns the time that the body takes at 25 MB/s. A faster attacker would use a whole core for TLS.
    pub fn upload_time(&self) -> Duration {
        Duration::from_micros(self.body.len() as u64 / 25)
    }

    /// Describes a response for an error message.
    pub fn describe(&self, reply: &Reply) -> String {
        format!("{} {:.80}: {} {:.300}", self.method, self.path, reply.status, reply.text.trim_end())
    }
}

/// The status of a response, and the start of its body.
pub struct Reply {
    pub status: u16,
    pub text: String,
}

/// Clones share the connection.
#[derive(Clone)]
pub struct Client {
    http: reqwest::Client,
    base: String,
    token: Option<String>,
}

impl Client {
    /// Sends a request and returns when the headers of the response have arrived.
    pub async fn start(&self, call: &Call) -> reqwest::Result<Response> {
        let mut request = self.http.request(call.method.clone(), format!("{}{}", self.base, call.path));
        for (name, value) in &call.headers {
            request = request.header(*name, *value);
        }
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        if !call.body.is_empty() {
            request = request.body(call.body.clone());
        }
        request.send().await
    }

    /// Sends a request and reads the whole response.
    pub async fn send(&self, call: &Call) -> reqwest::Result<Reply> {
        let mut response = self.start(call).await?;
        let mut kept = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            kept.extend_from_slice(&chunk[..chunk.len().min(MAX_KEPT_BYTES - kept.len())]);
        }
        Ok(Reply { status: response.status().as_u16(), text: String::from_utf8_lossy(&kept).into_owned() })
    }
}
