//! Parses the arguments of `roadstead`, and passes each command to the crate that implements it. Start with [`main`].
//!
//! Not here: the client commands (`client-cli`), and the commands that set up or run a component (the `host` plane).

// The print macros panic on a closed pipe. Use `client_cli::output` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod cli;
#[cfg(test)]
mod doc_commands;

use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use cell_server::{CellError, FormatError};
use clap::FromArgMatches;
use client_cli::args::{
    CellArgs, CellCommand, ClientArgs, ClientCommand, EdgeCommand, FleetCommand, FleetKeyCommand,
    FleetRecoveryCommand, GatewayCommand, ManagerCommand, ProviderCommand, RunArgs,
};
use client_cli::{Program, exit};
use fleet_model::fleet::FleetRole;
use fleet_model::version::{BuildVersion, OLDEST_DATA_FORMAT};
use host_roles::{Confinement, RunOptions};
use host_setup::{cell_store, init, join, recover};
use manager_server::{DbError, ManagerError};
use tikv_jemalloc_ctl::background_thread;

use crate::cli::{Cli, CliCommand};

// `up` must recognize the code with which a child says that a restart would not help.
const _: () = assert!(exit::NOT_A_MEMBER == base_child::EXIT_DO_NOT_RESTART);

/// Runtime threads in addition to one per CPU. The fair CPU scheduler (`base-fair-cpu`) lets clusters occupy at
/// most one of these. The others are for accepting connections, network I/O and polls that have lost their permit.
const SPARE_THREADS: usize = 4;

/// Runs the command in the arguments of this process. `commit` is the commit that the binary was built from.
pub fn main(commit: &str) -> ExitCode {
    let version = describe_version(commit);
    let matches = client_cli::args::get_matches(cli::command(version));
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    base_net::tls::install_crypto_provider();
    exit::report(run_in_runtime(cli, version), exit_code)
}

/// Returns the release, the commit and the supported data formats.
fn describe_version(commit: &str) -> &'static str {
    let BuildVersion { version, max_format, .. } = BuildVersion::current();
    format!("{version} (commit {commit}, data formats {OLDEST_DATA_FORMAT} to {max_format})").leak()
}

/// Like [`exit::code`], but also knows the errors of the manager and the cell.
fn exit_code(error: &anyhow::Error) -> u8 {
    let is_refused =
        matches!(
            error.downcast_ref(),
            Some(
                ManagerError::Removed
                    | ManagerError::CopyRefused(_)
                    | ManagerError::UnsupportedFormat(_)
                    | ManagerError::Db(DbError::OldSchema { .. })
            )
        ) || matches!(error.downcast_ref(), Some(CellError::Format(FormatError::Unsupported { .. })));
    if is_refused { exit::NOT_A_MEMBER } else { exit::code(error) }
}

/// Keeps keys out of core dumps, and keeps other processes of the same user from reading this one's memory. Unlike
/// `RLIMIT_CORE`, the flag also applies to dumps that are piped to a program, and child programs do not inherit it.
fn forbid_memory_dumps() -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Returns the role that the command runs, if it is one of `roadstead ROLE run`.
fn role_to_run(command: &CliCommand) -> Option<(FleetRole, &RunArgs)> {
    match command {
        CliCommand::Manager(ManagerCommand::Run(args)) => Some((FleetRole::Manager, args)),
        CliCommand::Client(ClientCommand::Cell(CellArgs { verb: CellCommand::Run(args), .. })) => {
            Some((FleetRole::Cell, args))
        }
        CliCommand::Gateway(GatewayCommand::Run(args)) => Some((FleetRole::Gateway, args)),
        CliCommand::Edge(EdgeCommand::Run(args)) => Some((FleetRole::Edge, args)),
        CliCommand::Provider(ProviderCommand::Run(args)) => Some((FleetRole::Provider, args)),
        _ => None,
    }
}

/// Confines the process. jemalloc has started a thread before `main`, which must start again to inherit the limits.
fn confine(role: FleetRole, options: &RunOptions) -> Result<Confinement> {
    let jemalloc_error = |error| anyhow!("failed to control jemalloc's background thread: {error}");
    let was_enabled = background_thread::read().map_err(jemalloc_error)?;
    background_thread::write(false).map_err(jemalloc_error)?;
    let confinement = host_roles::confine(role, options)?;
    background_thread::write(was_enabled).map_err(jemalloc_error)?;
    Ok(confinement)
}

/// Does what must happen before any thread starts, and then starts the runtime and runs the command.
fn run_in_runtime(cli: Cli, version: &'static str) -> Result<()> {
    let holds_keys = matches!(
        cli.command,
        CliCommand::Up(_)
            | CliCommand::Manager(_)
            | CliCommand::Gateway(_)
            | CliCommand::Edge(_)
            | CliCommand::Provider(_)
            | CliCommand::Pod(_)
            | CliCommand::Client(ClientCommand::Fleet(_) | ClientCommand::Cell(_))
    );
    if holds_keys {
        forbid_memory_dumps().context("failed to disable core dumps")?;
    }

    let confinement = match role_to_run(&cli.command) {
        Some((role, args)) => confine(role, &run_options(args, version, Confinement::default()))?,
        None => Confinement::default(),
    };

    base_ticks::align_ticks();

    // No panic handler is needed: tokio catches panics per task, so no runtime thread is lost, and the
    // default hook logs the location.
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(cpus + SPARE_THREADS)
        .enable_all()
        .build()
        .context("failed to start the runtime")?;

    let is_cluster_command = matches!(cli.command, CliCommand::Client(ClientCommand::Cluster(_)));
    let outcome = runtime.block_on(run(cli, version, confinement));
    if is_cluster_command {
        // kubectl waits until its exec plug-in exits, so that must not wait for an abandoned DNS lookup.
        runtime.shutdown_background();
    }
    outcome
}

fn run_options(args: &RunArgs, version: &'static str, confinement: Confinement) -> RunOptions {
    RunOptions { config: args.config.clone(), supervised: args.supervised, version, confinement }
}

async fn run(cli: Cli, version: &'static str, confinement: Confinement) -> Result<()> {
    let run_role = |role, args| host_roles::run(role, run_options(&args, version, confinement));
    let admin_address = Some(host_config::local_admin_address as _);
    let program = Program { version, definition: cli::command, admin_address };

    match cli.command {
        CliCommand::Up(options) => host_up::run(options).await,
        CliCommand::Image(args) => host_up::run_image_command(args).await,
        CliCommand::Manager(ManagerCommand::Run(args)) => run_role(FleetRole::Manager, args).await,
        CliCommand::Client(ClientCommand::Cell(CellArgs { connection, verb })) => match verb {
            CellCommand::Join(args) => join::run(FleetRole::Cell, args).await,
            CellCommand::Run(args) => run_role(FleetRole::Cell, args).await,
            CellCommand::Inspect(args) => cell_store::inspect(args),
            CellCommand::Recover { config, clusters, yes_arg } => {
                yes_arg.confirm("give up the other replicas, and the writes that this cell lacks")?;
                cell_store::force_new_groups(config, clusters).await
            }
            verb => client_cli::run(ClientCommand::Cell(CellArgs { connection, verb }), program).await,
        },
        CliCommand::Gateway(GatewayCommand::Join(args)) => join::run(FleetRole::Gateway, args).await,
        CliCommand::Gateway(GatewayCommand::Run(args)) => run_role(FleetRole::Gateway, args).await,
        CliCommand::Edge(EdgeCommand::Join(args)) => join::run(FleetRole::Edge, args).await,
        CliCommand::Edge(EdgeCommand::Run(args)) => run_role(FleetRole::Edge, args).await,
        CliCommand::Provider(ProviderCommand::Join(args)) => join::run(FleetRole::Provider, args).await,
        CliCommand::Provider(ProviderCommand::Run(args)) => run_role(FleetRole::Provider, args).await,
        CliCommand::CloudLocal { config } => host_roles::cloud_local::run(config).await,
        CliCommand::Pod(command) => host_setup::pod::run(command).await,
        CliCommand::Node(command) => host_node::run(command).await,
        CliCommand::Client(ClientCommand::Fleet(ClientArgs { verb: FleetCommand::Init(args), .. })) => {
            init::run(args).await
        }
        CliCommand::Client(ClientCommand::Fleet(ClientArgs {
            verb: FleetCommand::Recovery(FleetRecoveryCommand::Recover(args)),
            ..
        })) => recover::run(args).await,
        CliCommand::Client(ClientCommand::Fleet(ClientArgs {
            verb: FleetCommand::Recovery(FleetRecoveryCommand::TakeOver { config }),
            ..
        })) => recover::take_over(config).await,
        CliCommand::Client(ClientCommand::Fleet(ClientArgs {
            verb: FleetCommand::Recovery(FleetRecoveryCommand::Migrate { config, yes_arg }),
            ..
        })) => host_setup::migrate::run(config, yes_arg).await,
        CliCommand::Client(ClientCommand::Fleet(ClientArgs {
            verb: FleetCommand::Recovery(FleetRecoveryCommand::MoveBackups(args)),
            ..
        })) => host_setup::move_backups::run(args).await,
        CliCommand::Client(ClientCommand::Fleet(ClientArgs {
            verb: FleetCommand::Recovery(FleetRecoveryCommand::Export(args)),
            ..
        })) => host_setup::export::run(args).await,
        CliCommand::Client(ClientCommand::Fleet(ClientArgs {
            verb: FleetCommand::Key(FleetKeyCommand::Add(args)),
            ..
        })) => host_setup::fleet_key::add(&args.key_file),
        CliCommand::Client(ClientCommand::Fleet(ClientArgs {
            verb: FleetCommand::Key(FleetKeyCommand::Retire { file_args, delete_old_dumps, yes_arg }),
            connection,
        })) => host_setup::fleet_key::retire(connection, file_args.key_file, delete_old_dumps, yes_arg).await,
        CliCommand::Client(command) => client_cli::run(command, program).await,
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::process::{DumpableBehavior, dumpable_behavior};

    #[test]
    fn process_cannot_be_dumped() {
        super::forbid_memory_dumps().unwrap();
        assert_eq!(dumpable_behavior().unwrap(), DumpableBehavior::NotDumpable);
    }
}
