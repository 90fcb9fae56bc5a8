//! The life cycle that all services share: signals, logging, the file limit, the lock on the data directory,
//! the admin port, and readiness.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use base_admin::AdminServer;
use base_files::{DirLock, lock_dir};
use base_net::tasks::TaskGroup;
use base_telemetry::{TelemetryGuard, TelemetryOptions};
use fleet_model::fleet::FleetRole;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::RunOptions;

/// Time that tasks get to finish once a service has stopped serving.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(12);

/// Time to wait for the data directory's lock: longer than a cloud provider needs to stop its machines.
const LOCK_TIMEOUT: Duration = Duration::from_secs(25);

/// Linux's default for `fs.nr_open`, above which it refuses a limit.
const MAX_OPEN_FILES: u64 = 1 << 20;

pub(super) struct ServiceProcess {
    pub signals: StopSignals,
    pub tasks: TaskGroup,
    pub admin: AdminServer,
    /// The number of files that the process may have open.
    pub file_limit: u64,
    pub(crate) supervised: bool,
    _lock: DirLock,
    _telemetry: TelemetryGuard,
}

impl ServiceProcess {
    /// Prepares this process to run `role`. From here on, a stop signal waits in `signals`.
    pub async fn start(
        role: FleetRole,
        args: &RunOptions,
        data_dir: &Path,
        admin: SocketAddr,
    ) -> Result<ServiceProcess> {
        let signals = StopSignals::listen()?;
        if args.supervised {
            base_child::die_with_parent()?;
        }
        let telemetry = base_telemetry::init(&TelemetryOptions::from_env(&format!("roadstead-{role}")))?;
        // The children of an `up` that was killed may still be stopping.
        let lock = if args.supervised { lock_with_retry(data_dir).await? } else { lock_dir(data_dir)? };
        let file_limit = raise_file_limit();
        let tasks = TaskGroup::new();
        let admin = AdminServer::bind(admin, &tasks).await?;
        tracing::info!(version = args.version, file_limit, admin = %admin.address(), "starting the {role}");
        Ok(ServiceProcess {
            signals,
            tasks,
            admin,
            file_limit,
            supervised: args.supervised,
            _lock: lock,
            _telemetry: telemetry,
        })
    }

    /// Tells load balancers and systemd that the service is ready. `message` goes to `up`, if that is the parent.
    pub fn report_ready(&self, message: &impl Serialize) -> Result<()> {
        self.admin.set_ready(true);
        notify_systemd(NotifyState::Ready);
        tracing::info!("ready");
        if self.supervised { base_child::report_ready(message) } else { Ok(()) }
    }

    /// Like [`ServiceProcess::report_ready`], for a service that waits for the operator. `/readyz` keeps failing.
    pub fn report_waiting(&self, message: &impl Serialize) -> Result<()> {
        notify_systemd(NotifyState::Ready);
        if self.supervised { base_child::report_ready(message) } else { Ok(()) }
    }

    pub fn report_stopping(&self) {
        self.admin.set_ready(false);
        notify_systemd(NotifyState::Stopping);
        tracing::info!("stopping");
    }

    /// Stops the remaining tasks, and then releases the data directory.
    pub async fn finish(self) {
        if !self.tasks.stop(STOP_TIMEOUT).await {
            tracing::warn!("failed to stop all tasks within {STOP_TIMEOUT:?}");
        }
    }
}

/// Locks the directory, with retries. After a fleet is killed, its cloud provider may still be stopping
/// machines when the next one starts.
pub async fn lock_with_retry(dir: &Path) -> Result<DirLock> {
    let deadline = tokio::time::Instant::now() + LOCK_TIMEOUT;
    loop {
        match lock_dir(dir) {
            Err(_) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            locked => return locked,
        }
    }
}

/// Binds `address`. With `any_port_if_taken`, a port that is in use is replaced by a free one.
pub async fn listen(address: SocketAddr, any_port_if_taken: bool) -> Result<TcpListener> {
    let bound = match TcpListener::bind(address).await {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse && any_port_if_taken => {
            TcpListener::bind(SocketAddr::new(address.ip(), 0)).await
        }
        bound => bound,
    };
    bound.with_context(|| format!("failed to listen on {address}"))
}

/// Receives stop signals from the time it is created, so that a signal between two waits is not lost.
pub struct StopSignals {
    term: Signal,
    interrupt: Signal,
}

impl StopSignals {
    pub fn listen() -> Result<StopSignals> {
        Ok(StopSignals {
            term: signal(SignalKind::terminate()).context("failed to listen for SIGTERM")?,
            interrupt: signal(SignalKind::interrupt()).context("failed to listen for SIGINT")?,
        })
    }

    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.term.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Does nothing unless systemd has started this process.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(error = %base_error::chain(&error), "failed to notify systemd");
    }
}

/// Raises the limit on open files as far as the hard limit allows, and returns the limit that then applies.
fn raise_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.unwrap_or(MAX_OPEN_FILES);
    let desired = limit.maximum.unwrap_or(MAX_OPEN_FILES).min(MAX_OPEN_FILES).max(current);
    match setrlimit(Resource::Nofile, Rlimit { current: Some(desired), ..limit }) {
        Ok(()) => desired,
        Err(error) => {
            tracing::warn!(error = %base_error::chain(&error), current, "failed to raise the limit on open files");
            current
        }
    }
}
