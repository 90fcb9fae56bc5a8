//! `roadstead cell join`, `roadstead gateway join` and `roadstead provider join`.
//!
//! Everything that can fail on this machine is tried before the token is sent, because it works only once.

use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result};
use base_files::{ensure_private_dir, lock_dir, write_private};
use fleet_member::{JoinOptions, Member, MemberError};
use fleet_model::fleet::FleetRole;
use serde::Serialize;
use tokio::net::TcpListener;

use super::install::{self, SystemdService};
use super::member::write_identity;
use crate::cli::EnrollArgs;
use crate::client::exit::CliError;
use crate::client::output::print_line;
use crate::config::{self, MemberSettings, Port, PortSection, host_port, name_or_host_name};

pub async fn run(role: FleetRole, mut args: EnrollArgs) -> Result<()> {
    if args.install {
        install::check_requirements()?;
    }
    // `cell` passes its connection options on, but their variables are meant for the manager's API.
    let is_on_command_line =
        |option: &str| std::env::args_os().any(|word| word.to_string_lossy().starts_with(option));
    args.data = args.data.filter(|_| is_on_command_line("--data")).map(absolute).transpose()?;
    let token = match (&args.token, &args.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) if is_on_command_line("--token-file") => {
            fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?
        }
        _ => return Err(usage("pass --token or --token-file".to_owned())),
    };
    let path = absolute(args.config.clone().unwrap_or_else(|| config::default_path(role)))?;
    let is_new_file = !path.exists();
    if is_new_file {
        write_config(&path, &new_config(role, &args).await?)?;
    }
    let (member, service, data_dir) = enroll(role, &args, &path, token.trim()).await.inspect_err(|_| {
        if is_new_file {
            // Otherwise the file would overrule the corrected options of the next attempt.
            let _ = fs::remove_file(&path);
        }
    })?;
    print_line(&format!("{role} {} has joined the fleet in zone {}", member.name(), member.zone()))?;
    install::give_to_directory_owner(&data_dir)?;
    Ok(print_line(&match service {
        Some(service) => service.start()?,
        None => format!("start it with: roadstead {role} run --config {}", path.display()),
    })?)
}

/// Joins with the settings in the file at `path`. Also returns the service to start, and the data directory.
async fn enroll(
    role: FleetRole,
    args: &EnrollArgs,
    path: &Path,
    token: &str,
) -> Result<(Member, Option<SystemdService>, PathBuf)> {
    let mut settings = MemberSettings::load(role, path)?;
    if !args.managers.is_empty() {
        settings.managers.clone_from(&args.managers);
    }
    check_options(args, &settings, path)?;
    let data_dir = settings.data_dir.clone();
    if !data_dir.is_dir() {
        ensure_private_dir(&data_dir)?;
    }
    let _lock = lock_dir(&data_dir)?;
    // A member that joins again keeps its name.
    let previous_name = Member::load(&data_dir, &[])?.map(|member| member.name());
    let mut listeners = Vec::new();
    for Port { listen, .. } in settings.rpc.iter().chain(&settings.api) {
        listeners
            .push(TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?);
    }
    let options = JoinOptions {
        managers: settings.managers.clone(),
        token: token.to_owned(),
        ca_hash: args.ca_hash.clone(),
        role,
        name: name_or_host_name(args.name.as_ref().or(settings.name.as_ref()).or(previous_name.as_ref()))?,
        id: None,
        dedicated: false,
        report: settings.report().await?,
    };
    let service = args.install.then(|| SystemdService::install(role, path, &data_dir)).transpose()?;
    let member = fleet_member::join(&data_dir, &options, listeners).await.map_err(explain_wrong_port)?;
    if let (FleetRole::Provider, Some(rpc)) = (role, &settings.rpc) {
        write_identity(&member, &data_dir, rpc.listen)?;
    }
    Ok((member, service, data_dir))
}

/// Replaces the error that gRPC reports when it receives an ordinary HTTP response, as from the REST API's port.
fn explain_wrong_port(error: MemberError) -> anyhow::Error {
    if !error.to_string().contains("invalid compression flag") {
        return error.into();
    }
    usage(
        "the manager's address is not a fleet port; use the port of `fleet.listen` (8444 by default), not that of \
         the REST API (8443)"
            .to_owned(),
    )
}

/// Refuses options that contradict the file, because the service will read only the file.
fn check_options(args: &EnrollArgs, settings: &MemberSettings, path: &Path) -> Result<()> {
    if settings.managers.is_empty() {
        return Err(usage(format!("pass --manager, or set `managers` in {}", path.display())));
    }
    let advertised = settings.rpc.as_ref().unwrap_or(&settings.admin).known_address();
    let is_advertised = |host: &String| {
        advertised
            .as_ref()
            .is_some_and(|address| host_port(host, address.port()).is_ok_and(|given| given == *address))
    };
    let agreements = [
        ("--name", args.name.is_none() || settings.name.is_none() || args.name == settings.name),
        ("--data", args.data.as_ref().is_none_or(|data| *data == settings.data_dir)),
        ("--advertise", args.advertise.as_ref().is_none_or(is_advertised)),
    ];
    match agreements.iter().find(|(_, agrees)| !agrees) {
        Some((option, _)) => Err(usage(format!(
            "{option} differs from the setting in {}; omit the option, or edit or remove the file",
            path.display()
        ))),
        None => Ok(()),
    }
}

/// The settings that `join` chooses when there is no file yet.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NewConfig {
    managers: Vec<fleet_model::HostPort>,
    name: base_ids::Slug,
    data_dir: PathBuf,
    listen: Option<[SocketAddr; 1]>,
    rpc: Option<PortSection>,
    api: Option<PortSection>,
    admin: PortSection,
}

async fn new_config(role: FleetRole, args: &EnrollArgs) -> Result<NewConfig> {
    if args.managers.is_empty() {
        return Err(usage("pass --manager, or an existing file with --config".to_owned()));
    }
    let defaults = MemberSettings { managers: args.managers.clone(), ..MemberSettings::defaults(role) };
    let source = defaults.source_address().await?;
    let host = args.advertise.clone().unwrap_or_else(|| source.to_string());
    let advertise = |port: u16| {
        host_port(&host, port)
            .map_err(|_| usage(format!("--advertise {host:?} is not an IP address or a DNS name")))
    };
    // The IPv6 wildcard also accepts IPv4, but it does not exist on machines without IPv6.
    let uses_ipv6 = source.is_ipv6() || host.parse::<Ipv6Addr>().is_ok();
    let wildcard = if uses_ipv6 { IpAddr::from(Ipv6Addr::UNSPECIFIED) } else { IpAddr::from([0; 4]) };
    let section = |port: &Port| -> Result<PortSection> {
        let port = port.listen.port();
        Ok(PortSection { listen: Some(SocketAddr::new(wildcard, port)), advertise: Some(advertise(port)?) })
    };
    let admin_port = defaults.admin.listen.port();
    Ok(NewConfig {
        name: name_or_host_name(args.name.as_ref())?,
        data_dir: args.data.clone().unwrap_or(defaults.data_dir),
        listen: (role == FleetRole::Gateway).then_some([SocketAddr::new(wildcard, 443)]),
        rpc: defaults.rpc.as_ref().map(section).transpose()?,
        api: defaults.api.as_ref().map(section).transpose()?,
        // The admin port has no authentication, so it listens only on the network of the managers.
        admin: PortSection {
            listen: Some(SocketAddr::new(source, admin_port)),
            advertise: args.advertise.is_some().then(|| advertise(admin_port)).transpose()?,
        },
        managers: defaults.managers,
    })
}

/// Writes a new file that the service's user can read. It has no secrets.
fn write_config(path: &Path, content: &NewConfig) -> Result<()> {
    let text =
        format!("# See docs/reference/configuration.md for all settings.\n{}", config::to_yaml(content)?);
    if let Some(directory) = path.parent().filter(|directory| !directory.exists()) {
        fs::create_dir_all(directory)
            .and_then(|()| fs::set_permissions(directory, fs::Permissions::from_mode(0o755)))
            .with_context(|| {
                format!("cannot create {}; run as root, or pass --config", directory.display())
            })?;
    }
    write_private(path, text.as_bytes())?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o644))?)
}

fn usage(message: String) -> anyhow::Error {
    CliError::Usage(message).into()
}
