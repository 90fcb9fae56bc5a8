//! `roadstead fleet brake`, `safeguard` and `confirm-clock`.

use clap::builder::PossibleValuesParser;
use clap::{Subcommand, ValueEnum};
use fleet_model::safeguards::Safeguard;

use super::{OutputArgs, examples};

#[derive(Debug, Subcommand)]
pub enum DataSafetyCommand {
    /// Pause or resume all purging, pruning and deletion of cloud resources
    #[command(subcommand)]
    Brake(BrakeCommand),
    /// List the checks that can stop part of the fleet, or make one only report
    #[command(subcommand)]
    Safeguard(SafeguardCommand),
    /// Confirm that the manager's clock is right after it has jumped
    ///
    /// Everything that has expired by that clock is then deleted. The clock must agree with this machine's.
    #[command(after_help = examples(&["roadstead fleet confirm-clock"]))]
    ConfirmClock,
}

#[derive(Debug, Subcommand)]
pub enum BrakeCommand {
    /// Pause all purging, pruning and deletion of cloud resources
    ///
    /// Backups grow without a limit meanwhile, and machines that would be deleted keep costing money.
    #[command(after_help = examples(&["roadstead fleet brake apply --reason database-restore"]))]
    Apply {
        /// Text that the fleet's status shows to other operators
        #[arg(long, value_name = "TEXT", default_value = "applied by an operator")]
        reason: String,
    },
    /// Resume, and delete everything that has expired in the meantime
    #[command(after_help = examples(&["roadstead fleet brake release"]))]
    Release,
}

#[derive(Debug, Subcommand)]
pub enum SafeguardCommand {
    /// List the safeguards and their modes
    #[command(after_help = examples(&["roadstead fleet safeguard list"]))]
    List(OutputArgs),
    /// Choose whether a safeguard stops work or only reports
    #[command(after_help = examples(&["roadstead fleet safeguard set replica-digest --mode report-only"]))]
    Set {
        /// Name of the safeguard
        #[arg(value_parser = PossibleValuesParser::new(Safeguard::ALL.map(Safeguard::as_str)))]
        name: String,
        /// Effect of the safeguard's findings
        #[arg(long, value_enum)]
        mode: ModeChoice,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ModeChoice {
    Enforced,
    ReportOnly,
}
