//! `roadstead-envtest run`: serves a cluster for the duration of one command, for tests that do not use envtest.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal, Write};
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitCode;

use anyhow::{Context, Result};
use base_net::pki::YEAR;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tenant_auth::ClusterPki;
use tenant_client::UserInfo;
use tenant_registry::{EmulationVersion, bootstrap};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::{self, AuthorizationMode, ClusterOptions};
use crate::features;

/// Runs the program with `KUBECONFIG` set. Returns its exit code, or 128 plus the signal that has ended it.
pub async fn run_with_server(
    version: EmulationVersion,
    program: &OsStr,
    arguments: &[OsString],
) -> Result<ExitCode> {
    cluster::log_to_stderr(0);
    let mut kubeconfig = tempfile::NamedTempFile::with_prefix("roadstead-envtest-")
        .context("failed to create the kubeconfig")?;
    kubeconfig
        .write_all(start_server(version).await?.as_bytes())
        .context("failed to write the kubeconfig")?;

    // Signals go to the command, which may need the server while it cleans up.
    let mut hangup = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut child = Command::new(program)
        .args(arguments)
        .env("KUBECONFIG", kubeconfig.path())
        // In a pod, such as that of a CI job, many clients would prefer the surrounding cluster.
        .env_remove("KUBERNETES_SERVICE_HOST")
        .env_remove("KUBERNETES_SERVICE_PORT")
        .spawn()
        .with_context(|| format!("failed to start {}", program.display()))?;

    let status = loop {
        let received = tokio::select! {
            status = child.wait() => break status?,
            _ = terminate.recv() => Signal::SIGTERM,
            _ = hangup.recv() => Signal::SIGHUP,
            // A terminal sends Ctrl-C to both processes.
            _ = interrupt.recv(), if !io::stdin().is_terminal() => Signal::SIGINT,
        };
        if let Some(id) = child.id() {
            kill(Pid::from_raw(id.cast_signed()), received)?;
        }
    };
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Starts a cluster with the defaults of envtest, and returns an administrator's kubeconfig.
async fn start_server(version: EmulationVersion) -> Result<String> {
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("failed to listen on loopback")?;
    let address = listener.local_addr()?;
    let pki = ClusterPki::generate()?;
    let options = ClusterOptions {
        version,
        pki: pki.clone(),
        client_ca_pem: pki.ca_pem().to_owned(),
        service_range: cluster::SERVICE_RANGE,
        api_endpoint: (bootstrap::API_ADDRESS, address.port()),
        authorization: vec![AuthorizationMode::Rbac],
        admission: features::select_plugins(&[], &["ServiceAccount".to_owned()])?,
        audit: None,
    };

    let plane = cluster::start(options).await?;
    tokio::spawn(cluster::accept(plane.clone(), listener, plane.tls_config()?));

    let admin = pki.issue_client("admin", &[UserInfo::MASTERS], YEAR)?;
    Ok(tenant_auth::kubeconfig("envtest", &format!("https://{address}"), None, pki.ca_pem(), "admin", &admin))
}
