//! Command-line definitions for the settings of a node pool, and for the actions on its machines.

use clap::{ArgAction, Args};
use fleet_model::NodePoolRef;
use serde_json::{Value, json};

use super::verbs::{ClusterRefArgs, parse_size};
use super::{ConfirmArgs, SettingsPatchArgs, WaitArgs};

/// The arguments of a command that acts on one machine.
#[derive(Debug, Args)]
pub struct MachineArgs {
    /// Node pool name or ID
    pub pool: NodePoolRef,
    /// Name of the machine or its node, from `roadstead nodepool get`
    pub machine: String,
    #[command(flatten)]
    pub cluster_args: ClusterRefArgs,
    #[command(flatten)]
    pub confirm_args: ConfirmArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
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
    /// Turn on autoscaling, with at least this many machines. Default: 0
    #[arg(long, value_parser = parse_size, allow_negative_numbers = true, value_name = "SIZE")]
    min: Option<u32>,
    /// Turn on autoscaling, with at most this many machines. Default: 10
    #[arg(long, value_parser = parse_size, allow_negative_numbers = true, value_name = "SIZE")]
    max: Option<u32>,
    /// Turn on autoscaling, and also remove underused nodes whose pods fit elsewhere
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
    pub fn into_settings(self) -> SettingsPatchArgs {
        let named: [Option<Value>; 7] = [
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
        patch
    }
}
