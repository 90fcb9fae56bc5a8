//! `edge.yaml`. See `services/run/packaging/examples/edge.yaml` for the meaning of each setting.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use base_ids::Slug;
use client_cli::exit::CliError;
use fleet_model::HostPort;
use fleet_model::fleet::FleetRole;
use serde::{Deserialize, Serialize};

use super::manager::TlsSection;
use super::member::{
    AllowPathsSection, DEFAULT_DRAIN_DELAY, DEFAULT_DRAIN_TIMEOUT, MemberSettings, ProxyProtocolSection,
};
use super::values::TimeSpan;
use super::{Port, PortSection, check_rules, read, resolve_paths};

/// The directory of the certificate, unless the file names another. The other roles' services cannot see it.
const DEFAULT_TLS_DIRECTORY: &str = "/etc/roadstead/links";

/// The contents of `edge.yaml`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct EdgeFile {
    pub managers: Vec<HostPort>,
    pub name: Option<Slug>,
    pub host: Option<String>,
    pub data_dir: Option<PathBuf>,
    pub listen: SocketAddr,
    pub tls: Option<TlsSection>,
    pub plain_http: bool,
    pub nodes: PortSection,
    pub admin: PortSection,
    pub proxy_protocol: ProxyProtocolSection,
    pub drain_delay: TimeSpan,
    pub drain_timeout: TimeSpan,
    pub allow_paths: AllowPathsSection,
}

impl Default for EdgeFile {
    fn default() -> EdgeFile {
        EdgeFile {
            managers: Vec::new(),
            name: None,
            host: None,
            data_dir: None,
            listen: SocketAddr::from(([0; 4], 443)),
            tls: None,
            plain_http: false,
            nodes: PortSection::default(),
            admin: PortSection::default(),
            proxy_protocol: ProxyProtocolSection::default(),
            drain_delay: DEFAULT_DRAIN_DELAY,
            drain_timeout: DEFAULT_DRAIN_TIMEOUT,
            allow_paths: AllowPathsSection::default(),
        }
    }
}

impl EdgeFile {
    /// Reads and validates the file at `path`, and makes its paths absolute.
    pub fn load(path: &Path) -> Result<EdgeFile> {
        let (mut file, directory): (EdgeFile, _) = read(path)?;
        let rules = [
            (file.tls.is_none() || !file.plain_http, "set only one of tls and plainHttp"),
            (file.node_port().listen.port() != 0, "nodes.listen needs a fixed port, because nodes store it"),
        ];
        check_rules(path, &rules)?;

        let (cert_file, key_file) =
            file.tls.as_mut().map(|tls| (&mut tls.cert_file, &mut tls.key_file)).unzip();
        resolve_paths(&directory, [file.data_dir.as_mut(), cert_file, key_file]);
        file.allow_paths.resolve(&directory);
        Ok(file)
    }

    /// Returns the files of the wildcard certificate, or `None` for plain HTTP.
    pub fn certificate(&self) -> Option<TlsSection> {
        let default = || TlsSection {
            cert_file: Path::new(DEFAULT_TLS_DIRECTORY).join("fullchain.pem"),
            key_file: Path::new(DEFAULT_TLS_DIRECTORY).join("privkey.pem"),
        };
        (!self.plain_http).then(|| self.tls.clone().unwrap_or_else(default))
    }

    /// Returns the paths of the certificate and its key. It is empty for plain HTTP.
    pub fn certificate_paths(&self) -> Vec<PathBuf> {
        self.certificate().into_iter().flat_map(|tls| [tls.cert_file, tls.key_file]).collect()
    }

    /// Returns the directories in which the edge may write.
    pub fn writable_paths(&self) -> Vec<PathBuf> {
        [vec![self.member().data_dir], self.allow_paths.write.clone()].concat()
    }

    /// Returns the port on which nodes open their tunnels.
    pub fn node_port(&self) -> Port {
        self.nodes.or_default([0; 4], 7444)
    }

    /// Returns the address to which nodes connect.
    ///
    /// # Errors
    /// Fails if the file does not determine it. The route to the managers says nothing about the nodes' networks.
    pub fn node_address(&self) -> Result<HostPort, CliError> {
        self.node_port().known_address().ok_or_else(|| {
            CliError::Usage("set nodes.advertise to the HOST:PORT at which nodes reach this edge".to_owned())
        })
    }

    pub fn member(&self) -> MemberSettings {
        MemberSettings::new(
            FleetRole::Edge,
            &self.managers,
            &self.name,
            &self.host,
            &self.data_dir,
            &self.admin,
        )
    }
}
