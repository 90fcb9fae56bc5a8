//! `roadstead nodepool remove-machine`, `replace-machine`, `reboot-machine` and `boot-log`.

use anyhow::{Result, bail};
use client_rest::ManagerClient;
use fleet_model::dry_run::DryRun;
use fleet_model::{MachineAction, NodePool, NodePoolRef};

use super::confirm::{PlannedChange, confirm};
use super::{FleetSession, TargetCluster, wait};
use crate::args::{ClusterEffect, MachineArgs, OutputFormat};
use crate::exit::CliError;
use crate::output::{print_document, print_line, print_stderr, sanitize};

/// More names than this would hide the error.
const MAX_SUGGESTED_MACHINES: usize = 10;

pub(super) async fn run(
    fleet: &FleetSession,
    action: MachineAction,
    args: MachineArgs<impl ClusterEffect>,
) -> Result<()> {
    let client = &fleet.client;
    let target = fleet.cluster(&args.target).await?;
    let name = &args.machine;
    let pool = client.node_pool(&target.org, &target.cluster, &args.pool).await?;
    if pool.machines.iter().all(|machine| machine.name != *name) {
        bail!(CliError::NotFound(sanitize(&describe_missing(&pool, name))));
    }

    let node_pool = pool.id.to_string();
    let machine = name.clone();
    let (change, done) = match action {
        MachineAction::Remove => (DryRun::RemoveMachine { node_pool, machine }, "Removed"),
        MachineAction::Replace => (DryRun::ReplaceMachine { node_pool, machine }, "Replaced"),
        MachineAction::Reboot => (DryRun::RebootMachine { node_pool, machine }, "Rebooted"),
    };
    let output = args.output_args.output;
    PlannedChange { target: &target, change, args: &args.confirm_args, output }.show(client).await?;
    if !confirm(&args.confirm_args, &format!("{} this machine of cluster {target}", action.as_str()))? {
        return Ok(());
    }

    let operation = client.act_on_machine(&target.org, &target.cluster, pool.id, name, action).await?;
    wait::report(client, operation, &args.wait, output, &format!("{done} machine {name}.")).await
}

pub(super) async fn boot_log(
    client: &ManagerClient,
    target: &TargetCluster,
    pool: &NodePoolRef,
    machine: Option<&str>,
    output: OutputFormat,
) -> Result<()> {
    let pool = client.node_pool(&target.org, &target.cluster, pool).await?;
    let found = match client.boot_log(&target.org, &target.cluster, pool.id, machine).await {
        Err(error) if error.is_not_found() => {
            bail!(CliError::NotFound(sanitize(&describe_missing_log(&pool, machine))))
        }
        found => found?,
    };
    if !output.is_table() {
        return print_document(output, &found);
    }

    let summary = if found.log.is_empty() { "was still empty" } else { "was read" };
    print_stderr(&sanitize(&format!(
        "The boot log of machine {} {summary} at {:.0}.",
        found.machine, found.read_at
    )));
    Ok(found.log.lines().try_for_each(|line| print_line(&sanitize(&line.replace('\t', "    "))))?)
}

fn describe_missing_log(pool: &NodePool, machine: Option<&str>) -> String {
    match machine {
        Some(name) if pool.machines.iter().all(|machine| machine.name != name) => {
            describe_missing(pool, name)
        }
        Some(name) => format!("machine {name} does not exist at its provider, so it has no boot log"),
        None => format!(
            "no boot log of a failed machine is kept for node pool {}; name one of its machines: {}",
            pool.name,
            machine_names(pool)
        ),
    }
}

fn describe_missing(pool: &NodePool, name: &str) -> String {
    format!("node pool {} has no machine {name}; its machines: {}", pool.name, machine_names(pool))
}

fn machine_names(pool: &NodePool) -> String {
    let mut names: Vec<&str> = pool.machines.iter().map(|machine| machine.name.as_str()).collect();
    if names.len() > MAX_SUGGESTED_MACHINES {
        names.truncate(MAX_SUGGESTED_MACHINES);
        names.push("and more");
    }
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}
