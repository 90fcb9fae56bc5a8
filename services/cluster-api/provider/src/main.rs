//! `cluster-api-provider-roadstead`: runs the controller until it receives SIGINT or SIGTERM.

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use cluster_api_provider_roadstead::ControllerOptions;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match serve(ControllerOptions::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(options: ControllerOptions) -> Result<()> {
    let telemetry = base_telemetry::TelemetryOptions::from_env(env!("CARGO_PKG_NAME"));
    let _telemetry = base_telemetry::init(&telemetry)?;
    base_net::tls::install_crypto_provider();
    cluster_api_provider_roadstead::run(options).await
}
