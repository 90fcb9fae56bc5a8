//! `roadstead fleet branding` and `roadstead fleet sso`: the service's own name and sign-in.

use std::path::PathBuf;

use clap::Subcommand;

use super::sso::IssuerArgs;
use super::{OutputArgs, SettingsPatchArgs, examples};

#[derive(Debug, Subcommand)]
pub enum BrandingCommand {
    /// Show the name, logo, color and links
    #[command(after_help = examples(&["roadstead fleet branding get"]))]
    Get(OutputArgs),
    /// Change the name, logo, color and links
    #[command(after_help = examples(&[
        "roadstead fleet branding update --set name=Acme --logo-file logo.png --accent-color 7a4fc0",
        "roadstead fleet branding update --set support_url=mailto:help@example.com --set logo=null",
    ]))]
    Update {
        #[command(flatten)]
        changes: SettingsPatchArgs,
        /// PNG, JPEG or WebP file of at most 42 KiB
        #[arg(long, value_name = "FILE")]
        logo_file: Option<PathBuf>,
        /// Color of buttons and links, as six hexadecimal digits
        #[arg(long, value_name = "RRGGBB")]
        accent_color: Option<String>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum FleetSsoCommand {
    /// Show the fleet's identity provider and its redirect URI
    #[command(after_help = examples(&["roadstead fleet sso get"]))]
    Get(OutputArgs),
    /// Set up, change or turn off the fleet's identity provider
    #[command(after_help = examples(&[
        "roadstead fleet sso update --set issuer=https://login.example.com --set client_id=roadstead --secret-file secret.txt",
        "roadstead fleet sso update --set staff_groups.sre=operator --set staff_groups.helpdesk=support",
    ]))]
    Update {
        #[command(flatten)]
        issuer_args: IssuerArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}
