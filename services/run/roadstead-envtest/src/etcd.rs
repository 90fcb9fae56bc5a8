//! The program `etcd`. The API server has its own store, so this only responds to envtest's health check.

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// A health check has about a hundred bytes.
const MAX_REQUEST_BYTES: u64 = 16 << 10;

/// A placeholder for etcd, which stores nothing and responds only to GET /health
#[derive(clap::Parser)]
#[command(name = "etcd", version, args_override_self = true)]
pub struct EtcdFlags {
    /// Address to listen on, as http://HOST:PORT
    #[arg(long, value_name = "URL")]
    listen_client_urls: String,
    /// Not needed
    #[arg(long, value_name = "URL")]
    advertise_client_urls: Option<String>,
    /// Not needed
    #[arg(long, value_name = "URL")]
    listen_peer_urls: Option<String>,
    /// Not needed
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Not needed
    #[arg(long, value_name = "BOOL", num_args = 0..=1)]
    unsafe_no_fsync: Option<bool>,
    /// Not needed
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
}

/// Returns only with an error.
pub async fn serve(flags: EtcdFlags) -> Result<()> {
    let url = flags.listen_client_urls.trim_end_matches('/');
    let address =
        url.strip_prefix("http://").context("--listen-client-urls supports only http://HOST:PORT")?;
    let listener =
        TcpListener::bind(address).await.with_context(|| format!("failed to listen on {address}"))?;
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(respond(stream));
    }
}

async fn respond(mut stream: TcpStream) -> std::io::Result<()> {
    let mut lines = BufReader::new((&mut stream).take(MAX_REQUEST_BYTES)).lines();
    let is_health_check = lines.next_line().await?.is_some_and(|line| line.starts_with("GET /health"));
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}

    let (status, body) = match is_health_check {
        true => ("200 OK", r#"{"health":"true"}"#),
        false => ("501 Not Implemented", "roadstead-envtest has no etcd"),
    };
    stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n{body}\n").as_bytes()).await
}
