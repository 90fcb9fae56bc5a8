//! `roadstead-cloud-aws --config FILE`: serves the AWS provider until it receives SIGINT or SIGTERM.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use base_clock::SystemClock;
use clap::{Parser, ValueEnum};
use cloud_interface::SharedCloud;
use cloud_program::ServeOptions;

/// AWS cloud provider for Roadstead: creates machines (EC2) and load balancers (NLB) for the fleet's
/// clusters.
#[derive(Debug, Parser)]
#[command(name = "roadstead-cloud-aws", version)]
struct CliArgs {
    /// Path to the JSON configuration file. See `docs/operations/aws.md` for its fields
    #[arg(long, required_unless_present = "print_iam_policy")]
    config: Option<PathBuf>,
    /// Print the minimal IAM policy and exit
    #[arg(long, value_name = "FOR", num_args = 0..=1, default_missing_value = "organization")]
    print_iam_policy: Option<PolicyHolder>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PolicyHolder {
    /// The role in an organization's own account
    Organization,
    /// The identity with which this program runs
    Operator,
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
    if let Some(holder) = arguments.print_iam_policy {
        println!("{:#}", cloud_aws::iam_policy(holder == PolicyHolder::Operator));
        return Ok(());
    }

    let config = cloud_aws::AwsConfig::read(&arguments.config.context("--config is required")?)?;
    let options = ServeOptions {
        program: "roadstead-cloud-aws",
        region: config.region.clone(),
        identity_file: config.identity_file.clone(),
        listen: config.listen,
        metrics_listen: config.metrics_listen,
        metrics: cloud_aws::request_metrics,
    };
    let connect = cloud_aws::AwsProvider::connect(config, SystemClock::shared());
    cloud_program::serve(options, Box::pin(async move { Ok(Arc::new(connect.await?) as SharedCloud) })).await
}
