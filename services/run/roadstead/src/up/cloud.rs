//! The cloud providers: the local one, which runs as a child process, and external ones.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use anyhow::{Context, Result};
use base_child::ChildSpec;
use base_files::{ensure_private_dir, read_text, write_private};
use base_net::pki::{Ca, CertificateAndKey};
use base_net::tasks::TaskGroup;
use cloud_interface::{IDENTITY_FILE, ProviderIdentity};
use fleet_cell::ProviderConfig;
use fleet_pki::{external_provider_profile, local_provider_profile, reuse_or_issue};

use super::layout::DataDirLayout;
use super::nodes::NodeNetwork;
use super::progress;
use crate::cli::UpArgs;
use crate::client::exit::CliError;
use crate::service::CloudReady;

/// Starts `roadstead cloud-local` and returns its address for the cells. Without a node network it offers
/// load balancers but no machines, and node pools report that.
pub async fn start(
    options: &UpArgs,
    layout: &DataDirLayout,
    ca: &Ca,
    network: Option<&NodeNetwork>,
    binary: &Path,
    tasks: &TaskGroup,
) -> Result<ProviderConfig> {
    let dir = layout.cloud_local();
    ensure_private_dir(&dir)?;
    let config_file = dir.join("config.json");
    let previous: Option<cloud_local::LocalProviderConfig> = match read_text(&config_file)? {
        Some(text) => Some(serde_json::from_str(&text).with_context(|| {
            format!("{} is damaged; restore it, or use another data directory", config_file.display())
        })?),
        None => None,
    };
    let existing = previous.as_ref().map(|previous| CertificateAndKey {
        cert_pem: previous.cert_pem.clone(),
        key_pem: previous.key_pem.clone(),
    });
    let certificate = reuse_or_issue(ca, &local_provider_profile(), existing)?;
    let gateway = match network {
        Some(network) => SocketAddr::new(network.host_address, options.gateway.port()),
        None => options.gateway,
    };
    let listen = previous.map_or(SocketAddr::from(([127, 0, 0, 1], 0)), |config| config.listen);
    let mut config = cloud_local::LocalProviderConfig {
        listen,
        // If the port is free, this equals the saved value, so the file needs no rewrite.
        any_port_if_taken: TcpListener::bind(listen).is_err(),
        data_dir: dir,
        ca_pem: ca.cert_pem().to_owned(),
        cert_pem: certificate.cert_pem,
        key_pem: certificate.key_pem,
        bridge_of: network.map(|network| network.named_after.clone()),
        gateway,
        machines_max: cloud_local::default_machines_max(),
        machine_types: cloud_local::default_machine_types(),
        balancer_pool: cloud_local::pool_for_directory(layout.root()),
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
    progress("provider local serving");
    // A pod on a local machine can become root on this host, so each organization needs the operator's consent.
    let mut allowed = options.local_machines_for.clone();
    if !options.no_demo {
        allowed.push(super::demo_name()?);
    }
    Ok(ProviderConfig { name: cloud_local::NAME.to_owned(), address: rpc, machines_only_for: Some(allowed) })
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
pub fn register_external(options: &UpArgs, layout: &DataDirLayout, ca: &Ca) -> Result<Vec<ProviderConfig>> {
    for provider in &options.clouds {
        let dir = layout.clouds().join(&provider.name);
        ensure_private_dir(&dir)?;
        let file = dir.join(IDENTITY_FILE);
        let previous: Option<ProviderIdentity> =
            read_text(&file)?.and_then(|text| serde_json::from_str(&text).ok());
        let existing = previous
            .map(|previous| CertificateAndKey { cert_pem: previous.cert_pem, key_pem: previous.key_pem });
        let issued = reuse_or_issue(ca, &external_provider_profile(provider.address), existing)?;
        let identity = ProviderIdentity {
            name: provider.name.clone(),
            address: provider.address,
            ca_pem: ca.cert_pem().to_owned(),
            cert_pem: issued.cert_pem,
            key_pem: issued.key_pem,
        };
        write_private(&file, &serde_json::to_vec_pretty(&identity)?)?;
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
    Ok(options.clouds.clone())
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
