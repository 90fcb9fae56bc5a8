//! `roadstead nodepool remove-machine`, `replace-machine` and `reboot-machine`.

use anyhow::{Result, bail};
use fleet_model::dry_run::DryRun;
use fleet_model::{MachineAction, NodePool};

use super::confirm::{PlannedChange, confirm};
use super::{FleetSession, wait};
use crate::args::{ClusterEffect, MachineArgs};
use crate::exit::CliError;
use crate::output::sanitize;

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

fn describe_missing(pool: &NodePool, name: &str) -> String {
    let mut names: Vec<&str> = pool.machines.iter().map(|machine| machine.name.as_str()).collect();
    if names.len() > MAX_SUGGESTED_MACHINES {
        names.truncate(MAX_SUGGESTED_MACHINES);
        names.push("and more");
    }
    let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    format!("node pool {} has no machine {name}; its machines: {known}", pool.name)
}
