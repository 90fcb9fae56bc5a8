//! The cell's connections to cloud providers, and their last known descriptions.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use base_brake::BrakeSource;
use base_ids::{FleetMemberId, Slug};
use cloud_controllers::{CloudMetrics, ProviderRegistry};
use cloud_interface::{
    CloudProvider, ClusterClaim, ProviderDescription, RemoteProvider, SharedCloud, WithoutNewMachines,
};
use fleet_member::FleetLink;
use fleet_model::fleet::{EnrolledProvider, FleetRole};
use fleet_rpc::ProviderReport;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Interval between `Describe` calls to the cloud providers. The shorter retry interval applies while a
/// provider is failing.
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(60);
const DESCRIBE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The name and gRPC address of a cloud provider process. Parsed from `NAME=IP:PORT` on the command line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderConfig {
    /// The name by which clusters and node pools refer to the provider. It must be a valid [`Slug`].
    pub name: String,
    pub address: SocketAddr,
    /// The only member whose certificate is accepted at `address`. `None` accepts any provider of the fleet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<FleetMemberId>,
    /// The only organizations that may create machines with this provider. `None` allows all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machines_only_for: Option<Vec<Slug>>,
}

impl FromStr for ProviderConfig {
    type Err = String;

    fn from_str(text: &str) -> Result<ProviderConfig, String> {
        let Some((name, address)) = text.split_once('=') else {
            return Err("expected NAME=IP:PORT, such as aws=127.0.0.1:7443".to_owned());
        };
        let provider = ProviderConfig {
            name: name.to_owned(),
            address: address.parse().map_err(|_| format!("{address:?} is not IP:PORT"))?,
            member_id: None,
            machines_only_for: None,
        };
        provider.check()?;
        Ok(provider)
    }
}

impl ProviderConfig {
    fn check(&self) -> Result<(), String> {
        if self.name.parse::<Slug>().is_err() {
            return Err(format!(
                "the name {:?} must be 1 to 40 characters from a-z, 0-9 and '-', and begin with a letter",
                self.name
            ));
        }
        match self.address.port() {
            0 => Err(format!("{} has no port", self.address)),
            _ => Ok(()),
        }
    }

    /// Validates the cloud providers of one cell.
    ///
    /// # Errors
    /// Returns a message if an entry is invalid or if two entries share a name or an address. The ledger
    /// identifies a provider only by name, and a provider with two names would receive every request twice.
    pub fn check_all(providers: &[ProviderConfig]) -> Result<(), String> {
        for (index, provider) in providers.iter().enumerate() {
            provider.check()?;
            for other in &providers[..index] {
                if other.name == provider.name {
                    return Err(format!("there are two providers named {}", provider.name));
                }
                if other.address == provider.address {
                    return Err(format!(
                        "{} and {} are both at {}",
                        other.name, provider.name, provider.address
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The cell's cloud providers and their last known descriptions.
pub(crate) struct CloudProviders {
    configured: Vec<ProviderConfig>,
    link: FleetLink,
    /// The configured providers, followed by the enrolled ones.
    pub(crate) providers: watch::Sender<Vec<Arc<ConnectedProvider>>>,
    /// The organizations that may create machines, for each provider that restricts them.
    machine_allow_lists: HashMap<String, Vec<Slug>>,
    pub(crate) metrics: Arc<CloudMetrics>,
}

/// A provider's name and address, and the name that its certificate must have.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ProviderEndpoint {
    name: String,
    address: SocketAddr,
    server_name: String,
}

pub(crate) struct ConnectedProvider {
    name: String,
    server_name: String,
    address: Mutex<SocketAddr>,
    client: RemoteProvider,
    /// The last known description, and the last error (empty while the provider is healthy).
    status: Mutex<(Option<ProviderDescription>, String)>,
}

/// Merges both lists. A member chooses its own name, so it has no effect on a configured provider with that name.
fn provider_endpoints(configured: &[ProviderConfig], enrolled: &[EnrolledProvider]) -> Vec<ProviderEndpoint> {
    let endpoint = |name: &str, address: SocketAddr, id: Option<FleetMemberId>| {
        let server_name = id.map(|id| fleet_pki::server_name(FleetRole::Provider, id));
        let server_name = server_name.unwrap_or_else(|| cloud_interface::TLS_NAME.to_owned());
        ProviderEndpoint { name: name.to_owned(), address, server_name }
    };
    let others = enrolled
        .iter()
        .filter(|member| configured.iter().all(|provider| provider.name != member.name.as_str()))
        .map(|member| endpoint(member.name.as_str(), member.address, Some(member.id)));
    let configured =
        configured.iter().map(|provider| endpoint(&provider.name, provider.address, provider.member_id));
    configured.chain(others).collect()
}

impl CloudProviders {
    pub(crate) fn new(configured: &[ProviderConfig], link: FleetLink) -> CloudProviders {
        // The clusters of a drill have the IDs of real ones, and therefore their cloud resources.
        let configured = if link.settings.borrow().is_drill { &[] } else { configured };
        let machine_allow_lists = configured
            .iter()
            .filter_map(|provider| Some((provider.name.clone(), provider.machines_only_for.clone()?)))
            .collect();
        let providers = watch::Sender::new(Vec::new());
        let clouds = CloudProviders {
            configured: configured.to_vec(),
            link,
            providers,
            machine_allow_lists,
            metrics: Arc::default(),
        };
        clouds.apply_settings(&clouds.link.settings.borrow().providers);
        clouds
    }

    /// Adds and removes providers as they join and leave the fleet.
    pub(crate) async fn follow_settings(self: Arc<CloudProviders>) {
        let mut settings = self.link.settings.clone();
        while settings.changed().await.is_ok() {
            self.apply_settings(&settings.borrow().providers);
        }
    }

    /// Notifies the subscribers only if a provider was added or removed, because that restarts the cloud
    /// controllers of every cluster. A provider can change its own address at any time.
    fn apply_settings(&self, enrolled: &[EnrolledProvider]) {
        self.providers.send_if_modified(|providers| {
            let endpoints = provider_endpoints(&self.configured, enrolled).into_iter();
            let desired: Vec<_> =
                endpoints.filter_map(|endpoint| self.connect(endpoint, providers)).collect();
            let has_changed = !providers.iter().map(Arc::as_ptr).eq(desired.iter().map(Arc::as_ptr));
            *providers = desired;
            has_changed
        });
    }

    /// Returns the matching provider from `connected`, redirected if it has moved, or else a new one.
    fn connect(
        &self,
        endpoint: ProviderEndpoint,
        connected: &[Arc<ConnectedProvider>],
    ) -> Option<Arc<ConnectedProvider>> {
        let ProviderEndpoint { name, address, server_name } = endpoint;
        // This opens no connection yet.
        let brake = Arc::new(self.link.clone());
        let client = RemoteProvider::new(address, &server_name, &self.link.identity, brake)
            .inspect_err(|error| {
                tracing::error!(provider = name, error = %base_error::chain(error), "failed to add cloud provider");
            })
            .ok()?;
        if let Some(existing) =
            connected.iter().find(|other| other.name == name && other.server_name == server_name)
        {
            if std::mem::replace(&mut *existing.address.lock(), address) != address {
                existing.client.redirect(&client);
            }
            return Some(existing.clone());
        }

        let address = Mutex::new(address);
        let status = Mutex::new((None, "not contacted yet".to_owned()));
        Some(Arc::new(ConnectedProvider { name, server_name, address, client, status }))
    }

    /// Returns the fleet's confirmed time, or `None` while the brake is applied.
    pub(crate) fn pruning_time(&self) -> Option<base_clock::Timestamp> {
        self.link.deletion_permit().map(|_| self.link.clock.confirmed_time())
    }

    pub(crate) fn fleet_policy(&self) -> cloud_controllers::FleetPolicy {
        let settings = self.link.settings.borrow();
        cloud_controllers::FleetPolicy {
            restricts_all_clusters: settings.allows(fleet_model::gates::Gate::RestrictedCloudResources),
            mirrors_snapshots: settings.allows(fleet_model::gates::Gate::SnapshotMirrors),
            backup_retention: settings
                .backup
                .as_ref()
                .map(|backup| Duration::from_secs(backup.retention_seconds)),
        }
    }

    /// Returns the providers as a cluster of `organization` may use them.
    pub(crate) fn providers_for(&self, organization: &Slug, claim: ClusterClaim) -> ProviderRegistry {
        let entry = |provider: &Arc<ConnectedProvider>| {
            let name = provider.name.clone();
            let mut client: SharedCloud = Arc::new(provider.client.for_cluster(claim));
            if self.machine_allow_lists.get(&name).is_some_and(|allowed| !allowed.contains(organization)) {
                client = Arc::new(WithoutNewMachines(client));
            }
            (name, client)
        };
        ProviderRegistry(self.providers.borrow().iter().map(entry).collect())
    }

    /// Refreshes the providers' descriptions and health, periodically and when providers change. Never returns.
    pub(crate) async fn refresh_descriptions(self: Arc<CloudProviders>) {
        let mut changes = self.providers.subscribe();
        loop {
            let providers = changes.borrow_and_update().clone();
            let mut all_healthy = true;
            for provider in providers {
                let response = provider.client.describe().await;
                all_healthy &= response.is_ok();
                let mut status = provider.status.lock();
                match response {
                    Ok(latest) => *status = (Some(latest), String::new()),
                    Err(error) => status.1 = error.to_string(),
                }
            }
            let interval = if all_healthy { DESCRIBE_INTERVAL } else { DESCRIBE_RETRY_INTERVAL };
            let _ = tokio::time::timeout(interval, changes.changed()).await;
        }
    }

    pub(crate) fn report(&self) -> Vec<ProviderReport> {
        let providers = self.providers.borrow();
        let reports = providers.iter().map(|provider| {
            let name = &provider.name;
            let status = provider.status.lock();
            let (description, problem) = &*status;
            let machine_types = description.iter().flat_map(|entry| &entry.machine_types);
            ProviderReport {
                name: name.clone(),
                problem: problem.clone(),
                machines_only_for: self.machine_allow_lists.get(name).map(|allowed| {
                    fleet_rpc::OrganizationList { names: allowed.iter().map(ToString::to_string).collect() }
                }),
                machines: description.as_ref().is_some_and(|entry| entry.capabilities.machines),
                load_balancers: description.as_ref().is_some_and(|entry| entry.capabilities.balancers),
                machine_types: machine_types
                    .map(|entry| fleet_rpc::MachineType {
                        name: entry.name.clone(),
                        cpu_millis: entry.cpu_millis,
                        memory_bytes: entry.memory_bytes,
                    })
                    .collect(),
            }
        });
        reports.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_validates_provider_config() {
        for (text, expected) in [
            ("aws=127.0.0.1:7443", "fine"),
            ("aws-eu-1=[::1]:7443", "fine"),
            ("aws", "expected NAME=IP:PORT, such as aws=127.0.0.1:7443"),
            ("=127.0.0.1:7443", "the name \"\" must be 1 to 40"),
            ("AWS=127.0.0.1:7443", "the name \"AWS\" must be 1 to 40"),
            ("../aws=127.0.0.1:7443", "the name \"../aws\" must be 1 to 40"),
            ("aws=cloud.example:7443", "\"cloud.example:7443\" is not IP:PORT"),
            ("aws=127.0.0.1", "\"127.0.0.1\" is not IP:PORT"),
            ("aws=127.0.0.1:0", "127.0.0.1:0 has no port"),
        ] {
            let output = text.parse::<ProviderConfig>().map_or_else(|reason| reason, |_| "fine".to_owned());
            assert!(output.starts_with(expected), "{text}: {output}");
        }

        let parse_all = |texts: &[&str]| -> Vec<ProviderConfig> {
            texts.iter().map(|text| text.parse().unwrap()).collect()
        };
        for (texts, expected) in [
            (["a=127.0.0.1:1", "b=127.0.0.1:2"], Ok(())),
            (["a=127.0.0.1:1", "a=127.0.0.1:2"], Err("there are two providers named a")),
            (["a=127.0.0.1:1", "b=127.0.0.1:1"], Err("a and b are both at 127.0.0.1:1")),
        ] {
            assert_eq!(
                ProviderConfig::check_all(&parse_all(&texts)),
                expected.map_err(str::to_owned),
                "{texts:?}"
            );
        }
    }

    #[test]
    fn enrolled_providers_follow_configured_ones_and_cannot_take_their_names() {
        let mut configured: [ProviderConfig; 2] =
            ["local=127.0.0.1:1", "pinned=127.0.0.1:2"].map(|text| text.parse().unwrap());
        let pinned = FleetMemberId::generate();
        configured[1].member_id = Some(pinned);
        let enrolled = [("aws", 3), ("local", 4), ("pinned", 2)].map(|(name, port)| EnrolledProvider {
            id: FleetMemberId::generate(),
            name: name.parse().unwrap(),
            address: ([127, 0, 0, 1], port).into(),
        });
        let actual: Vec<String> = provider_endpoints(&configured, &enrolled)
            .iter()
            .map(|endpoint| format!("{} {} {}", endpoint.name, endpoint.address.port(), endpoint.server_name))
            .collect();
        let expected = [
            "local 1 cloud".to_owned(),
            format!("pinned 2 {pinned}.cloud.roadstead"),
            format!("aws 3 {}.cloud.roadstead", enrolled[0].id),
        ];
        assert_eq!(actual, expected);
    }

    #[tokio::test]
    async fn a_new_address_reaches_running_controllers_without_a_restart() {
        base_net::tls::install_crypto_provider();
        let ca = base_net::pki::Ca::generate("fleet").unwrap();
        let id = FleetMemberId::generate();
        let identity = fleet_pki::test_identity(&ca, FleetRole::Cell, id).unwrap();
        let clouds = CloudProviders {
            configured: Vec::new(),
            link: FleetLink::fixed(identity, Default::default()),
            providers: watch::Sender::new(Vec::new()),
            machine_allow_lists: HashMap::new(),
            metrics: Arc::default(),
        };
        let aws = EnrolledProvider { id, name: "aws".parse().unwrap(), address: ([127, 0, 0, 1], 1).into() };
        clouds.apply_settings(std::slice::from_ref(&aws));
        let restarts = clouds.providers.subscribe();
        let claim = ClusterClaim { cluster: base_ids::ClusterId::generate(), accounts_revision: 0 };
        let registry = clouds.providers_for(&aws.name, claim);

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        clouds.apply_settings(&[EnrolledProvider { address: listener.local_addr().unwrap(), ..aws.clone() }]);
        assert!(!restarts.has_changed().unwrap());
        tokio::select! {
            biased;
            accepted = listener.accept() => drop(accepted.unwrap()),
            outcome = registry.0[0].1.describe() => panic!("the call went to the old address: {outcome:?}"),
        }

        clouds.apply_settings(&[EnrolledProvider { id: FleetMemberId::generate(), ..aws }]);
        assert!(restarts.has_changed().unwrap(), "another member has replaced the provider");
    }
}
