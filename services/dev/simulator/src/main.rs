//! The real store in a world where one seed decides every crash, partition, delay, disk fault and clock jump.
//!
//! `Host`, the shared log and openraft run unchanged, all cells on one thread, each on a paused runtime of its own
//! (`cell`). Around them are a `disk`, a `network`, `clients`, an `operator` who moves replicas and rotates keys,
//! and a `nemesis`. What clients saw goes to `dev-invariants`. Start at `simulation::run`.
//!
//! A seed is a process, since libraries keep random state in statics (`random`).
//!
//! Not here: TLS, gRPC, the API server and the manager, which `tests/tests/faults` has on real processes.

mod cell;
mod clients;
mod disk;
mod journal;
mod nemesis;
mod network;
mod operator;
mod random;
mod simulation;
mod world;

use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Parser;
use tracing_subscriber::filter::Targets;

#[derive(Debug, Parser)]
#[command(about = "Run the store under faults determined by a seed, and check its invariants")]
struct Arguments {
    /// The seed to run, or the first of several
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// How many seeds to run, one after the other
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Print what happens: `info` for faults, `info,dev_simulator=debug` for requests too, `debug` for Raft as well
    #[arg(long, conflicts_with = "seeds")]
    trace: Option<Targets>,
    /// Let disks acknowledge syncs that they have not done, to see the simulation fail
    #[arg(long)]
    lying_disks: bool,
}

fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let passed = if arguments.seeds == 1 { run_one(arguments)? } else { run_many(&arguments)? };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_one(Arguments { seed, trace, lying_disks, .. }: Arguments) -> Result<bool> {
    if let Some(targets) = trace {
        journal::print(targets);
    }
    let report = move |why: String| {
        let flag = if lying_disks { " --lying-disks" } else { "" };
        println!("seed {seed} FAILED at {} ms: {why}", journal::now_ms());
        println!("  reproduce: cargo run -p dev-simulator -- --seed {seed}{flag} --trace info");
    };
    // A runtime would swallow the panic of a task, and with it the assertions of openraft.
    std::panic::set_hook(Box::new(move |panic| {
        report(panic.to_string());
        std::process::exit(1);
    }));
    random::seed(seed);
    // A new thread has drawn no keys for its hash maps yet. Futures are large in a debug build.
    let thread =
        std::thread::Builder::new().stack_size(64 << 20).spawn(move || simulation::run(lying_disks))?;
    let outcome = thread.join().expect("a panic ends the process");
    match &outcome {
        Ok(summary) => println!("seed {seed} ok: {summary}"),
        Err(error) => report(format!("{error:#}")),
    }
    Ok(outcome.is_ok())
}

fn run_many(arguments: &Arguments) -> Result<bool> {
    let mut failed = Vec::new();
    for seed in arguments.seed..arguments.seed.saturating_add(arguments.seeds) {
        // This very program, even if it is rebuilt during a long run.
        let mut command = Command::new("/proc/self/exe");
        command.args(["--seed", &seed.to_string()]).args(arguments.lying_disks.then_some("--lying-disks"));
        if !command.status().with_context(|| format!("failed to start seed {seed}"))?.success() {
            failed.push(seed);
        }
    }
    println!("{} seeds, {} failed {failed:?}", arguments.seeds, failed.len());
    Ok(failed.is_empty())
}
