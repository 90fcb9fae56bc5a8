//! Runs the real `kubectl`.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, bail};
use base_poll::Wait;

/// Runs `kubectl` with one kubeconfig and its own discovery cache.
#[derive(Debug, Clone)]
pub struct Kubectl {
    kubeconfig: PathBuf,
}

/// The result of running a command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Kubectl {
    pub fn new(kubeconfig: &Path) -> Kubectl {
        Kubectl { kubeconfig: kubeconfig.to_owned() }
    }

    /// Returns the pinned kubectl that `cargo xtask test` installs, or else the name of the one on `PATH`.
    pub fn program() -> PathBuf {
        crate::tool("kubectl", "kubectl").unwrap_or_else(|_| "kubectl".into())
    }

    /// Runs `kubectl` with `args`, split at whitespace. A non-zero exit status is not an error.
    pub fn run(&self, args: &str) -> Result<CommandOutput> {
        self.run_with(&args.split_whitespace().collect::<Vec<_>>(), "")
    }

    pub fn run_with(&self, args: &[&str], stdin: &str) -> Result<CommandOutput> {
        let mut child =
            self.command(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        if let Some(mut pipe) = child.stdin.take() {
            // kubectl may not read its input. Its output then shows the problem.
            let _ = pipe.write_all(stdin.as_bytes());
        }
        let raw_output = child.wait_with_output()?;
        Ok(CommandOutput {
            success: raw_output.status.success(),
            stdout: String::from_utf8_lossy(&raw_output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&raw_output.stderr).into_owned(),
        })
    }

    /// Returns a `kubectl` command with `args`, without starting it.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(Kubectl::program());
        command
            // kubectl derives its user agent from this name.
            .arg0("kubectl")
            .args(args)
            .env("KUBECONFIG", &self.kubeconfig)
            // Use a separate cache, so that discovery data of one test's cluster is not used for another's.
            .env("KUBECACHEDIR", self.kubeconfig.with_extension("cache"));
        command
    }

    /// Runs `kubectl` and returns its standard output. Fails if the exit status is not zero.
    pub fn ok(&self, args: &str) -> Result<String> {
        self.ok_with(&args.split_whitespace().collect::<Vec<_>>(), "")
    }

    pub fn ok_with(&self, args: &[&str], stdin: &str) -> Result<String> {
        let output = self.run_with(args, stdin)?;
        if !output.success {
            bail!("`kubectl {}` failed:\n{}{}", args.join(" "), output.stderr, output.stdout);
        }
        Ok(output.stdout)
    }

    /// Repeats a command until it succeeds and its output contains `expected`, or until `timeout`.
    pub fn wait_for_output(&self, args: &str, expected: &str, timeout: Duration) -> Result<String> {
        let goal = format!("`kubectl {args}` prints {expected:?}");
        let is_done = |output: &CommandOutput| output.success && output.stdout.contains(expected);
        Ok(Wait::up_to(timeout).blocking_until(&goal, || self.run(args), is_done)?.stdout)
    }
}
