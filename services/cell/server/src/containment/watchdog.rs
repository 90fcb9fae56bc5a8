//! The thread that finds the cluster behind a crash, a stall or memory exhaustion, and ends the process.
//!
//! It does not depend on the runtime, whose threads may all be stuck.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base_fair_cpu::{LongRunningWork, RunningWork};
use base_ids::ClusterId;
use fleet_rpc::cluster_fault::Cause;
use tokio::runtime::Handle;

use crate::containment::notice;
use crate::process::faults::{FaultRecord, log_failure};
use crate::state::CellState;

/// The exit code after a cluster's fault (`EX_SOFTWARE` in sysexits.h).
const FAULT_EXIT_CODE: u8 = 70;

/// Time that the process waits for its log and for other cells before it exits. It is shorter than
/// `base_crash::CRASH_DELAY`, and delays the neighbors only if another cell does not respond.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);

/// Work is logged once it has used this fraction of the stall timeout.
const WARNING_DIVISOR: u32 = 5;

/// Minimum time between two warnings about one cluster.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The running watchdog thread. Dropping it marks the end of the process as clean.
pub(crate) struct Watchdog {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Watchdog {
    /// Installs the process's crash handlers and starts the thread.
    pub(crate) fn start(cell: Arc<CellState>, stall_timeout: Duration) -> io::Result<Watchdog> {
        base_crash::delay_crashes()?;
        let stop = Arc::new(AtomicBool::new(false));
        let runtime = Handle::current();
        let thread_stop = stop.clone();
        #[expect(clippy::disallowed_methods, reason = "the watchdog must not depend on the scheduler")]
        let thread = std::thread::Builder::new()
            .name("watchdog".to_owned())
            .spawn(move || watch(&cell, &runtime, stall_timeout, &thread_stop))?;
        Ok(Watchdog { stop, thread: Some(thread) })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        base_fair_cpu::wake_watchdogs();
        if let Some(thread) = self.thread.take() {
            // A panic has been logged already.
            let _ = thread.join();
        }
    }
}

fn watch(cell: &Arc<CellState>, runtime: &Handle, stall_timeout: Duration, stop: &AtomicBool) {
    let mut warned_at: HashMap<ClusterId, Instant> = HashMap::new();
    let mut suspect = None;
    while !stop.load(Ordering::Relaxed) {
        base_fair_cpu::wait_for_inspection();

        // This comes first, because everything below may need a lock that the crashed thread holds.
        if let Some(crash) = base_crash::crashed_thread() {
            if let Some(work) = base_fair_cpu::work_on_thread(crash.thread_id) {
                exit_after_fault(cell, Cause::Crash, work, Some(crash.signal));
            }
            cell.faults.write_suspect(None, 0);
            tracing::error!(signal = crash.signal, "a thread crashed outside any cluster's work");
            return;
        }

        let long_running = base_fair_cpu::inspect_threads();
        if !long_running.is_empty() {
            let long_polls = long_running.iter().filter(|long| !long.is_essential).count();
            cell.metrics.long_poll_samples.fetch_add(long_polls as u64, Ordering::Relaxed);
            // If the busy thread was the one that polls the sockets, the others sleep until a task wakes one.
            drop(runtime.spawn(async {}));
        }

        for LongRunningWork { work, cpu_time, is_essential } in long_running {
            // A quarantined replica would repeat essential work, so an exit would not end it.
            if cpu_time >= stall_timeout && !is_essential {
                exit_after_fault(cell, Cause::Stall, work, None);
            }
            if cpu_time >= stall_timeout / WARNING_DIVISOR {
                warned_at.retain(|_, time| time.elapsed() < WARNING_INTERVAL);
                warned_at.entry(work.cluster).or_insert_with(|| {
                    let activity = work.activity.as_deref();
                    tracing::warn!(cluster = %work.cluster, activity, ?cpu_time, "a task of the cluster is using the CPU without yielding");
                    Instant::now()
                });
            }
        }

        // The memory monitor learns of a quarantine only with its next sample.
        if let Some(cluster) = cell.memory.culprit().filter(|cluster| !cell.is_quarantined(*cluster)) {
            let is_culprit = |long: &LongRunningWork| long.work.cluster == cluster;
            let running = base_fair_cpu::inspect_threads().into_iter().find(is_culprit);
            let work = running.map_or(RunningWork { cluster, activity: None }, |long| long.work);
            exit_after_fault(cell, Cause::OutOfMemory, work, None);
        }

        let current = cell.memory.oom_suspect();
        if std::mem::replace(&mut suspect, current) != current {
            cell.faults.write_suspect(current, cell.clock.now().as_millisecond());
        }
    }

    if suspect.is_some() {
        cell.faults.write_suspect(None, 0);
    }
}

/// Records the fault, tells the other cells and ends the process. The store is safe against an exit at any point.
fn exit_after_fault(
    cell: &Arc<CellState>,
    cause: Cause,
    work: RunningWork,
    signal: Option<&'static str>,
) -> ! {
    let cluster = work.cluster;
    let unix_ms = cell.clock.now().as_millisecond();
    let written =
        cell.faults.write_exit(cluster, cause, work.activity.as_deref().unwrap_or_default(), unix_ms);

    // The rest may wait for a lock that the faulty thread holds, so it runs on another thread.
    let (cell, (done, finished)) = (cell.clone(), mpsc::channel::<()>());
    #[expect(clippy::disallowed_methods, reason = "the process is about to exit")]
    let _announcer = std::thread::Builder::new().spawn(move || {
        let activity = work.activity.as_deref().unwrap_or_default();
        tracing::error!(
            %cluster,
            cause = cause.as_str_name(),
            signal,
            activity,
            "exiting because of a cluster's fault"
        );

        if !cell.dedicated
            && let Some(assignment) = cell.replicas.assignment(cluster)
            && let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build()
        {
            let record = FaultRecord::new(cluster, cause, activity, unix_ms, assignment.generation);
            runtime.block_on(notice::send(&cell, &assignment, &record));
        }
        log_failure(written.and_then(|()| cell.faults.sync()));
        drop(done);
    });

    let _ = finished.recv_timeout(ANNOUNCE_TIMEOUT);
    base_crash::exit_immediately(FAULT_EXIT_CODE)
}
