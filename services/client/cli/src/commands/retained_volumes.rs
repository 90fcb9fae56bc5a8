//! `roadstead org retained-volume` and `roadstead fleet org notify-retained-volumes`.

use anyhow::{Result, bail};
use base_ids::{ClusterId, Slug};
use client_rest::ManagerClient;
use fleet_model::cloud::RetainedVolume;

use super::FleetSession;
use super::confirm::{confirm, counted};
use crate::args::OutputFormat;
use crate::args::cloud::RetainedVolumeCommand;
use crate::exit::CliError;
use crate::output::{
    TableColumns, format_bytes, print_line, print_list, print_result, print_stderr, sanitize,
};

const COLUMNS: TableColumns<RetainedVolume> = TableColumns {
    names: &["ID", "KIND", "SIZE", "PROVIDER", "CLUSTER", "NAME", "STATE"],
    optional: &["PROVIDER", "KIND"],
    row: |volume| {
        let state = match volume.operator_may_delete_at {
            _ if volume.deleting => "deleting".to_owned(),
            Some(at) => format!("the operator may delete it from {at:.0}"),
            None => "retained".to_owned(),
        };
        vec![
            volume.id.clone(),
            volume.kind.clone(),
            format_bytes(volume.size_bytes),
            volume.provider.clone(),
            volume.cluster.clone(),
            volume.name.clone(),
            state,
        ]
    },
};

pub(super) async fn run(fleet: &FleetSession, command: RetainedVolumeCommand) -> Result<()> {
    use RetainedVolumeCommand::{Delete, List};
    let (List { org_args, .. } | Delete { org_args, .. }) = &command;
    let org = fleet.org(org_args).await?;
    let client = &fleet.client;

    match command {
        List { output_args, .. } => {
            print_list(output_args.output, &client.retained_volumes(&org).await?, &COLUMNS)
        }
        Delete { ids, confirm_args, .. } => {
            let mut volumes = client.retained_volumes(&org).await?;
            volumes.retain(|volume| ids.contains(&volume.id));
            if let Some(id) = ids.iter().find(|id| volumes.iter().all(|volume| volume.id != **id)) {
                bail!(CliError::NotFound(format!("{org} has no retained volume {id}; nothing was deleted")));
            }

            for RetainedVolume { kind, id, size_bytes, cluster, name, .. } in &volumes {
                let size = format_bytes(*size_bytes);
                print_stderr(&sanitize(&format!("{kind} {id}: {size}, {name} of the cluster {cluster}")));
            }
            if !confirm(&confirm_args, "destroy this data")? {
                return Ok(());
            }

            for RetainedVolume { kind, id, provider, .. } in &volumes {
                client.delete_retained_volume(&org, provider, id).await?;
                print_line(&sanitize(&format!("Deleted {kind} {id}.")))?;
            }
            Ok(())
        }
    }
}

pub(super) async fn notify(client: &ManagerClient, org: &Slug, output: OutputFormat) -> Result<()> {
    let notified = client.notify_retained_volumes(org).await?;
    let volumes = counted(notified.items.len(), "retained volume");
    print_result(output, &notified, &format!("The admins of {org} have a notice for {volumes}."))
}

/// Tells the user about the volumes that a purge has left. The purge has succeeded, so a failure is ignored.
pub(super) async fn print_hint(client: &ManagerClient, org: &Slug, cluster: ClusterId) {
    let volumes = client.retained_volumes(org).await.unwrap_or_default();
    let count = volumes.iter().filter(|volume| volume.cluster_id == cluster).count();
    if count > 0 {
        print_stderr(&format!(
            "the cluster has left {}; see `roadstead org retained-volume list --org {org}`. Billing continues until \
             the deletion",
            counted(count, "retained volume")
        ));
    }
}
