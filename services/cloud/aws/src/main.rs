//! `roadstead-cloud-aws --config FILE`: serves the AWS provider until it receives SIGINT or SIGTERM.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use base_clock::SystemClock;
use base_net::tasks::TaskGroup;
use clap::Parser;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

/// Time that in-flight calls get to finish after the signal.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// AWS cloud provider for Roadstead: creates machines (EC2) and load balancers (NLB) for the fleet's
/// clusters.
#[derive(Debug, Parser)]
#[command(name = "roadstead-cloud-aws", version)]
struct CliArgs {
    /// Path to the JSON configuration file. See `docs/operator-guide.md` for an example and
    /// `cloud_aws::AwsConfig` for all fields
    #[arg(long)]
    config: PathBuf,
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = CliArgs::parse();
    base_net::tls::install_crypto_provider();
    match run(arguments).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("roadstead-cloud-aws: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: CliArgs) -> Result<()> {
    let config = cloud_aws::AwsConfig::read(&arguments.config)?;
    let tasks = TaskGroup::new();
    let (identity, server_identity) = cloud_interface::watch_identity_file(&config.identity_file, &tasks)?;
    let _telemetry =
        base_telemetry::init(&base_telemetry::TelemetryOptions::from_env("roadstead-cloud-aws"))?;
    let listen = config.listen.unwrap_or(identity.address);
    // Bind the port first, to detect an already running provider before making any AWS request.
    let listener =
        TcpListener::bind(listen).await.with_context(|| format!("failed to listen on {listen}"))?;
    let region = config.region.clone();
    let cloud = cloud_aws::AwsProvider::connect(config, SystemClock::shared()).await?;
    println!("provider {} ready on {} for {region}", identity.name, listener.local_addr()?);
    cloud_interface::serve(listener, &server_identity, std::sync::Arc::new(cloud), &tasks);
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    tasks.stop(SHUTDOWN_TIMEOUT).await;
    Ok(())
}
