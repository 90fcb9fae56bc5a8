//! `roadstead fleet org …` and `roadstead fleet cluster …`.

use anyhow::Result;
use base_ids::{ClusterId, Slug};
use client_rest::ManagerClient;
use fleet_model::recovery;
use fleet_model::replication::MoveReplica;
use fleet_model::safeguards::FindingRemedy;
use fleet_model::stops::Stop;
use fleet_model::store::UpdateStorage;
use serde_json::json;

use super::confirm::{confirm, counted, print_impact};
use super::{FleetSession, retained_volumes, search, shards, wait};
use crate::args::{FleetClusterCommand, FleetOrgCommand, OutputFormat};
use crate::output::{format_bytes, print_result, print_stderr, print_stop_preview, print_text, sanitize};

pub(super) async fn org(client: &ManagerClient, command: FleetOrgCommand) -> Result<()> {
    match command {
        FleetOrgCommand::List(output_args) => search::organizations(client, output_args.output).await,
        FleetOrgCommand::Get { name, output_args } => {
            search::organization(client, &name, output_args.output).await
        }
        FleetOrgCommand::Create { name, output_args } => {
            let created = client.create_organization(&name).await?;
            print_result(output_args.output, &created, &format!("Created organization {name}."))
        }
        FleetOrgCommand::Update { name, plan, yes_arg, output_args } => {
            let patch = json!({"plan": plan});
            let subscription = match client.update_subscription(&name, &patch).await {
                Err(refusal) => {
                    super::billing::confirm_lower_limits(refusal, &yes_arg)?;
                    client.lower_subscription(&name, &patch).await?
                }
                Ok(subscription) => subscription,
            };
            print_result(
                output_args.output,
                &subscription,
                &format!("Organization {name} has the plan {plan}."),
            )
        }
        FleetOrgCommand::Suspend { name, reason, confirm_args } => {
            let impact = client.preview_suspension(&name).await?;
            if confirm_args.dry_run {
                return print_impact(OutputFormat::Table, &impact);
            }
            impact.messages.iter().for_each(|message| print_stderr(&sanitize(message)));
            if impact.needs_confirmation {
                confirm(&confirm_args, &format!("suspend organization {name}"))?;
            }

            let patch = json!({"suspended": true, "suspension_reason": reason});
            client.update_subscription(&name, &patch).await?;
            print_text(&format!("Organization {name} is suspended."))
        }
        FleetOrgCommand::Resume { name } => {
            client
                .update_subscription(&name, &json!({"suspended": false, "suspension_reason": null}))
                .await?;
            print_text(&format!("Organization {name} is no longer suspended."))
        }
        FleetOrgCommand::Shard { name, output_args } => shards::show(client, &name, output_args.output).await,
        FleetOrgCommand::Move { name, shard, wait } => {
            shards::move_organization(client, &name, shard, &wait).await
        }
        FleetOrgCommand::Release { name } => {
            preview(client, Stop::OrganizationQuarantined, &name, None).await;
            client.release_organization(&name).await?;
            print_text(&format!("The deleted clusters of organization {name} are released from quarantine."))
        }
        FleetOrgCommand::NotifyRetainedVolumes { name, output_args } => {
            retained_volumes::notify(client, &name, output_args.output).await
        }
        FleetOrgCommand::Delete { name, confirm_args } => {
            print_stderr(&format!(
                "This erases organization {name} with {}, its API tokens, its usage and its audit log. It cannot be undone.",
                counted(client.members(&name).await?.len(), "member")
            ));
            if !confirm(&confirm_args, &format!("erase organization {name}"))? {
                return Ok(());
            }

            client.delete_organization(&name).await?;
            print_text(&format!("Deleted organization {name}."))
        }
    }
}

/// Prints the preview of a command that also succeeds without its stop, and says if the status lists none, so that a
/// wrong target is noticed.
async fn preview(client: &ManagerClient, stop: Stop, org: &Slug, cluster: Option<String>) {
    let is_ended = |remedy: &FindingRemedy| {
        (remedy.stop == Some(stop) || (stop == Stop::BackupConflict && remedy.can_accept_state))
            && remedy.organization.as_deref() == Some(org.as_str())
            && (cluster.is_none() || remedy.cluster_name == cluster)
    };

    print_stop_preview(stop);
    if let Ok(status) = client.fleet_status().await
        && !status.problems.iter().filter_map(|problem| problem.remedy.as_ref()).any(is_ended)
    {
        print_stderr(
            "`roadstead fleet status` lists no such stop for this target, so the command may have no effect.",
        );
    }
}

pub(super) async fn cluster(fleet: &FleetSession, command: FleetClusterCommand) -> Result<()> {
    use FleetClusterCommand::{
        AcceptState, ChooseReplica, DismissCopy, Move, Placement, Rebuild, Release, RotateKey, SetQuota,
    };
    let (Placement { target, .. }
    | Move { target, .. }
    | Release { target, .. }
    | SetQuota { target, .. }
    | RotateKey { target }
    | AcceptState { target, .. }
    | DismissCopy { target, .. }
    | ChooseReplica { target, .. }
    | Rebuild { target, .. }) = &command;
    let target = fleet.cluster(target).await?;
    let org = &target.org;
    let cluster = &target.cluster;
    let client = &fleet.client;
    // The status names clusters, so an ID is compared with none.
    let name = Some(target.to_string()).filter(|name| name.parse::<ClusterId>().is_err());

    match command {
        Placement { output_args, .. } => super::upgrade::print_placement(
            output_args.output,
            &client.cluster_placement(org, cluster).await?,
        ),
        Move { from, to, wait, .. } => {
            let done = format!("Moved the replica of cluster {target} off {from}.");
            let operation = client.move_replica(org, cluster, &MoveReplica { from, to }).await?;
            wait::report(client, operation, &wait, OutputFormat::Table, &done).await
        }
        Release { output_args, .. } => {
            preview(client, Stop::Quarantined, org, name).await;
            let released = client.release_cluster(org, cluster).await?;
            print_result(
                output_args.output,
                &released,
                &format!("Cluster {target} is released from quarantine."),
            )
        }
        SetQuota { mib, keys, memory_mib, output_args, .. } => {
            let quota_bytes = mib.map(|mib| mib << 20);
            let change = UpdateStorage { quota_bytes, quota_keys: keys, quota_memory_mib: memory_mib };
            let status = client.update_store(org, cluster, &change).await?;

            let size = format_bytes(status.bytes.quota);
            let mut sentence = format!("Cluster {target} may store {size} in {} keys.", status.keys.quota);
            if let Some(memory) = status.memory {
                sentence += &format!(" Each replica may use {} of memory.", format_bytes(memory.quota));
            }
            print_result(output_args.output, &status, &sentence)
        }
        RotateKey { .. } => {
            client.rotate_data_keys(org, cluster).await?;
            print_text(&format!("Every replica of cluster {target} has a new data key."))
        }
        AcceptState { yes_arg, .. } => {
            preview(client, Stop::BackupConflict, org, name).await;
            yes_arg.confirm(&format!("continue cluster {target} from its replicas"))?;
            client.accept_cluster_state(org, cluster).await?;
            print_text(&format!("Cluster {target} continues from the state of its replicas."))
        }
        DismissCopy { yes_arg, .. } => {
            preview(client, Stop::ReplicaSetAside, org, name).await;
            yes_arg.confirm(&format!("dismiss the set-aside copies of cluster {target}"))?;
            client.dismiss_cluster_copy(org, cluster).await?;
            print_text(&format!("The set-aside copies of cluster {target} are dismissed."))
        }
        ChooseReplica { cell, yes_arg, .. } => {
            print_stop_preview(Stop::ReplicasTied);
            yes_arg.confirm(&format!("continue cluster {target} from its replica on {cell}"))?;
            client
                .choose_cluster_replica(org, cluster, &recovery::ChooseReplica { cell: cell.clone() })
                .await?;
            print_text(&format!(
                "Cluster {target} continues from its replica on {cell}. `roadstead fleet status` lists the copies of \
                 the others."
            ))
        }
        Rebuild { yes_arg, .. } => {
            print_stop_preview(Stop::ReplicasLost);
            yes_arg.confirm(&format!("rebuild cluster {target} from its backup"))?;
            client.rebuild_cluster(org, cluster).await?;
            print_text(&format!(
                "Restoring cluster {target} from its backup. To follow it, run `roadstead fleet recovery-status`."
            ))
        }
    }
}
