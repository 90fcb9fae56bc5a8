//! `roadstead ROLE join` for a cell, a gateway, an edge and a cloud provider.
//!
//! Everything that can fail on this machine is tried before the token is sent, because it works only once.

use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result};
use base_files::{lock_dir, write_private};
use client_cli::args::EnrollArgs;
use client_cli::exit::CliError;
use client_cli::output::print_line;
use fleet_member::{JoinOptions, Member, MemberError};
use fleet_model::HostPort;
use fleet_model::fleet::FleetRole;
use futures::future::LocalBoxFuture;
use host_config::{
    CellFile, EdgeFile, MemberSettings, Port, PortSection, ProviderFile, host_port, name_or_host_name,
};
use host_installer::{ServiceUnit, SystemdService};
use host_roles::member::{forbidden_backup_directory, write_identity};
use serde::Serialize;
use tokio::net::TcpListener;

/// The highest number of a dedicated cell on one machine. It keeps the ranges of their ports apart.
const MAX_DEDICATED_NUMBER: u8 = 99;

/// A dedicated cell listens on these ports plus its number: RPC, API and admin.
const DEDICATED_BASE_PORTS: [u16; 3] = [7100, 7200, 9500];

/// Runs `roadstead ROLE join`.
pub fn run(role: FleetRole, args: EnrollArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(execute(role, args))
}

async fn execute(role: FleetRole, mut args: EnrollArgs) -> Result<()> {
    if args.install {
        host_installer::check_requirements()?;
    }
    // `cell` passes its connection options on, but their variables are meant for the manager's API.
    let is_on_command_line =
        |option: &str| std::env::args_os().any(|word| word.to_string_lossy().starts_with(option));
    args.data = args.data.filter(|_| is_on_command_line("--data")).map(absolute).transpose()?;
    let token = match (&args.token, &args.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) if is_on_command_line("--token-file") => {
            base_text::read_value(file).with_context(|| format!("cannot read {}", file.display()))?
        }
        _ => return Err(usage("pass --token or --token-file".to_owned())),
    };
    if args.dedicated == Some(0) && args.config.is_some() {
        return Err(usage("with --config, --dedicated needs the cell's number".to_owned()));
    }
    let unit = select_unit(role, args.dedicated, |unit| unit.config_path().exists())?;
    args.name = args.name.as_ref().map(|name| member_name(unit, Some(name))).transpose()?;
    let path = absolute(args.config.clone().unwrap_or_else(|| unit.config_path()))?;
    let is_new_file = !path.exists();
    if is_new_file {
        let chosen = new_config(unit, &args).await?;
        match unit {
            ServiceUnit::Role(FleetRole::Edge) => write_config(&path, &edge_config(chosen))?,
            ServiceUnit::Role(_) => write_config(&path, &chosen)?,
            ServiceUnit::Dedicated(_) => {
                let shared = host_config::default_path(role);
                let shared = if shared.exists() { CellFile::load(&shared)? } else { CellFile::default() };
                write_config(&path, &dedicated_config(chosen, shared))?;
            }
        }
    }
    let (member, service, data_dir) = enroll(unit, &args, &path, token.trim()).await.inspect_err(|_| {
        if is_new_file {
            // Otherwise the file would overrule the corrected options of the next attempt.
            let _ = fs::remove_file(&path);
        }
    })?;
    print_line(&format!("{role} {} has joined the fleet in zone {}", member.name(), member.zone()))?;
    host_installer::give_to_directory_owner(&data_dir)?;
    if role == FleetRole::Cell {
        allow_backup_directory(&path, is_new_file, &member)?;
    }
    if role == FleetRole::Edge {
        let address = EdgeFile::load(&path)?.node_address()?;
        print_line(&format!(
            "nodes connect to it at {address}; if some cannot, change `nodes.advertise` in {}",
            path.display()
        ))?;
    }
    Ok(print_line(&match service {
        Some(service) => service.start()?,
        None => format!("start it with: {}", host_installer::run_command(role, &path, &data_dir)),
    })?)
}

/// Lets a cell write to the fleet's backup directory, if the fleet has one. The operator's own file is not changed.
fn allow_backup_directory(path: &Path, is_new_file: bool, member: &Member) -> Result<()> {
    let mut file = CellFile::load(path)?;
    let Some(directory) = forbidden_backup_directory(&file, member) else { return Ok(()) };
    if !is_new_file {
        let advice = format!("backups fail until `allowPaths.write` in {} lists", path.display());
        return Ok(print_line(&format!("{advice} {}", directory.display()))?);
    }
    file.allow_paths.write.push(directory);
    write_config(path, &file)
}

/// Returns the service that `--dedicated` selects. The number 0 stands for the first one that is not taken.
fn select_unit(
    role: FleetRole,
    dedicated: Option<u8>,
    is_taken: impl Fn(ServiceUnit) -> bool,
) -> Result<ServiceUnit> {
    match dedicated {
        None => Ok(ServiceUnit::Role(role)),
        Some(_) if role != FleetRole::Cell => Err(usage("only a cell can be dedicated".to_owned())),
        Some(0) => (1..=MAX_DEDICATED_NUMBER)
            .map(ServiceUnit::Dedicated)
            .find(|unit| !is_taken(*unit))
            .ok_or_else(|| usage(format!("this machine already has {MAX_DEDICATED_NUMBER} dedicated cells"))),
        Some(number) => Ok(ServiceUnit::Dedicated(number)),
    }
}

/// Returns the member's name. That of a dedicated cell ends with its number, from which `fleet upgrade` derives its
/// unit.
fn member_name(unit: ServiceUnit, chosen: Option<&base_ids::Slug>) -> Result<base_ids::Slug> {
    let name = name_or_host_name(chosen)?;
    match unit {
        ServiceUnit::Dedicated(number) if !name.as_str().ends_with(&format!("-dedicated-{number}")) => {
            let name = format!("{name}-dedicated-{number}");
            name.parse()
                .map_err(|_| usage(format!("the name {name} is too long; choose a shorter one with --name")))
        }
        _ => Ok(name),
    }
}

/// Joins with the settings in the file at `path`. Also returns the service to start, and the data directory.
async fn enroll(
    unit: ServiceUnit,
    args: &EnrollArgs,
    path: &Path,
    token: &str,
) -> Result<(Member, Option<SystemdService>, PathBuf)> {
    let role = unit.role();
    host_config::refuse_repeated_keys(path)?;
    let mut settings = MemberSettings::load(role, path)?;
    if !args.managers.is_empty() {
        settings.managers.clone_from(&args.managers);
    }
    let edge = (role == FleetRole::Edge).then(|| EdgeFile::load(path)).transpose()?;
    let advertised = match &edge {
        Some(edge) => Some(edge.node_address()?),
        None => settings.rpc.as_ref().unwrap_or(&settings.admin).known_address(),
    };
    check_options(args, &settings, advertised.as_ref(), path)?;

    let certificate_paths = edge.as_ref().map(EdgeFile::certificate_paths).unwrap_or_default();
    for file in &certificate_paths {
        fs::File::open(file).with_context(|| {
            format!(
                "cannot read {}; put the wildcard certificate and its key there, or set `tls` in {}",
                file.display(),
                path.display()
            )
        })?;
    }

    let data_dir = settings.data_dir.clone();
    host_installer::prepare_data_dir(unit, &data_dir)?;
    let _lock = lock_dir(&data_dir)?;
    // A member that joins again keeps its name.
    let previous_name = Member::load(&data_dir, &[])?.map(|member| member.name());

    let listeners = bind_advertised_ports(&settings).await?;

    let options = JoinOptions {
        managers: settings.managers.clone(),
        token: token.to_owned(),
        ca_hash: args.ca_hash.clone(),
        role,
        name: member_name(unit, args.name.as_ref().or(settings.name.as_ref()).or(previous_name.as_ref()))?,
        id: None,
        dedicated: args.dedicated.is_some(),
        report: settings.report().await?,
    };

    let service = args.install.then(|| SystemdService::install(unit, path, &data_dir)).transpose()?;
    if let Some(service) = &service {
        certificate_paths.iter().try_for_each(|file| service.check_can_read(file))?;
    }
    let member = fleet_member::join(&data_dir, &options, listeners).await.map_err(explain_wrong_port)?;
    if role == FleetRole::Provider {
        write_identity(&member, &ProviderFile::load(path)?)?;
    }
    Ok((member, service, data_dir))
}

/// Returns the listeners on which the manager verifies that the advertised addresses lead here.
pub(crate) async fn bind_advertised_ports(settings: &MemberSettings) -> Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    for Port { listen, .. } in settings.rpc.iter().chain(&settings.api) {
        listeners
            .push(TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?);
    }
    Ok(listeners)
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
fn check_options(
    args: &EnrollArgs,
    settings: &MemberSettings,
    advertised: Option<&HostPort>,
    path: &Path,
) -> Result<()> {
    if settings.managers.is_empty() {
        return Err(usage(format!("pass --manager, or set `managers` in {}", path.display())));
    }
    let is_advertised = |host: &String| {
        advertised.is_some_and(|address| host_port(host, address.port()).is_ok_and(|given| given == *address))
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
    managers: Vec<HostPort>,
    name: base_ids::Slug,
    data_dir: PathBuf,
    listen: Option<[SocketAddr; 1]>,
    rpc: Option<PortSection>,
    api: Option<PortSection>,
    nodes: Option<PortSection>,
    admin: PortSection,
}

async fn new_config(unit: ServiceUnit, args: &EnrollArgs) -> Result<NewConfig> {
    if args.managers.is_empty() {
        return Err(usage("pass --manager, or an existing file with --config".to_owned()));
    }

    let role = unit.role();
    let mut defaults = MemberSettings {
        managers: args.managers.clone(),
        data_dir: unit.data_dir(),
        ..MemberSettings::defaults(role)
    };
    if let ServiceUnit::Dedicated(number) = unit {
        let ports = defaults.rpc.iter_mut().chain(&mut defaults.api).chain([&mut defaults.admin]);
        for (port, base) in ports.zip(DEDICATED_BASE_PORTS) {
            port.listen.set_port(base + u16::from(number));
        }
    }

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
    let node_port = (role == FleetRole::Edge).then(|| EdgeFile::default().node_port());
    Ok(NewConfig {
        name: member_name(unit, args.name.as_ref())?,
        data_dir: args.data.clone().unwrap_or(defaults.data_dir),
        listen: matches!(role, FleetRole::Gateway | FleetRole::Edge)
            .then_some([SocketAddr::new(wildcard, 443)]),
        rpc: defaults.rpc.as_ref().map(section).transpose()?,
        api: defaults.api.as_ref().map(section).transpose()?,
        nodes: node_port.as_ref().map(section).transpose()?,
        // The admin port has no authentication, so it listens only on the network of the managers.
        admin: PortSection {
            listen: Some(SocketAddr::new(source, admin_port)),
            advertise: args.advertise.is_some().then(|| advertise(admin_port)).transpose()?,
        },
        managers: defaults.managers,
    })
}

/// Returns the file of an edge. Its advertised host is for nodes, so it says nothing about the admin port.
fn edge_config(chosen: NewConfig) -> EdgeFile {
    let defaults = EdgeFile::default();
    EdgeFile {
        managers: chosen.managers,
        name: Some(chosen.name),
        data_dir: Some(chosen.data_dir),
        listen: chosen.listen.map_or(defaults.listen, |[listen]| listen),
        tls: defaults.certificate(),
        nodes: chosen.nodes.unwrap_or_default(),
        admin: PortSection { advertise: None, ..chosen.admin },
        ..defaults
    }
}

/// Returns the file of a dedicated cell. It treats clusters like the machine's `shared` cell, but has its own keys
/// and memory limits.
fn dedicated_config(chosen: NewConfig, shared: CellFile) -> CellFile {
    CellFile {
        managers: chosen.managers,
        name: Some(chosen.name),
        data_dir: Some(chosen.data_dir),
        rpc: chosen.rpc.unwrap_or_default(),
        api: chosen.api.unwrap_or_default(),
        admin: chosen.admin,
        capacity: Default::default(),
        cluster_memory: None,
        encryption: Default::default(),
        allow_paths: Default::default(),
        ..shared
    }
}

/// Writes a new file that the service's user can read. It has no secrets.
fn write_config(path: &Path, content: &impl Serialize) -> Result<()> {
    let text = format!(
        "# See docs/reference/configuration.md for all settings.\n{}",
        host_config::to_yaml(content)?
    );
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

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    fn parse(options: &str) -> EnrollArgs {
        let line = format!("join --manager 127.0.0.1:8444 --token t --ca-hash h --name box {options}");
        let matches =
            EnrollArgs::augment_args(clap::Command::new("join")).try_get_matches_from(line.split(' '));
        EnrollArgs::from_arg_matches(&matches.unwrap()).unwrap()
    }

    #[tokio::test]
    async fn an_edge_advertises_its_public_name_only_to_nodes() {
        let chosen = new_config(FleetRole::Edge.into(), &parse("--advertise edge-1.example.com")).await;
        let file = edge_config(chosen.unwrap());

        assert_eq!(file.node_address().unwrap().to_string(), "edge-1.example.com:7444");
        assert_eq!(file.listen.to_string(), "0.0.0.0:443");
        assert_eq!(file.member().admin.known_address().unwrap().to_string(), "127.0.0.1:9444");
    }

    #[tokio::test]
    async fn dedicated_cells_of_one_machine_share_rules_but_no_name_port_directory_or_key() {
        let args = parse("--dedicated --install");
        assert!(select_unit(FleetRole::Gateway, args.dedicated, |_| false).is_err());
        let is_taken = |unit: ServiceUnit| matches!(unit, ServiceUnit::Dedicated(1));
        let unit = select_unit(FleetRole::Cell, args.dedicated, is_taken).unwrap();

        let mut shared = CellFile { host: Some("rack-1".to_owned()), ..CellFile::default() };
        shared.egress.refuse.push("203.0.113.0/24".to_owned());
        shared.encryption.key_file = Some("/keys/cell".into());
        shared.cluster_memory = Some(host_config::ByteSize { bytes: 8 << 30 });
        let file = dedicated_config(new_config(unit, &args).await.unwrap(), shared.clone());
        assert_eq!(
            (&file.host, &file.egress, &file.encryption.key_file),
            (&shared.host, &shared.egress, &None)
        );
        assert_eq!(file.cluster_memory, None);
        let member = file.member();
        assert_eq!(member_name(unit, member.name.as_ref()).unwrap().as_str(), "box-dedicated-2");
        assert_eq!(member.data_dir, Path::new("/var/lib/roadstead-dedicated-2"));
        assert!(member.admin.listen.ip().is_loopback(), "only the managers' network reaches the admin port");
        let ports = [member.rpc.unwrap(), member.api.unwrap(), member.admin].map(|port| port.listen.port());
        assert_eq!(ports, [7102, 7202, 9502]);
    }
}
