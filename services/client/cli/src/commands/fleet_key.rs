//! `roadstead fleet key status|rotate`.
//!
//! Not here: `add` and `retire`, which edit the key file (`host-setup`).

use anyhow::{Context, Result, ensure};
use client_rest::ManagerClient;
use fleet_model::fleet_key::{FleetKeyInfo, FleetKeyState, FleetKeyStatus};

use super::confirm::confirm;
use super::{connect, needs_server};
use crate::args::{ConfirmArgs, ConnectionArgs, FleetKeyCommand, OutputFormat};
use crate::output::{TableColumns, print, print_line, sanitize};

const COLUMNS: TableColumns<FleetKeyInfo> = TableColumns {
    names: &["KEY", "STATE", "MANAGERS", "MISSING ON"],
    optional: &[],
    row: |key| {
        let state = match key.state {
            FleetKeyState::Old => "old",
            FleetKeyState::Active => "active",
            FleetKeyState::New => "new",
        };
        vec![key.id.clone(), state.to_owned(), key.managers.join(","), key.missing_on.join(",")]
    },
};

pub(super) async fn run(connection: &ConnectionArgs, verb: FleetKeyCommand) -> Result<()> {
    match verb {
        FleetKeyCommand::Status(output_args) => {
            print_status(output_args.output, &connect(connection)?.client.fleet_key().await?)
        }
        FleetKeyCommand::Rotate(args) => rotate(&connect(connection)?.client, &args).await,
        FleetKeyCommand::Add(_) | FleetKeyCommand::Retire { .. } => Err(needs_server()),
    }
}

async fn rotate(client: &ManagerClient, args: &ConfirmArgs) -> Result<()> {
    let status = client.fleet_key().await?;
    let new_key = status.keys.iter().rfind(|key| key.state == FleetKeyState::New).context(
        "no manager has a new key; run `roadstead fleet key add`, and copy the key file to every manager",
    )?;
    ensure!(
        new_key.missing_on.is_empty(),
        "these managers do not have the new key yet: {}; copy the key file to them, and start or remove those that are \
         stopped",
        sanitize(&new_key.missing_on.join(", "))
    );

    print_line(&format!(
        "key {} replaces key {}. Without the new key, no backup can be read afterwards, so your copy of the key file \
         outside the fleet must have it",
        sanitize(&new_key.id),
        sanitize(&status.active_key)
    ))?;
    if !confirm(args, "confirm that your copy has the new key, and rotate")? {
        return Ok(());
    }
    print_status(OutputFormat::Wide, &client.rotate_fleet_key(&new_key.id).await?)
}

fn print_status(output: OutputFormat, status: &FleetKeyStatus) -> Result<()> {
    print(output, status, &status.keys, &COLUMNS)?;
    let has_old_keys = status.keys.iter().any(|key| key.state == FleetKeyState::Old);
    if !output.is_table() || !has_old_keys {
        return Ok(());
    }

    if status.old_keys_needed_by.is_empty() {
        return Ok(print_line(
            "\nnothing needs the old keys; remove them with `roadstead fleet key retire`",
        )?);
    }
    print_line("\nthe old keys are still needed by:")?;
    for need in &status.old_keys_needed_by {
        print_line(&format!("  {}", sanitize(need)))?;
    }
    Ok(())
}
