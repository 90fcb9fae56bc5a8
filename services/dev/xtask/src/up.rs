//! `cargo xtask up`: installs what a local fleet needs, builds the binary and runs it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::{cargo_build, find_program, replace_self, run};
use crate::{console, kubectl, machine, root, target_dir, with_commit};

/// The arguments of `cargo xtask up`. Its help describes them.
pub struct UpOptions {
    pub release: bool,
    pub sudo: bool,
    pub arguments: Vec<String>,
}

/// Replaces this process with `roadstead up`. Returns only on failure.
pub fn start(options: &UpOptions) -> Result<()> {
    if options.sudo {
        run(with_sudo(&std::env::current_exe()?)?.arg("prepare-nodes"))?;
    } else {
        prepare_nodes();
    }

    let profile = if options.release { "release" } else { "quick" };
    let target = target_dir()?;
    let binary = target.join(profile).join("roadstead");
    if !binary.exists() {
        eprintln!("xtask: the first build takes many minutes; later starts take seconds");
    }

    if let Err(error) = console::build(&root()?, &target) {
        eprintln!("xtask: continuing without the console: {error:#}");
    }
    // The manager serves the node program beside it, so that must not be left from an earlier build.
    run(with_commit(cargo_build().args(["--profile", profile, "-p", "roadstead", "-p", "roadstead-node"])))?;
    if let Err(error) = kubectl::provide(&target, &target.join(profile)) {
        eprintln!("xtask: {error:#}");
        eprintln!(
            "xtask: continuing without kubectl; see https://kubernetes.io/docs/tasks/tools/ to install it"
        );
    }

    if options.release {
        eprintln!("xtask: running the profile `release`, which is fully optimized");
    } else {
        eprintln!(
            "xtask: running the profile `quick`, which is only partly optimized; for measurements, use \
             `cargo xtask up --release`"
        );
    }
    let mut roadstead = if options.sudo { with_sudo(&binary)? } else { Command::new(binary) };
    Err(replace_self(roadstead.arg("up").args(&options.arguments)))
}

/// Installs the packages of local nodes if possible, and says which kind of nodes the fleet will have.
pub fn prepare_nodes() {
    match machine::prepare_for_containers() {
        Ok(()) => eprintln!("xtask: this machine can run containers, so the nodes will be real"),
        Err(error) => {
            eprintln!("xtask: the nodes will be simulated and run no containers, because {error}");
            eprintln!("xtask: {}", error.advice());
        }
    }
}

/// Returns a command that runs `program` as root, with the variables `ROADSTEAD_*` of this process.
fn with_sudo(program: &Path) -> Result<Command> {
    let sudo = find_program("sudo").context("sudo is not installed; run `cargo xtask up` as root instead")?;
    let mut command = Command::new(sudo);
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name.starts_with("ROADSTEAD_")) {
        command.arg(format!("--preserve-env={name}"));
    }
    command.arg(program);
    Ok(command)
}
