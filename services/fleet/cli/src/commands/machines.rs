//! `roadstead nodepool remove-machine`, `replace-machine` and `reboot-machine`.

use std::time::Duration;

use anyhow::{Result, bail};
use fleet_client::{cluster_path, encode_segment};
use fleet_model::{MachineAction, MachineState, NodePool};
use serde_json::Value;

use super::confirm::{confirm, counted};
use super::{FleetSession, wait};
use crate::args::MachineArgs;
use crate::exit::CliError;
use crate::output::{print_line, print_stderr, sanitize};

/// The number of pods is only information, so a slow cluster must not delay the command for long.
const LIST_PODS_TIMEOUT: Duration = Duration::from_secs(5);

/// More names than this would hide the error.
const MAX_SUGGESTED_MACHINES: usize = 10;

pub(super) async fn run(fleet: &FleetSession, action: MachineAction, args: MachineArgs) -> Result<()> {
    let client = &fleet.client;
    let org = fleet.org(&args.cluster_args.org_args).await?;
    let cluster = &args.cluster_args.cluster;
    let name = &args.machine;
    let pool = client.node_pool(&org, cluster, &args.pool).await?;
    if pool.machines.iter().all(|machine| machine.name != *name) {
        bail!(CliError::NotFound(sanitize(&describe_missing(&pool, name))));
    }

    // The caller may lack access to the cluster's objects.
    let selector = encode_segment(&format!("spec.nodeName={name}"));
    let path = format!("{}/proxy/api/v1/pods?fieldSelector={selector}", cluster_path(&org, cluster));
    let pods = tokio::time::timeout(LIST_PODS_TIMEOUT, client.get::<Value>(&path)).await;
    let evicted = pods.ok().and_then(Result::ok).map(|list| count_evicted(&list));

    for line in describe_effects(&pool, name, action, evicted) {
        print_stderr(&sanitize(&line));
    }
    if !confirm(&args.confirm_args, &format!("{} this machine", action.as_str()))? {
        return Ok(());
    }

    let operation = client.act_on_machine(&org, cluster, pool.id, name, action).await?;
    let participle = match action {
        MachineAction::Remove => "removed",
        MachineAction::Replace => "replaced",
        MachineAction::Reboot => "rebooted",
    };
    if args.wait.wait {
        wait::with_progress(client, &org, operation.id, args.wait.timeout).await?;
        print_line(&format!("machine {name} {participle}"))?;
    } else {
        print_line(&format!("machine {name} is being {participle} by operation {}", operation.id))?;
    }
    Ok(())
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

/// Counts the pods in a PodList that a drain evicts: all except finished pods, DaemonSet pods and static pods.
fn count_evicted(list: &Value) -> usize {
    let is_evicted = |pod: &&Value| {
        let mut owners = pod["metadata"]["ownerReferences"].as_array().into_iter().flatten();
        !owners.any(|owner| owner["kind"] == "DaemonSet")
            && pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].is_null()
            && !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
    };
    list["items"].as_array().into_iter().flatten().filter(is_evicted).count()
}

/// Says what `action` will do to the machine `name`. `evicted` is the number of its pods, if it is known.
fn describe_effects(
    pool: &NodePool,
    name: &str,
    action: MachineAction,
    evicted: Option<usize>,
) -> Vec<String> {
    let others = || pool.machines.iter().filter(|machine| machine.name != name);
    let ready = others().filter(|machine| machine.state == MachineState::Joined).count();
    let staying = others().filter(|machine| machine.state != MachineState::Deleting).count();
    let pods = evicted.map_or_else(|| "its pods".to_owned(), |count| counted(count, "pod"));
    let budgets = match pool.config.drain_timeout_seconds {
        Some(seconds) => format!("Disruption budgets hold for at most {seconds} s."),
        None => "Disruption budgets hold for as long as it takes.".to_owned(),
    };

    let outcome = match action {
        MachineAction::Reboot => "The machine then reboots, and keeps its disk and its address.".to_owned(),
        MachineAction::Replace if pool.config.rollout_limits().0 > 0 => {
            "A new machine is created first, and the drain starts when it is Ready.".to_owned()
        }
        MachineAction::Replace => {
            "A new machine is created only afterward, because max_surge is 0.".to_owned()
        }
        MachineAction::Remove if pool.config.autoscaling.is_some() => {
            format!(
                "The pool keeps {}. The autoscaler adds more if pods need them.",
                counted(staying, "machine")
            )
        }
        MachineAction::Remove => {
            format!("The pool's size goes from {} to {}.", pool.size, pool.size.saturating_sub(1))
        }
    };

    let mut lines = vec![
        format!("Draining {name} evicts {pods}. {budgets}"),
        format!("Pool {} has {}.", pool.name, counted(ready, "other Ready machine")),
        outcome,
    ];
    if action != MachineAction::Reboot {
        lines.push(format!("{name} is deleted with its disk and its local volumes. Cloud volumes are kept."));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_effects_are_described_with_numbers() {
        let machines = [("a", "joined"), ("b", "joined"), ("c", "running"), ("d", "deleting")]
            .map(|(name, state)| json!({"id": "", "name": name, "state": state}));
        let pods = json!({"items": [
            {"metadata": {"ownerReferences": [{"kind": "ReplicaSet"}]}},
            {"metadata": {"ownerReferences": [{"kind": "DaemonSet"}]}},
            {"status": {"phase": "Succeeded"}},
            {"status": {"phase": "Running"}},
        ]});

        for (action, config, expected) in [
            (MachineAction::Remove, json!({}), "size goes from 3 to 2"),
            (MachineAction::Remove, json!({"autoscaling": {}}), "The pool keeps 2 machines."),
            (MachineAction::Replace, json!({}), "created first"),
            (MachineAction::Replace, json!({"max_surge": 0}), "created only afterward"),
            (MachineAction::Reboot, json!({"drain_timeout_seconds": 60}), "at most 60 s"),
        ] {
            let pool = json!({
                "id": base_ids::NodePoolId::generate(), "cluster": "c", "name": "w", "size": 3, "provider": "",
                "machine_type": "", "labels": {}, "taints": [], "state": "ready", "machines": machines, "ready": 2,
                "created_at": "2026-01-01T00:00:00Z", "config": config,
            });
            let pool: NodePool = serde_json::from_value(pool).unwrap();

            let text = describe_effects(&pool, "a", action, Some(count_evicted(&pods))).join(" ");
            for part in [expected, "evicts 2 pods", "1 other Ready machine."] {
                assert!(text.contains(part), "{text}");
            }
            assert_eq!(text.contains("is deleted with its disk"), action != MachineAction::Reboot, "{text}");
        }
    }
}
