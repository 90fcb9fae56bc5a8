//! `roadstead nodepool …`.

use base_ids::Slug;
use clap::{ArgAction, Args, Subcommand};
use fleet_model::{NodePoolRef, Taint};
use serde_json::{Value, json};

use super::verbs::{parse_label, parse_size};
use super::{
    Changes, ClusterArgs, ClusterEffect, ConfirmArgs, Destroys, LabelChange, OutputArgs, Reads,
    SettingsPatchArgs, WaitArgs, examples,
};
use crate::exit::CliError;

#[derive(Debug, Subcommand)]
pub enum NodePoolCommand {
    /// Create a node pool
    #[command(after_help = examples(&[
        "roadstead nodepool create workers --size 3",
        "roadstead nodepool create batch --cluster prod --min 0 --max 20 --spot --set machine.disk_gib=50",
        "roadstead nodepool create gpu --cluster prod --size 1 --taint gpu=true:NoSchedule",
    ]))]
    Create {
        /// Name of the new node pool: up to 40 lowercase letters, digits and hyphens
        name: Slug,
        /// Number of machines. Required unless `--max` turns on autoscaling
        #[arg(long, value_parser = parse_size, allow_negative_numbers = true, required_unless_present = "max")]
        size: Option<u32>,
        /// Machine type, from `roadstead nodepool machine-types`
        #[arg(long)]
        machine_type: Option<String>,
        /// Cloud provider. Default: the cluster's provider
        #[arg(long, value_name = "NAME")]
        provider: Option<String>,
        /// Label for the pool's nodes. May be repeated
        #[arg(long = "label", value_parser = parse_label, value_name = "KEY=VALUE")]
        labels: Vec<(String, String)>,
        /// Taint for the pool's nodes. May be repeated
        #[arg(long = "taint", value_name = "KEY=VALUE:EFFECT")]
        taints: Vec<Taint>,
        #[command(flatten)]
        config: Box<PoolConfigArgs>,
        #[command(flatten)]
        target: ClusterArgs<Changes>,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List a cluster's node pools
    #[command(after_help = examples(&["roadstead nodepool list", "roadstead nodepool list --cluster prod"]))]
    List {
        /// Conditions on labels, separated by commas: KEY=VALUE, KEY!=VALUE, KEY or !KEY
        #[arg(long, short = 'l')]
        selector: Option<String>,
        #[command(flatten)]
        target: ClusterArgs<Reads>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show a node pool's settings, conditions and machines
    #[command(after_help = examples(&["roadstead nodepool get workers --cluster prod"]))]
    Get {
        /// Node pool name or ID
        pool: NodePoolRef,
        #[command(flatten)]
        target: ClusterArgs<Reads>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change a node pool's autoscaling, machine type or settings
    #[command(after_help = examples(&[
        "roadstead nodepool update workers --cluster prod --label tier=web",
        "roadstead nodepool update workers --cluster prod --machine-type large --max-surge 2",
        "roadstead nodepool update workers --autoscaling --min 1 --max 5",
        "roadstead nodepool update workers --autoscaling=false",
    ]))]
    Update {
        /// Node pool name or ID
        pool: NodePoolRef,
        /// New name of the node pool
        #[arg(long)]
        name: Option<Slug>,
        /// New machine type. The machines are replaced one after another
        #[arg(long)]
        machine_type: Option<String>,
        /// Taint for the pool's nodes, in place of all current ones. May be repeated
        #[arg(long = "taint", value_name = "KEY=VALUE:EFFECT")]
        taints: Vec<Taint>,
        /// Remove all taints of the pool
        #[arg(long, conflicts_with = "taints")]
        no_taints: bool,
        #[command(flatten)]
        config: Box<PoolConfigArgs>,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        labels: LabelChange,
        #[command(flatten)]
        target: ClusterArgs<Changes>,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change the number of machines in a node pool
    #[command(after_help = examples(&["roadstead nodepool resize workers --cluster prod --size 5"]))]
    Resize {
        /// Node pool name or ID
        pool: NodePoolRef,
        /// New number of machines
        #[arg(long, value_parser = parse_size, allow_negative_numbers = true)]
        size: u32,
        #[command(flatten)]
        target: ClusterArgs<Changes>,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Delete a node pool and its machines
    #[command(after_help = examples(&["roadstead nodepool delete workers --cluster prod"]))]
    Delete {
        /// Node pool name or ID
        pool: NodePoolRef,
        #[command(flatten)]
        target: ClusterArgs<Destroys>,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
        #[command(flatten)]
        output_args: OutputArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Drain and delete one machine, and shrink its pool
    #[command(after_help = examples(&["roadstead nodepool remove-machine workers workers-x7k2p --cluster prod"]))]
    RemoveMachine(MachineArgs<Destroys>),
    /// Replace one machine with a new one
    #[command(after_help = examples(&["roadstead nodepool replace-machine workers workers-x7k2p --cluster prod"]))]
    ReplaceMachine(MachineArgs<Destroys>),
    /// Drain and reboot one machine
    #[command(after_help = examples(&["roadstead nodepool reboot-machine workers workers-x7k2p --cluster prod"]))]
    RebootMachine(MachineArgs<Changes>),
    /// Show the last 16 KiB of a machine's console output, to learn why it does not join
    #[command(after_help = examples(&[
        "roadstead nodepool boot-log workers --cluster prod",
        "roadstead nodepool boot-log workers workers-x7k2p --cluster prod",
    ]))]
    BootLog {
        /// Node pool name or ID
        pool: NodePoolRef,
        /// Name of the machine, from `roadstead nodepool get`. Default: the pool's last machine that failed to join
        machine: Option<String>,
        #[command(flatten)]
        target: ClusterArgs<Reads>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List the machine types that the cloud providers offer
    #[command(after_help = examples(&["roadstead nodepool machine-types"]))]
    MachineTypes {
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

/// The arguments of a command that acts on one machine.
#[derive(Debug, Args)]
pub struct MachineArgs<E: ClusterEffect> {
    /// Node pool name or ID
    pub pool: NodePoolRef,
    /// Name of the machine or its node, from `roadstead nodepool get`
    pub machine: String,
    #[command(flatten)]
    pub target: ClusterArgs<E>,
    #[command(flatten)]
    pub confirm_args: ConfirmArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

/// Options that together form a merge patch for a pool's `config`.
#[derive(Debug, Args)]
pub struct PoolConfigArgs {
    /// Zone for the pool's machines. May be repeated. Default: all zones of the provider
    #[arg(long = "zone", value_name = "NAME")]
    zones: Vec<String>,
    /// Use spot machines. With `--spot=false`, use on-demand machines
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set, value_name = "BOOL")]
    spot: Option<bool>,
    /// Turn on autoscaling, which needs --max. With `--autoscaling=false`, turn it off and keep the present machines
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set, value_name = "BOOL")]
    autoscaling: Option<bool>,
    /// Smallest number of machines. Implies --autoscaling. Default: 0
    #[arg(long, value_parser = parse_size, allow_negative_numbers = true, value_name = "SIZE")]
    min: Option<u32>,
    /// Largest number of machines. Implies --autoscaling
    #[arg(long, value_parser = parse_size, allow_negative_numbers = true, value_name = "SIZE")]
    max: Option<u32>,
    /// Also remove underused nodes whose pods fit elsewhere. Implies --autoscaling
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set, value_name = "BOOL")]
    consolidate: Option<bool>,
    /// Number of extra machines during a rolling replacement. Default: 1
    #[arg(long, value_name = "COUNT")]
    max_surge: Option<u32>,
    /// Number of machines that may be missing during a rolling replacement. Default: 0
    #[arg(long, value_name = "COUNT")]
    max_unavailable: Option<u32>,
    #[command(flatten)]
    others: SettingsPatchArgs,
}

impl PoolConfigArgs {
    /// Converts the named options to settings. They take precedence over `--set` and `--settings-file`.
    ///
    /// # Errors
    /// Fails if one option turns autoscaling off, and another would turn it on.
    pub fn into_settings(self) -> Result<SettingsPatchArgs, CliError> {
        if self.autoscaling == Some(false) && (self.min.or(self.max).is_some() || self.consolidate.is_some())
        {
            let message = "--min, --max and --consolidate cannot be used with --autoscaling=false";
            return Err(CliError::Usage(message.to_owned()));
        }

        let named: [Option<Value>; 8] = [
            self.autoscaling.map(|is_on| json!({"autoscaling": is_on.then(|| json!({}))})),
            (!self.zones.is_empty()).then(|| json!({"zones": self.zones})),
            self.spot.map(|spot| json!({"capacity_type": if spot { "spot" } else { "on_demand" }})),
            self.min.map(|size| json!({"autoscaling": {"min_size": size}})),
            self.max.map(|size| json!({"autoscaling": {"max_size": size}})),
            self.consolidate.map(|consolidate| json!({"autoscaling": {"consolidate": consolidate}})),
            self.max_surge.map(|count| json!({"max_surge": count})),
            self.max_unavailable.map(|count| json!({"max_unavailable": count})),
        ];
        let mut patch = self.others;
        patch.settings.extend(named.into_iter().flatten());
        Ok(patch)
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn autoscaling_is_turned_on_and_off_explicitly() {
        for (line, expected) in [
            ("--autoscaling=false", Some(json!([{"autoscaling": null}]))),
            ("--autoscaling --max 5", Some(json!([{"autoscaling": {}}, {"autoscaling": {"max_size": 5}}]))),
            ("--autoscaling=false --max 5", None),
        ] {
            let command = PoolConfigArgs::augment_args(clap::Command::new("update").no_binary_name(true));
            let args = PoolConfigArgs::from_arg_matches(&command.get_matches_from(line.split(' '))).unwrap();
            assert_eq!(args.into_settings().ok().map(|patch| json!(patch.settings)), expected, "{line}");
        }
    }
}
