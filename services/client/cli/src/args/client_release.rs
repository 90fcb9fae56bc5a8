//! `roadstead fleet client-release …`: signs the clients that the managers offer for download.

use std::path::PathBuf;

use clap::Subcommand;

use super::examples;

#[derive(Debug, Subcommand)]
pub enum ClientReleaseCommand {
    /// Add signed checksums to a directory of clients. This needs no connection to the fleet
    ///
    /// Afterwards, copy the directory into `clients.directory` on every manager.
    #[command(after_help = examples(&[
        "roadstead fleet client-release sign clients/0.2.0 --key-file release.key --gpg-key ops@example.com",
    ]))]
    Sign {
        /// Directory from `cargo xtask dist` or `cargo xtask clients`, which is named after the version
        directory: PathBuf,
        /// File from `roadstead fleet agent-release keygen`
        #[arg(long, value_name = "FILE")]
        key_file: PathBuf,
        /// Key in your GnuPG keyring that also signs the Terraform provider, as Terraform requires
        #[arg(long, value_name = "KEY")]
        gpg_key: Option<String>,
    },
}
