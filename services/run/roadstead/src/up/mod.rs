//! `roadstead up`: runs a complete fleet on this machine. The manager runs in this process, and the gateway,
//! cells and nodes are child processes.

mod backup;
mod cloud;
pub mod layout;
mod nodes;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow};
use base_clock::SystemClock;
use base_ids::{CellId, Slug};
use base_net::pki::{Ca, CertificateAndKey};
use base_net::tasks::TaskGroup;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleet_cell::{EgressConfig, ProviderConfig};
use fleet_client::{ClientError, ManagerClient};
use fleet_manager::{DatabaseUrl, Manager, UnservedCluster};
use fleet_model::{Cluster, ClusterState, CreateCluster, CreateToken, EmailAddress, Role, SecretString};
use fleet_pki::{cell_profile, gateway_profile, manager_profile, reuse_or_issue};

use crate::cli::UpArgs;
use crate::client::output::print_stderr;
use crate::service::{CellReady, GatewayReady, StopSignals};
use base_child::{ChildSpec, RunningChild};
use base_files::{ensure_private_dir, lock_dir, read_text, write_private};

use layout::DataDirLayout;

/// Maximum number of clusters per cell. The design goal is ten thousand on a small machine
/// (`docs/architecture.md`).
const CELL_CAPACITY: u32 = 10_000;

/// Time limit for the demo cluster to become ready.
const DEMO_READY_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn run(options: UpArgs) -> Result<()> {
    let started = Instant::now();
    cloud::check(&options)?;
    let layout = DataDirLayout::new(&create_and_canonicalize(&options.data)?);
    let _lock = lock_dir(layout.root())?;
    ensure_private_dir(&layout.logs())?;
    let mut telemetry = base_telemetry::TelemetryOptions::from_env("roadstead-manager");
    if std::env::var_os("ROADSTEAD_LOG").is_none() {
        // Log only warnings, because progress is printed to the terminal anyway.
        telemetry.filter = "warn".to_owned();
    }
    let _telemetry = base_telemetry::init(&telemetry)?;

    // Components stop in dependency order: nodes while their API server still runs, and cells before the
    // manager.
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
            signals.recv().await;
            progress("stopping");
            Ok(())
        }
        Ok(false) => Ok(()),
        Err(error) => Err(error),
    };
    fleet.stop().await;
    outcome
}

/// All running components, in the groups that are stopped one after another.
#[derive(Default)]
struct LocalFleet {
    managers: TaskGroup,
    cells: TaskGroup,
    gateway: TaskGroup,
    nodes: TaskGroup,
    clouds: TaskGroup,
    network: OnceLock<nodes::NodeNetwork>,
}

impl LocalFleet {
    async fn stop(&self) {
        for group in [&self.nodes, &self.clouds, &self.gateway, &self.cells, &self.managers] {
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
    let database_url = options.database.clone().unwrap_or_else(|| DatabaseUrl::Sqlite(layout.database()));
    fleet_manager::verify_and_claim_database(
        &layout.fleet_directory(),
        &database_url,
        options.adopt_database,
    )
    .await?;
    // The URL is written when the manager first serves. From then on, clients may have the CA certificate.
    let ca_in_use = layout.manager_url().exists();
    let ca = fleet_pki::load_or_create_ca(&layout.fleet_ca(), &layout.fleet_ca_key(), ca_in_use)?;
    let binary = std::env::current_exe().context("failed to find the path of this executable")?;
    let network = nodes::prepare(options, layout).await?.map(|network| fleet.network.get_or_init(|| network));

    let mut gateways = vec![options.gateway];
    gateways.extend(network.map(|network| SocketAddr::new(network.host_address, options.gateway.port())));
    let manager = start_manager(options, database_url, layout, &ca, &gateways, &fleet.managers).await?;
    let provider = cloud::start(options, layout, &ca, network, &binary, &fleet.clouds).await?;
    // The first provider is the default for clusters that do not name one.
    let providers = [vec![provider], cloud::register_external(options, layout, &ca)?].concat();
    let mut unserved = Vec::new();
    for number in 1..=options.cells {
        let cells = &fleet.cells;
        unserved
            .extend(start_cell(options, number, layout, &ca, &binary, &manager, &providers, cells).await?);
    }
    progress(&format!("{} cell{} serving", options.cells, if options.cells == 1 { "" } else { "s" }));
    start_gateway(layout, &ca, &binary, &manager, &gateways, &fleet.gateway).await?;
    progress(&format!("gateway on {}", options.gateway));
    let client = admin_client(layout, &ca, &manager).await?;
    ensure_operator(layout, &manager).await?;
    progress(&format!("manager on https://{}", manager.rest_address));
    progress(&if fleet_console::is_built() {
        let password = layout.admin_password();
        format!(
            "console on https://{}: sign in as {OPERATOR_EMAIL}, password in {}",
            manager.rest_address,
            password.display()
        )
    } else {
        "this binary has no console: run `cargo xtask console` and rebuild to include it".to_owned()
    });

    let demo = if options.no_demo { None } else { demo_to_serve(options, &client, &unserved).await? };
    let Some(cluster) = demo else {
        print_status(&format!(
            "ready in {:.1} s: manager https://{}, gateway {}, token {}",
            started.elapsed().as_secs_f64(),
            manager.rest_address,
            options.gateway,
            layout.admin_token().display(),
        ));
        print_status(&format!(
            "try next:\n  {} org create acme --data {}",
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
    let kubeconfig = demo_kubeconfig(options, layout, &client, &cluster).await?;
    progress("cluster demo serving");
    if let Some(network) = network {
        nodes::start(options, layout, network, &client, &cluster, &binary, &fleet.nodes).await?;
    }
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

async fn start_manager(
    options: &UpArgs,
    database: DatabaseUrl,
    layout: &DataDirLayout,
    ca: &Ca,
    gateways: &[SocketAddr],
    tasks: &TaskGroup,
) -> Result<Manager> {
    let config = fleet_manager::ManagerConfig {
        listen: options.manager,
        rpc_listen: last_rpc_address(layout),
        database,
        https: ca.issue(&manager_profile(Some(options.manager)))?,
        fleet_ca_pem: ca.cert_pem().to_owned(),
        fleet: ca.issue(&manager_profile(None))?,
        gateway_addresses: gateways.to_vec(),
    };
    let manager = Manager::start(config, SystemClock::shared(), tasks).await?;
    write_private(&layout.manager_url(), format!("https://{}\n", manager.rest_address).as_bytes())?;
    Ok(manager)
}

/// Returns the manager's previous gRPC address if it is free. Reusing it avoids rewriting the files that
/// contain it, which would fail on a full disk.
fn last_rpc_address(layout: &DataDirLayout) -> SocketAddr {
    let previous = read_text(&layout.gateway().join("config.json")).ok().flatten();
    let previous = previous.and_then(|text| serde_json::from_str::<fleet_gateway::GatewayConfig>(&text).ok());
    previous
        .map(|config| config.manager)
        .filter(|address| address.ip().is_loopback() && std::net::TcpListener::bind(address).is_ok())
        .unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0)))
}

#[allow(clippy::too_many_arguments)] // A cell needs all of these, and there is only one caller.
async fn start_cell(
    options: &UpArgs,
    number: u8,
    layout: &DataDirLayout,
    ca: &Ca,
    binary: &Path,
    manager: &Manager,
    providers: &[ProviderConfig],
    tasks: &TaskGroup,
) -> Result<Vec<UnservedCluster>> {
    let dir = layout.cell(number);
    ensure_private_dir(&dir)?;
    let config_file = dir.join("config.json");
    let previous: Option<fleet_cell::CellConfig> = match read_text(&config_file)? {
        Some(text) => Some(serde_json::from_str(&text).with_context(|| {
            format!("{} is damaged; restore it, or use another data directory", config_file.display())
        })?),
        None => None,
    };
    // The ID must survive restarts, because clusters are assigned to it. Other cells identify this cell by
    // its certificate.
    let id = previous.as_ref().map_or_else(CellId::generate, |config| config.id);
    let cert_profile = cell_profile(fleet_cell::certificate_name(id));
    let existing = previous.as_ref().map(|previous| CertificateAndKey {
        cert_pem: previous.cert_pem.clone(),
        key_pem: previous.key_pem.clone(),
    });
    let certificate = reuse_or_issue(ca, &cert_profile, existing)?;
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let key_encryption_key = match &options.key_encryption_key {
        Some(path) => Some(std::path::absolute(path)?),
        None => previous.as_ref().and_then(|config| config.key_encryption_key.clone()),
    };
    let kms_plugin = match &options.kms_plugin {
        // Also accept the `unix:` form that an EncryptionConfiguration uses.
        Some(path) => Some(match path.strip_prefix("unix:") {
            Ok(path) => Path::new("/").join(path),
            Err(_) => std::path::absolute(path)?,
        }),
        None => previous.as_ref().and_then(|config| config.kms_plugin.clone()),
    };
    let mut config = fleet_cell::CellConfig {
        id,
        data_dir: dir,
        // Reuse the previous ports if possible, so that a gateway finds the cell even without the manager.
        rpc_listen: previous.as_ref().map_or(any_port, |config| config.rpc_listen),
        api_listen: previous.as_ref().map_or(any_port, |config| config.api_listen),
        any_port_if_taken: true,
        egress: EgressConfig {
            allow: options.egress_allow.clone(),
            refuse: Vec::new(),
            never: vec![manager.rest_address, manager.rpc_address],
        },
        providers: providers.to_vec(),
        activity: fleet_cell::ActivityConfig {
            idle_after_seconds: options.idle_after.as_secs(),
            hibernate_after_seconds: options.hibernate_after.as_secs(),
        },
        backup: backup::resolve_config(
            &options.backup,
            layout,
            key_encryption_key.as_deref(),
            kms_plugin.is_some(),
        )?,
        key_encryption_key,
        kms_plugin,
        ca_pem: ca.cert_pem().to_owned(),
        cert_pem: certificate.cert_pem,
        key_pem: certificate.key_pem,
    };
    write_private(&config_file, &serde_json::to_vec_pretty(&config)?)?;
    let name: Slug = format!("cell-{number}").parse()?;
    let child_spec = ChildSpec {
        name: name.to_string(),
        program: binary.to_owned(),
        arguments: vec!["cell".to_owned(), "--config".to_owned(), config_file.display().to_string()],
        log: layout.log(name.as_str()),
    };
    let (ready, RunningChild { ready: mut restarts }): (CellReady, _) =
        child_spec.keep_running(tasks).await?;
    let unserved = manager.register_cell(config.id, &name, ready.rpc, ready.api, CELL_CAPACITY).await?;
    report_unserved(&name, &unserved);
    (config.rpc_listen, config.api_listen) = (ready.rpc, ready.api);
    write_private(&config_file, &serde_json::to_vec_pretty(&config)?)?;
    // Register the cell again after each restart, because its addresses may have changed.
    let (manager, name, id) = (manager.clone(), name.clone(), config.id);
    tasks.spawn(async move {
        while let Some(ready) = restarts.recv().await {
            match manager.register_cell(id, &name, ready.rpc, ready.api, CELL_CAPACITY).await {
                Ok(unserved) => report_unserved(&name, &unserved),
                Err(error) => {
                    tracing::error!(
                        error = %base_error::chain(&error),
                        cell = %name,
                        "failed to register cell"
                    );
                }
            }
        }
    });
    Ok(unserved)
}

/// Prints the clusters that a cell cannot serve. They do not stop startup, because a damaged cluster must not
/// affect the others (`docs/architecture.md`).
fn report_unserved(cell: &Slug, unserved: &[UnservedCluster]) {
    for cluster in unserved {
        progress(&format!(
            "{cell} does not serve cluster {} of {} ({}): {}",
            cluster.name, cluster.organization, cluster.cluster, cluster.reason
        ));
    }
}

async fn start_gateway(
    layout: &DataDirLayout,
    ca: &Ca,
    binary: &Path,
    manager: &Manager,
    listen: &[SocketAddr],
    tasks: &TaskGroup,
) -> Result<()> {
    let dir = layout.gateway();
    ensure_private_dir(&dir)?;
    let config_file = dir.join("config.json");
    // Overwrite an unreadable file, because it holds no persistent state.
    let previous: Option<fleet_gateway::GatewayConfig> =
        read_text(&config_file)?.and_then(|text| serde_json::from_str(&text).ok());
    let existing =
        previous.map(|previous| CertificateAndKey { cert_pem: previous.cert_pem, key_pem: previous.key_pem });
    let certificate = reuse_or_issue(ca, &gateway_profile(), existing)?;
    let config = fleet_gateway::GatewayConfig {
        listen: listen.to_vec(),
        manager: manager.rpc_address,
        ca_pem: ca.cert_pem().to_owned(),
        cert_pem: certificate.cert_pem,
        key_pem: certificate.key_pem,
        state_file: dir.join("routes.json"),
    };
    write_private(&config_file, &serde_json::to_vec_pretty(&config)?)?;
    let child_spec = ChildSpec {
        name: "gateway".to_owned(),
        program: binary.to_owned(),
        arguments: vec!["gateway".to_owned(), "--config".to_owned(), config_file.display().to_string()],
        log: layout.log("gateway"),
    };
    let (GatewayReady {}, _running) = child_spec.keep_running(tasks).await?;
    Ok(())
}

/// Returns a client with the operator's token, which is created at the first start.
async fn admin_client(layout: &DataDirLayout, ca: &Ca, manager: &Manager) -> Result<ManagerClient> {
    let previous = read_text(&layout.admin_token())?;
    let token = match previous {
        Some(token) if manager.accepts(token.trim()).await? => token,
        _ => {
            let request = CreateToken {
                description: "created by `roadstead up`".to_owned(),
                role: Role::Operator,
                organization: None,
                cluster: None,
                expires_in_seconds: None,
            };
            let secret = manager.create_token(&request).await?.secret;
            write_private(&layout.admin_token(), format!("{secret}\n").as_bytes())?;
            secret
        }
    };
    Ok(ManagerClient::new(&format!("https://{}", manager.rest_address), ca.cert_pem(), &token)?)
}

/// The account for signing in to the console of a new fleet.
const OPERATOR_EMAIL: &str = "admin@roadstead.local";

/// Creates the operator's account if it is missing. Its password is stored in `admin.password`.
async fn ensure_operator(layout: &DataDirLayout, manager: &Manager) -> Result<()> {
    let email: EmailAddress = OPERATOR_EMAIL.parse()?;
    if manager.has_user(&email).await? {
        return Ok(());
    }
    let file = layout.admin_password();
    // Reuse an existing password file, because an account in another database may depend on it.
    let password = match read_text(&file)? {
        Some(existing) => existing.trim().to_owned(),
        None => {
            let mut bytes = [0u8; 18];
            File::open("/dev/urandom")
                .and_then(|mut file| file.read_exact(&mut bytes))
                .context("failed to read random bytes")?;
            let generated = bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
            // Write the file first. An account whose password is stored nowhere would be unusable.
            write_private(&file, format!("{generated}\n").as_bytes())?;
            generated
        }
    };
    manager.create_operator(&email, "Operator", &SecretString::new(password)).await.with_context(|| {
        format!("failed to use {} as the password of {OPERATOR_EMAIL}; remove the file to generate a new password", file.display())
    })
}

fn demo_name() -> Result<Slug> {
    Ok("demo".parse()?)
}

/// Returns the demo cluster, or `None` if none of its cells can serve it. Other clusters still start in that
/// case.
async fn demo_to_serve(
    options: &UpArgs,
    client: &ManagerClient,
    unserved: &[UnservedCluster],
) -> Result<Option<Cluster>> {
    // With three or more cells, replicate the demo cluster.
    let replicas = (options.cells >= 3).then_some(3);
    let cluster = demo_cluster(client, replicas, options.dual_stack).await?;
    let damaged = unserved.iter().filter(|entry| entry.cluster == cluster.id).count();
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
    let is_usable =
        read_text(&path)?.is_some_and(|text| is_current(&text, options.gateway, &cluster.server_name));
    if !is_usable {
        let issued = client.kubeconfig(&cluster.organization, &cluster.name).await?.kubeconfig;
        write_private(&path, issued.as_bytes())?;
    }
    Ok(path)
}

/// A kubeconfig that expires within this time is replaced at startup.
const KUBECONFIG_MIN_VALIDITY: Duration = Duration::from_secs(7 * 24 * 3600);

/// Returns true if `kubeconfig` points to this cluster and gateway, and its certificate is not about to
/// expire.
fn is_current(kubeconfig: &str, gateway: SocketAddr, server_name: &str) -> bool {
    let Ok(parsed) = serde_yaml::from_str::<serde_yaml::Value>(kubeconfig) else { return false };
    let cluster = &parsed["clusters"][0]["cluster"];
    let certificate = parsed["users"][0]["user"]["client-certificate-data"].as_str().unwrap_or_default();
    let remaining = STANDARD
        .decode(certificate)
        .ok()
        .and_then(|pem| base_net::pki::expires_at(&String::from_utf8_lossy(&pem)))
        .and_then(|expiry| expiry.duration_since(SystemTime::now()).ok());
    cluster["server"].as_str() == Some(&format!("https://{gateway}"))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuses_previous_manager_address_if_free() {
        let dir = std::env::temp_dir().join(format!("roadstead-up-{}", std::process::id()));
        let layout = DataDirLayout::new(&dir);
        std::fs::create_dir_all(layout.gateway()).unwrap();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        assert_eq!(last_rpc_address(&layout), any_port, "no previous address");
        let file = layout.gateway().join("config.json");
        std::fs::write(&file, "{").unwrap();
        assert_eq!(last_rpc_address(&layout), any_port, "the previous address is unreadable");

        let listener = std::net::TcpListener::bind(any_port).unwrap();
        let config = fleet_gateway::GatewayConfig {
            listen: Vec::new(),
            manager: listener.local_addr().unwrap(),
            ca_pem: String::new(),
            cert_pem: String::new(),
            key_pem: String::new(),
            state_file: dir.join("routes.json"),
        };
        std::fs::write(&file, serde_json::to_vec(&config).unwrap()).unwrap();
        assert_eq!(last_rpc_address(&layout), any_port, "the previous address is in use");
        drop(listener);
        assert_eq!(last_rpc_address(&layout), config.manager);
        std::fs::remove_dir_all(dir).unwrap();
    }
}
