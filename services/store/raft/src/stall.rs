//! Detects a disk that has stopped responding.
//!
//! The log's writer records when its current operation began, and an idle writer is asked to test the disk every
//! second. The check itself never touches the disk. While the disk is stalled, the host's replicas give up
//! leadership and accept no entries, so that peers go on without them and the queue in memory stops growing.
//!
//! Not here: telling other cells (the [`crate::PeerTransport`]), and a disk that returns errors (`store-log`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::RaftHost;

/// A disk is stalled if one operation takes longer. A healthy disk needs milliseconds. Together with the probe
/// interval, an election and the move of clients, writes must succeed again within ten seconds.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);
/// Interval between tests of an idle disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A disk that has been busy this long may be about to stall. If all disks pause at once, each has reached this
/// point by the time that the first counts as stalled.
const SLOW_THRESHOLD: Duration = PROBE_INTERVAL;
/// Time for which a disk still counts as slow after a stall. Peers whose disks paused too report their return by then.
const SLOW_AFTER_STALL: Duration = Duration::from_millis(500);
/// It equals the interval of the cells' heartbeats, so that both share a wake-up.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// Keeps `stalled` and `slow` up to date until the host is dropped.
pub(crate) async fn run(host: Weak<RaftHost>, stalled: watch::Sender<bool>, slow: Arc<AtomicBool>) {
    let mut stalled_at = None;
    let mut probed_at = Instant::now();
    let mut syncs_at_probe = 0;
    let mut was_overdue = false;

    loop {
        // A tick can come at once, and an overdue writer must get a whole interval.
        if was_overdue { tokio::time::sleep(CHECK_INTERVAL) } else { base_ticks::tick(CHECK_INTERVAL) }.await;
        let Some(host) = host.upgrade() else { return };

        // A busy log tests the disk with its own writes.
        let syncs = host.log.stats().syncs;
        let has_synced = std::mem::replace(&mut syncs_at_probe, syncs) != syncs;
        if has_synced {
            probed_at = Instant::now();
        } else if probed_at.elapsed() >= PROBE_INTERVAL - CHECK_INTERVAL {
            probed_at = Instant::now();
            host.log.probe_disk();
        }

        // After a pause of the whole process, the writer gets one interval to finish.
        let busy_for = host.log.busy_for();
        let is_overdue = busy_for >= STALL_THRESHOLD - CHECK_INTERVAL;
        let is_stalled = std::mem::replace(&mut was_overdue, is_overdue) && is_overdue;

        stalled_at =
            is_stalled.then(Instant::now).or(stalled_at).filter(|at| at.elapsed() < SLOW_AFTER_STALL);
        slow.store(busy_for >= SLOW_THRESHOLD || stalled_at.is_some(), Ordering::Relaxed);
        stalled.send_if_modified(|current| std::mem::replace(current, is_stalled) != is_stalled);
    }
}
