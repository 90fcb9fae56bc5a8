//! `roadstead addon …` and `roadstead fleet addon …`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base_ids::Slug;
use client_rest::{ManagerClient, cluster_path};
use fleet_model::addon::{AddonCatalogEntry, AddonHealth, ClusterAddon};
use fleet_model::dry_run::DryRun;
use serde_json::json;

use super::FleetSession;
use super::confirm::PlannedChange;
use crate::args::addons::{AddonCatalogCommand, AddonCommand};
use crate::args::{OutputFormat, WaitArgs};
use crate::exit::CliError;
use crate::output::{TableColumns, print_line, print_list, print_result, print_stderr, sanitize};

const CATALOG: &str = "/api/v1/addons";
const OPERATOR_ENTRIES: &str = "/api/v1/fleet/addons";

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
        AddonCommand::Catalog(output_args) => print_list(
            output_args.output,
            &client.all_pages::<AddonCatalogEntry>(CATALOG).await?,
            &ENTRY_COLUMNS,
        ),
        AddonCommand::List { target, output_args } => {
            let path = fleet.cluster(&target).await?.path("addons");
            print_list(output_args.output, &client.all_pages::<ClusterAddon>(&path).await?, &ADDON_COLUMNS)
        }
        AddonCommand::Install(args) | AddonCommand::Upgrade(args) => {
            let path = fleet.cluster(&args.target).await?.path("addons");
            let addon: ClusterAddon = if is_new {
                client.post(&path, Some(&json!({"name": args.name, "version": args.addon_version}))).await?
            } else {
                client
                    .patch(&format!("{path}/{}", args.name), &json!({"version": args.addon_version}))
                    .await?
            };
            let addon = wait_until_applied(client, &path, addon, &args.wait_args).await?;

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
            if !planned.review(client, &format!("uninstall {name} from cluster {target}")).await? {
                return Ok(());
            }

            client.delete(&target.path(&format!("addons/{name}"))).await?;
            Ok(print_line(&format!("Add-on {name} is being uninstalled."))?)
        }
    }
}

/// Fails if one of `names` is not in the catalog, so that no cluster is created for a misspelled add-on.
pub(super) async fn check_names(client: &ManagerClient, names: &[Slug]) -> Result<()> {
    let entries: Vec<AddonCatalogEntry> =
        if names.is_empty() { Vec::new() } else { client.all_pages(CATALOG).await? };
    if let Some(name) = names.iter().find(|name| entries.iter().all(|entry| entry.name != **name)) {
        let message = format!("there is no add-on {name}; see `roadstead addon catalog`");
        return Err(CliError::NotFound(message).into());
    }
    Ok(())
}

/// Installs the default versions of `names` in a cluster that has just been created.
pub(super) async fn install_all(
    client: &ManagerClient,
    cluster: &fleet_model::Cluster,
    names: &[Slug],
    wait: &WaitArgs,
) -> Result<()> {
    let path = format!("{}/addons", cluster_path(&cluster.organization, cluster.id));
    for name in names {
        let install = async {
            let addon: ClusterAddon = client.post(&path, Some(&json!({"name": name}))).await?;
            wait_until_applied(client, &path, addon, wait).await
        };
        install
            .await
            .with_context(|| format!("cluster {} was created, but its add-on {name} failed", cluster.name))?;
    }
    Ok(())
}

/// Does not wait for health, which a cluster without nodes never reaches.
async fn wait_until_applied(
    client: &ManagerClient,
    path: &str,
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
        addon = client.get(&format!("{path}/{}", addon.name)).await?;
    }
    if addon.health == AddonHealth::Failed {
        bail!("{}; this is retried until you uninstall the add-on", sanitize(&addon.message));
    }
    Ok(addon)
}

pub(super) async fn catalog(client: &ManagerClient, command: AddonCatalogCommand) -> Result<()> {
    match command {
        AddonCatalogCommand::List(output_args) => {
            let entries: Vec<AddonCatalogEntry> = client.all_pages(OPERATOR_ENTRIES).await?;
            print_list(output_args.output, &entries, &ENTRY_COLUMNS)
        }
        AddonCatalogCommand::Set { file, output_args } => {
            let text = std::fs::read_to_string(&file)
                .with_context(|| format!("failed to read {}", file.display()))?;
            let entry: AddonCatalogEntry = serde_yaml::from_str(&text)
                .with_context(|| format!("{} is not a catalog entry", file.display()))?;
            let path = format!("{OPERATOR_ENTRIES}/{}", entry.name);
            let stored = match client.patch::<AddonCatalogEntry>(&path, &json!(entry)).await {
                Err(error) if error.is_not_found() => client.post(OPERATOR_ENTRIES, Some(&entry)).await?,
                outcome => outcome?,
            };
            print_result(output_args.output, &stored, &format!("Saved catalog entry {}.", stored.name))
        }
        AddonCatalogCommand::Delete { name } => {
            client.delete(&format!("{OPERATOR_ENTRIES}/{name}")).await?;
            Ok(print_line(&format!("Deleted catalog entry {name}."))?)
        }
    }
}
