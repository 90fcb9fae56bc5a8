//! `roadstead cluster restore-points|restore|fork|undelete|view` and `roadstead fleet verify-backups`.

use anyhow::{Context, Result, ensure};
use fleet_client::ManagerClient;
use fleet_model::backup::{
    CreateFork, Fork, RestoreCluster, RestoreResult, RestoreWindow, Undelete, VerifiedBackup,
};

use super::restore_preview::{Change, Decision, report_lost_volumes, review};
use super::{FleetSession, wait};
use crate::args::{BackupCommand, OutputFormat};
use crate::output::{TableColumns, print_list, print_one, print_raw, print_stderr};

const WINDOW_COLUMNS: TableColumns<RestoreWindow> = TableColumns {
    names: &["FROM", "TO", "FIRST-REVISION", "LAST-REVISION"],
    row: |RestoreWindow { first, last }| {
        vec![
            first.time.to_string(),
            last.time.to_string(),
            first.revision.to_string(),
            last.revision.to_string(),
        ]
    },
};

const RESTORE_COLUMNS: TableColumns<RestoreResult> = TableColumns {
    names: &["AS-OF", "REVISION", "WRITTEN", "DELETED", "PREVIOUS-REVISION"],
    row: |done| {
        let numbers = [done.point.revision, done.written, done.deleted, done.previous_revision];
        [done.point.time.to_string()].into_iter().chain(numbers.iter().map(u64::to_string)).collect()
    },
};

const FORK_COLUMNS: TableColumns<Fork> = TableColumns {
    names: &["NAME", "STATE", "ID", "AS-OF", "REVISION"],
    row: |Fork { cluster, point }| {
        vec![
            cluster.name.to_string(),
            cluster.state.as_str().to_owned(),
            cluster.id.to_string(),
            point.time.to_string(),
            point.revision.to_string(),
        ]
    },
};

const VERIFICATION_COLUMNS: TableColumns<VerifiedBackup> = TableColumns {
    names: &["ORGANIZATION", "CLUSTER", "ID", "RESULT"],
    row: |backup| {
        let result = backup.problem.as_deref().unwrap_or("ok").to_owned();
        vec![backup.organization.to_string(), backup.name.to_string(), backup.id.to_string(), result]
    },
};

/// Prints the results of a verification run, and fails if any backup is unusable or has no result yet.
pub(super) async fn verify_backups(client: &ManagerClient, output: OutputFormat) -> Result<()> {
    let run = client.verify_backups().await?;
    print_list(output, &run.backups, &VERIFICATION_COLUMNS)?;
    if run.unfinished == 0 && run.backups.is_empty() {
        print_stderr("nothing was verified: the fleet has no clusters, or backups are disabled");
    }
    let failed = run.backups.iter().filter(|backup| backup.problem.is_some()).count();
    let unfinished = match run.unfinished {
        0 => String::new(),
        count => format!("; {count} more have no result yet"),
    };
    ensure!(failed == 0, "failed to verify {failed} of {} backups{unfinished}", run.backups.len());
    ensure!(
        run.unfinished == 0,
        "backups that have no result yet: {}; their verification continues, and `roadstead fleet status` shows \
         failures and an unavailable backup store",
        run.unfinished
    );
    Ok(())
}

pub(super) async fn run_backup_command(fleet: &FleetSession, command: BackupCommand) -> Result<()> {
    let client = &fleet.client;
    match command {
        BackupCommand::RestorePoints { cluster, org_args, output_args } => {
            let points = client.restore_points(&fleet.org(&org_args).await?, &cluster).await?;
            if points.failing {
                print_stderr("new changes currently cannot be backed up; see the log of the cluster's cell");
            }
            if points.incomplete {
                print_stderr(
                    "incomplete: a restore could not finish and left a partial state; run the restore again",
                );
            }
            if points.restoring {
                print_stderr("restoring: a restore is in progress");
            }
            print_list(output_args.output, &points.windows, &WINDOW_COLUMNS)
        }
        BackupCommand::Restore { cluster, to, with_rbac, preview_args, org_args, output_args } => {
            let org = fleet.org(&org_args).await?;
            let request = RestoreCluster {
                point: to,
                with_rbac,
                replace_lost_volumes: preview_args.replace_lost_volumes,
            };
            let preview = client.preview_restore(&org, &cluster, &request).await;
            let decision = review(Change::Restore, preview, &preview_args, output_args.output)?;
            let Decision::Proceed { replace_lost_volumes } = decision else { return Ok(()) };

            let result =
                client.restore(&org, &cluster, &RestoreCluster { replace_lost_volumes, ..request }).await?;
            report_lost_volumes(result.lost_volumes);
            if result.rbac_withheld > 0 {
                print_stderr(&format!(
                    "roles and bindings not restored: {}; use --with-rbac to restore them",
                    result.rbac_withheld
                ));
            }
            print_one(output_args.output, &result, &RESTORE_COLUMNS)
        }
        BackupCommand::Fork { source, name, at, replicas, preview_args, org_args, wait, output_args } => {
            let org = fleet.org(&org_args).await?;
            let preview = client.preview_fork(&org, &source, at, preview_args.replace_lost_volumes).await;
            let decision = review(Change::Fork, preview, &preview_args, output_args.output)?;
            let Decision::Proceed { replace_lost_volumes } = decision else { return Ok(()) };

            let request =
                CreateFork { source: source.to_string(), name, point: at, replicas, replace_lost_volumes };
            let mut fork = client.fork(&org, &request).await?;
            if let Some(id) = fork.cluster.operation.filter(|_| wait.wait) {
                wait::with_progress(client, &org, id, wait.timeout).await?;
                fork.cluster = client.cluster(&org, fork.cluster.id).await?;
            }
            print_one(output_args.output, &fork, &FORK_COLUMNS)
        }
        BackupCommand::Undelete {
            cluster,
            resource,
            name,
            namespace,
            preview_args,
            org_args,
            output_args,
        } => {
            let org = fleet.org(&org_args).await?;
            let request = Undelete {
                resource,
                namespace,
                name,
                replace_lost_volumes: preview_args.replace_lost_volumes,
            };
            let preview = client.preview_undelete(&org, &cluster, &request).await;
            let decision = review(Change::Undelete, preview, &preview_args, output_args.output)?;
            let Decision::Proceed { replace_lost_volumes } = decision else { return Ok(()) };

            let result =
                client.undelete(&org, &cluster, &Undelete { replace_lost_volumes, ..request }).await?;
            report_lost_volumes(result.lost_volumes);
            print_one(output_args.output, &result, &RESTORE_COLUMNS)
        }
        BackupCommand::View { cluster, at, org_args } => {
            let org = fleet.org(&org_args).await?;
            let point = client.restore_point(&org, &cluster, at).await?;
            let created = client.kubeconfig(&org, &cluster).await?;

            let mut kubeconfig: serde_json::Value = serde_yaml::from_str(&created.kubeconfig)?;
            let server = kubeconfig
                .pointer_mut("/clusters/0/cluster/server")
                .context("the kubeconfig has no server")?;
            *server = format!("{}/history/{}", server.as_str().unwrap_or_default(), point.revision).into();

            print_raw(&serde_yaml::to_string(&kubeconfig)?)?;
            print_stderr(&format!(
                "this kubeconfig shows {point}; its certificate is yours and also works for the live cluster"
            ));
            Ok(())
        }
    }
}
