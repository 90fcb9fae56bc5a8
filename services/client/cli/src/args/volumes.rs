//! `roadstead cluster volume …`.

use clap::Subcommand;

use super::{ClusterArgs, ClusterOperand, ConfirmArgs, Destroys, OutputArgs, Reads, examples};

#[derive(Debug, Subcommand)]
pub enum ClusterVolumeCommand {
    /// List a cluster's cloud volumes and snapshots
    #[command(after_help = examples(&["roadstead cluster volume list shop"]))]
    List {
        #[command(flatten)]
        target: ClusterOperand<Reads>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Delete a scheduled or last snapshot before it expires, with the rest of its set
    #[command(after_help = examples(&["roadstead cluster volume delete-snapshot snap-0123456789abcdef0 --cluster shop"]))]
    DeleteSnapshot {
        /// ID from `list`
        id: String,
        #[command(flatten)]
        target: ClusterArgs<Destroys>,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
    },
    /// Give up a detached volume, so that a cluster outside the fleet can use it
    ///
    /// The volume keeps its ID and its data. The fleet never attaches, bills or deletes it again, and cannot take it back.
    #[command(after_help = examples(&["roadstead cluster volume hand-over vol-0123456789abcdef0 --cluster shop"]))]
    HandOver {
        /// ID from `list`
        id: String,
        #[command(flatten)]
        target: ClusterArgs<Destroys>,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
    },
    /// As the operator, allow the handover of a volume in your account
    #[command(after_help = examples(&[
        "roadstead cluster volume approve-handover vol-0123456789abcdef0 --org acme --cluster shop",
    ]))]
    ApproveHandover {
        /// ID of the volume
        id: String,
        #[command(flatten)]
        target: ClusterArgs<Destroys>,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
    },
}
