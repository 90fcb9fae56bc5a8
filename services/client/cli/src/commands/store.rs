//! `roadstead cluster usage` and `roadstead cluster storage`.

use anyhow::Result;
use fleet_model::store::{QuotaUsage, StorageStatus};

use super::FleetSession;
use crate::args::StorageCommand;
use crate::output::{TableColumns, format_bytes, print_one};

const STORAGE_COLUMNS: TableColumns<StorageStatus> = TableColumns {
    names: &["REVISION", "SIZE", "KEYS", "MEMORY", "ALARM"],
    optional: &[],
    row: |status| {
        let quotas = [("bytes", Some(status.bytes)), ("keys", Some(status.keys)), ("memory", status.memory)];
        let describe =
            |usage: QuotaUsage| format!("{} of {}", format_bytes(usage.used), format_bytes(usage.quota));
        let keys = format!("{} of {}", status.keys.used, status.keys.quota);
        let memory = status.memory.map_or_else(|| "-".to_owned(), describe);
        let alarms: Vec<&str> = quotas
            .iter()
            .filter(|(_, usage)| usage.is_some_and(|usage| usage.alarm))
            .map(|(name, _)| *name)
            .collect();
        let alarm = if alarms.is_empty() { "none".to_owned() } else { alarms.join(",") };
        vec![status.revision.to_string(), describe(status.bytes), keys, memory, alarm]
    },
};

pub(super) async fn run(fleet: &FleetSession, verb: StorageCommand) -> Result<()> {
    let client = &fleet.client;
    match verb {
        StorageCommand::Usage { target, output_args } => {
            let target = fleet.cluster(&target).await?;
            let usage = client.cluster_usage(&target.org, &target.cluster).await?;
            super::usage::print_usage(output_args.output, &usage)
        }
        StorageCommand::Storage { target, output_args } => {
            let target = fleet.cluster(&target).await?;
            print_one(
                output_args.output,
                &client.store(&target.org, &target.cluster).await?,
                &STORAGE_COLUMNS,
            )
        }
    }
}
