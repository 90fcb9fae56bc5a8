//! `roadstead fleet brake`, `safeguard` and `confirm-clock`.

use anyhow::Result;
use client_rest::ManagerClient;
use fleet_model::clock::ConfirmClock;
use fleet_model::safeguards::{Safeguard, SafeguardMode, SafeguardStatus};
use fleet_model::stops::Stop;
use jiff::Timestamp;
use serde_json::json;

use crate::args::OutputFormat;
use crate::args::safeguards::{BrakeCommand, DataSafetyCommand, ModeChoice, SafeguardCommand};
use crate::output::{TableColumns, print_line, print_list, print_stop_preview, sanitize};

const COLUMNS: TableColumns<SafeguardStatus> = TableColumns {
    names: &["NAME", "MODE", "ALERT"],
    optional: &[],
    row: |SafeguardStatus { name, mode }| {
        vec![name.to_string(), describe_mode(*mode).to_owned(), format!("Roadstead{}", name.alert())]
    },
};

pub(super) async fn run(client: &ManagerClient, command: DataSafetyCommand) -> Result<()> {
    let message = match command {
        DataSafetyCommand::Brake(BrakeCommand::Apply { reason }) => {
            let brake = client.apply_brake(reason).await?;
            format!("{brake}; cells follow within ten seconds")
        }
        DataSafetyCommand::Brake(BrakeCommand::Release) => {
            print_stop_preview(Stop::Brake);
            client.release_brake().await?;
            "the brake is released".to_owned()
        }
        DataSafetyCommand::ConfirmClock => {
            print_stop_preview(Stop::ClockJump);
            let confirmed = client.confirm_clock(&ConfirmClock { now: Timestamp::now() }).await?;
            format!("the fleet's time is {:.0}", confirmed.now)
        }
        DataSafetyCommand::Safeguard(SafeguardCommand::List(args)) => return list(client, args.output).await,
        DataSafetyCommand::Safeguard(SafeguardCommand::Set { name, mode }) => {
            let patch = json!({name.replace('-', "_"): mode == ModeChoice::Enforced});
            client.update_safeguards(&patch).await?;
            return list(client, OutputFormat::Table).await;
        }
    };
    Ok(print_line(&sanitize(&message))?)
}

async fn list(client: &ManagerClient, output: OutputFormat) -> Result<()> {
    print_list(output, &client.fleet_status().await?.safeguards, &COLUMNS)
}

fn describe_mode(mode: SafeguardMode) -> &'static str {
    match mode {
        SafeguardMode::ReportOnly => "report-only",
        SafeguardMode::Enforced => "enforced",
    }
}

/// Returns one line that counts the enforced safeguards and names the others.
pub(super) fn summarize(safeguards: &[SafeguardStatus]) -> String {
    let names = |mode: SafeguardMode| -> Vec<&str> {
        safeguards.iter().filter(|status| status.mode == mode).map(|status| status.name.as_str()).collect()
    };

    let enforced = format!("{} of {} enforced", names(SafeguardMode::Enforced).len(), Safeguard::ALL.len());
    match names(SafeguardMode::ReportOnly).join(", ") {
        others if others.is_empty() => enforced,
        others => format!("{enforced}; {}: {others}", describe_mode(SafeguardMode::ReportOnly)),
    }
}
