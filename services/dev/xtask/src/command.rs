//! Runs external programs.

use std::io::BufReader;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, bail, ensure};
use cargo_metadata::Message;

/// Returns a command for the cargo binary that runs this task.
pub fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // `cargo run` sets these for xtask itself. Some build scripts watch them, so their crates would be compiled again
    // whenever a developer alternates between xtask and plain Cargo.
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Returns a `cargo build` command.
pub fn cargo_build() -> Command {
    let mut command = cargo();
    // rustc needs about 5 % less CPU time if its allocator asks for transparent huge pages.
    command.arg("build").env("MALLOC_CONF", "thp:always,metadata_thp:always");
    command
}

/// Builds `roadstead` and `roadstead-node` with the features that the tests use.
pub fn build_programs() -> Result<()> {
    run(cargo_build().args(["--workspace", "--bin", "roadstead", "--bin", "roadstead-node"]))
}

/// Returns the path of a program on `PATH`.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Prints a command and runs it to completion. The error names the command and its exit status.
pub fn run(command: &mut Command) -> Result<()> {
    let command_line = format_command(command);
    eprintln!("xtask: {command_line}");
    let status = command.status().with_context(|| format!("failed to start `{command_line}`"))?;
    if !status.success() {
        bail!("`{command_line}` exited with {status}");
    }
    Ok(())
}

/// Like [`run`], for a Cargo command that prints JSON messages. Passes each message to `handle`.
pub fn run_cargo_with_messages(command: &mut Command, handle: &mut dyn FnMut(Message)) -> Result<()> {
    let command_line = format_command(command);
    eprintln!("xtask: {command_line}");
    let mut child = command.stdout(Stdio::piped()).spawn().context("failed to start cargo")?;

    let messages = BufReader::new(child.stdout.take().context("cargo has no standard output")?);
    for message in Message::parse_stream(messages) {
        handle(message.context("failed to read the output of cargo")?);
    }

    let status = child.wait().context("failed to wait for cargo")?;
    ensure!(status.success(), "`{command_line}` exited with {status}");
    Ok(())
}

/// Runs a command and returns its standard output. The error includes its standard error.
pub fn output(command: &mut Command) -> Result<String> {
    let command_line = format_command(command);
    let output = command.output().with_context(|| format!("failed to start `{command_line}`"))?;
    if !output.status.success() {
        bail!(
            "`{command_line}` exited with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Replaces this process with the program, so that it handles Ctrl-C and sets the exit code. Returns only on
/// failure.
pub fn replace_self(command: &mut Command) -> anyhow::Error {
    let command_line = format_command(command);
    anyhow!(command.exec()).context(format!("failed to start `{command_line}`"))
}

fn format_command(command: &Command) -> String {
    let mut parts = vec![command.get_program().to_string_lossy().into_owned()];
    parts.extend(command.get_args().map(|argument| argument.to_string_lossy().into_owned()));
    parts.join(" ")
}
