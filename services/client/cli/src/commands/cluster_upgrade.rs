//! `roadstead cluster upgrade` and `roadstead cluster rollback`.

use anyhow::{Context, Result, ensure};
use client_rest::{cluster_path, encode_segment};
use fleet_model::cluster_upgrade::{RollBackCluster, UpgradeCluster, UpgradeFinding, UpgradeReport};
use fleet_model::dry_run::DryRun;
use fleet_model::{Cluster, Operation};

use super::confirm::PlannedChange;
use super::{FleetSession, wait};
use crate::args::cluster_upgrade::{ClusterUpgradeCommand, VersionChangeArgs};
use crate::output::{TableColumns, print, print_line, print_result, print_stderr, sanitize};

const FINDING_COLUMNS: TableColumns<UpgradeFinding> = TableColumns {
    names: &["FINDING", "BLOCKING", "MESSAGE"],
    optional: &[],
    row: |finding| {
        vec![
            finding.kind.clone(),
            if finding.blocking { "yes" } else { "no" }.to_owned(),
            finding.message.clone(),
        ]
    },
};

pub(super) async fn run(fleet: &FleetSession, command: ClusterUpgradeCommand) -> Result<()> {
    let (ClusterUpgradeCommand::Upgrade { change: args, .. } | ClusterUpgradeCommand::Rollback(args)) =
        &command;
    let client = &fleet.client;
    let target = fleet.cluster(&args.target).await?;
    let path = cluster_path(&target.org, &target.cluster);
    let output = args.output_args.output;
    let version = args.to.clone();
    let force = args.force;

    let operation: Operation = match &command {
        ClusterUpgradeCommand::Upgrade { finalize: true, .. } => {
            let cluster: Cluster = client.post(&format!("{path}/upgrade/finalize"), None::<&()>).await?;
            let sentence =
                format!("The upgrade of cluster {target} to {} is final.", cluster.kubernetes_version);
            return print_result(output, &cluster, &sentence);
        }
        ClusterUpgradeCommand::Upgrade { rehearse, confirm_args, .. } => {
            let report = fetch_report(fleet, &path, version.as_deref()).await?;
            if args.check {
                return print_report(args, &report);
            }
            // The request names the blocking findings if it is refused.
            for finding in report.findings.iter().filter(|finding| !finding.blocking || force || *rehearse) {
                print_stderr(&format!("warning: {}", sanitize(&finding.message)));
            }

            // A rehearsal changes only a fork.
            let change = DryRun::UpgradeCluster { version: version.clone() };
            let planned = PlannedChange { target: &target, change, args: confirm_args, output };
            if !rehearse && !planned.review(client, &format!("upgrade cluster {target}")).await? {
                return Ok(());
            }

            let request = UpgradeCluster { version, rehearse: *rehearse, force };
            client.post(&format!("{path}/upgrade"), Some(&request)).await?
        }
        ClusterUpgradeCommand::Rollback(_) if args.check => {
            let previous = fetch_report(fleet, &path, None).await?.rollback_version;
            let version =
                version.or(previous).context("the cluster has no upgrade that can be rolled back")?;
            return print_report(args, &fetch_report(fleet, &path, Some(&version)).await?);
        }
        ClusterUpgradeCommand::Rollback(_) => {
            client.post(&format!("{path}/rollback"), Some(&RollBackCluster { version, force })).await?
        }
    };

    wait::report_message(client, operation, &args.wait, output).await
}

async fn fetch_report(fleet: &FleetSession, path: &str, version: Option<&str>) -> Result<UpgradeReport> {
    let query = version.map(|version| format!("?version={}", encode_segment(version))).unwrap_or_default();
    Ok(fleet.client.get(&format!("{path}/upgrade{query}")).await?)
}

fn print_report(args: &VersionChangeArgs, report: &UpgradeReport) -> Result<()> {
    let output = args.output_args.output;
    let is_table = output.is_table();
    if is_table {
        let automatic = report.automatic_upgrade_at.map(|time| time.to_string());
        for (label, value) in [
            ("Version:", report.version.as_str()),
            ("Checked version:", report.target_version.as_str()),
            ("Rollback to:", report.rollback_version.as_deref().unwrap_or("-")),
            ("Automatic upgrade:", automatic.as_deref().unwrap_or("-")),
            ("Findings:", report.findings.len().to_string().as_str()),
        ] {
            print_line(&format!("{label:<19}{}", sanitize(value)))?;
        }
    }
    if !is_table || !report.findings.is_empty() {
        print(output, report, &report.findings, &FINDING_COLUMNS)?;
    }
    ensure!(
        report.findings.iter().all(|finding| !finding.blocking),
        "the pre-flight check has blocking findings"
    );
    Ok(())
}
