//! The servers that a new instance uses: EC2's metadata service, and the operator's download server.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result};
use aws_sdk_ec2::types::Instance;
use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use base_net::pki::{Ca, CertificateProfile, YEAR, certs_from_pem, key_from_pem};
use cloud_program::NodeBinary;
use rustls::crypto::aws_lc_rs;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;

use super::guest::HOST_ADDRESS;
use super::run;

pub const METADATA_ADDRESS: &str = "169.254.169.254";
const SESSION_TOKEN: &str = "session";

/// Serves the parts of IMDSv2 that cloud-init reads, on all addresses of the namespace.
/// <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/configuring-instance-metadata-service.html>
pub async fn serve_metadata(instance: &Instance, user_data: String) -> Result<()> {
    let id = instance.instance_id().unwrap_or_default();
    let documents = Arc::new([
        ("user-data", user_data),
        ("meta-data", "instance-id\nlocal-hostname".to_owned()),
        ("meta-data/instance-id", id.to_owned()),
        ("meta-data/local-hostname", instance.private_dns_name().unwrap_or_default().to_owned()),
        ("dynamic/instance-identity", "document".to_owned()),
        ("dynamic/instance-identity/document", json!({"instanceId": id}).to_string()),
    ]);

    let respond = move |request: Request| {
        // The first segment of a path is the version of the API.
        let path = request.uri().path().trim_matches('/').split_once('/').unwrap_or_default().1;
        let has_token =
            request.headers().get("x-aws-ec2-metadata-token").is_some_and(|token| token == SESSION_TOKEN);
        let document = documents.iter().find(|(name, _)| *name == path);
        std::future::ready(match document {
            _ if request.method() == Method::PUT && path == "api/token" => Ok(SESSION_TOKEN.to_owned()),
            _ if !has_token => Err(StatusCode::UNAUTHORIZED),
            Some((_, text)) => Ok(text.clone()),
            None => Err(StatusCode::NOT_FOUND),
        })
    };

    let listener = tokio::net::TcpListener::bind("0.0.0.0:80").await?;
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(respond)).await });
    Ok(())
}

/// Serves the files of a directory over HTTPS until the process exits: the demo image, and later the agent.
pub struct DownloadServer {
    /// The server's URL in the guest.
    pub url: String,
    pub ca_pem: String,
    pub node_binary: NodeBinary,
    directory: PathBuf,
}

impl DownloadServer {
    pub async fn start(directory: &Path) -> Result<DownloadServer> {
        dev_testkit::write_demo_image(directory).await?;
        // Every byte takes the emulated CPU time to decrypt and to hash.
        let agent = directory.join("unpublished");
        run(Command::new("strip").arg("-o").arg(&agent).arg(dev_testkit::binary_under_test()?))?;
        let sha256 = run(Command::new("sha256sum").arg(&agent))?.chars().take(64).collect();

        let ca = Ca::generate("downloads")?;
        let identity = ca.issue(&CertificateProfile {
            common_name: HOST_ADDRESS.to_owned(),
            ip_addresses: vec![HOST_ADDRESS.parse()?],
            server: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        })?;
        // An emulated CPU decrypts ChaCha20 many times faster than AES.
        let mut crypto = aws_lc_rs::default_provider();
        crypto.cipher_suites = vec![aws_lc_rs::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256];
        let tls = ServerConfig::builder_with_provider(Arc::new(crypto))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(certs_from_pem(&identity.cert_pem)?, key_from_pem(&identity.key_pem)?)?;
        let tls = Arc::new(tls);

        let listener = TcpListener::bind("127.0.0.1:0")?;
        let url = format!("https://{HOST_ADDRESS}:{}", listener.local_addr()?.port());
        let root = directory.to_owned();
        #[expect(
            clippy::disallowed_methods,
            reason = "this is a test's server, which does no tenant's work"
        )]
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                // The guest reports a failed download, and tries again.
                let _ = send_file(stream, tls.clone(), &root);
            }
        });

        Ok(DownloadServer {
            node_binary: NodeBinary { url: format!("{url}/roadstead"), sha256 },
            url,
            ca_pem: ca.cert_pem().to_owned(),
            directory: directory.to_owned(),
        })
    }

    /// Ends the 404 responses to the URL of the agent.
    pub fn publish_agent(&self) -> Result<()> {
        Ok(std::fs::rename(self.directory.join("unpublished"), self.directory.join("roadstead"))?)
    }
}

fn send_file(stream: TcpStream, tls: Arc<ServerConfig>, root: &Path) -> Result<()> {
    let mut stream = StreamOwned::new(ServerConnection::new(tls)?, stream);
    let head: Vec<String> = BufReader::new(&mut stream)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let target = head.first().and_then(|line| line.split(' ').nth(1)).context("the request has no target")?;

    match File::open(root.join(target.trim_start_matches('/'))) {
        Ok(file) => {
            write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", file.metadata()?.len())?;
            std::io::copy(&mut BufReader::with_capacity(1 << 16, file), &mut stream)?;
        }
        Err(_) => write!(stream, "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n")?,
    }
    Ok(stream.flush()?)
}
