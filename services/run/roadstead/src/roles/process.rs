//! The life cycle that all services share: signals, logging, the file limit, the lock on the data directory,
//! the admin port, and readiness.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use base_admin::AdminServer;
use base_files::{DirLock, lock_dir};
use base_net::tasks::TaskGroup;
use base_telemetry::{TelemetryGuard, TelemetryOptions};
use fleet_model::fleet::FleetRole;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use serde::Serialize;

use crate::cli::RunArgs;
use crate::service::{StopSignals, lock_with_retry};

/// Time that tasks get to finish once a service has stopped serving.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);

/// Linux's default for `fs.nr_open`, above which it refuses a limit.
const MAX_OPEN_FILES: u64 = 1 << 20;

pub(super) struct ServiceProcess {
    pub signals: StopSignals,
    pub tasks: TaskGroup,
    pub admin: AdminServer,
    /// The number of files that the process may have open.
    pub file_limit: u64,
    supervised: bool,
    _lock: DirLock,
    _telemetry: TelemetryGuard,
}

impl RunArgs {
    pub(super) fn config_path(&self, role: FleetRole) -> PathBuf {
        self.config.clone().unwrap_or_else(|| crate::config::default_path(role))
    }
}

impl ServiceProcess {
    /// Prepares this process to run `role`. From here on, a stop signal waits in `signals`.
    pub async fn start(
        role: FleetRole,
        args: &RunArgs,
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
        tracing::info!(version = crate::cli::version(), file_limit, admin = %admin.address(), "starting the {role}");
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
