//! `roadstead manager run`.

use std::time::Duration;

use anyhow::Result;
use base_clock::SystemClock;
use base_files::{DiskProbe, remove_if_present, write_private};
use base_net::tasks::TaskGroup;
use fleet_model::fleet::FleetRole;
use host_config::ManagerFile;
use host_kubernetes::HostCluster;
use manager_server::Manager;

use super::process::ServiceProcess;
use crate::RunOptions;

/// Interval at which the files that hold the fleet CA are compared with the manager's bundle. It is shorter
/// than any phase of a CA rotation.
pub const CA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(args: &RunOptions) -> Result<()> {
    let file = ManagerFile::load(&args.config_path(FleetRole::Manager))?;
    let mut config = file.to_manager_config()?;
    let layout = file.layout();
    let admin = file.admin_port();
    let mut process = ServiceProcess::start(FleetRole::Manager, args, layout.root(), admin.listen).await?;
    if config.admin_address.is_none() {
        config.admin_address = Some(process.admin.address().into());
    }
    let mut kubernetes = None;
    if let Some(section) = &file.kubernetes {
        let cluster = HostCluster::connect()?;
        config.pod_verifier = Some(cluster.pod_verifier(section.clone()));
        kubernetes = Some((cluster, section.ca_config_map.clone()));
    }

    let manager = tokio::select! {
        manager = Manager::start(config, SystemClock::shared(), &process.tasks) => manager?,
        () = process.signals.recv() => return Ok(()),
    };
    manager.register_metrics(&process.admin);
    manager.set_disk_probe(DiskProbe::start(layout.root())?);
    maintain_client_files(&file, &manager, &process.tasks)?;
    if let Some((cluster, config_map)) = kubernetes {
        process.tasks.spawn(cluster.publish_ca(config_map, manager.clone()));
    }
    process.report_ready(&())?;
    let outcome = tokio::select! {
        () = process.signals.recv() => Ok(()),
        error = manager.refused() => Err(error.into()),
    };
    process.report_stopping();
    process.finish().await;
    outcome
}

/// Writes the files from which client commands learn the manager's URL and CA, and keeps the CA current
/// through rotations until `tasks` is stopped. Returns the URL.
pub fn maintain_client_files(file: &ManagerFile, manager: &Manager, tasks: &TaskGroup) -> Result<String> {
    let has_known_url = file.api.url.is_some() || file.api.listen.is_none_or(|listen| listen.port() != 0);
    let url = if has_known_url { file.url()? } else { format!("https://{}", manager.rest_address) };
    let mut written = manager.ca_bundle_pem();
    write_client_files(file, &url, &written)?;

    let file = file.clone();
    let manager = manager.clone();
    let stored_url = url.clone();
    tasks.spawn(async move {
        let mut is_failing = false;
        loop {
            base_ticks::tick(CA_CHECK_INTERVAL).await;
            let bundle = manager.ca_bundle_pem();
            if bundle == written {
                continue;
            }

            // On a thread of its own, because the disk may be stalled.
            let arguments = (file.clone(), stored_url.clone(), bundle.clone());
            #[expect(clippy::disallowed_methods, reason = "it writes the operator's files")]
            let write = tokio::task::spawn_blocking(move || {
                let (file, url, bundle) = arguments;
                write_client_files(&file, &url, &bundle)
            });
            match write.await.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => (written, is_failing) = (bundle, false),
                Err(error) if !std::mem::replace(&mut is_failing, true) => {
                    tracing::warn!(error = %base_error::chain(&*error), "failed to write the fleet CA file for client commands; will retry");
                }
                Err(_) => {}
            }
        }
    });

    Ok(url)
}

/// Writes the manager's URL, and the fleet CA if that signs the API's certificate. Otherwise clients must find
/// no CA file, so that they use the system's roots.
pub fn write_client_files(file: &ManagerFile, url: &str, ca_bundle_pem: &str) -> Result<()> {
    let layout = file.layout();
    if file.api.tls.is_none() && file.api.acme.is_none() {
        write_private(&layout.fleet_ca(), ca_bundle_pem.as_bytes())?;
    } else {
        remove_if_present(&layout.fleet_ca())?;
    }
    write_private(&layout.manager_url(), format!("{url}\n").as_bytes())
}
