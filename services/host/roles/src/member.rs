//! `roadstead ROLE run` for a cell, a gateway, an edge and a cloud provider.
//!
//! A member starts from the certificate and settings on its disk, so it needs no manager.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use base_files::write_private;
use base_ids::CellId;
use base_net::tasks::TaskGroup;
use cell_server::{Cell, CellConfig};
use client_cli::exit::CliError;
use cloud_interface::{IDENTITY_FILE, ProviderIdentity};
use fleet_edge::{CertificateFiles, EdgeConfig, EdgeLimits};
use fleet_gateway::{Gateway, GatewayConfig};
use fleet_member::{Member, MemberCredentials, MemberError};
use fleet_model::fleet::{ALL_NETWORKS, FleetRole};
use host_config::{CellFile, EdgeFile, GatewayFile, MemberSettings, ProviderFile};
use serde::{Deserialize, Serialize};

use super::process::ServiceProcess;
use crate::RunOptions;

/// Interval between attempts at something that needs the network or disk space to come back.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The most that a stop, or a start under `up`, waits for the report of the disk. A manager needs milliseconds.
const DISK_REPORT_WAIT: Duration = Duration::from_millis(500);

/// The message with which a cell reports readiness to `up`.
#[derive(Debug, Serialize, Deserialize)]
pub struct CellReady {
    pub rpc: SocketAddr,
    pub api: SocketAddr,
    /// One message for each cluster that the cell cannot serve.
    pub unserved: Vec<String>,
}

/// Loads the member that has joined in the data directory. It may have expired.
pub fn load_member(settings: &MemberSettings) -> Result<Member> {
    let role = settings.role;
    let data_dir = settings.data_dir.display();
    let reason = match Member::load(&settings.data_dir, &settings.managers) {
        Ok(Some(member)) if member.role() == role => return Ok(member),
        Ok(Some(member)) => {
            format!("{data_dir} belongs to the {} {}; change dataDir", member.role(), member.name())
        }
        Ok(None) => format!(
            "no {role} has joined in {data_dir}; run `roadstead fleet token create --role {role}`, and then the \
             command that it prints on this machine"
        ),
        Err(MemberError::Refused(reason)) => reason,
        Err(error) => return Err(error.into()),
    };
    Err(CliError::NotAMember(reason).into())
}

/// Loads the member and prepares its process. `settings` then has the admin port that was bound.
async fn start_process(args: &RunOptions, settings: &mut MemberSettings) -> Result<(ServiceProcess, Member)> {
    // The first load explains a missing directory. The second sees what a previous process wrote while stopping.
    load_member(settings)?;
    let lost_address = replace_lost_admin_address(settings).await;
    let process =
        ServiceProcess::start(settings.role, args, &settings.data_dir, settings.admin.listen).await?;
    let member = load_member(settings)?;
    if member.is_expired() {
        bail!(CliError::NotAMember(MemberError::Expired.to_string()));
    }

    if let Some(configured) = lost_address {
        let actual = process.admin.address();
        tracing::warn!(%configured, %actual, "this machine no longer has the address in `admin.listen`");
    }
    for feature in &args.confinement.missing_features {
        tracing::warn!("the kernel lacks {feature}, so the {} is not fully confined", settings.role);
        settings.unconfined = true;
    }

    let identity = member.link().identity;
    process.admin.add_collector(move || {
        let mut metrics = base_admin::MetricSet::default();
        metrics.certificate_expiry([("fleet", identity.expires_at())]);
        std::future::ready(metrics)
    });
    settings.admin.listen = process.admin.address();
    settings.managers = member.link().manager_channels().into_iter().map(|(address, _)| address).collect();

    member.start_disk_reports(settings.host.clone(), &process.tasks).await;
    if args.supervised {
        let _ = tokio::time::timeout(DISK_REPORT_WAIT, member.disk_reported()).await;
    }
    Ok((process, member))
}

/// Waits until the member's fleet is migrated, and while its disk is refused. Returns false if the process must stop
/// instead. `ready` builds the message for `up` from the reason.
async fn wait_until_allowed<T: Serialize>(
    process: &mut ServiceProcess,
    member: &Member,
    settings: &MemberSettings,
    ready: impl FnOnce(String) -> T,
) -> Result<bool> {
    // `up` migrates the fleet before it starts a member.
    if member.needs_migration() && !process.supervised {
        tracing::warn!(
            "waiting for a manager, because this member's data is from before `roadstead fleet migrate`"
        );
        process.report_waiting(&())?;
        let report = settings.report().await?;
        tokio::select! {
            outcome = member.migrate(&report) => outcome.map_err(|error| CliError::NotAMember(error.to_string()))?,
            () = process.signals.recv() => return Ok(false),
        }
    }

    let Some(reason) = member.disk_refusal() else { return Ok(true) };
    tracing::error!("{reason}");
    process.report_waiting(&ready(reason))?;
    tokio::select! {
        () = member.until_disk_refused(false) => Ok(true),
        () = process.signals.recv() => Ok(false),
    }
}

/// Resolves when the member's disk is refused. The process then exits, and waits after its restart.
async fn disk_refused(member: &Member) -> anyhow::Error {
    member.until_disk_refused(true).await;
    anyhow!(member.disk_refusal().unwrap_or_default())
}

/// Lets a member start on a machine whose address has changed, by choosing the admin address again as `join` does.
/// Returns the configured address if it was replaced.
async fn replace_lost_admin_address(settings: &mut MemberSettings) -> Option<SocketAddr> {
    let configured = settings.admin.listen;
    let error = std::net::UdpSocket::bind((configured.ip(), 0)).err()?;
    if error.kind() != std::io::ErrorKind::AddrNotAvailable || configured.ip().is_loopback() {
        return None;
    }

    let source = settings.source_address().await.ok()?;
    settings.admin.listen.set_ip(source);
    Some(configured)
}

/// Starts the heartbeats as soon as the member knows its own addresses, which may take DNS and a route.
fn spawn_heartbeats(member: &Member, settings: MemberSettings, tasks: &TaskGroup) {
    let member = member.clone();
    let heartbeat_tasks = tasks.clone();
    tasks.spawn(async move {
        let mut report = settings.report().await;
        if let Err(error) = &report {
            tracing::warn!(error = %base_error::chain(&**error), "failed to find the address to advertise; will retry");
        }
        loop {
            if let Ok(report) = report {
                return member.spawn_heartbeats(report, &heartbeat_tasks);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            report = settings.report().await;
        }
    });
}

/// Waits until the process must stop. Returns an error if the fleet no longer accepts this member.
async fn serve_until_stopped(process: &mut ServiceProcess, member: &Member) -> Result<()> {
    let outcome = tokio::select! {
        () = process.signals.recv() => Ok(()),
        reason = member.rejected() => Err(CliError::NotAMember(reason).into()),
        error = disk_refused(member) => Err(error),
    };
    process.report_stopping();
    if outcome.is_ok() {
        let _ = tokio::time::timeout(DISK_REPORT_WAIT, member.report_stop()).await;
    }
    outcome
}

pub(crate) async fn run_cell(args: &RunOptions) -> Result<()> {
    let file = CellFile::load(&args.config_path(FleetRole::Cell))?;
    let mut settings = file.member();
    // Before anything is written to the directory.
    cell_server::check_format(&settings.data_dir).map_err(cell_server::CellError::from)?;
    let (mut process, member) = start_process(args, &mut settings).await?;
    process.tasks.spawn(report_forbidden_backup_directories(file.clone(), member.clone()));

    let mut config =
        CellConfig { any_port_if_taken: args.supervised, ..file.to_cell_config(cell_id(&member)) };
    config.egress.never.push(process.admin.address());
    if member.link().settings.borrow().is_drill {
        config.egress.allow.clear();
        config.egress.refuse.extend(ALL_NETWORKS.map(str::to_owned));
    }

    let waiting =
        |reason| CellReady { rpc: config.rpc_listen, api: config.api_listen, unserved: vec![reason] };
    if !wait_until_allowed(&mut process, &member, &settings, waiting).await? {
        return Ok(());
    }
    let cell = tokio::select! {
        cell = Cell::start(config, member.link(), member.link().clock, &process.tasks) => cell?,
        // `up` would fail if a cell exited before it is ready.
        error = disk_refused(&member), if !args.supervised => return Err(error),
        // Opening thousands of clusters takes a while, and the store is safe against a stop at any point.
        () = process.signals.recv() => return Ok(()),
    };
    cell.register_metrics(&process.admin);

    for (port, bound) in [(&mut settings.rpc, cell.rpc_address), (&mut settings.api, cell.api_address)] {
        port.iter_mut().for_each(|port| port.listen = bound);
    }

    let mut unserved = Vec::new();
    if args.supervised {
        // `up` continues once the manager knows this cell. The background heartbeats log a failure.
        let outcome = member.heartbeat(&settings.report().await?).await;
        unserved = outcome.map(|outcome| outcome.unserved).unwrap_or_default();
    }
    spawn_heartbeats(&member, settings, &process.tasks);
    process.report_ready(&CellReady { rpc: cell.rpc_address, api: cell.api_address, unserved })?;

    let outcome = tokio::select! {
        outcome = serve_until_stopped(&mut process, &member) => outcome,
        () = cell.vacated() => {
            tracing::info!("the dedicated cell's cluster has left; exiting in order to be restarted");
            process.report_stopping();
            Ok(())
        }
        failure = cell.failed() => return Err(anyhow!("the cell's disk failed: {failure}")),
    };

    // A clean stop would write the state of the refused disk to the backups.
    if member.disk_refusal().is_some() {
        return outcome;
    }
    cell.stop().await;
    process.finish().await;
    outcome
}

/// Returns the directory in which the fleet's settings tell the cell to keep backups, if its file does not allow that.
pub fn forbidden_backup_directory(file: &CellFile, member: &Member) -> Option<PathBuf> {
    let link = member.link();
    let settings = link.settings.borrow().backup.clone()?;
    if file.backup.is_some() || (link.is_dedicated() && settings.relay_dedicated_cells) {
        return None;
    }
    let directory = base_object_store::directory_of(&settings.url)?;
    let is_allowed = file.writable_paths().iter().any(|path| directory.starts_with(path));
    (!is_allowed).then_some(directory)
}

/// Explains why backups fail. The cell would otherwise report only that permission is denied.
async fn report_forbidden_backup_directories(file: CellFile, member: Member) {
    let mut settings = member.link().settings;
    loop {
        if let Some(directory) = forbidden_backup_directory(&file, &member) {
            tracing::error!(
                "the cell may not write backups to {}; add it to `allowPaths.write` in the cell's configuration \
                 file, and restart the cell",
                directory.display()
            );
        }
        if settings.changed().await.is_err() {
            return;
        }
    }
}

pub fn cell_id(member: &Member) -> CellId {
    CellId::from_uuid(*member.id().as_uuid())
}

pub(crate) async fn run_gateway(args: &RunOptions) -> Result<()> {
    let file = GatewayFile::load(&args.config_path(FleetRole::Gateway))?;
    let mut settings = file.member();
    // The fleet of `up` has one machine, and should be quiet when unused. Without an address, nothing probes it.
    settings.api = file.client_port().filter(|_| !args.supervised);
    let (mut process, member) = start_process(args, &mut settings).await?;
    if !wait_until_allowed(&mut process, &member, &settings, drop).await? {
        return Ok(());
    }

    let config = GatewayConfig {
        listen: file.listen,
        whole_loopback: file.whole_loopback,
        state_file: settings.data_dir.join("routes.json"),
        proxy_protocol_from: file.proxy_protocol.from.iter().map(|cidr| cidr.0).collect(),
        max_connections: fleet_gateway::max_connections_for(process.file_limit),
    };

    spawn_heartbeats(&member, settings, &process.tasks);
    let gateway = tokio::select! {
        gateway = Gateway::start(config, member.link(), &process.tasks) => gateway?,
        () = process.signals.recv() => return Ok(()),
    };
    gateway.register_metrics(&process.admin);
    gateway.register_readiness_check(&process.admin);
    process.report_ready(&())?;

    let drain = gateway.drain(file.drain_timeout.duration());
    serve_and_drain(process, &member, file.drain_delay.duration(), drain).await
}

pub(crate) async fn run_edge(args: &RunOptions) -> Result<()> {
    let file = EdgeFile::load(&args.config_path(FleetRole::Edge))?;
    let node_address = file.node_address()?;
    let mut settings = file.member();
    settings.api = Some(file.node_port());
    let (mut process, member) = start_process(args, &mut settings).await?;
    if !wait_until_allowed(&mut process, &member, &settings, drop).await? {
        return Ok(());
    }

    let config = EdgeConfig {
        data_dir: settings.data_dir.clone(),
        listen: file.listen,
        node_listen: file.node_port().listen,
        node_address,
        certificate: file
            .certificate()
            .map(|tls| CertificateFiles { chain: tls.cert_file, key: tls.key_file }),
        proxy_protocol_from: file.proxy_protocol.from.iter().map(|cidr| cidr.0).collect(),
        limits: EdgeLimits::for_file_limit(process.file_limit),
    };

    let edge = tokio::select! {
        edge = fleet_edge::start(config, member.link(), &process.tasks) => edge?,
        () = process.signals.recv() => return Ok(()),
    };
    // No probe passes through an edge, so an upgrade relies on its heartbeat to show that the new version serves.
    process.tasks.spawn({
        let edge = edge.clone();
        let member = member.clone();
        let tasks = process.tasks.clone();
        async move {
            edge.wait_for_nodes().await;
            spawn_heartbeats(&member, settings, &tasks);
        }
    });
    edge.register_metrics(&process.admin);
    edge.register_readiness_check(&process.admin);
    process.report_ready(&())?;

    let drain = edge.drain(file.drain_timeout.duration());
    serve_and_drain(process, &member, file.drain_delay.duration(), drain).await
}

/// Serves until the process must stop. It then gives load balancers the time `delay` to notice, and runs `drain`.
async fn serve_and_drain(
    mut process: ServiceProcess,
    member: &Member,
    delay: Duration,
    drain: impl Future<Output = ()>,
) -> Result<()> {
    let outcome = serve_until_stopped(&mut process, member).await;
    let delayed_drain = async {
        tokio::time::sleep(delay).await;
        drain.await;
    };
    tokio::select! {
        () = delayed_drain => {}
        // A second signal closes the remaining connections.
        () = process.signals.recv() => {}
    }

    process.finish().await;
    outcome
}

pub(crate) async fn run_provider(args: &RunOptions) -> Result<()> {
    let file = ProviderFile::load(&args.config_path(FleetRole::Provider))?;
    let mut settings = file.member();
    let (mut process, member) = start_process(args, &mut settings).await?;
    if !wait_until_allowed(&mut process, &member, &settings, drop).await? {
        return Ok(());
    }

    let data_dir = settings.data_dir.clone();
    write_identity(&member, &file)?;
    process.tasks.spawn(keep_identity_current(member.clone(), file.clone()));
    spawn_heartbeats(&member, settings, &process.tasks);
    if let Some((program, arguments)) = file.command.split_first() {
        let mut command = tokio::process::Command::new(program);
        command.args(arguments).current_dir(&data_dir).env_remove("NOTIFY_SOCKET");
        base_child::keep_restarting(program, command, &process.tasks)?;
    }
    process.report_ready(&())?;
    let outcome = serve_until_stopped(&mut process, &member).await;
    process.finish().await;
    outcome
}

/// Writes the file from which a provider's program reads its certificate and its listen address.
pub fn write_identity(member: &Member, file: &ProviderFile) -> Result<()> {
    let MemberCredentials { ca_bundle_pem, certificate, removed_members } =
        member.credentials().borrow().clone();
    let identity = ProviderIdentity {
        name: member.name().to_string(),
        address: file.rpc_port().listen,
        ca_pem: ca_bundle_pem,
        cert_pem: certificate.cert_pem,
        key_pem: certificate.key_pem,
        removed_members,
        machines_only_for: file.machines_only_for.clone(),
    };
    write_private(&file.member().data_dir.join(IDENTITY_FILE), &serde_json::to_vec_pretty(&identity)?)
}

async fn keep_identity_current(member: Member, file: ProviderFile) {
    let mut credentials = member.credentials();
    loop {
        while let Err(error) = write_identity(&member, &file) {
            tracing::warn!(error = %base_error::chain(&*error), "failed to update the provider's identity; will retry");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        if credentials.changed().await.is_err() {
            return;
        }
    }
}
