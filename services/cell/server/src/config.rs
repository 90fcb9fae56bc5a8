//! A cell's configuration.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use base_ids::CellId;
use cell_backup::BackupConfig;
use serde::{Deserialize, Serialize};
use tenant_outbound::EgressConfig;

use crate::cloud::providers::ProviderConfig;

/// Configuration of a cell: its ID, listen addresses, keys and optional features.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CellConfig {
    pub id: CellId,
    pub data_dir: PathBuf,
    /// Listen address of the gRPC server, used by the manager.
    pub rpc_listen: SocketAddr,
    /// Listen address for TLS client connections forwarded by a gateway.
    pub api_listen: SocketAddr,
    /// If a configured port is in use, listen on any free port instead. The bound addresses are available in
    /// [`crate::Cell`].
    #[serde(default)]
    pub any_port_if_taken: bool,
    /// Maximum number of open client connections. Default: as many as fit into the process's file limit.
    #[serde(default)]
    pub max_connections: Option<usize>,
    /// The cell's total memory. Placement fills it, and the cell sheds load before it is exhausted. Default: the
    /// machine's memory or the cgroup's limit, whichever is smaller.
    #[serde(default)]
    pub memory_limit_bytes: Option<u64>,
    /// The memory budget of a cluster that has none of its own. Default: 1 GiB.
    #[serde(default)]
    pub cluster_memory_bytes: Option<u64>,
    /// Cloud providers in addition to the enrolled ones, which follow them. The first one is the default for
    /// clusters that do not name one.
    #[serde(default)]
    pub providers: Vec<ProviderConfig>,
    /// Egress rules for tenants' webhooks and aggregated APIs: private addresses that they may use, and
    /// public addresses that belong to the operator.
    #[serde(default)]
    pub egress: EgressConfig,
    /// File with the key-encryption key, which wraps the clusters' data keys. Default: `key-encryption.key` in the
    /// data directory, created at the first start. If the file is stored elsewhere, a copy of the data disk
    /// alone cannot be decrypted.
    #[serde(default)]
    pub key_encryption_key: Option<PathBuf>,
    /// Unix socket of a KMS v2 plug-in. If set, the plug-in holds the key-encryption key, and the key file is
    /// only used to unwrap keys that it wrapped earlier.
    #[serde(default)]
    pub kms_plugin: Option<PathBuf>,
    /// Inactivity thresholds after which clusters become idle and hibernate.
    #[serde(default)]
    pub activity: ActivityConfig,
    /// CPU time after which work that does not yield counts as a stall. Setting it starts the watchdog, which
    /// installs signal handlers and ends the process after a fault. Use `None` unless the cell owns its process.
    #[serde(default)]
    pub stall_timeout: Option<Duration>,
    /// Backup location and retention. `None` disables backups.
    #[serde(default)]
    pub backup: Option<BackupConfig>,
}

/// Inactivity thresholds after which clusters automatically become idle and hibernate. A value of 0 disables
/// the transition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ActivityConfig {
    /// Seconds without writes other than heartbeats before a cluster becomes idle.
    pub idle_after_seconds: u64,
    /// Seconds without use before a cluster hibernates. Only an idle cluster hibernates.
    pub hibernate_after_seconds: u64,
}

impl Default for ActivityConfig {
    /// After five minutes the event history has expired. Fifteen minutes is longer than a user's usual break,
    /// although a wake is hardly noticeable.
    fn default() -> ActivityConfig {
        ActivityConfig { idle_after_seconds: 5 * 60, hibernate_after_seconds: 15 * 60 }
    }
}

impl ActivityConfig {
    pub(crate) fn idle_after(self) -> Option<Duration> {
        (self.idle_after_seconds > 0).then(|| Duration::from_secs(self.idle_after_seconds))
    }
    pub(crate) fn hibernate_after(self) -> Option<Duration> {
        (self.hibernate_after_seconds > 0).then(|| Duration::from_secs(self.hibernate_after_seconds))
    }
}
