//! `roadstead fleet status`, `roadstead fleet incidents` and `roadstead fleet support-bundle`.

use std::path::Path;

use anyhow::{Result, ensure};
use client_support::LogSource;
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::status::{CellStatus, FleetStatus};

use super::connect;
use crate::LocalAdminAddress;
use crate::args::{ConnectionArgs, MonitoringCommand, OutputFormat};
use crate::layout::DataDirLayout;
use crate::output::{TableColumns, print_document, print_line, print_list, print_stderr, sanitize};

const MANUAL_COLLECTION_ADVICE: &str = "on each machine, save the output of `journalctl --unit='roadstead-*' --since=-1d` and of \
 `curl http://ADDRESS/metrics`, where ADDRESS is `admin.listen` in the configuration file";

const CELL_COLUMNS: TableColumns<CellStatus> = TableColumns {
    names: &[
        "CELL",
        "ZONE",
        "REPLICAS",
        "LEADERS",
        "ELECTED",
        "MEMORY",
        "DISK",
        "CPU-WAIT",
        "FSYNC",
        "BACKUP-LAG",
        "CONNS",
        "REQ/S",
        "5XX/S",
        "LATENCY",
    ],
    optional: &["CONNS", "ELECTED", "REQ/S", "FSYNC", "LATENCY", "CPU-WAIT", "ZONE"],
    row: |cell| {
        let mut row = vec![cell.name.to_string(), cell.zone.clone()];
        let used = |free: u64, total: u64| format!("{}%", 100 - (free * 100 / total.max(1)).min(100));
        let milliseconds = |seconds: f64| format!("{:.1}ms", seconds * 1000.0);
        row.extend(cell.stats.iter().flat_map(|stats| {
            [
                stats.replicas.values().sum::<u64>().to_string(),
                stats.leaders.to_string(),
                stats.leader_changes.to_string(),
                used(stats.resources.memory_free_bytes, stats.resources.memory_total_bytes),
                used(stats.resources.disk_free_bytes, stats.resources.disk_total_bytes),
                stats
                    .resources
                    .cpu_pressure_percent
                    .map_or_else(|| "-".to_owned(), |percent| format!("{percent}%")),
                milliseconds(stats.average_fsync_seconds),
                format!("{}s", stats.backup_lag_seconds),
                stats.connections.to_string(),
                format!("{:.1}", stats.requests_per_second),
                format!("{:.1}", stats.errors_per_second),
                milliseconds(stats.average_latency_seconds),
            ]
        }));
        row.resize(CELL_COLUMNS.names.len(), "-".to_owned());
        row
    },
};

pub(super) async fn run(
    connection: &ConnectionArgs,
    verb: MonitoringCommand,
    admin_address: Option<LocalAdminAddress>,
) -> Result<()> {
    let client = connect(connection)?.client;
    match verb {
        MonitoringCommand::Status { check, output_args } => {
            let status = client.fleet_status().await?;
            match output_args.output {
                output if output.is_table() => print_status(output, &status)?,
                output => print_document(output, &status)?,
            }
            ensure!(!check || status.problems.is_empty(), "the fleet needs attention");
        }
        MonitoringCommand::Incidents { org, cluster, cell, output_args } => {
            let cluster = match org.as_ref().zip(cluster) {
                Some((org, cluster)) => Some(client.cluster(org, cluster).await?.id),
                None => None,
            };
            let filter = fleet_model::incident::IncidentFilter { cluster, organization: org, cell };
            let incidents = client.fleet_incidents(&filter).await?;
            crate::output::print_list(output_args.output, &incidents, &super::incidents::OPERATOR_COLUMNS)?;
        }
        MonitoringCommand::SupportBundle { file, logs_command } => {
            let up_logs =
                DataDirLayout::new(connection.data.as_deref().unwrap_or(Path::new(".roadstead"))).logs();
            let logs = match logs_command {
                Some(command) => LogSource::Command(command),
                None if up_logs.is_dir() => LogSource::Directory(up_logs),
                None => LogSource::LocalJournal,
            };

            let admin_ports: Vec<_> =
                FleetRole::ALL.into_iter().filter_map(|role| Some((role, admin_address?(role)))).collect();
            let bundle = client_support::collect(&client, &logs, &admin_ports).await;
            bundle.errors.iter().for_each(|error| print_stderr(&sanitize(error)));
            ensure!(!bundle.is_empty(), "nothing could be collected; {MANUAL_COLLECTION_ADVICE}");
            if !bundle.has_status {
                print_stderr(&format!(
                    "warning: without the fleet's status, the bundle covers only this machine; {MANUAL_COLLECTION_ADVICE}"
                ));
            }

            base_files::write_private(&std::path::absolute(&file)?, &bundle.to_archive()?)?;
            print_line(&format!("Wrote {}.", file.display()))?;
        }
    }
    Ok(())
}

fn describe_confinement(members: &[FleetMember]) -> String {
    let unconfined = members.iter().filter(|member| member.unconfined);
    let names: Vec<String> = unconfined.map(|member| format!("{} {}", member.role, member.name)).collect();
    match names.is_empty() {
        true => "all cells, gateways and edges".to_owned(),
        false => format!("incomplete on {}, because the kernel lacks Landlock or seccomp", names.join(", ")),
    }
}

fn print_status(output: OutputFormat, status: &FleetStatus) -> Result<()> {
    // The manager notices an unreachable cell within seconds, but a cell's missing heartbeats only after 90 s.
    let is_online = |member: &FleetMember| {
        let is_unreachable = |cell: &CellStatus| cell.name == member.name && !cell.reachable;
        member.online && !(member.role == FleetRole::Cell && status.cells.iter().any(is_unreachable))
    };

    let online = |role: FleetRole| {
        let members = || status.members.iter().filter(|member| member.role == role);
        let online = members().filter(|&member| is_online(member)).count();
        let all = members().count();
        (all > 0).then(|| format!("{online} of {all} {role}s"))
    };
    let online: Vec<String> = FleetRole::ALL.into_iter().filter_map(online).collect();

    let clusters = &status.clusters;
    let isolation = &status.isolation;
    let by_state: Vec<String> =
        clusters.by_state.iter().map(|(state, count)| format!("{count} {state}")).collect();
    let versions: Vec<&str> = status.versions().into_iter().collect();
    let first_expiry = status.members.iter().map(|member| member.certificate_expires_at).min();
    let backup = status.manager_backup_age_seconds.map(|age| format!("{} minutes old", age / 60));

    if status.is_drill {
        print_line("This fleet is a drill.\n")?;
    }
    for line in [
        format!("Online:           {}", online.join(", ")),
        format!("Version:          {} (format {})", versions.join(", "), status.format),
        format!("Clusters:         {}", by_state.join(", ")),
        format!("Quorum:           {} degraded, {} unavailable", clusters.degraded, clusters.unavailable),
        format!(
            "Dedicated cells:  {} of {} free, {} clusters waiting",
            isolation.free_dedicated_cells, isolation.dedicated_cells, isolation.waiting_clusters
        ),
        format!("Confinement:      {}", describe_confinement(&status.members)),
        format!("Safeguards:       {}", super::safeguards::summarize(&status.safeguards)),
        format!("Certificates:     valid until {:.0}", first_expiry.unwrap_or_default()),
        format!("Database backup:  {}", backup.as_deref().unwrap_or("not configured")),
        String::new(),
    ] {
        print_line(&sanitize(&line))?;
    }

    print_list(output, &status.cells, &CELL_COLUMNS)?;

    print_line(if status.problems.is_empty() { "\nThe fleet is healthy." } else { "\nProblems:" })?;
    for problem in &status.problems {
        print_line(&sanitize(&format!("  {} ({})", problem.message, problem.alert)))?;
        if let Some(remedy) = &problem.remedy {
            for line in
                remedy.command.iter().map(|command| format!("Run:   {command}")).chain(remedy.preview())
            {
                print_line(&sanitize(&format!("    {line}")))?;
            }
        }
    }

    let needs_cells = status.clusters.unavailable > 0 && status.cells.iter().any(|cell| !cell.reachable);
    if needs_cells && status.problems.iter().all(|problem| problem.remedy.is_none()) {
        print_line(
            "\nStart the unreachable cells. Mark each that is gone for good with `roadstead cell replace CELL \
             --wait=false`, and the status then names the next command.",
        )?;
    }
    Ok(())
}
