//! What can be said about clusters' archives: verbs of `roadstead cluster`, and options of `roadstead up`.

use std::path::PathBuf;
use std::time::Duration;

use base_ids::Slug;
use clap::{Args, Subcommand};
use fleet_model::ClusterRef;
use fleet_model::archive::Point;

use super::verbs::{OfOrg, Shown, Wait, parse_duration, parse_replicas};

#[derive(Debug, Subcommand)]
pub enum History {
    /// List the revisions and times that a cluster can be restored to
    RestorePoints {
        /// Name or id
        cluster: ClusterRef,
        #[command(flatten)]
        of: OfOrg,
        #[command(flatten)]
        shown: Shown,
    },
    /// Take a cluster back to an earlier state; nodes, tokens and keys stay as they are
    Restore {
        /// Name or id
        cluster: ClusterRef,
        /// A revision, or a time such as 2026-01-02T15:04:05Z
        #[arg(long, value_name = "POINT")]
        to: Point,
        /// Take roles and bindings back too, including rights that were revoked since
        #[arg(long)]
        with_rbac: bool,
        #[command(flatten)]
        of: OfOrg,
        #[command(flatten)]
        shown: Shown,
    },
    /// Create a cluster from another one's archive, with new keys and without its nodes, tokens and webhooks
    Fork {
        /// Name or id
        source: ClusterRef,
        /// Of the new cluster
        name: Slug,
        /// A revision, or a time such as 2026-01-02T15:04:05Z
        #[arg(long, default_value = "latest", value_name = "POINT")]
        at: Point,
        /// Cells that hold it
        #[arg(long, value_parser = parse_replicas)]
        replicas: Option<u8>,
        #[command(flatten)]
        of: OfOrg,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        shown: Shown,
    },
    /// Bring back a deleted namespace or object, with all that it contained or owned
    Undelete {
        /// Name or id
        cluster: ClusterRef,
        /// As kubectl takes it; a custom resource as PLURAL.GROUP
        resource: String,
        /// Of the object
        name: String,
        /// The namespace that it was in
        #[arg(short, long)]
        namespace: Option<String>,
        #[command(flatten)]
        of: OfOrg,
        #[command(flatten)]
        shown: Shown,
    },
    /// Print a kubeconfig that shows the cluster as it was, read-only
    View {
        /// Name or id
        cluster: ClusterRef,
        /// A revision, or a time such as 2026-01-02T15:04:05Z
        #[arg(long, value_name = "POINT")]
        at: Point,
        #[command(flatten)]
        of: OfOrg,
    },
}

#[derive(Debug, Clone, Args)]
pub struct ArchiveOptions {
    /// An existing folder, best on another disk, to which clusters are archived while that disk has more than
    /// 512 MiB free. Remembered; in --data unless said
    #[arg(long, env = "ROADSTEAD_ARCHIVE", value_name = "DIR")]
    pub archive: Option<PathBuf>,
    /// The key without which no archive can be read; made if it is not there. Remembered; beside the provider's
    /// key unless said. A KMS plug-in takes its place
    #[arg(long, env = "ROADSTEAD_ARCHIVE_KEY", value_name = "FILE")]
    pub archive_key: Option<PathBuf>,
    /// How far back clusters can be restored: 12h, 30d. Remembered; 7d unless said
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    pub archive_retention: Option<Duration>,
    /// Archive nothing: no restores, forks and undone deletions. Archives that exist are neither pruned nor deleted
    #[arg(long, conflicts_with_all = ["archive", "archive_key", "archive_retention"])]
    pub no_archive: bool,
}
