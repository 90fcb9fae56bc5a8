//! `roadstead fleet link …`: the operator finds a link, and turns it off or on.

use anyhow::{Result, bail};
use base_ids::LinkId;
use client_rest::ManagerClient;
use fleet_model::link::{DisableLink, HostedLink};

use super::links::format_access;
use crate::args::links::FleetLinkCommand;
use crate::exit::CliError;
use crate::output::{TableColumns, age, print_line, print_list};

const COLUMNS: TableColumns<HostedLink> = TableColumns {
    names: &["URL", "ORGANIZATION", "CLUSTER", "ACCESS", "CREATED BY", "ID", "AGE", "REASON"],
    optional: &["ID", "AGE", "CREATED BY", "REASON"],
    row: |link| {
        vec![
            link.url.clone(),
            link.organization.clone(),
            link.cluster.clone(),
            format_access(link.public, link.disabled_reason.is_some()),
            link.created_by.clone(),
            link.id.to_string(),
            age(link.created_at),
            link.disabled_reason.clone().unwrap_or_default(),
        ]
    },
};

pub(super) async fn run(client: &ManagerClient, command: FleetLinkCommand) -> Result<()> {
    match command {
        FleetLinkCommand::List { host, output_args } => {
            print_list(output_args.output, &client.fleet_links(host.as_deref()).await?, &COLUMNS)
        }
        FleetLinkCommand::Disable { link, reason, yes_arg } => {
            let id = find_link_id(client, &link).await?;
            yes_arg.confirm(&format!("turn off link {link}"))?;
            let disabled = client.disable_link(id, &DisableLink { reason }).await?;
            Ok(print_line(&format!("Turned off link {} of {}.", disabled.url, disabled.organization))?)
        }
        FleetLinkCommand::Enable { link } => {
            client.enable_link(find_link_id(client, &link).await?).await?;
            Ok(print_line(&format!("Turned on link {link}."))?)
        }
    }
}

/// Returns the ID of the link with this host name, URL or ID.
async fn find_link_id(client: &ManagerClient, reference: &str) -> Result<LinkId> {
    if let Ok(id) = reference.parse::<LinkId>() {
        return Ok(id);
    }
    let links = client.fleet_links(Some(reference)).await?;
    let [link] = links.as_slice() else {
        bail!(CliError::NotFound(format!("there is no link {reference}; see `roadstead fleet link list`")));
    };
    Ok(link.id)
}
