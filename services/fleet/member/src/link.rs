//! The view of the fleet that a member gives to the rest of its process.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_brake::BrakeSource;
use base_mtls::TlsIdentity;
use fleet_model::HostPort;
use fleet_model::clock::FleetClock;
use fleet_model::fleet::{FleetSecrets, FleetSettings};
use fleet_model::member_disk::DiskHistory;
use fleet_model::shard::ShardName;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::transport::Channel;

/// A running manager accepts a connection at once. After this time, the caller tries the next one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// HTTP/2 keep-alive interval and timeout. A call to a manager whose machine is cut off fails after twice this
/// time.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// A member's connection to its fleet. Clones share all state.
#[derive(Clone)]
pub struct FleetLink {
    pub identity: TlsIdentity,
    /// The last known settings. After a start, they come from the member's disk.
    pub settings: watch::Receiver<FleetSettings>,
    /// `None` until the first heartbeat, because secrets are never stored. Only cells receive them.
    pub secrets: watch::Receiver<Option<FleetSecrets>>,
    /// This member's advertised gRPC address as a manager resolved it. `None` until the first heartbeat.
    pub rpc_address: watch::Receiver<Option<SocketAddr>>,
    /// The number of replicas of this cell's [predecessors](FleetSettings::predecessors_of) that are still to be rebuilt.
    /// `None` until a manager has reported it.
    pub awaited_replicas: watch::Receiver<Option<u32>>,
    /// The history of the member's disk. It is empty unless the process reports it.
    pub disk: watch::Receiver<DiskHistory>,
    /// The member's name. `None` for a [fixed](FleetLink::fixed) link.
    pub name: Option<base_ids::Slug>,
    /// The shard of a cell. All other members have the default one.
    pub shard: ShardName,
    /// Shows the fleet's time, which arrives with each heartbeat.
    pub clock: Arc<FleetClock>,
    pub(crate) shared: Arc<LinkState>,
}

impl BrakeSource for FleetLink {
    fn is_brake_applied(&self) -> bool {
        self.settings.borrow().is_brake_applied()
    }
}

pub(crate) struct LinkState {
    pub(crate) settings: watch::Sender<FleetSettings>,
    pub(crate) secrets: watch::Sender<Option<FleetSecrets>>,
    pub(crate) rpc_address: watch::Sender<Option<SocketAddr>>,
    pub(crate) awaited_replicas: watch::Sender<Option<u32>>,
    pub(crate) disk: watch::Sender<DiskHistory>,
    configured_managers: Vec<HostPort>,
    dedicated: bool,
    channels: Mutex<HashMap<HostPort, Channel>>,
}

impl FleetLink {
    /// Returns a link whose settings never change, for tests and benchmarks.
    pub fn fixed(identity: TlsIdentity, settings: FleetSettings) -> FleetLink {
        FleetLink::new(identity, settings, Vec::new(), false)
    }

    /// Like [`FleetLink::fixed`], for a dedicated cell.
    pub fn fixed_dedicated(identity: TlsIdentity, settings: FleetSettings) -> FleetLink {
        FleetLink::new(identity, settings, Vec::new(), true)
    }

    /// Returns true if the member has enrolled as a dedicated cell.
    pub fn is_dedicated(&self) -> bool {
        self.shared.dedicated
    }

    pub(crate) fn new(
        identity: TlsIdentity,
        settings: FleetSettings,
        managers: Vec<HostPort>,
        dedicated: bool,
    ) -> FleetLink {
        let shared = Arc::new(LinkState {
            settings: watch::Sender::new(settings),
            secrets: watch::Sender::new(None),
            rpc_address: watch::Sender::new(None),
            awaited_replicas: watch::Sender::new(None),
            disk: watch::Sender::default(),
            configured_managers: managers,
            dedicated,
            channels: Mutex::default(),
        });
        FleetLink {
            identity,
            settings: shared.settings.subscribe(),
            secrets: shared.secrets.subscribe(),
            rpc_address: shared.rpc_address.subscribe(),
            awaited_replicas: shared.awaited_replicas.subscribe(),
            disk: shared.disk.subscribe(),
            name: None,
            clock: FleetClock::new(base_clock::SystemClock::shared()),
            shard: ShardName::default(),
            shared,
        }
    }

    /// Returns a lazy channel to each manager: first the configured ones, then those in the settings. Try them
    /// in turn. Must be called inside a tokio runtime.
    pub fn manager_channels(&self) -> Vec<(HostPort, Channel)> {
        let learned = self.settings.borrow().managers.clone();
        let mut cache = self.shared.channels.lock();
        let mut channels: Vec<(HostPort, Channel)> = Vec::new();
        for address in self.shared.configured_managers.iter().cloned().chain(learned) {
            if channels.iter().all(|(listed, _)| *listed != address) {
                let channel = cache.get(&address).cloned().or_else(|| self.connect(&address));
                channels.extend(channel.map(|channel| (address, channel)));
            }
        }
        *cache = channels.iter().cloned().collect();
        channels
    }

    /// Makes later calls to the managers use new connections. Calls in progress continue on the old ones.
    pub(crate) fn reconnect(&self) {
        self.shared.channels.lock().clear();
    }

    fn connect(&self, address: &HostPort) -> Option<Channel> {
        let channel = self.identity.channel(&address.to_string(), fleet_pki::MANAGER_ROLE, |endpoint| {
            endpoint
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(KEEP_ALIVE)
        });
        // A `HostPort` is always a valid URI authority.
        channel.ok()
    }
}

impl std::fmt::Debug for FleetLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FleetLink").field("identity", &self.identity).finish_non_exhaustive()
    }
}
