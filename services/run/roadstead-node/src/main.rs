//! The program of worker machines. It has the commands of `roadstead node`, and none of the servers.
//!
//! Its arguments also start with `node`. Installed units and the supervisors of earlier releases pass that word, and
//! scripts save this program under the name `roadstead`.
//!
//! Not here: the commands themselves (`host-node`).

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{CommandFactory, FromArgMatches, Parser};
use client_cli::exit;
use fleet_model::version::BuildVersion;
use host_node::NodeCommand;
use tikv_jemallocator::Jemalloc;

/// jemalloc returns memory after a burst, which leaves it to the pods. Its settings are in `.cargo/config.toml`.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Runtime threads in addition to one per CPU, so that one slow system call does not stop a node that has one CPU.
const SPARE_THREADS: usize = 4;

/// The Roadstead node agent
#[derive(Parser)]
#[command(name = "roadstead-node", max_term_width = 100)]
enum Cli {
    /// Join this machine to a cluster, or remove it
    #[command(subcommand)]
    Node(NodeCommand),
}

fn main() -> ExitCode {
    // `cargo xtask` sets the variable.
    let commit = option_env!("ROADSTEAD_COMMIT").unwrap_or("unknown");
    // A manager checks the first two words of `--version` before it serves this program.
    let version: &str = format!("{} (commit {commit})", BuildVersion::current().version).leak();
    let matches = Cli::command().version(version).get_matches();
    let Cli::Node(command) = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    base_net::tls::install_crypto_provider();
    exit::report(run(command), exit::code)
}

fn run(command: NodeCommand) -> Result<()> {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cpus + SPARE_THREADS)
        .enable_all()
        .build()
        .context("failed to start the runtime")?;
    runtime.block_on(host_node::run(command))
}
