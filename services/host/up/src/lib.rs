//! `roadstead up`: runs a complete fleet on this machine. The manager runs in this process, and the gateway,
//! the edge, cells and nodes are child processes. Start with [`run`].
//!
//! Not here: what each child does (`host-roles`, `host-node`), and the paths in the data directory
//! (`client_cli::layout`).

// The print macros panic on a closed pipe. Use `client_cli::output` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod args;
mod backup;
mod clients;
mod cloud;
mod dedicated;
mod dns_relay;
mod edge;
mod fleet_id_check;
mod images;
mod manager;
mod members;
mod nodes;
mod ownership;

use std::fs;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow, ensure};
use base_files::{ensure_private_dir, lock_dir, read_text, write_private};
use base_ids::Slug;
use base_net::tasks::TaskGroup;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client_cli::args::DEFAULT_OPERATOR_EMAIL;
use client_cli::layout::DataDirLayout;
use client_cli::output::print_stderr;
use client_rest::{ClientError, ManagerClient};
use fleet_model::version::BuildVersion;
use fleet_model::{AddressRange, Cluster, ClusterState, CreateCluster, OperationKind};
use futures::future::LocalBoxFuture;
use host_roles::process::StopSignals;

pub use args::UpArgs;
use dedicated::DedicatedCells;
use edge::EdgeAddresses;
use images::ImageServer;
pub use images::{ImageCommand, run_image_command};
use manager::{FleetAddresses, LocalManager};
use members::{LocalCell, MemberLauncher};

/// The zone of all members, except for the shared cells with `--zones`.
const ZONE: &str = "local";

/// A loopback address whose port the kernel picks.
const ANY_LOCAL_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Time limit for the demo cluster to become ready.
const DEMO_READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the fleet, and stops it again after a stop signal or a failed start.
pub fn run(options: UpArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_fleet(options))
}

async fn run_fleet(options: UpArgs) -> Result<()> {
    let started = Instant::now();
    cloud::check(&options)?;
    let layout = DataDirLayout::new(&create_and_canonicalize(&options.data)?);
    ownership::check(&layout)?;
    check_format(&layout)?;
    let _lock = lock_dir(layout.root())?;
    ownership::take_over(&layout)?;
    record_format(&layout)?;
    ensure_private_dir(&layout.logs())?;
    let mut telemetry = base_telemetry::TelemetryOptions::from_env("roadstead-manager");
    if std::env::var_os("ROADSTEAD_LOG").is_none() {
        // Log only warnings, because progress is printed to the terminal anyway.
        telemetry.filter = "warn".to_owned();
    }
    let _telemetry = base_telemetry::init(&telemetry)?;

    let fleet = LocalFleet::default();
    let mut signals = StopSignals::listen()?;
    let outcome = tokio::select! {
        outcome = bring_up(&options, &layout, &fleet, started) => outcome.map(|()| true),
        // A single signal during startup stops the fleet.
        () = signals.recv() => {
            print_stderr("stopped before startup finished");
            Ok(false)
        }
    };
    let outcome = match outcome {
        Ok(true) => {
            let manager_stopped = fleet.managers.stopping();
            let signal = manager_stopped.run_until_cancelled(signals.recv()).await;
            progress("stopping");
            signal.context("the manager has stopped, because this fleet is a copy of a running one")
        }
        Ok(false) => Ok(()),
        Err(error) => Err(error),
    };
    fleet.stop().await;
    outcome.inspect(|()| progress("stopped"))
}

/// Refuses a directory of format 1, which has a fleet or a cell but no file `format`. It changes nothing.
///
/// The manager and the members check later formats themselves, because those rise while the fleet runs.
fn check_format(layout: &DataDirLayout) -> Result<()> {
    let build = BuildVersion::current();
    let has_data = layout.fleet_record().exists() || layout.cell(1).exists();
    ensure!(
        layout.format().exists() || !has_data,
        "{} has data format 1, but version {} supports only formats {} to {}; nothing was changed. Remove the \
         directory, or pass another one with --data",
        layout.root().display(),
        build.version,
        fleet_model::version::OLDEST_DATA_FORMAT,
        build.max_format
    );
    Ok(())
}

/// Marks a new directory with its data format.
fn record_format(layout: &DataDirLayout) -> Result<()> {
    if layout.format().exists() {
        return Ok(());
    }
    write_private(&layout.format(), format!("{}\n", BuildVersion::current().max_format).as_bytes())
}

/// All running components, in the groups that are stopped one after another.
#[derive(Default)]
struct LocalFleet {
    managers: TaskGroup,
    cells: TaskGroup,
    gateway: TaskGroup,
    edge: TaskGroup,
    nodes: TaskGroup,
    clouds: TaskGroup,
    network: OnceLock<nodes::NodeNetwork>,
}

impl LocalFleet {
    async fn stop(&self) {
        // The manager stops before the members that it watches, or it would report their outage. Nodes and machines
        // stop while their API server still runs, and the edge while the manager can take its last usage report.
        for group in [&self.nodes, &self.edge, &self.managers, &self.clouds, &self.gateway, &self.cells] {
            if !group.stop(Duration::from_secs(30)).await {
                tracing::warn!("failed to stop all tasks within 30 s");
            }
        }
        if let Some(network) = self.network.get() {
            network.remove().await;
        }
    }
}

async fn bring_up(
    options: &UpArgs,
    layout: &DataDirLayout,
    fleet: &LocalFleet,
    started: Instant,
) -> Result<()> {
    let database = manager::prepare_database(options, layout).await?;
    let binary = std::env::current_exe().context("failed to find the path of this executable")?;
    let network = nodes::prepare(layout).await?.map(|network| fleet.network.get_or_init(|| network));
    let node_gateway = network.map(|network| SocketAddr::new(network.host_address, options.gateway.port()));

    let encryption = members::previous_cell_file(options, &layout.cell(1))?.encryption;
    let backups = backup::resolve(
        &options.backup,
        layout,
        encryption.key_file.as_deref(),
        encryption.kms_plugin.as_deref(),
    )
    .await?;
    let gateways =
        [gateway_address(options)].into_iter().chain(external_address(options)).chain(node_gateway).collect();
    let edge = EdgeAddresses::choose(options, layout, network).await?;
    let own_origin = edge.as_ref().map(EdgeAddresses::origin).transpose()?;
    let addresses =
        FleetAddresses { gateways, link_origin: own_origin.or_else(|| options.link_origin.clone()) };
    let (clients, publication) = clients::offer(layout, &binary).unzip();
    let local =
        manager::start(options, layout, database, addresses, backups.fleet, clients, &fleet.managers).await?;
    let LocalManager { manager, client, .. } = &local;
    if let Some(network) = network {
        dns_relay::start(network.host_address, &fleet.gateway).await;
    }
    let edge_for_nodes = edge.as_ref().map(|edge| edge.for_nodes);
    let provider =
        cloud::start(options, layout, manager, network, edge_for_nodes, &binary, &fleet.clouds).await?;
    // The first provider is the default for clusters that do not name one.
    let providers =
        [vec![provider], cloud::register_external(options, layout, manager, &fleet.clouds)?].concat();
    let known = client.fleet_members().await?;
    let launcher = MemberLauncher { options, layout, binary: &binary, local: &local, known };
    let mut cells = Vec::new();
    for number in 1..=options.cells {
        cells.extend(
            launcher
                .start_cell(LocalCell::Shared(number), &providers, backups.cells.as_ref(), &fleet.cells)
                .await?,
        );
    }
    progress(&format!("{} cell{} serving", cells.len(), if cells.len() == 1 { "" } else { "s" }));
    cells.push(DedicatedCells::new(&launcher, providers, backups.cells, &fleet.cells).start().await?);
    // A wildcard address includes the nodes' network.
    let listen =
        [options.gateway].into_iter().chain(node_gateway.filter(|_| !options.gateway.ip().is_unspecified()));
    let ((), links) = tokio::try_join!(
        launcher.start_gateway(listen.collect(), &fleet.gateway),
        edge::start(&launcher, edge, &fleet.edge),
    )?;
    progress(&format!("gateway on {}", options.gateway));
    progress(&links);
    if let Some(publication) = publication {
        publication.await?;
    }
    manager::ensure_operator(layout, manager).await?;
    progress(&format!("manager on https://{}", manager.rest_address));
    progress(&if manager_console::is_built() {
        let password = layout.admin_password();
        format!(
            "console on https://{}: sign in as {DEFAULT_OPERATOR_EMAIL}, password in {}",
            manager.rest_address,
            password.display()
        )
    } else {
        "this binary has no console: run `cargo xtask console` and rebuild to include it".to_owned()
    });

    let image_server =
        ImageServer { layout: layout.clone(), manager: manager.clone(), simulated: network.is_none() };
    image_server.start(&fleet.nodes);

    let demo = if options.no_demo { None } else { demo_to_serve(options, client, &cells.concat()).await? };
    let Some(cluster) = demo else {
        ownership::share_client_files(layout, &fleet.managers);
        print_status(&format!(
            "ready in {:.1} s: manager https://{}, gateway {}, token {}",
            started.elapsed().as_secs_f64(),
            manager.rest_address,
            options.gateway,
            layout.admin_token().display(),
        ));
        print_status(&format!(
            "try next:\n  {} fleet org create acme --data {}",
            binary.display(),
            layout.root().display()
        ));
        print_status(&format!(
            "  {} cluster create blue --org acme --data {}",
            binary.display(),
            layout.root().display()
        ));
        print_status(&format!(
            "  {} cluster list --org acme --data {}",
            binary.display(),
            layout.root().display()
        ));
        return Ok(());
    };
    let kubeconfig = demo_kubeconfig(options, layout, client, &cluster).await?;
    progress("cluster demo serving");
    nodes::start(options, layout, network, client, &cluster, &binary, &fleet.nodes).await?;
    ownership::share_client_files(layout, &fleet.managers);
    print_status(&format!(
        "ready in {:.1} s: manager https://{}, gateway {}, token {}, kubeconfig {}",
        started.elapsed().as_secs_f64(),
        manager.rest_address,
        options.gateway,
        layout.admin_token().display(),
        kubeconfig.display(),
    ));
    print_status("try next:");
    print_status(&format!("  export KUBECONFIG={}", kubeconfig.display()));
    print_status("  kubectl create deployment web --image=roadstead.local/demo:1 --replicas=3");
    print_status(&format!("  {} cluster create acme --data {}", binary.display(), layout.root().display()));
    Ok(())
}

/// Returns the address for join commands if the gateway listens on a wildcard: that of the default route.
fn external_address(options: &UpArgs) -> Option<SocketAddr> {
    // Any address outside the local networks selects the default route. Nothing is sent to it.
    let ip = host_config::source_address(([203, 0, 113, 1], 443).into()).ok()?;
    options.gateway.ip().is_unspecified().then(|| SocketAddr::new(ip, options.gateway.port()))
}

/// Returns the address at which clients on this machine reach the gateway.
fn gateway_address(options: &UpArgs) -> SocketAddr {
    let ip = if options.gateway.ip().is_unspecified() { ANY_LOCAL_PORT.ip() } else { options.gateway.ip() };
    SocketAddr::new(ip, options.gateway.port())
}

/// Returns the range of the clusters' own addresses. The gateway accepts them only if it listens on 127.0.0.1 or on
/// a wildcard.
fn address_range(options: &UpArgs) -> Option<AddressRange> {
    (gateway_address(options).ip() == ANY_LOCAL_PORT.ip()).then_some(AddressRange::LOOPBACK)
}

fn demo_name() -> Result<Slug> {
    Ok("demo".parse()?)
}

/// Returns the demo cluster, or `None` if it is hibernated or none of its cells can serve it. Other clusters still
/// start in that case.
async fn demo_to_serve(
    options: &UpArgs,
    client: &ManagerClient,
    unserved: &[String],
) -> Result<Option<Cluster>> {
    // With three or more cells, replicate the demo cluster.
    let replicas = (options.cells >= 3).then_some(3);
    let cluster = demo_cluster(client, replicas, options.dual_stack).await?;

    if client.subscription(&cluster.organization).await?.suspended {
        progress("organization demo is suspended and gets no nodes; for nodes, resume it and start again");
        return Ok(None);
    }
    if cluster.hibernation.is_some() {
        progress("cluster demo is hibernated and gets no nodes; for nodes, wake it and start again");
        return Ok(None);
    }

    let damaged = unserved.iter().filter(|message| message.contains(&cluster.id.to_string())).count();
    if damaged > 0 && damaged >= cluster.cells.len() {
        progress("cluster demo is not served and gets no nodes; everything else is running");
        return Ok(None);
    }
    Ok(Some(cluster))
}

/// Returns the cluster `demo` of the organization `demo`, creating both if they are missing.
async fn demo_cluster(client: &ManagerClient, replicas: Option<u8>, dual_stack: bool) -> Result<Cluster> {
    let name = demo_name()?;
    let is_conflict =
        |error: &ClientError| matches!(error, ClientError::Problem(problem) if problem.status == 409);

    // Look the cluster up first: a fleet that is full or still starting rejects a create request even if the
    // cluster exists.
    match client.cluster(&name, &name).await {
        Ok(cluster) if dual_stack && !cluster.spec.dual_stack => {
            return Err(anyhow!(
                "the cluster demo was created without --dual-stack: delete it, or use another --data"
            ));
        }
        Ok(_) => {}
        Err(error) if error.is_not_found() => {
            match client.create_organization(&name).await {
                Ok(_) => {}
                Err(error) if is_conflict(&error) => {}
                Err(error) => return Err(error.into()),
            }
            let mut request = CreateCluster { replicas, ..CreateCluster::named(name.clone()) };
            request.spec.dual_stack = dual_stack;
            client.create_cluster(&name, &request).await?;
        }
        Err(error) => return Err(error.into()),
    }

    let deadline = Instant::now() + DEMO_READY_TIMEOUT;
    loop {
        let cluster = client.cluster(&name, &name).await?;
        if cluster.state == ClusterState::Ready {
            return Ok(cluster);
        }
        if Instant::now() > deadline {
            return Err(anyhow!(
                "the cluster demo is still {} after {DEMO_READY_TIMEOUT:?}",
                cluster.state.as_str()
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Writes the demo kubeconfig. An existing one is kept while it is current, because users may have copied it.
async fn demo_kubeconfig(
    options: &UpArgs,
    layout: &DataDirLayout,
    client: &ManagerClient,
    cluster: &Cluster,
) -> Result<PathBuf> {
    let path = layout.demo_kubeconfig();
    let mut server = gateway_address(options);
    if let Some(range) = address_range(options) {
        server.set_ip(range.address_of(cluster.id));
    }
    let is_usable = read_text(&path)?.is_some_and(|text| is_current(&text, server, &cluster.server_name));
    if !is_usable || has_rotated_since(client, cluster, fs::metadata(&path)?.modified()?).await? {
        let issued = client.kubeconfig(&cluster.organization, &cluster.name).await?.kubeconfig;
        write_private(&path, issued.as_bytes())?;
    }
    Ok(path)
}

/// Returns true if a rotation of one of the cluster's keys has ended after `time`. A new CA makes earlier kubeconfigs
/// invalid. This asks only the manager, so that it works while the cluster hibernates or starts.
async fn has_rotated_since(client: &ManagerClient, cluster: &Cluster, time: SystemTime) -> Result<bool> {
    let id = Some(cluster.id.to_string());
    Ok(client.operations(&cluster.organization, None).await?.iter().any(|operation| {
        operation.kind == OperationKind::ClusterRotate
            && operation.cluster == id
            && operation.finished_at.is_some_and(|end| SystemTime::from(end) > time)
    }))
}

/// A kubeconfig that expires within this time is replaced at startup.
const KUBECONFIG_MIN_VALIDITY: Duration = Duration::from_secs(7 * 24 * 3600);

/// Returns true if `kubeconfig` points to this cluster at `server`, and its certificate is not about to
/// expire.
fn is_current(kubeconfig: &str, server: SocketAddr, server_name: &str) -> bool {
    let Ok(parsed) = base_yaml::from_str::<serde_json::Value>(kubeconfig) else { return false };
    let cluster = &parsed["clusters"][0]["cluster"];
    let certificate = parsed["users"][0]["user"]["client-certificate-data"].as_str().unwrap_or_default();
    let remaining = STANDARD
        .decode(certificate)
        .ok()
        .and_then(|pem| base_net::pki::expires_at(&String::from_utf8_lossy(&pem)))
        .and_then(|expiry| expiry.duration_since(SystemTime::now()).ok());
    cluster["server"].as_str() == Some(&format!("https://{server}"))
        && cluster["tls-server-name"].as_str() == Some(server_name)
        && remaining.is_some_and(|remaining| remaining > KUBECONFIG_MIN_VALIDITY)
}

pub(crate) fn progress(message: &str) {
    print_status(&format!("· {message}"));
}

/// Prints a line and ignores errors, because a closed terminal must not stop the fleet.
fn print_status(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn create_and_canonicalize(path: &Path) -> Result<PathBuf> {
    // Leave the permissions of an existing directory alone, since it may be shared (`--data /tmp`). Private
    // files below it have their own permissions.
    if !path.is_dir() {
        ensure_private_dir(path)?;
    }
    fs::canonicalize(path).with_context(|| format!("failed to resolve {}", path.display()))
}
