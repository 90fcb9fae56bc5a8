//! `roadstead store …` and `roadstead cell inspect`: what clusters keep on disk.

use std::path::PathBuf;

use base_ids::TenantId;
use clap::{Args, Subcommand};
use fleet_model::ClusterRef;

use super::{OfOrg, Shown};

#[derive(Debug, Subcommand)]
pub enum Store {
    /// Show how much a cluster stores, its quota, and alarms
    Status {
        /// Name or id
        cluster: ClusterRef,
        #[command(flatten)]
        of: OfOrg,
        #[command(flatten)]
        shown: Shown,
    },
    /// Set how much a cluster may store; beyond it reads and deletes go on
    Quota {
        /// Name or id
        cluster: ClusterRef,
        /// Mebibytes, 1024 at most
        #[arg(long, required_unless_present = "keys", value_parser = clap::value_parser!(u32).range(1..=1024))]
        mib: Option<u32>,
        /// Keys: one for each object
        #[arg(long)]
        keys: Option<u32>,
        #[command(flatten)]
        of: OfOrg,
        #[command(flatten)]
        shown: Shown,
    },
    /// Seal a cluster's replicas with new data keys and destroy the old ones, while it serves
    RotateKey {
        /// Name or id
        cluster: ClusterRef,
        #[command(flatten)]
        of: OfOrg,
    },
    /// Wrap all data keys with the provider's newest key, so that older ones can be retired
    ///
    /// First rotate the key in the KMS, or write a new one above the others in the key file.
    Rewrap,
}

#[derive(Debug, Args)]
pub struct Inspect {
    /// The cell's folder, or a copy of it
    #[arg(value_name = "DIR")]
    pub folder: PathBuf,
    /// List this cluster's keys instead of the cell's replicas
    #[arg(long, value_name = "ID")]
    pub cluster: Option<TenantId>,
    /// Only keys that begin so, such as /registry/pods/default/
    #[arg(long, requires = "cluster")]
    pub prefix: Option<String>,
    /// Print what is stored under this key
    #[arg(long, requires = "cluster", conflicts_with = "prefix")]
    pub key: Option<String>,
    /// As it was at this revision, if history reaches so far
    #[arg(long, requires = "cluster")]
    pub revision: Option<u64>,
    /// The provider's key, if not where the folder's config.json says
    #[arg(long, value_name = "FILE")]
    pub provider_key: Option<PathBuf>,
    /// The KMS v2 plug-in, if not where the folder's config.json says
    #[arg(long, value_name = "SOCKET")]
    pub kms_plugin: Option<PathBuf>,
    #[command(flatten)]
    pub shown: Shown,
}
