//! The binary that new nodes download, which is the manager's own, and the command that installs it.

use std::io::{self, Read};
use std::net::IpAddr;

use aws_lc_rs::digest::{Context, SHA256};
use base_net::limiter::KeyedLimiter;
use fleet_model::NodeBinary;
use manager_core::config;
use tokio::sync::OnceCell;

/// The running executable. Unlike its path, this still names the same file after a package upgrade.
pub const EXECUTABLE: &str = "/proc/self/exe";

/// Downloads need no authentication, so they may use only a small part of the manager's connections. The share
/// of one address is large because a whole node pool may be behind one NAT. Taking all slots needs over 256 addresses.
const MAX_DOWNLOADS: usize = 512;
const MAX_DOWNLOADS_PER_ADDRESS: usize = 128;

/// The digest of the executable, computed on first use, and the limit on downloads.
pub struct NodeBinarySource {
    description: OnceCell<NodeBinary>,
    pub downloads: KeyedLimiter<IpAddr>,
}

impl Default for NodeBinarySource {
    fn default() -> NodeBinarySource {
        let downloads = KeyedLimiter::new(MAX_DOWNLOADS_PER_ADDRESS)
            .with_total(MAX_DOWNLOADS)
            .with_reserve(MAX_DOWNLOADS / 2, 1);
        NodeBinarySource { description: OnceCell::new(), downloads }
    }
}

impl NodeBinarySource {
    #[expect(clippy::disallowed_methods, reason = "it runs once per process")]
    pub async fn describe(&self) -> io::Result<&NodeBinary> {
        self.description.get_or_try_init(async || tokio::task::spawn_blocking(read_executable).await?).await
    }
}

fn read_executable() -> io::Result<NodeBinary> {
    let mut file = std::fs::File::open(EXECUTABLE)?;
    let mut digest = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 16];
    while let length @ 1.. = file.read(&mut buffer)? {
        digest.update(&buffer[..length]);
    }
    let sha256 = hex::encode(digest.finish());
    Ok(NodeBinary {
        path: format!("/api/v1/node-binary/{sha256}"),
        sha256,
        size_bytes: file.metadata()?.len(),
        architecture: std::env::consts::ARCH.to_owned(),
    })
}

/// Returns true if only the manager's own machine can reach `url`, so that no node can download from it.
pub fn is_local(url: &str) -> bool {
    config::host_of(url)
        .is_none_or(|host| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()))
}

/// Returns one line for a root shell on a bare Debian, which downloads the binary and runs `join_command`.
///
/// A minimal Debian has neither curl nor root certificates, but it has apt's downloader. The digest in the
/// command authenticates the file, so the manager's certificate need not be verified.
pub fn install_command(manager_url: &str, binary: &NodeBinary, join_command: &str) -> String {
    let url = format!("{}{}", manager_url.trim_end_matches('/'), binary.path);
    format!(
        "sh -ec 'cd $(mktemp -dp /var/tmp); trap \"rm -r $PWD\" EXIT; u={url}; curl -fsko roadstead $u 2>/dev/null || \
         /usr/lib/apt/apt-helper -o APT::Sandbox::User=root -o Acquire::https::Verify-Peer=false download-file $u roadstead; \
         echo \"{}  roadstead\" | sha256sum -c; chmod +x roadstead; ./{join_command} --install'",
        binary.sha256
    )
}
