//! `cell.yaml`, `gateway.yaml` and `provider.yaml`, and the settings of every role that joins a fleet. See
//! `services/run/packaging/examples` for the meaning of each setting.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use base_ids::{CellId, FleetMemberId, Slug};
use cell_server::{ActivityConfig, BackupConfig, CellConfig, EgressConfig, ProviderConfig};
use fleet_member::MemberReport;
use fleet_model::HostPort;
use fleet_model::fleet::FleetRole;
use fleet_model::store::UpdateStorage;
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};

use super::edge::EdgeFile;
use super::values::{ByteSize, TimeSpan};
use super::{
    BackupSection, Port, PortSection, check_rules, default_data_dir, host_name, read, resolve_paths,
    source_address,
};

/// The design goal is ten thousand clusters on a small machine.
const DEFAULT_MAX_REPLICAS: u32 = 10_000;

/// Leaves the resolver time for its second name server, which it asks after five seconds.
const LOOKUP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(8);

/// Two failed health checks at a two-second interval.
pub(super) const DEFAULT_DRAIN_DELAY: TimeSpan = TimeSpan { seconds: 5 };

/// Enough for every request but a watch or a WebSocket, which its client resumes elsewhere.
pub(super) const DEFAULT_DRAIN_TIMEOUT: TimeSpan = TimeSpan { seconds: 30 };

/// Each role has its own port, so that several roles can share a machine.
pub fn default_admin_port(role: FleetRole) -> u16 {
    match role {
        FleetRole::Manager => 9440,
        FleetRole::Cell => 9441,
        FleetRole::Gateway => 9442,
        FleetRole::Provider => 9443,
        FleetRole::Edge => 9444,
    }
}

/// The settings that all joining roles have, with their defaults applied.
#[derive(Debug, Clone)]
pub struct MemberSettings {
    pub role: FleetRole,
    pub managers: Vec<HostPort>,
    pub name: Option<Slug>,
    pub host: String,
    pub data_dir: PathBuf,
    pub admin: Port,
    pub rpc: Option<Port>,
    pub api: Option<Port>,
    pub max_replicas: u32,
    /// As in [`MemberReport`]. No file has this setting; the process fills it in when it starts.
    pub unconfined: bool,
}

impl MemberSettings {
    /// Returns the settings of an empty file.
    pub fn defaults(role: FleetRole) -> MemberSettings {
        match role {
            FleetRole::Cell => CellFile::default().member(),
            FleetRole::Provider => ProviderFile::default().member(),
            FleetRole::Edge => EdgeFile::default().member(),
            FleetRole::Gateway | FleetRole::Manager => GatewayFile::default().member(),
        }
    }

    /// Reads and validates the whole file of `role`.
    pub fn load(role: FleetRole, path: &Path) -> Result<MemberSettings> {
        Ok(match role {
            FleetRole::Cell => CellFile::load(path)?.member(),
            FleetRole::Gateway => GatewayFile::load(path)?.member(),
            FleetRole::Edge => EdgeFile::load(path)?.member(),
            FleetRole::Provider => ProviderFile::load(path)?.member(),
            FleetRole::Manager => bail!("a manager does not join; it uses the database directly"),
        })
    }

    pub(super) fn new(
        role: FleetRole,
        managers: &[HostPort],
        name: &Option<Slug>,
        host: &Option<String>,
        data_dir: &Option<PathBuf>,
        admin: &PortSection,
    ) -> MemberSettings {
        MemberSettings {
            role,
            managers: managers.to_vec(),
            name: name.clone(),
            host: host.clone().unwrap_or_else(host_name),
            data_dir: data_dir.clone().unwrap_or_else(|| default_data_dir(role)),
            admin: admin.or_default([127, 0, 0, 1], default_admin_port(role)),
            rpc: None,
            api: None,
            max_replicas: 0,
            unconfined: false,
        }
    }

    /// Returns what the member tells the managers about itself.
    ///
    /// # Errors
    /// Fails if an address depends on the route to the managers, and there is none.
    pub async fn report(&self) -> Result<MemberReport> {
        let ports = [self.rpc.as_ref(), self.api.as_ref(), Some(&self.admin)];
        let host = match self.rpc.as_ref().and_then(Port::known_address) {
            Some(address) => address.host().to_owned(),
            None if ports.iter().flatten().all(|port| port.known_address().is_some()) => String::new(),
            None => match super::advertised_host_from_env() {
                Some(host) => host,
                None => self.source_address().await?.to_string(),
            },
        };
        // The port that the kernel picks for port 0 is not known before it is bound.
        let is_known = |port: &&Port| port.advertise.is_some() || port.listen.port() != 0;
        let [rpc, api, admin] =
            ports.map(|port| port.filter(is_known).map(|port| port.address_on(&host)).transpose());
        Ok(MemberReport {
            host: self.host.clone(),
            rpc_address: rpc?,
            api_address: api?,
            admin_address: admin?,
            max_replicas: self.max_replicas,
            unconfined: self.unconfined,
        })
    }

    /// Returns the address from which this machine connects to the managers.
    pub async fn source_address(&self) -> Result<IpAddr> {
        let mut failure = None;
        for manager in &self.managers {
            let lookup = tokio::net::lookup_host((manager.host(), manager.port()));
            let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
            let source = found.unwrap_or_else(|elapsed| Err(elapsed.into())).and_then(|addresses| {
                let mut sources = addresses.filter_map(|address| source_address(address).ok());
                sources.next().ok_or_else(|| std::io::ErrorKind::NetworkUnreachable.into())
            });
            match source.with_context(|| format!("failed to find a route to the manager {manager}")) {
                Ok(source) => return Ok(source),
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.context("no manager is configured")?)
    }
}

/// The contents of `cell.yaml`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct CellFile {
    pub managers: Vec<HostPort>,
    pub name: Option<Slug>,
    pub host: Option<String>,
    pub data_dir: Option<PathBuf>,
    pub rpc: PortSection,
    pub api: PortSection,
    pub admin: PortSection,
    pub capacity: CapacitySection,
    pub cluster_memory: Option<ByteSize>,
    pub encryption: EncryptionSection,
    pub egress: EgressSection,
    pub idle_after: Option<TimeSpan>,
    pub hibernate_after: Option<TimeSpan>,
    pub stall_timeout: Option<TimeSpan>,
    pub providers: Vec<ProviderEntry>,
    pub backup: Option<LocalBackupSection>,
    pub allow_paths: AllowPathsSection,
}

/// The files and directories that a confined process may use, in addition to those that its other settings name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AllowPathsSection {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub read: Vec<PathBuf>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub write: Vec<PathBuf>,
}

impl AllowPathsSection {
    pub(super) fn resolve(&mut self, directory: &Path) {
        resolve_paths(directory, self.read.iter_mut().chain(&mut self.write).map(Some));
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CapacitySection {
    pub replicas: Option<u32>,
    pub memory: Option<ByteSize>,
    pub connections: Option<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct EncryptionSection {
    pub key_file: Option<PathBuf>,
    pub kms_plugin: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EgressSection {
    pub allow: Vec<String>,
    pub refuse: Vec<String>,
    pub never: Vec<SocketAddr>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ProviderEntry {
    pub name: String,
    pub address: SocketAddr,
    pub member_id: Option<FleetMemberId>,
    pub machines_only_for: Option<Vec<Slug>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct LocalBackupSection {
    pub directory: PathBuf,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    #[serde(default = "BackupSection::default_retention")]
    pub retention: TimeSpan,
}

impl CellFile {
    /// Reads and validates the file at `path`, and makes its paths absolute.
    pub fn load(path: &Path) -> Result<CellFile> {
        let (mut file, directory): (CellFile, _) = read(path)?;
        let rules = [
            (file.capacity.replicas != Some(0), "capacity.replicas must be at least 1"),
            (file.capacity.memory.is_none_or(|size| size.bytes > 0), "capacity.memory must not be 0"),
            (
                file.capacity.connections.is_none_or(|count| count >= 64),
                "capacity.connections must be at least 64",
            ),
            (
                file.cluster_memory
                    .is_none_or(|size| size.bytes >> 20 >= u64::from(UpdateStorage::MIN_MEMORY_MIB)),
                "clusterMemory must be at least 16Mi",
            ),
            (file.stall_timeout.is_none_or(|time| time.seconds > 0), "stallTimeout must be at least 1s"),
        ];
        check_rules(path, &rules)?;
        let (backups, backup_key) =
            file.backup.as_mut().map(|backup| (&mut backup.directory, backup.key_file.as_mut())).unzip();
        let EncryptionSection { key_file, kms_plugin } = &mut file.encryption;
        resolve_paths(
            &directory,
            [file.data_dir.as_mut(), key_file.as_mut(), kms_plugin.as_mut(), backups, backup_key.flatten()],
        );
        file.allow_paths.resolve(&directory);
        Ok(file)
    }

    /// Returns the directories in which the cell may write.
    pub fn writable_paths(&self) -> Vec<PathBuf> {
        let mut paths = vec![self.member().data_dir];
        paths.extend(self.backup.iter().map(|backup| backup.directory.clone()));
        paths.extend(self.allow_paths.write.clone());
        paths
    }

    fn rpc_port(&self) -> Port {
        self.rpc.or_default([0; 4], 7000)
    }

    fn api_port(&self) -> Port {
        self.api.or_default([0; 4], 7001)
    }

    pub fn member(&self) -> MemberSettings {
        MemberSettings {
            rpc: Some(self.rpc_port()),
            api: Some(self.api_port()),
            max_replicas: self.capacity.replicas.unwrap_or(DEFAULT_MAX_REPLICAS),
            ..MemberSettings::new(
                FleetRole::Cell,
                &self.managers,
                &self.name,
                &self.host,
                &self.data_dir,
                &self.admin,
            )
        }
    }

    pub fn to_cell_config(&self, id: CellId) -> CellConfig {
        let activity = ActivityConfig::default();
        let file = self.clone();
        let provider = |ProviderEntry { name, address, member_id, machines_only_for }| ProviderConfig {
            name,
            address,
            member_id,
            machines_only_for,
        };

        CellConfig {
            id,
            data_dir: self.member().data_dir,
            rpc_listen: self.rpc_port().listen,
            api_listen: self.api_port().listen,
            any_port_if_taken: false,
            max_connections: file.capacity.connections,
            memory_limit_bytes: file.capacity.memory.map(|size| size.bytes),
            cluster_memory_bytes: file.cluster_memory.map(|size| size.bytes),
            providers: file.providers.into_iter().map(provider).collect(),
            egress: EgressConfig {
                allow: file.egress.allow,
                refuse: file.egress.refuse,
                never: file.egress.never,
            },
            key_encryption_key: file.encryption.key_file,
            kms_plugin: file.encryption.kms_plugin,
            activity: ActivityConfig {
                idle_after_seconds: file.idle_after.map_or(activity.idle_after_seconds, |time| time.seconds),
                hibernate_after_seconds: file
                    .hibernate_after
                    .map_or(activity.hibernate_after_seconds, |time| time.seconds),
            },
            stall_timeout: Some(
                file.stall_timeout.map_or_else(crate::stall_timeout::for_this_build, TimeSpan::duration),
            ),
            backup: file.backup.map(|backup| BackupConfig {
                directory: backup.directory,
                key: backup.key_file,
                retention_seconds: backup.retention.seconds,
            }),
        }
    }
}

/// The contents of `gateway.yaml`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct GatewayFile {
    pub managers: Vec<HostPort>,
    pub name: Option<Slug>,
    pub host: Option<String>,
    pub data_dir: Option<PathBuf>,
    pub listen: Vec<SocketAddr>,
    pub advertise: Option<HostPort>,
    pub whole_loopback: bool,
    pub admin: PortSection,
    pub proxy_protocol: ProxyProtocolSection,
    pub drain_delay: TimeSpan,
    pub drain_timeout: TimeSpan,
    pub allow_paths: AllowPathsSection,
}

impl Default for GatewayFile {
    fn default() -> GatewayFile {
        GatewayFile {
            managers: Vec::new(),
            name: None,
            host: None,
            data_dir: None,
            listen: vec![SocketAddr::from(([0; 4], 443))],
            advertise: None,
            whole_loopback: false,
            admin: PortSection::default(),
            proxy_protocol: ProxyProtocolSection::default(),
            drain_delay: DEFAULT_DRAIN_DELAY,
            drain_timeout: DEFAULT_DRAIN_TIMEOUT,
            allow_paths: AllowPathsSection::default(),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyProtocolSection {
    pub from: Vec<Cidr>,
}

/// A network such as `10.0.0.0/28`, or a single IP address.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Cidr(pub IpNet);

impl<'de> Deserialize<'de> for Cidr {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Cidr, D::Error> {
        let text = String::deserialize(deserializer)?;
        let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        network
            .map(Cidr)
            .map_err(|_| serde::de::Error::custom(format!("{text:?} is not a CIDR such as 10.0.0.0/28")))
    }
}

impl Serialize for Cidr {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl GatewayFile {
    /// Reads and validates the file at `path`, and makes its paths absolute.
    pub fn load(path: &Path) -> Result<GatewayFile> {
        let (mut file, directory): (GatewayFile, _) = read(path)?;
        check_rules(path, &[(!file.listen.is_empty(), "listen needs at least one address")])?;
        resolve_paths(&directory, [file.data_dir.as_mut()]);
        file.allow_paths.resolve(&directory);
        Ok(file)
    }

    /// Returns the directories in which the gateway may write.
    pub fn writable_paths(&self) -> Vec<PathBuf> {
        [vec![self.member().data_dir], self.allow_paths.write.clone()].concat()
    }

    /// Returns the port through which managers probe clusters.
    pub fn client_port(&self) -> Option<Port> {
        self.listen.first().map(|listen| Port { listen: *listen, advertise: self.advertise.clone() })
    }

    pub fn member(&self) -> MemberSettings {
        MemberSettings::new(
            FleetRole::Gateway,
            &self.managers,
            &self.name,
            &self.host,
            &self.data_dir,
            &self.admin,
        )
    }
}

/// The contents of `provider.yaml`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ProviderFile {
    pub managers: Vec<HostPort>,
    pub name: Option<Slug>,
    pub host: Option<String>,
    pub data_dir: Option<PathBuf>,
    pub rpc: PortSection,
    pub admin: PortSection,
    pub command: Vec<String>,
    pub machines_only_for: Option<Vec<Slug>>,
}

impl ProviderFile {
    /// Reads and validates the file at `path`, and makes its paths absolute.
    pub fn load(path: &Path) -> Result<ProviderFile> {
        let (mut file, directory): (ProviderFile, _) = read(path)?;
        resolve_paths(&directory, [file.data_dir.as_mut()]);
        // A program without a slash is looked up in PATH.
        if let Some(program) = file.command.first_mut().filter(|program| program.contains('/')) {
            *program = directory.join(&*program).display().to_string();
        }
        Ok(file)
    }

    pub fn rpc_port(&self) -> Port {
        self.rpc.or_default([0; 4], 7443)
    }

    pub fn member(&self) -> MemberSettings {
        MemberSettings {
            rpc: Some(self.rpc_port()),
            ..MemberSettings::new(
                FleetRole::Provider,
                &self.managers,
                &self.name,
                &self.host,
                &self.data_dir,
                &self.admin,
            )
        }
    }
}
