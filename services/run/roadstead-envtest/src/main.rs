//! A Kubernetes API server for the tests of operators. It replaces the programs that controller-runtime's envtest starts.
//!
//! The program acts by its file name: as `kube-apiserver` (`apiserver`), as `etcd` (`etcd`), or as `roadstead-envtest`,
//! which creates those links (`assets`) or runs a command beside a server (`run`). `cluster` wires a fleet's API server
//! to a store in memory. See `docs/guides/envtest.md`.
//!
//! Not here: durability, replication and the isolation of tenants.

mod apiserver;
mod assets;
mod audit_log;
mod cluster;
mod controllers;
mod etcd;
mod features;
mod nodes;
mod run;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use clap::{Parser, Subcommand};
use tenant_registry::EmulationVersion;
use tokio::signal::unix::{SignalKind, signal};

/// A Kubernetes API server for the tests of operators. It starts in milliseconds and keeps its objects in memory
#[derive(Parser)]
#[command(version, after_help = controllers::HELP)]
struct EnvtestArgs {
    /// Kubernetes version to serve
    #[arg(long, global = true, value_name = "VERSION", default_value = "1.36", value_parser = features::parse_version)]
    kubernetes_version: EmulationVersion,
    #[command(subcommand)]
    command: EnvtestCommand,
}

#[derive(Subcommand)]
enum EnvtestCommand {
    /// Create a directory for KUBEBUILDER_ASSETS, and print its path
    Path {
        /// Directory to fill. Default: one in your cache directory
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Start a server, run a command with KUBECONFIG set, and exit with that command's status
    Run {
        /// The program and its arguments
        // With a separate field for the program, clap would take its first argument for one of our flags.
        #[arg(required = true, trailing_var_arg = true)]
        command: Vec<OsString>,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    dispatch(&program).await.unwrap_or_else(|error| {
        report(&format!("roadstead-envtest: {error:#}"));
        ExitCode::FAILURE
    })
}

async fn dispatch(program: &Path) -> Result<ExitCode> {
    match program.file_name().and_then(OsStr::to_str) {
        Some(assets::API_SERVER) => until_terminated(apiserver::serve(program, parse_flags()?)).await,
        Some(assets::ETCD) => until_terminated(etcd::serve(parse_flags()?)).await,
        _ => {
            let EnvtestArgs { kubernetes_version, command } = EnvtestArgs::parse();
            match command {
                EnvtestCommand::Path { dir } => {
                    println!("{}", assets::create(dir, kubernetes_version)?.display());
                    Ok(ExitCode::SUCCESS)
                }
                EnvtestCommand::Run { command } => {
                    let (program, arguments) = command.split_first().context("the command is missing")?;
                    run::run_with_server(kubernetes_version, program, arguments).await
                }
            }
        }
    }
}

/// Parses the flags of an upstream program, of which only some are supported.
fn parse_flags<T: Parser>() -> Result<T> {
    T::try_parse().map_err(|error| match (error.kind(), error.get(clap::error::ContextKind::InvalidArg)) {
        _ if !error.use_stderr() => error.exit(),
        (clap::error::ErrorKind::UnknownArgument, Some(flag)) => {
            anyhow!("the flag {flag} is not supported; --help lists the supported flags")
        }
        _ => anyhow!("{}", error.to_string().trim_start_matches("error: ").trim_end()),
    })
}

async fn until_terminated(server: impl Future<Output = Result<()>>) -> Result<ExitCode> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = server => result?,
        _ = terminate.recv() => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints an error. By default, envtest discards the output and reports only a timeout, so the error then goes to the
/// terminal.
fn report(message: &str) {
    let _ = writeln!(std::io::stderr(), "{message}");

    let device = |path: &str| fs::metadata(path).map(|file| file.rdev()).ok();
    if device("/dev/stderr") == device("/dev/null")
        && let Ok(mut terminal) = fs::File::options().write(true).open("/dev/tty")
    {
        let _ = writeln!(terminal, "{message}");
    }
}
