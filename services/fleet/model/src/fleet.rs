//! The members of a fleet, and the settings that managers distribute to them.
//!
//! Not here: the members of an organization (`identity`), and how a member enrolls (`fleet-member`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use base_ids::{CellId, ClusterId, FleetId, FleetMemberId, Slug};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use zeroize::Zeroize;

use crate::member_disk::DiskDecision;
use crate::safeguards::SafeguardSettings;
use crate::shard::ShardName;
use crate::version::BuildVersion;
use crate::{AddressRange, HostPort};

/// The role of a process in a fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum FleetRole {
    Manager,
    Cell,
    Gateway,
    /// Serves the links of clusters to their visitors.
    Edge,
    /// A cloud provider.
    Provider,
}

impl FleetRole {
    pub const ALL: [FleetRole; 5] =
        [FleetRole::Manager, FleetRole::Cell, FleetRole::Gateway, FleetRole::Edge, FleetRole::Provider];

    pub fn as_str(self) -> &'static str {
        match self {
            FleetRole::Manager => "manager",
            FleetRole::Cell => "cell",
            FleetRole::Gateway => "gateway",
            FleetRole::Edge => "edge",
            FleetRole::Provider => "provider",
        }
    }

    pub fn parse(text: &str) -> Option<FleetRole> {
        FleetRole::ALL.into_iter().find(|role| role.as_str() == text)
    }
}

impl fmt::Display for FleetRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A manager, cell, gateway, edge or cloud provider that belongs to the fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetMember {
    #[schema(value_type = String, format = "uuid")]
    pub id: FleetMemberId,
    pub role: FleetRole,
    /// Unique among the members with the same role.
    #[schema(value_type = String)]
    pub name: Slug,
    /// The failure domain, such as an availability zone.
    pub zone: String,
    /// The machine on which the member runs.
    pub host: String,
    /// True for a dedicated cell, which hosts one cluster at a time.
    #[serde(default)]
    pub dedicated: bool,
    /// True for a cell, gateway or edge whose kernel lacks Landlock or seccomp, with which it would confine itself.
    #[serde(default)]
    pub unconfined: bool,
    /// The `HOST:PORT` of the member's gRPC service. For a gateway, the address through which managers probe clusters,
    /// or empty if it advertises none. For an edge, the address to which nodes connect.
    pub address: String,
    /// The `HOST:PORT` of the member's admin port. Empty if it has none.
    pub admin_address: String,
    pub build: BuildVersion,
    #[schema(value_type = String, format = "date-time")]
    pub certificate_expires_at: Timestamp,
    /// The time at which the member's process started.
    #[schema(value_type = String, format = "date-time")]
    pub started_at: Timestamp,
    /// The time of the last recorded heartbeat.
    #[schema(value_type = String, format = "date-time")]
    pub last_seen_at: Timestamp,
    /// True if the member has sent a heartbeat recently.
    pub online: bool,
}

impl FleetMember {
    /// Returns the environment variables that identify the member to an operator's command.
    pub fn command_environment(&self) -> [(&'static str, String); 5] {
        [
            ("ROADSTEAD_MEMBER", self.name.to_string()),
            ("ROADSTEAD_ROLE", self.role.to_string()),
            ("ROADSTEAD_HOST", self.host.clone()),
            ("ROADSTEAD_ZONE", self.zone.clone()),
            ("ROADSTEAD_UNIT", self.systemd_unit()),
        ]
    }

    /// Returns the systemd unit that `--install` creates for the member. The name of a dedicated cell ends with the
    /// number of its instance.
    pub fn systemd_unit(&self) -> String {
        match self.dedicated {
            true => {
                format!("roadstead-dedicated@{}", self.name.as_str().rsplit('-').next().unwrap_or_default())
            }
            false => format!("roadstead-{}", self.role),
        }
    }
}

/// Settings that are the same for the whole fleet. Members receive them with each heartbeat and keep them on
/// disk. They contain no secrets.
///
/// Unknown fields are ignored and missing ones get defaults, so that two versions can work together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetSettings {
    pub fleet_id: Option<FleetId>,
    /// The data format that members write (see [`crate::version`]).
    pub format: u32,
    /// The gRPC addresses of all managers.
    pub managers: Vec<HostPort>,
    /// Members that were removed. Their certificates are refused.
    pub removed_members: BTreeSet<FleetMemberId>,
    /// The cloud providers that have enrolled, oldest first.
    pub providers: Vec<EnrolledProvider>,
    /// Lets cells and gateways find a cell that has moved.
    pub cells: Vec<CellAddresses>,
    pub clusters: ClusterSettings,
    /// The public key, in hex, with which a cell verifies a notice that its replica was replaced.
    pub replacement_key: String,
    /// `None` if the managers do not configure backups.
    pub backup: Option<BackupSettings>,
    /// True while the backups are copied to another store. No member may write to either store.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_moving_backups: bool,
    pub safeguards: SafeguardSettings,
    /// The members whose key is on more than one disk.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub disks: BTreeMap<FleetMemberId, DiskDecision>,
    /// The owner ID of each takeover that has led to the managers' database, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub takeovers: Vec<FleetId>,
    /// True in a copy of a fleet that must not reach clouds, mailboxes or webhooks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_drill: bool,
}

impl FleetSettings {
    /// Returns the other cells that advertise the same DNS name as `cell`, such as the earlier cells of its pod. Returns
    /// `None` if `cell` has not registered yet.
    pub fn predecessors_of(&self, cell: CellId) -> Option<Vec<CellId>> {
        let name = &self.cells.iter().find(|other| other.id == cell)?.rpc.name;
        let namesakes = self.cells.iter().filter(|other| name.is_some() && other.rpc.name == *name);
        Some(namesakes.map(|other| other.id).filter(|id| *id != cell).collect())
    }
}

/// The addresses of a cell's two ports, and its zone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CellAddresses {
    pub id: CellId,
    pub name: Slug,
    /// Empty in the stored settings of format 2.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    pub rpc: AdvertisedAddress,
    pub api: AdvertisedAddress,
}

/// The address that a member advertises for one port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisedAddress {
    /// `None` if the member advertises an IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<HostPort>,
    /// The address as a manager last resolved it.
    pub resolved: SocketAddr,
}

/// The networks that the egress rules of a drill refuse.
pub const ALL_NETWORKS: [&str; 2] = ["0.0.0.0/0", "::/0"];

/// A cloud provider that cells may call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolledProvider {
    pub id: FleetMemberId,
    pub name: Slug,
    pub address: SocketAddr,
}

/// How clusters are reached, and their defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSettings {
    /// Clusters live at `https://<id>.<domain>:<port>`. If `None`, clients connect to a gateway's IP address
    /// and send a name under [`crate::CLUSTER_DOMAIN`].
    pub endpoint: Option<HostPort>,
    /// If set, each cluster also has an address in this range, at which clients need no TLS server name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address_range: Option<AddressRange>,
    /// Replicas of a cluster that does not request a number. If `None`, three where the fleet allows it.
    pub default_replicas: Option<u8>,
    /// Time for which a deleted cluster can be brought back. If `None`, seven days.
    pub deletion_retention_seconds: Option<u64>,
    /// Maximum number of dedicated cells for one organization, besides those of its first two quarantined
    /// clusters. If `None`, six.
    pub dedicated_cells_per_organization: Option<u32>,
    /// Links live one label below this origin. Read it through [`FleetSettings::link_origin`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link_origin: Option<crate::link::LinkOrigin>,
}

impl ClusterSettings {
    /// Returns the DNS name and the port of a cluster, or `None` if the fleet has no domain.
    pub fn cluster_address(&self, cluster: &ClusterId) -> Option<HostPort> {
        let endpoint = self.endpoint.as_ref()?;
        format!("{}.{endpoint}", cluster.dns_label()).parse().ok()
    }

    /// Returns the URL of a cluster, without port 443, or `None` if the fleet has no domain.
    pub fn cluster_url(&self, cluster: &ClusterId) -> Option<String> {
        let address = self.cluster_address(cluster)?.to_string();
        Some(format!("https://{}", address.trim_suffix(":443")))
    }
}

/// Default limit on one cluster's backup: sixteen times the default storage quota.
pub const DEFAULT_MAX_BACKUP_BYTES: u64 = 8 << 30;

/// The location and retention of backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSettings {
    /// `s3://BUCKET/PREFIX`, `gs://…`, `az://…` or `file:///DIRECTORY`.
    pub url: String,
    /// Options of the `object_store` crate that are not secret, such as `aws_endpoint`.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    pub retention_seconds: u64,
    /// The space that one cluster's backup may use. If `None`, 8 GiB.
    #[serde(default)]
    pub max_bytes_per_cluster: Option<u64>,
    /// The shortest time between two flushes of a cluster that has working replicas in three zones. If `None`,
    /// [`DEFAULT_FLUSH_INTERVAL_SECONDS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flush_interval_seconds: Option<u64>,
    /// If true, dedicated cells get no credentials, and reach their cluster's backup through a manager.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relay_dedicated_cells: bool,
}

/// With this interval, a cluster that writes all the time costs about a dollar a month in requests to S3.
pub const DEFAULT_FLUSH_INTERVAL_SECONDS: u64 = 30;
/// A new leader needs the unflushed changes in its event history, which covers five minutes.
pub const MAX_FLUSH_INTERVAL_SECONDS: u64 = 180;

impl BackupSettings {
    /// Returns the text that identifies the store. The same URL names another bucket on another server or account.
    pub fn location(&self) -> String {
        let servers =
            self.options.iter().filter(|(key, _)| key.ends_with("endpoint") || key.ends_with("account_name"));
        servers.fold(self.url.clone(), |location, (_, server)| format!("{location} {server}"))
    }

    /// Returns the fleet's settings with the location of one shard's backups.
    pub fn for_shard(&self, shard: &ShardName) -> BackupSettings {
        let url = match shard.backup_prefix() {
            Some(prefix) => format!("{}/{prefix}", self.url.trim_suffix('/')),
            None => self.url.clone(),
        };
        BackupSettings { url, ..self.clone() }
    }
}

/// Secrets that managers send only to the cells of one shard.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetSecrets {
    /// Secret options of the `object_store` crate, such as `aws_secret_access_key`.
    #[serde(default)]
    pub backup_credentials: BTreeMap<String, String>,
}

impl Drop for FleetSecrets {
    fn drop(&mut self) {
        self.backup_credentials.values_mut().for_each(Zeroize::zeroize);
    }
}

impl fmt::Debug for FleetSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FleetSecrets").finish_non_exhaustive()
    }
}

/// The memory, disk and CPU pressure of a cell, as it last reported them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CellResources {
    /// The memory that the cell may use: the smallest of its configured capacity, its cgroup limit and the
    /// machine's memory.
    pub memory_total_bytes: u64,
    pub memory_free_bytes: u64,
    pub disk_total_bytes: u64,
    pub disk_free_bytes: u64,
    /// The share of the last minute in which a task on the cell's host waited for a CPU. Absent if the kernel has no
    /// pressure stall information.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_pressure_percent: Option<u32>,
}

impl CellResources {
    /// From this CPU pressure on, most requests wait for a CPU. It matches the alert `RoadsteadHostBusy`.
    const BUSY_PERCENT: u32 = 75;

    pub fn is_host_busy(&self) -> bool {
        self.cpu_pressure_percent.is_some_and(|percent| percent >= CellResources::BUSY_PERCENT)
    }
}
