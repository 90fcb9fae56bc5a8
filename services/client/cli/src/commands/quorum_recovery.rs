//! `roadstead fleet recover-quorum`.
//!
//! It sends back the survivors that it has shown, so the manager acts on exactly what the operator has confirmed.

use anyhow::{Result, ensure};
use client_rest::ManagerClient;
use fleet_model::recovery::{ClusterWithoutQuorum, RecoverQuorum, SurvivingReplica};
use fleet_model::stops::Stop;

use super::confirm::{confirm, counted, join_names};
use crate::args::{ConfirmArgs, OutputFormat};
use crate::output::{TableColumns, print_line, print_list, print_stderr, print_stop_preview, sanitize};

const COLUMNS: TableColumns<ClusterWithoutQuorum> = TableColumns {
    names: &["ORGANIZATION", "CLUSTER", "LOST", "SURVIVOR", "REVISION", "WHAT MAY BE LOST"],
    optional: &[],
    row: |cluster| {
        let survivor = cluster.survivor.as_ref();
        vec![
            cluster.organization.to_string(),
            cluster.name.to_string(),
            format!("{} of {}", cluster.lost_replicas, cluster.replicas),
            survivor.map_or_else(|| "-".to_owned(), |survivor| survivor.cell.to_string()),
            survivor.map_or_else(|| "-".to_owned(), |survivor| survivor.revision.to_string()),
            describe_loss(cluster),
        ]
    },
};

const LOST_CELLS_WARNING: &str = "Keep those cells off: until a manager has deleted their old replicas, these may \
    accept writes, which are lost.";

pub(super) async fn run(client: &ManagerClient, confirm_args: &ConfirmArgs) -> Result<()> {
    let plan = client.preview_quorum_recovery().await?;
    if plan.clusters.is_empty() {
        return Ok(print_line(
            "no cluster has its majority on lost cells; a cell counts as lost if `roadstead cell replace` has marked \
             it and it has stopped",
        )?);
    }

    print_line(&format!("lost cells: {}", join_names(&plan.lost_cells)))?;
    print_line(LOST_CELLS_WARNING)?;
    // The operator must read all of this before agreeing.
    print_list(OutputFormat::Wide, &plan.clusters, &COLUMNS)?;
    if plan.unlisted > 0 {
        print_line(&format!(
            "not listed: {}; run the command again afterward",
            counted(plan.unlisted, "cluster")
        ))?;
    }

    let survivors: Vec<SurvivingReplica> =
        plan.clusters.iter().filter_map(|cluster| cluster.survivor.clone()).collect();
    if !survivors.is_empty() {
        print_stop_preview(Stop::QuorumLost);
        confirm(confirm_args, &format!("recover {}", counted(survivors.len(), "cluster")))?;
    }
    if confirm_args.dry_run {
        return Ok(());
    }

    let mut recovered = 0;
    for batch in survivors.chunks(RecoverQuorum::MAX_CLUSTERS) {
        let result = client.recover_quorum(&RecoverQuorum { survivors: batch.to_vec() }).await?;
        recovered += batch.len().saturating_sub(result.failures.len());
        for cluster in &plan.clusters {
            if let Some(failure) = result.failures.iter().find(|failure| failure.cluster == cluster.id) {
                let reason = sanitize(&failure.reason);
                print_stderr(&format!(
                    "failed to recover {} of {}: {reason}",
                    cluster.name, cluster.organization
                ));
            }
        }
    }

    print_line(&format!("recovered {}", counted(recovered, "cluster")))?;
    for command in plan.clusters.iter().filter_map(fork_command) {
        print_line(&format!("to copy the writes that only the backup has into a new cluster: {command}"))?;
    }

    let remaining = (plan.clusters.len() - recovered) as u64 + plan.unlisted;
    ensure!(remaining == 0, "not recovered: {}; see the reasons above", counted(remaining, "cluster"));
    Ok(())
}

/// Returns the command that forks a cluster at the end of its backup, if the backup is ahead of the survivor.
fn fork_command(cluster: &ClusterWithoutQuorum) -> Option<String> {
    let ClusterWithoutQuorum { organization, name, .. } = cluster;
    let survivor = cluster.survivor.as_ref()?;
    let revision = cluster.backup_revision.filter(|revision| *revision > survivor.revision)?;
    Some(format!("roadstead cluster fork {name} --name {name}-backup --org {organization} --at {revision}"))
}

/// Compares the survivor with the backup, which is the only other record of what the lost cells had.
fn describe_loss(cluster: &ClusterWithoutQuorum) -> String {
    let Some(survivor) = &cluster.survivor else {
        return format!("cannot be recovered: {}", sanitize(cluster.obstacle.as_deref().unwrap_or_default()));
    };
    match cluster.backup_revision.zip(cluster.backup_at) {
        Some((revision, time)) if revision > survivor.revision => format!(
            "{} up to revision {revision} ({time}), which the backup has, and any later writes",
            counted(revision - survivor.revision, "revision")
        ),
        Some((_, time)) => format!("writes after {time}, if the survivor missed any"),
        None => "writes that the survivor missed; there is no backup to compare it with".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_that_is_ahead_is_named_by_its_revision() {
        let id = base_ids::ClusterId::generate();
        let survivor = SurvivingReplica { cluster: id, epoch: 0, cell: "a".parse().unwrap(), revision: 40 };
        let mut cluster = ClusterWithoutQuorum {
            id,
            organization: "acme".parse().unwrap(),
            name: "shop".parse().unwrap(),
            replicas: 3,
            lost_replicas: 2,
            survivor: Some(survivor),
            obstacle: None,
            backup_revision: Some(42),
            backup_at: Some("2026-01-02T15:04:05.678Z".parse().unwrap()),
        };
        let loss = describe_loss(&cluster);
        assert!(loss.starts_with("2 revisions up to revision 42 (2026-01-02T15:04:05.678Z)"), "{loss}");
        let expected = "roadstead cluster fork shop --name shop-backup --org acme --at 42";
        assert_eq!(fork_command(&cluster).as_deref(), Some(expected));

        cluster.backup_revision = Some(40);
        assert_eq!(fork_command(&cluster), None);
    }
}
