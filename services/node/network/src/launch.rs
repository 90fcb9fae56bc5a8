//! Starts a node's process in its own namespaces.
//!
//! This uses `nsenter` and `unshare` from util-linux. Both exec the program, so the child's PID is the node's
//! PID. `ip netns exec` is not suitable because it mounts a new `/sys`, which hides the cgroup mounts.
//!
//! The child's standard input is a pipe that this process never writes to. When this process exits for any
//! reason, the node reads end-of-file and shuts down as it would on a signal.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};

use crate::command::search_path;
use crate::host::{HostError, HostNetwork, NodeNetwork};

#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    #[error("failed to create the network of node {index}")]
    Network {
        index: u8,
        #[source]
        cause: HostError,
    },
    #[error("failed to open log file {}", path.display())]
    Log {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error("failed to start nsenter (Debian package util-linux)")]
    Start(#[source] io::Error),
}

/// A node's process and its network.
#[derive(Debug)]
pub struct LaunchedNode {
    index: u8,
    pub network: NodeNetwork,
    child: Child,
}

/// Creates the network of node `index` on `host` and starts `binary node run --config FILE` in it.
///
/// `config` receives the node's network, so that the configuration can contain the node's address, and
/// returns the path of the file. The node's output is appended to `log`.
///
/// # Errors
/// Fails if the network cannot be created, the log cannot be opened, `config` fails or the process cannot be
/// started.
pub async fn spawn_node(
    host: &HostNetwork,
    index: u8,
    binary: &Path,
    log: &Path,
    config: impl FnOnce(&NodeNetwork) -> io::Result<PathBuf>,
) -> Result<LaunchedNode, LaunchError> {
    let network = host.add_node(index).await.map_err(|cause| LaunchError::Network { index, cause })?;
    let log_error = |cause| LaunchError::Log { path: log.to_path_buf(), cause };
    let out = File::options().create(true).append(true).open(log).map_err(log_error)?;
    let err = out.try_clone().map_err(log_error)?;
    let config = config(&network).map_err(LaunchError::Start)?;
    let (program, arguments) = command_line(&network, binary, &config);
    let child = Command::new(program)
        .args(arguments)
        .env("PATH", search_path())
        .stdin(Stdio::piped())
        .stdout(out)
        .stderr(err)
        // Ctrl-C must reach only the parent, which then stops its nodes in order.
        .process_group(0)
        .spawn()
        .map_err(LaunchError::Start)?;
    Ok(LaunchedNode { index, network, child })
}

impl LaunchedNode {
    pub fn index(&self) -> u8 {
        self.index
    }

    /// Returns the process ID, or `None` after the process has been reaped.
    pub fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Waits until the process exits. This method is cancel safe.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        // `Child::wait` closes standard input first, which would make the node shut down.
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Sends SIGTERM to the node, kills it if it has not exited within `timeout`, and removes its network.
    pub async fn stop(mut self, host: &HostNetwork, timeout: Duration) -> Result<(), HostError> {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM); // the process may have exited already
            if tokio::time::timeout(timeout, self.child.wait()).await.is_err() {
                tracing::warn!(node = self.index, "node failed to stop in time; killing it");
                let _ = self.child.kill().await;
            }
        }
        host.remove_node(self.index).await
    }
}

/// Returns the command that runs `binary node run --config FILE` in a node's network namespace and in new
/// mount and UTS namespaces. It is for callers that supervise child processes themselves.
pub fn command_line(network: &NodeNetwork, binary: &Path, config: &Path) -> (PathBuf, Vec<OsString>) {
    let mut arguments: Vec<OsString> = vec![format!("--net=/run/netns/{}", network.netns).into()];
    let inner = ["--", "unshare", "--mount", "--uts", "--propagation", "private", "--"];
    arguments.extend(inner.map(OsString::from));
    arguments.push(binary.into());
    arguments.extend(["node", "run", "--config"].map(OsString::from));
    arguments.push(config.into());
    (PathBuf::from("nsenter"), arguments)
}
