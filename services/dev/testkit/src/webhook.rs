//! An HTTPS webhook server for tests, with its own CA.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, Result, anyhow};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use base64::Engine;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

/// A webhook server that runs until the process exits. It records all requests for the test to inspect.
pub struct WebhookServer {
    pub address: SocketAddr,
    /// `caBundle`
    pub ca_base64: String,
    received: Arc<Mutex<Received>>,
}

#[derive(Default)]
struct Received {
    requests: Vec<(String, Value)>,
    traceparents: Vec<String>,
}

impl WebhookServer {
    /// Listens on `listen` with a certificate for `names`. `handler` receives the path and body of a request
    /// and returns the response body.
    pub fn start(
        listen: SocketAddr,
        names: &[&str],
        handler: impl Fn(&str, &Value) -> Value + Send + Sync + 'static,
    ) -> Result<WebhookServer> {
        let ca = Ca::generate("webhook")?;
        let is_ip = |name: &&&str| name.parse::<std::net::IpAddr>().is_ok();
        let identity = ca.issue(&CertificateProfile {
            common_name: names.first().copied().unwrap_or("webhook").to_owned(),
            dns_names: names.iter().filter(|name| !is_ip(name)).map(|&name| name.to_owned()).collect(),
            ip_addresses: names.iter().filter_map(|name| name.parse().ok()).collect(),
            server: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        })?;
        let config = base_net::tls::server(&identity, None, &["http/1.1"])?;

        let listener = TcpListener::bind(listen).with_context(|| format!("failed to listen on {listen}"))?;
        let server = WebhookServer {
            address: listener.local_addr()?,
            ca_base64: base64::engine::general_purpose::STANDARD.encode(ca.cert_pem()),
            received: Arc::default(),
        };

        let received = server.received.clone();
        let handler = Arc::new(handler);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let config = config.clone();
                let received = received.clone();
                let handler = handler.clone();
                // Connection errors affect only that client and are ignored.
                std::thread::spawn(move || serve(stream, config, &received, &*handler));
            }
        });

        Ok(server)
    }

    /// Returns the path and body of each request received since the last call.
    pub fn take_requests(&self) -> Vec<(String, Value)> {
        std::mem::take(&mut lock(&self.received).requests)
    }

    /// Returns the `traceparent` headers received since the last call.
    pub fn take_traceparents(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.received).traceparents)
    }
}

fn lock(received: &Mutex<Received>) -> MutexGuard<'_, Received> {
    received.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

fn serve(
    stream: TcpStream,
    config: Arc<ServerConfig>,
    received: &Mutex<Received>,
    handler: &dyn Fn(&str, &Value) -> Value,
) -> Result<()> {
    let mut tls = BufReader::new(StreamOwned::new(ServerConnection::new(config)?, stream));
    loop {
        let mut line = String::new();
        if tls.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let target = line.split(' ').nth(1).ok_or_else(|| anyhow!("invalid request line: {line:?}"))?;
        let path = target.split('?').next().unwrap_or_default().to_owned();

        let mut length = 0;
        loop {
            let mut header = String::new();
            tls.read_line(&mut header)?;
            let Some((name, value)) = header.trim_end().split_once(':') else { break };
            if name.eq_ignore_ascii_case("content-length") {
                length = value.trim().parse()?;
            } else if name.eq_ignore_ascii_case("traceparent") {
                lock(received).traceparents.push(value.trim().to_owned());
            }
        }

        let mut body = vec![0; length];
        tls.read_exact(&mut body)?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();

        let response = handler(&path, &body).to_string();
        lock(received).requests.push((path, body));

        let head = format!(
            "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{response}",
            response.len()
        );
        tls.get_mut().write_all(head.as_bytes())?;
        tls.get_mut().flush()?;
    }
}
