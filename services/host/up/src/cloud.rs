//! The cloud providers: the local one, which runs as a child process, and external ones.
//!
//! They do not enroll, because the options of each start decide which of them the cells use. `up` issues and
//! renews their certificates instead, and tells its manager their addresses.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Result;
use base_child::ChildSpec;
use base_files::{ensure_private_dir, read_text, write_private};
use base_ids::{FleetMemberId, Slug};
use base_net::pki::{CertificateProfile, expires_at};
use base_net::tasks::TaskGroup;
use cell_server::ProviderConfig;
use client_cli::exit::CliError;
use client_cli::layout::DataDirLayout;
use cloud_interface::{IDENTITY_FILE, ProviderIdentity};
use fleet_model::fleet::FleetRole;
use fleet_pki::{MemberSubject, is_renewal_due};
use host_config::ProviderEntry;
use host_roles::cloud_local::CloudReady;
use host_roles::manager::CA_CHECK_INTERVAL;
use manager_server::Manager;

use super::nodes::NodeNetwork;
use super::{ANY_LOCAL_PORT, ZONE, gateway_address, progress};
use crate::UpArgs;

/// Starts `roadstead cloud-local` and returns its address for the cells. Without a node network it offers
/// simulated machines.
pub async fn start(
    options: &UpArgs,
    layout: &DataDirLayout,
    manager: &Manager,
    network: Option<&NodeNetwork>,
    edge: Option<SocketAddr>,
    binary: &Path,
    tasks: &TaskGroup,
) -> Result<ProviderEntry> {
    let dir = layout.cloud_local();
    ensure_private_dir(&dir)?;
    let config_file = dir.join("config.json");

    // Only the port is kept, so a file that cannot be parsed is replaced.
    let previous: serde_json::Value =
        read_text(&config_file)?.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    let listen =
        previous["listen"].as_str().and_then(|address| address.parse().ok()).unwrap_or(ANY_LOCAL_PORT);

    let gateway = match network {
        Some(network) => SocketAddr::new(network.host_address, options.gateway.port()),
        None => gateway_address(options),
    };

    // A pod on a local machine can become root on this host, so each organization needs the operator's consent.
    let mut allowed = options.local_machines_for.clone();
    if !options.no_demo {
        allowed.push(super::demo_name()?);
    }

    // The local provider takes its address from its configuration, and not from this file.
    IdentityFile {
        path: dir.join(IDENTITY_FILE),
        name: cloud_local::NAME.to_owned(),
        address: ANY_LOCAL_PORT,
        machines_only_for: Some(allowed.clone()),
    }
    .maintain(manager, tasks)?;

    let mut config = cloud_local::LocalProviderConfig {
        listen,
        // If the port is free, this equals the saved value, so the file needs no rewrite.
        any_port_if_taken: TcpListener::bind(listen).is_err(),
        data_dir: dir,
        bridge_of: network.map(|network| network.named_after.clone()),
        simulate_machines: network.is_none(),
        gateway,
        edge,
        machines_max: cloud_local::default_machines_max(),
        machine_types: cloud_local::default_machine_types(),
        balancer_pool: cloud_local::pool_for_directory(layout.root(), network.is_some()),
        allowed_host_ports: options.local_machines_host_port.clone(),
    };
    write_private(&config_file, &serde_json::to_vec_pretty(&config)?)?;

    let child_spec = ChildSpec {
        name: "cloud-local".to_owned(),
        program: binary.to_owned(),
        arguments: vec!["cloud-local".to_owned(), "--config".to_owned(), config_file.display().to_string()],
        log: layout.log("cloud-local"),
    };

    // Pin the port from now on, so that cells find the provider after a restart.
    let (CloudReady { rpc }, _running) = child_spec.keep_running(tasks).await?;
    config.listen = rpc;
    config.any_port_if_taken = false;
    write_private(&config_file, &serde_json::to_vec_pretty(&config)?)?;

    manager.add_provider(cloud_local::NAME, rpc);
    progress("provider local serving");
    Ok(ProviderEntry {
        name: cloud_local::NAME.to_owned(),
        address: rpc,
        member_id: None,
        machines_only_for: Some(allowed),
    })
}

/// Validates the `--cloud` options before anything starts.
pub fn check(options: &UpArgs) -> Result<()> {
    if options.clouds.iter().any(|provider| provider.name == cloud_local::NAME) {
        let reason = format!(
            "--cloud {0}=…: the name {0} is used by the local provider; choose another name",
            cloud_local::NAME
        );
        return Err(CliError::Usage(reason).into());
    }
    ProviderConfig::check_all(&options.clouds)
        .map_err(|reason| CliError::Usage(format!("--cloud: {reason}")).into())
}

/// Writes the credentials of the `--cloud` providers. A provider may start earlier or later, or run on
/// another machine; cells retry until they reach it.
pub fn register_external(
    options: &UpArgs,
    layout: &DataDirLayout,
    manager: &Manager,
    tasks: &TaskGroup,
) -> Result<Vec<ProviderEntry>> {
    for provider in &options.clouds {
        let dir = layout.clouds().join(&provider.name);
        ensure_private_dir(&dir)?;
        let file = dir.join(IDENTITY_FILE);
        IdentityFile {
            path: file.clone(),
            name: provider.name.clone(),
            address: provider.address,
            machines_only_for: provider.machines_only_for.clone(),
        }
        .maintain(manager, tasks)?;
        manager.add_provider(&provider.name, provider.address);
        progress(&format!(
            "provider {} is expected at {}; its identity is in {}",
            provider.name,
            provider.address,
            file.display()
        ));
    }

    for name in omitted_providers(options, layout) {
        progress(&format!(
            "provider {name} was configured earlier: clusters' resources there are unmanaged until you \
             pass --cloud {name}=IP:PORT (remove {} to silence this message)",
            layout.clouds().join(&name).display()
        ));
    }

    let entry = |ProviderConfig { name, address, member_id, machines_only_for }| ProviderEntry {
        name,
        address,
        member_id,
        machines_only_for,
    };
    Ok(options.clouds.iter().cloned().map(entry).collect())
}

/// The file from which a provider reads its certificate.
struct IdentityFile {
    path: PathBuf,
    name: String,
    address: SocketAddr,
    machines_only_for: Option<Vec<Slug>>,
}

impl IdentityFile {
    /// Makes sure that the file exists, and keeps it current until `tasks` is stopped.
    fn maintain(self, manager: &Manager, tasks: &TaskGroup) -> Result<()> {
        let mut stored = read_text(&self.path)?.and_then(|text| serde_json::from_str(&text).ok());
        // On a full disk, the previous certificate serves until there is space again.
        if let Err(error) = self.update(manager, &mut stored)
            && stored.is_none()
        {
            return Err(error);
        }
        let manager = manager.clone();
        tasks.spawn(async move {
            let mut was_failing = false;
            loop {
                base_ticks::tick(CA_CHECK_INTERVAL).await;
                let outcome = self.update(&manager, &mut stored);
                if let (Err(error), false) = (&outcome, was_failing) {
                                        tracing::warn!(provider = self.name, error = %base_error::chain(&**error), "failed to renew the certificate; will retry");
                }
                was_failing = outcome.is_err();
            }
        });
        Ok(())
    }

    /// Issues a new certificate and rewrites the file if `stored`, its present content, is out of date.
    fn update(&self, manager: &Manager, stored: &mut Option<ProviderIdentity>) -> Result<()> {
        let ca_pem = manager.ca_bundle_pem();
        let removed_members = manager.removed_members();

        let is_current = stored.as_ref().is_some_and(|stored| {
            (stored.address, &stored.ca_pem, &stored.removed_members, &stored.machines_only_for)
                == (self.address, &ca_pem, &removed_members, &self.machines_only_for)
                && expires_at(&stored.cert_pem)
                    .is_some_and(|expiry| !is_renewal_due(expiry, SystemTime::now()))
        });
        if is_current {
            return Ok(());
        }

        let id = FleetMemberId::generate();
        let role = FleetRole::Provider;
        let subject = MemberSubject {
            id,
            role,
            name: self.name.parse()?,
            zone: ZONE.to_owned(),
            dedicated: false,
            shard: Default::default(),
        };
        // A server certificate is enough, because these providers never call the fleet.
        let issued = manager.issue_certificate(&CertificateProfile { client: false, ..subject.profile() })?;

        let identity = ProviderIdentity {
            name: self.name.clone(),
            address: self.address,
            ca_pem,
            cert_pem: issued.cert_pem,
            key_pem: issued.key_pem,
            removed_members,
            machines_only_for: self.machines_only_for.clone(),
        };
        write_private(&self.path, &serde_json::to_vec_pretty(&identity)?)?;
        *stored = Some(identity);
        Ok(())
    }
}

/// Returns the providers that earlier starts had but this one does not.
fn omitted_providers(options: &UpArgs, layout: &DataDirLayout) -> Vec<String> {
    let entries = std::fs::read_dir(layout.clouds()).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> =
        names.filter(|name| !options.clouds.iter().any(|provider| provider.name == *name)).collect();
    names.sort();
    names
}
