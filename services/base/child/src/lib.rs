//! Child process supervision: starts a child, waits until it is ready, restarts it when it exits, and stops
//! it gracefully.
//!
//! A child writes one line of JSON to standard output once it is serving. Its standard error is its log. Use
//! [`ChildSpec::keep_running`] for a child that must start, and [`ChildSpec::keep_trying`] for one that may
//! fail to.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use base_backoff::ExponentialBackoff;
use base_net::tasks::TaskGroup;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};

/// Time allowed for a child to report readiness. It is long because a node imports images first.
const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// How long a child may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of bytes at the end of a child's log that are searched for its last line.
const LOG_TAIL_BYTES: u64 = 64 << 10;

/// Size at which a child's log is rotated. One older file is kept. Logs often share a disk with the store.
const MAX_LOG_BYTES: u64 = 32 << 20;
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Backoff before a child is restarted. A successful start resets it.
const RESTART_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(200), max: Duration::from_secs(10) };

/// The exit code with which a child says that a restart would not help (`EX_CONFIG` in sysexits.h).
pub const EXIT_DO_NOT_RESTART: u8 = 78;

/// Describes how to start a child process. Its standard error is appended to the file `log`, which is rotated to
/// `log` with the suffix `.1`.
#[derive(Debug, Clone)]
pub struct ChildSpec {
    /// Name of the child in logs and error messages.
    pub name: String,
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub log: PathBuf,
}

/// Handle to a supervised child. The child is restarted until its `TaskGroup` is stopped.
pub struct RunningChild<T> {
    /// Receives the child's readiness message after each restart.
    pub ready: mpsc::Receiver<T>,
}

/// State of a child supervised by [`ChildSpec::keep_trying`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChildHealth {
    /// The child is running but has not reported readiness.
    Starting,
    Ready,
    /// The child exited or failed to start. It is restarted after a backoff.
    Down {
        reason: String,
        /// True if `SIGKILL` from another process has ended it.
        is_killed: bool,
    },
}

/// The end of a child, as an error.
#[derive(Debug)]
struct ChildExit {
    reason: String,
    is_killed: bool,
}

impl std::fmt::Display for ChildExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reason)
    }
}

/// Reports readiness to the parent as one line of JSON on standard output. See [`RunningChild::ready`].
pub fn report_ready(message: &impl Serialize) -> Result<()> {
    use std::io::Write;
    let mut out = std::io::stdout();
    writeln!(out, "{}", serde_json::to_string(message)?)?;
    out.flush()?;
    Ok(())
}

/// Makes this process receive `SIGTERM` when its parent exits, even if the parent is killed. A child calls
/// this first.
pub fn die_with_parent() -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))
        .context("failed to set the parent death signal")?;
    // The parent may have exited before the signal was set.
    if rustix::process::getppid().is_none_or(|parent| parent.as_raw_nonzero().get() == 1) {
        bail!("the parent process has exited");
    }
    Ok(())
}

/// Runs a program that does not report readiness, and restarts it whenever it exits, until `tasks` is stopped.
/// It writes to this process's standard output and standard error.
///
/// # Errors
/// Fails if the program cannot be started the first time.
pub fn keep_restarting(name: &str, mut command: Command, tasks: &TaskGroup) -> Result<()> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    let mut spawned = Ok(command.spawn().with_context(|| format!("cannot start {name}"))?);

    let name = name.to_owned();
    let stop = tasks.stopping();
    tasks.spawn_graceful(async move {
        let mut delays = RESTART_BACKOFF.delays();
        loop {
            let started = tokio::time::Instant::now();
            let reason = match spawned {
                Ok(mut child) => tokio::select! {
                    status = child.wait() => describe_exit(status),
                    () = stop.cancelled() => return terminate(&name, child).await,
                },
                Err(error) => format!("failed to start: {error}"),
            };

            if started.elapsed() > RESTART_BACKOFF.max {
                delays.reset();
            }
            tracing::error!(child = %name, %reason, "child process is down; restarting it");
            tokio::select! {
                () = tokio::time::sleep(delays.next_delay()) => {}
                () = stop.cancelled() => return,
            }
            spawned = command.spawn();
        }
    });
    Ok(())
}

impl ChildSpec {
    /// Starts the child, waits until it is ready and keeps it running until `tasks` is stopped.
    ///
    /// Returns the first readiness message, parsed as `T`, and a handle that receives the later ones.
    ///
    /// # Errors
    /// Fails if the first start fails: the child cannot be spawned, exits, prints an invalid message or is
    /// not ready within 90 seconds. Later failures are logged and retried.
    pub async fn keep_running<T: DeserializeOwned + Send + 'static>(
        self,
        tasks: &TaskGroup,
    ) -> Result<(T, RunningChild<T>)> {
        let (mut child, first_message) = self.start(READY_TIMEOUT).await?;
        tasks.spawn(keep_rotating(self.log.clone()));

        let (sender, ready) = mpsc::channel(8);
        let stop = tasks.stopping();
        tasks.spawn_graceful(async move {
            let mut delays = RESTART_BACKOFF.delays();
            loop {
                let status = tokio::select! {
                    status = child.wait() => status,
                    () = stop.cancelled() => {
                        terminate(&self.name, child).await;
                        return;
                    }
                };

                if status.as_ref().is_ok_and(|status| status.code() == Some(EXIT_DO_NOT_RESTART.into())) {
                    tracing::warn!(child = %self.name, reason = self.last_log_line(), "child process has stopped for good");
                    return;
                }
                if status.as_ref().is_ok_and(ExitStatus::success) {
                    tracing::info!(child = %self.name, "child process has finished; restarting it");
                } else {
                    tracing::error!(child = %self.name, status = %describe_exit(status), log = %self.log.display(), "child process exited; restarting it");
                }

                loop {
                    tokio::select! {
                        () = tokio::time::sleep(delays.next_delay()) => {}
                        () = stop.cancelled() => return,
                    }

                    // On shutdown the start future is dropped, which kills the child.
                    let started = tokio::select! {
                        started = self.start(READY_TIMEOUT) => started,
                        () = stop.cancelled() => return,
                    };
                    match started {
                        Ok((restarted, message)) => {
                            child = restarted;
                            delays.reset();
                            // The caller may have dropped the receiver.
                            let _ = sender.try_send(message);
                            break;
                        }
                        Err(error) => tracing::error!(
                            child = %self.name,
                            error = %base_error::chain(&*error),
                            "failed to restart child process"
                        ),
                    }
                }
            }
        });

        Ok((first_message, RunningChild { ready }))
    }

    /// Keeps the child running until `tasks` is stopped, even if it never becomes ready. The content of the
    /// readiness message is ignored. A child that is not ready within `timeout` is restarted.
    pub fn keep_trying(self, timeout: Duration, tasks: &TaskGroup) -> watch::Receiver<ChildHealth> {
        tasks.spawn(keep_rotating(self.log.clone()));
        let (sender, health) = watch::channel(ChildHealth::Starting);
        let stop = tasks.stopping();
        tasks.spawn_graceful(async move {
            let mut delays = RESTART_BACKOFF.delays();
            loop {
                sender.send_replace(ChildHealth::Starting);
                let started = tokio::select! {
                    started = self.start::<serde_json::Value>(timeout) => started,
                    () = stop.cancelled() => return,
                };

                let error = match started {
                    Ok((mut child, _)) => {
                        delays.reset();
                        sender.send_replace(ChildHealth::Ready);
                        tokio::select! {
                            status = child.wait() => self.exit_error("", status),
                            () = stop.cancelled() => return terminate(&self.name, child).await,
                        }
                    }
                    Err(error) => error,
                };
                let reason = format!("{error:#}");
                let is_killed = error.downcast_ref::<ChildExit>().is_some_and(|exit| exit.is_killed);

                let delay = delays.next_delay();
                tracing::warn!(child = %self.name, %reason, wait_ms = delay.as_millis() as u64, "child process is down; restarting it");
                sender.send_replace(ChildHealth::Down { reason, is_killed });
                tokio::select! {
                    () = tokio::time::sleep(delay) => {}
                    () = stop.cancelled() => return,
                }
            }
        });

        health
    }

    async fn start<T: DeserializeOwned>(&self, timeout: Duration) -> Result<(Child, T)> {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| format!("cannot write {}", self.log.display()))?;

        let mut child = Command::new(&self.program)
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            // Ctrl-C is sent to the whole foreground process group. A separate group lets the parent stop its
            // children in order.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {}", self.name))?;

        let stdout = child.stdout.take().ok_or_else(|| anyhow!("{} has no output", self.name))?;
        let mut lines = BufReader::new(stdout).lines();
        let line = tokio::time::timeout(timeout, lines.next_line()).await;
        let line = match line {
            Ok(Ok(Some(line))) => line,
            Ok(_) => {
                let status = child.wait().await;
                return Err(self.exit_error(&format!("{} ", self.name), status));
            }
            Err(_) => {
                terminate(&self.name, child).await;
                bail!("{} was not ready within {timeout:?}; see {}", self.name, self.log.display());
            }
        };

        // Discard further output, or the child would block once the pipe is full.
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        let message = serde_json::from_str(&line)
            .with_context(|| format!("{} printed {line:?} instead of a readiness message", self.name))?;
        Ok((child, message))
    }

    /// Returns an error with a [`ChildExit`], whose reason starts with `prefix`.
    fn exit_error(&self, prefix: &str, status: std::io::Result<ExitStatus>) -> anyhow::Error {
        let is_killed = status.as_ref().is_ok_and(|status| status.signal() == Some(Signal::SIGKILL as i32));
        let reason = format!("{prefix}{}: {}", describe_exit(status), self.last_log_line());
        anyhow::Error::msg(ChildExit { reason, is_killed })
    }

    /// Returns the last non-empty line of the child's log, where a failing child reports the cause.
    fn last_log_line(&self) -> String {
        let log = read_tail(&self.log, LOG_TAIL_BYTES).unwrap_or_default();
        match log.lines().rev().find(|line| !line.trim().is_empty()) {
            Some(line) => line.trim_prefix("roadstead: ").to_owned(),
            None => format!("see {}", self.log.display()),
        }
    }
}

/// Rotates a log that another process appends to, to `log` with the suffix `.1`. Never returns.
pub async fn keep_rotating(log: PathBuf) {
    loop {
        tokio::time::sleep(LOG_CHECK_INTERVAL).await;
        if let Err(error) = rotate(&log, MAX_LOG_BYTES).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(log = %log.display(), error = %base_error::chain(&error), "failed to rotate a log");
        }
    }
}

/// Copies a log that is longer than `max_bytes` and then empties it, like logrotate's `copytruncate`. Lines written
/// in between are lost. With a pipe instead of the file, a child would block whenever its parent does.
async fn rotate(log: &Path, max_bytes: u64) -> std::io::Result<()> {
    if tokio::fs::metadata(log).await?.len() <= max_bytes {
        return Ok(());
    }
    let mut previous = log.as_os_str().to_owned();
    previous.push(".1");
    // The log is emptied even if the copy fails, because the usual cause is a full disk.
    let copied = tokio::fs::copy(log, previous).await;
    tokio::fs::OpenOptions::new().write(true).truncate(true).open(log).await?;
    copied.map(drop)
}

/// Reads the last `bytes` bytes of a file.
fn read_tail(path: &Path, bytes: u64) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(bytes)))?;
    let mut end = Vec::new();
    file.take(bytes).read_to_end(&mut end)?;
    Ok(String::from_utf8_lossy(&end).into_owned())
}

fn describe_exit(status: std::io::Result<ExitStatus>) -> String {
    match status {
        Ok(status) => format!("ended with {status}"),
        Err(error) => format!("could not be waited for: {error}"),
    }
}

async fn terminate(name: &str, mut child: Child) {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw);
    if let Some(pid) = pid {
        // An error means that the child has already exited.
        let _ = kill(pid, Signal::SIGTERM);
    }
    if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        tracing::warn!(child = name, "child process failed to stop within {STOP_TIMEOUT:?}; killing it");
        let _ = child.kill().await;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[tokio::test]
    async fn log_is_rotated_while_the_child_keeps_it_open() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("cell.log");
        let mut stderr = OpenOptions::new().create(true).append(true).open(&log).unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap_or_default();
        for (written, current, previous) in
            [("abc", "abc", ""), ("de", "", "abcde"), ("f", "f", "abcde"), ("ghij", "", "fghij")]
        {
            stderr.write_all(written.as_bytes()).unwrap();
            rotate(&log, 4).await.unwrap();
            assert_eq!([read("cell.log"), read("cell.log.1")], [current, previous], "{written}");
        }
    }
}
