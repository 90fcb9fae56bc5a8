//! The parts that the tests of cloud machines share: the guest's disk, its downloads and an application for it.
//!
//! Not here: starting the guest, which each cloud does in its own way.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base_net::pki::{Ca, CertificateProfile, YEAR, certs_from_pem, key_from_pem};
use rustls::crypto::aws_lc_rs;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::stdout_of;

/// An application that appends a line to its volume when it starts, and another when it is stopped gracefully.
pub const APPLICATION: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: cloud, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: app}
spec:
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      terminationGracePeriodSeconds: 120
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
      containers:
      - name: main
        image: roadstead.local/demo:1
        volumeMounts: [{name: data, mountPath: /data}]
        command: [sh, -c]
        args: ['trap "echo stopped >>/data/log; exit" TERM; echo started >>/data/log; echo $(cat /data/log); sleep 9999 & wait']
"#;

/// Returns the path of the image from `cargo xtask image`.
pub fn image() -> Result<PathBuf> {
    Ok(std::env::var_os("ROADSTEAD_IMAGE").context("ROADSTEAD_IMAGE must name the disk image")?.into())
}

/// Fails unless this process is in a network namespace without a default route.
pub fn check_no_route_out() -> Result<()> {
    for family in ["-4", "-6"] {
        let routes =
            stdout_of(Command::new("ip").args([family, "route", "show", "default", "table", "all"]))?;
        ensure!(routes.is_empty(), "the namespace has a route out: {routes}");
    }
    Ok(())
}

/// Copies the image to `directory/root.raw`, and returns that path.
///
/// The copy has two kernel parameters that only make an emulated CPU faster. QEMU caches translated code by its address,
/// so with randomized addresses it would translate every process anew.
pub fn copy_image(image: &Path, directory: &Path) -> Result<PathBuf> {
    let disk = directory.join("root.raw");
    stdout_of(Command::new("cp").arg("--sparse=always").arg(image).arg(&disk))?;

    let partition = root_partition(&disk);
    let config = debugfs(&partition, "cat /boot/grub/grub.cfg")?;
    std::fs::write(
        directory.join("grub.cfg"),
        config.replace(" quiet", " quiet norandmaps mitigations=off"),
    )?;
    std::fs::write(directory.join("commands"), "cd /boot/grub\nrm grub.cfg\nwrite grub.cfg grub.cfg\n")?;
    stdout_of(Command::new("debugfs").args(["-w", "-f", "commands", &partition]).current_dir(directory))?;
    Ok(disk)
}

/// Returns the name by which debugfs opens the partition of a disk that was made from the image.
pub fn root_partition(disk: &Path) -> String {
    format!("{}?offset=1048576", disk.display())
}

/// Runs a read-only command of debugfs on an ext4 file system. A missing path gives an empty output.
pub fn debugfs(file_system: &str, request: &str) -> Result<String> {
    stdout_of(Command::new("debugfs").args(["-R", request, file_system]))
}

/// Serves the files of a directory over HTTPS until the process exits: the demo image, and later the agent.
pub struct DownloadServer {
    /// The server's URL in the guest.
    url: String,
    ca_pem: String,
    /// The provider's setting `node_binary`.
    pub node_binary: Value,
    directory: PathBuf,
}

impl DownloadServer {
    /// Listens on all addresses of the test's network namespace. The guest connects to `address`.
    pub async fn start(directory: &Path, address: &str) -> Result<DownloadServer> {
        check_no_route_out()?;
        crate::write_demo_image(directory).await?;
        // Every byte takes the emulated CPU time to decrypt and to hash.
        let agent = directory.join("unpublished");
        let program = crate::binary_under_test()?.with_file_name("roadstead-node");
        stdout_of(Command::new("strip").arg("-o").arg(&agent).arg(program))?;
        let sha256: String = stdout_of(Command::new("sha256sum").arg(&agent))?.chars().take(64).collect();

        let ca = Ca::generate("downloads")?;
        let identity = ca.issue(&CertificateProfile {
            common_name: address.to_owned(),
            ip_addresses: vec![address.parse()?],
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

        let listener = TcpListener::bind("0.0.0.0:0")?;
        let url = format!("https://{address}:{}", listener.local_addr()?.port());
        let root = directory.to_owned();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                // The guest reports a failed download, and tries again.
                let _ = send_file(stream, tls.clone(), &root);
            }
        });

        Ok(DownloadServer {
            node_binary: json!({"url": format!("{url}/roadstead"), "sha256": sha256}),
            url,
            ca_pem: ca.cert_pem().to_owned(),
            directory: directory.to_owned(),
        })
    }

    /// Returns the start of a pool's user data, which trusts this server and fetches the demo image from it.
    pub fn user_data(&self) -> String {
        let DownloadServer { url, ca_pem, .. } = self;
        format!(
            "#!/bin/sh -e
echo '{ca_pem}' >>/etc/ssl/certs/ca-certificates.crt
curl -fsS --create-dirs -o /var/lib/roadstead/images/demo-1.tar {url}/demo-1.tar
"
        )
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
