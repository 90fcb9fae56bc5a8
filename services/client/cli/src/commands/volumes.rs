//! `roadstead cluster volume`.

use anyhow::Result;
use fleet_model::volumes::ClusterVolume;

use super::confirm::confirm;
use super::{FleetSession, TargetCluster};
use crate::args::ConfirmArgs;
use crate::args::volumes::ClusterVolumeCommand;
use crate::exit::CliError;
use crate::output::{TableColumns, format_bytes, print_line, print_list, print_stderr, sanitize};

const COLUMNS: TableColumns<ClusterVolume> = TableColumns {
    names: &[
        "ID",
        "KIND",
        "CLAIM",
        "SIZE",
        "ZONE",
        "POLICY",
        "CREATED",
        "SOURCE",
        "SET",
        "CONSISTENCY",
        "STATE",
    ],
    optional: &["ZONE", "SOURCE", "POLICY", "SET"],
    row: |volume| {
        let in_words = |name: &str| name.replace('_', " ");
        let mut kind = volume.kind.clone();
        if let Some(reason) = &volume.reason {
            kind += &format!(" ({})", in_words(reason));
        }

        vec![
            volume.id.clone(),
            kind,
            volume.claim.clone(),
            format_bytes(volume.size_bytes),
            volume.zone.clone(),
            if volume.retain { "Retain" } else { "Delete" }.to_owned(),
            format!("{:.0}", volume.created_at),
            volume.source_volume.clone().unwrap_or_default(),
            volume.set.clone().unwrap_or_default(),
            in_words(volume.consistency.as_deref().unwrap_or_default()),
            in_words(&volume.state),
        ]
    },
};

pub(super) async fn run(fleet: &FleetSession, command: ClusterVolumeCommand) -> Result<()> {
    let client = &fleet.client;
    match command {
        ClusterVolumeCommand::List { target, output_args } => {
            let target = fleet.cluster(&target).await?;
            let volumes = client.cluster_volumes(&target.org, &target.cluster).await?;
            print_list(output_args.output, &volumes, &COLUMNS)
        }
        ClusterVolumeCommand::DeleteSnapshot { id, target, confirm_args } => {
            delete_snapshot(fleet, &fleet.cluster(&target).await?, &id, &confirm_args).await
        }
        ClusterVolumeCommand::HandOver { id, target, confirm_args } => {
            hand_over(fleet, &fleet.cluster(&target).await?, &id, &confirm_args).await
        }
        ClusterVolumeCommand::ApproveHandover { id, target, confirm_args } => {
            let target = fleet.cluster(&target).await?;
            print_stderr(&format!(
                "An admin of {} can then hand over volume {id}. It stays in your account, but the fleet no longer \
                 bills, lists or deletes it. An approval cannot be withdrawn.",
                target.org
            ));
            if confirm(&confirm_args, "approve the handover")? {
                client.approve_volume_handover(&target.org, &target.cluster, &id).await?;
                print_line(&format!("Approved the handover of volume {id}."))?;
            }
            Ok(())
        }
    }
}

async fn delete_snapshot(
    fleet: &FleetSession,
    target: &TargetCluster,
    id: &str,
    args: &ConfirmArgs,
) -> Result<()> {
    let volumes = fleet.client.cluster_volumes(&target.org, &target.cluster).await?;
    let snapshot = volumes.iter().find(|item| item.kind == "snapshot" && item.id == id).ok_or_else(|| {
        CliError::NotFound(format!(
            "cluster {target} has no snapshot {id}; see `roadstead cluster volume list`"
        ))
    })?;

    print_stderr(&sanitize(&format!(
        "Snapshot {id} has the data of the claim {} from {:.0}. No undo or restore can use it afterwards.",
        snapshot.claim, snapshot.created_at
    )));
    for other in volumes.iter().filter(|item| item.set.is_some() && item.set == snapshot.set) {
        if other.id != id && !other.retain {
            print_stderr(&sanitize(&format!(
                "Snapshot {} of the claim {} is in the same set, and is deleted too.",
                other.id, other.claim
            )));
        }
    }

    if confirm(args, "delete this snapshot")? {
        fleet.client.delete_volume_snapshot(&target.org, &target.cluster, id).await?;
        print_line(&format!("Deleting snapshot {id}."))?;
    }
    Ok(())
}

async fn hand_over(fleet: &FleetSession, target: &TargetCluster, id: &str, args: &ConfirmArgs) -> Result<()> {
    let volumes = fleet.client.cluster_volumes(&target.org, &target.cluster).await?;
    let volume = volumes.iter().find(|volume| volume.is_volume(id)).ok_or_else(|| {
        CliError::NotFound(format!(
            "cluster {target} has no volume {id}; see `roadstead cluster volume list`"
        ))
    })?;

    print_stderr(&sanitize(&format!(
        "Volume {id} has {} for the claim {}. It stays at the provider {} with its data, and leaves cluster {target} \
         for good: pods there can no longer use it, and no restore brings it back. The fleet stops billing it, and \
         never deletes it.",
        format_bytes(volume.size_bytes),
        volume.claim,
        volume.provider
    )));
    if !confirm(args, "hand over this volume")? {
        return Ok(());
    }

    fleet.client.hand_over_volume(&target.org, &target.cluster, id).await?;
    print_line(&format!(
        "Handed over volume {id}. To bind it in the target, export the cluster and load it again."
    ))?;
    Ok(())
}
