//! `roadstead fleet export`: writes one cluster's objects to a file, from the bucket and the fleet key alone.
//!
//! Not here: the choice of objects and the file's format, which `roadstead cluster export` shares (`client-cli`).

use anyhow::{Context, Result, bail};
use base_clock::rfc3339;
use client_cli::args::FleetExportArgs;
use client_cli::output::print_stderr;
use fleet_model::ClusterRef;
use fleet_model::recovery::RecoveringCluster;

use crate::fleet_backup::FleetBackup;

/// Exports the newest state in a cluster's backup. It writes nothing to the bucket, and contacts no member.
///
/// # Errors
/// Fails if the cluster is not in the database's backup, or if its own backup or any object in it cannot be read.
pub async fn run(args: FleetExportArgs) -> Result<()> {
    let backup = FleetBackup::read(&args.config, args.fleet_id).await?;
    backup.fleet.warnings.iter().for_each(|warning| print_stderr(&format!("warning: {warning}")));

    let cluster = find_cluster(&backup.clusters, &args)?;
    let name = format!("{}/{}", cluster.organization, cluster.name);
    let reader = backup.open_reader(&cluster.shard, args.backup_key.as_deref())?;
    let state = reader.read_objects(cluster.id).await;
    let state = state.with_context(|| format!("failed to read the backup of cluster {name}"))?;

    print_stderr(&format!(
        "the backup of cluster {name} ends at revision {}; its last change was at {}",
        state.revision,
        rfc3339(state.last_change_at)
    ));
    client_cli::write_export(state.objects, state.revision, &args.file)
}

/// Finds the cluster that `args` name. A deleted cluster keeps its name until it is purged, so names can repeat even
/// within an organization.
fn find_cluster<'a>(
    clusters: &'a [RecoveringCluster],
    args: &FleetExportArgs,
) -> Result<&'a RecoveringCluster> {
    let is_named = |cluster: &&RecoveringCluster| match &args.cluster {
        ClusterRef::Id(id) => cluster.id == *id,
        ClusterRef::Name(name) => cluster.name == *name,
    };
    let is_in_organization =
        |cluster: &&RecoveringCluster| args.org.as_ref().is_none_or(|org| cluster.organization == *org);

    let matches: Vec<_> = clusters.iter().filter(is_named).filter(is_in_organization).collect();
    match matches[..] {
        [cluster] => Ok(cluster),
        [] => bail!(
            "the backup has no cluster {}{}; `roadstead fleet recover --rehearse` lists the clusters",
            args.cluster,
            args.org.as_ref().map(|org| format!(" in organization {org}")).unwrap_or_default()
        ),
        _ => {
            let describe =
                |cluster: &&RecoveringCluster| format!("{} in {}", cluster.id, cluster.organization);
            let choices: Vec<String> = matches.iter().map(describe).collect();
            bail!(
                "several clusters are named {}; pass one of these IDs: {}",
                args.cluster,
                choices.join(", ")
            )
        }
    }
}
