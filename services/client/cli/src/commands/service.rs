//! `roadstead fleet branding` and `roadstead fleet sso`.

use std::path::Path;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client_rest::ManagerClient;
use fleet_model::branding::{MAX_LOGO_CHARS, logo_url};
use fleet_model::sso::FLEET_SIGN_IN;
use serde_json::json;

use super::settings::{SETTING_COLUMNS, to_change, to_rows};
use super::sso::issuer_patch;
use crate::args::service::{BrandingCommand, FleetSsoCommand};
use crate::exit::CliError;
use crate::output::{print, print_result, print_stderr};

pub(super) async fn branding(client: &ManagerClient, command: BrandingCommand) -> Result<()> {
    match command {
        BrandingCommand::Get(output_args) => {
            let branding = client.branding().await?;
            let mut shown = json!(branding);
            if branding.logo.is_some() {
                shown["logo"] = "(set)".into();
            }
            print(output_args.output, &branding, &to_rows("", &shown), &SETTING_COLUMNS)
        }
        BrandingCommand::Update { mut changes, logo_file, accent_color, output_args } => {
            if let Some(file) = &logo_file {
                changes.settings.push(json!({"logo": read_logo(file)?}));
            }
            if let Some(color) = &accent_color {
                changes.settings.push(json!({"accent_color": format!("#{}", color.trim_start_matches('#'))}));
            }

            let branding = client.update_branding(&to_change(changes)?).await?;
            print_result(output_args.output, &branding, "Updated the branding. Reload the console to see it.")
        }
    }
}

fn read_logo(file: &Path) -> Result<String> {
    let content = std::fs::read(file).with_context(|| format!("failed to read {}", file.display()))?;
    let invalid = || format!("{} must be a PNG, JPEG or WebP image of at most 42 KiB", file.display());
    let logo = logo_url(&STANDARD.encode(content)).filter(|logo| logo.len() <= MAX_LOGO_CHARS);
    logo.ok_or_else(|| CliError::Usage(invalid()).into())
}

pub(super) async fn identity_provider(client: &ManagerClient, command: FleetSsoCommand) -> Result<()> {
    let redirect = format!("The redirect URI is {}/api/v1/sso/{FLEET_SIGN_IN}/callback", client.server());
    match command {
        FleetSsoCommand::Get(output_args) => {
            let provider = client.fleet_identity_provider().await?;
            print_stderr(&redirect);
            print(output_args.output, &provider, &to_rows("", &provider), &SETTING_COLUMNS)
        }
        FleetSsoCommand::Update { issuer_args, output_args } => {
            let provider = client.update_fleet_identity_provider(&issuer_patch(issuer_args)?).await?;
            let sentence = match provider["issuer"].as_str() {
                Some(issuer) => format!("Customers and staff can sign in with {issuer}.\n{redirect}"),
                None => "The fleet's single sign-on is off.".to_owned(),
            };
            print_result(output_args.output, &provider, &sentence)
        }
    }
}
