//! `roadstead addon …` and `roadstead fleet addon …`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base_ids::Slug;
use client_rest::ManagerClient;
use fleet_model::addon::{
    AddonCatalogEntry, AddonHealth, ClusterAddon, CreateClusterAddon, UpdateClusterAddon,
};
use fleet_model::dry_run::DryRun;

use super::confirm::{PlannedChange, confirm};
use super::{FleetSession, TargetCluster};
use crate::args::addons::{AddonCatalogCommand, AddonCommand};
use crate::args::{OutputFormat, WaitArgs};
use crate::exit::CliError;
use crate::output::{TableColumns, print_line, print_list, print_result, print_stderr, sanitize};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const ENTRY_COLUMNS: TableColumns<AddonCatalogEntry> = TableColumns {
    names: &["NAME", "DEFAULT", "VERSIONS", "DESCRIPTION"],
    optional: &[],
    row: |entry| {
        let versions = entry.versions().join(",");
        vec![entry.name.to_string(), entry.default_version.clone(), versions, entry.description.clone()]
    },
};

const ADDON_COLUMNS: TableColumns<ClusterAddon> = TableColumns {
    names: &["NAME", "VERSION", "HEALTH", "MESSAGE"],
    optional: &[],
    row: |addon| {
        vec![
            addon.name.to_string(),
            addon.version.clone(),
            addon.health.as_str().to_owned(),
            addon.message.clone(),
        ]
    },
};

pub(super) async fn run(fleet: &FleetSession, command: AddonCommand) -> Result<()> {
    let client = &fleet.client;
    let is_new = matches!(command, AddonCommand::Install(_));

    match command {
        AddonCommand::Catalog(output_args) => {
            print_list(output_args.output, &client.addon_catalog().await?, &ENTRY_COLUMNS)
        }
        AddonCommand::List { target, output_args } => {
            let target = fleet.cluster(&target).await?;
            print_list(
                output_args.output,
                &client.addons(&target.org, &target.cluster).await?,
                &ADDON_COLUMNS,
            )
        }
        AddonCommand::Install(args) | AddonCommand::Upgrade(args) => {
            let target = fleet.cluster(&args.target).await?;
            let version = args.addon_version;
            let addon = if is_new {
                let request = CreateClusterAddon { name: args.name, version };
                client.create_addon(&target.org, &target.cluster, &request).await?
            } else {
                let patch = UpdateClusterAddon { version };
                client.update_addon(&target.org, &target.cluster, &args.name, &patch).await?
            };
            let addon = wait_until_applied(client, &target, addon, &args.wait_args).await?;

            let ClusterAddon { name, version, health, message, .. } = &addon;
            let reason = if message.is_empty() { String::new() } else { format!(" ({message})") };
            let sentence =
                format!("Add-on {name} has version {version}. Its state is {}{reason}.", health.as_str());
            print_result(args.output_args.output, &addon, &sentence)
        }
        AddonCommand::Uninstall { target, name, confirm_args } => {
            let target = fleet.cluster(&target).await?;
            let change = DryRun::DeleteAddon { name: name.to_string() };
            let planned =
                PlannedChange { target: &target, change, args: &confirm_args, output: OutputFormat::Table };
            planned.show(client).await?;
            if !confirm(&confirm_args, &format!("uninstall {name} from cluster {target}"))? {
                return Ok(());
            }

            client.delete_addon(&target.org, &target.cluster, &name).await?;
            Ok(print_line(&format!("Add-on {name} is being uninstalled."))?)
        }
    }
}

/// Fails if one of `names` is not in the catalog, so that no cluster is created for a misspelled add-on.
pub(super) async fn check_names(client: &ManagerClient, names: &[Slug]) -> Result<()> {
    let entries: Vec<AddonCatalogEntry> =
        if names.is_empty() { Vec::new() } else { client.addon_catalog().await? };
    if let Some(name) = names.iter().find(|name| entries.iter().all(|entry| entry.name != **name)) {
        let message = format!("there is no add-on {name}; see `roadstead addon catalog`");
        return Err(CliError::NotFound(message).into());
    }
    Ok(())
}

/// Installs the default version of an add-on in a cluster that has just been created.
pub(super) async fn install_default(
    client: &ManagerClient,
    cluster: &fleet_model::Cluster,
    name: &Slug,
    wait: &WaitArgs,
) -> Result<()> {
    let target = TargetCluster::named(cluster.organization.clone(), cluster.id.into());
    let request = CreateClusterAddon { name: name.clone(), version: None };
    let addon = client.create_addon(&target.org, &target.cluster, &request).await?;
    wait_until_applied(client, &target, addon, wait).await.map(drop)
}

/// Does not wait for health, which a cluster without nodes never reaches.
async fn wait_until_applied(
    client: &ManagerClient,
    target: &TargetCluster,
    mut addon: ClusterAddon,
    wait: &WaitArgs,
) -> Result<ClusterAddon> {
    if wait.wait {
        print_stderr(&format!("Applying the objects of add-on {}…", addon.name));
    }

    let started = Instant::now();
    while wait.wait && matches!(addon.health, AddonHealth::Applying | AddonHealth::Unknown) {
        if started.elapsed() > wait.timeout {
            bail!("timed out before {} was applied; it continues. {}", addon.name, sanitize(&addon.message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        addon = client.addon(&target.org, &target.cluster, &addon.name).await?;
    }
    if addon.health == AddonHealth::Failed {
        bail!("{}; this is retried until you uninstall the add-on", sanitize(&addon.message));
    }
    Ok(addon)
}

pub(super) async fn catalog(client: &ManagerClient, command: AddonCatalogCommand) -> Result<()> {
    match command {
        AddonCatalogCommand::List(output_args) => {
            print_list(output_args.output, &client.catalog_entries().await?, &ENTRY_COLUMNS)
        }
        AddonCatalogCommand::Set { file, output_args } => {
            let text = super::input::read_document(&file)?;
            let entry: AddonCatalogEntry = base_yaml::from_str(&text)
                .with_context(|| format!("{} is not a catalog entry", file.display()))?;
            let stored = client.set_catalog_entry(&entry).await?;
            print_result(output_args.output, &stored, &format!("Saved catalog entry {}.", stored.name))
        }
        AddonCatalogCommand::Delete { name, yes_arg } => {
            yes_arg.confirm(&format!("delete catalog entry {name}"))?;
            client.delete_catalog_entry(&name).await?;
            Ok(print_line(&format!("Deleted catalog entry {name}."))?)
        }
    }
}
