//! The `roadstead` binary. It only parses arguments and wires components together.

// The print macros panic on a closed pipe. Use `client::output` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod cli;
mod client;
mod config;
#[cfg(test)]
mod doc_commands;
mod roles;
mod service;
mod up;

use std::process::ExitCode;

use anyhow::Context;
use base_memory::AccountingAllocator;
use clap::FromArgMatches;
use tikv_jemallocator::Jemalloc;

use crate::cli::{Cli, CliCommand, ManagerCommand};
use crate::client::output::print_stderr;

/// A cell holds the objects of thousands of clusters for months. jemalloc stores them in fewer pages than the
/// system allocator, and returns memory after a burst. Its settings are in `.cargo/config.toml`.
#[global_allocator]
static ALLOCATOR: AccountingAllocator<Jemalloc> = AccountingAllocator(Jemalloc);

/// Runtime threads in addition to one per CPU. The fair CPU scheduler (`base-fair-cpu`) lets clusters occupy at
/// most one of these. The others are for accepting connections, network I/O and polls that have lost their permit.
const SPARE_THREADS: usize = 4;

fn main() -> ExitCode {
    let cli = Cli::from_arg_matches(&cli::command().get_matches()).unwrap_or_else(|error| error.exit());
    base_net::tls::install_crypto_provider();
    // No panic handler is needed: tokio catches panics per task, so no runtime thread is lost, and the
    // default hook logs the location.
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(cpus + SPARE_THREADS).enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            print_stderr(&format!("roadstead: failed to start the runtime: {error}"));
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(run(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if client::exit::is_broken_pipe(&error) => ExitCode::from(client::exit::BROKEN_PIPE),
        Err(error) => {
            // Print the whole error chain on one line.
            let advice = client::exit::advice(&error).map(|text| format!("; {text}")).unwrap_or_default();
            print_stderr(&format!("roadstead: {error:#}{advice}"));
            ExitCode::from(client::exit::code(&error))
        }
    }
}

/// Keeps keys out of core dumps, and keeps other processes of the same user from reading this one's memory. Unlike
/// `RLIMIT_CORE`, the flag also applies to dumps that are piped to a program, and child programs do not inherit it.
fn forbid_memory_dumps() -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    Ok(())
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    let holds_keys = matches!(
        cli.command,
        CliCommand::Up(_)
            | CliCommand::Cell(_)
            | CliCommand::Manager(_)
            | CliCommand::Gateway(_)
            | CliCommand::Provider(_)
            | CliCommand::Fleet(_)
    );
    if holds_keys {
        forbid_memory_dumps().context("failed to disable core dumps")?;
    }
    match cli.command {
        CliCommand::Up(options) => up::run(options).await,
        CliCommand::Cell(args) => client::cell(args).await,
        CliCommand::Manager(ManagerCommand::Run(args)) => roles::manager::run(&args).await,
        CliCommand::Gateway(command) => roles::gateway(command).await,
        CliCommand::Provider(command) => roles::provider(command).await,
        CliCommand::CloudLocal { config } => service::cloud_local(&config).await,
        CliCommand::Node(command) => service::node(command).await,
        CliCommand::Login(args) => client::login::login(args).await,
        CliCommand::Logout { context } => client::login::logout(context.as_deref()).await,
        CliCommand::Context(command) => client::contexts::run(command),
        CliCommand::ServiceAccount(args) => client::sso::service_account(&args.connection, args.verb).await,
        CliCommand::Whoami { connection, output_args } => {
            client::login::whoami(&connection, &output_args).await
        }
        CliCommand::Account(args) => client::accounts::account(&args.connection, args.verb).await,
        CliCommand::NodePool(args) => client::node_pool(&args.connection, args.verb).await,
        CliCommand::Operation(args) => client::operation(&args.connection, args.verb).await,
        CliCommand::Member(args) => client::member(&args.connection, args.verb).await,
        CliCommand::Cluster(args) => client::cluster(&args.connection, args.verb).await,
        CliCommand::Fleet(args) => client::fleet(&args.connection, args.verb).await,
        CliCommand::Billing(args) => client::billing(&args.connection, args.verb).await,
        CliCommand::Org(args) => client::org(&args.connection, args.verb).await,
        CliCommand::Token(args) => client::token(&args.connection, args.verb).await,
        CliCommand::Completion { shell } => Ok(client::output::print_raw(&cli::completion(shell))?),
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::collections::BTreeSet;

    use rustix::process::{DumpableBehavior, dumpable_behavior};

    /// Allocates and frees about 32 MiB of small blocks, and adds their pages to `pages`. It then does the same on
    /// `more_threads` other threads in turn. No thread ends before the last, so none inherits another's arena.
    fn run_bursts(more_threads: usize, pages: &mut BTreeSet<usize>) {
        let blocks: Vec<Vec<u8>> = (0..50_000).map(|_| Vec::with_capacity(632)).collect();
        pages.extend(blocks.iter().map(|block| block.as_ptr().addr() / 4096));
        drop(blocks);
        if more_threads > 0 {
            std::thread::scope(|scope| scope.spawn(|| run_bursts(more_threads - 1, pages)).join().unwrap());
        }
    }

    /// Freed pages stay resident for a second. If each thread used its own, a cluster could hold several times its
    /// budget.
    #[test]
    fn threads_reuse_the_pages_that_others_have_freed() {
        let mut pages = BTreeSet::new();
        run_bursts(0, &mut pages);
        let one_thread = pages.len();
        run_bursts(7, &mut pages);
        assert!(pages.len() < 4 * one_thread, "{} pages, but {one_thread} for one thread", pages.len());
    }

    #[test]
    fn process_cannot_be_dumped() {
        super::forbid_memory_dumps().unwrap();
        assert_eq!(dumpable_behavior().unwrap(), DumpableBehavior::NotDumpable);
    }
}
