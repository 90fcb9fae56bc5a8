//! `roadstead-cloud-openstack --config FILE`: serves the OpenStack provider until it receives SIGINT or SIGTERM.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Result;
use base_clock::SystemClock;
use clap::Parser;
use cloud_interface::SharedCloud;
use cloud_openstack::{OpenStackConfig, OpenStackProvider};
use cloud_program::ServeOptions;

const PROGRAM: &str = "roadstead-cloud-openstack";

/// OpenStack cloud provider for Roadstead: creates machines, networks, volumes and load balancers for the fleet's
/// clusters.
#[derive(Debug, Parser)]
#[command(name = PROGRAM, version)]
struct CliArgs {
    /// Path to the JSON configuration file. See `docs/operations/openstack.md` for its fields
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
            eprintln!("{PROGRAM}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: CliArgs) -> Result<()> {
    let config = OpenStackConfig::read(&arguments.config)?;
    let options = ServeOptions {
        program: PROGRAM,
        region: config.region.clone(),
        identity_file: config.identity_file.clone(),
        listen: config.listen,
        metrics_listen: config.metrics_listen,
        metrics: cloud_openstack::request_metrics,
    };
    let connect = OpenStackProvider::connect(config, SystemClock::shared());
    cloud_program::serve(options, Box::pin(async move { Ok(Arc::new(connect.await?) as SharedCloud) })).await
}
