//! Background maintenance: recovers a host from a full disk and logs quota alarms.
//!
//! A full disk accepts only deletes, and they free no space until a new checkpoint omits the deleted data and
//! the log before it is purged. Space for checkpoints is scarce at that point, so a single task compacts one
//! group at a time, starting with those that free the most (see [`reclaimable_bytes`]).
//!
//! Not here: detecting the full disk, and the reserve (`store-log`).

use std::collections::{HashMap, HashSet};
use std::sync::Weak;
use std::time::Duration;

use base_ids::ClusterId;
use store_mvcc::QuotaAlarms;
use tokio::time::Instant;

use super::RaftHost;
use crate::checkpoint::CheckpointMode;
use crate::member::{RaftMember, unavailable};
use crate::replica::LocalReplica;
use crate::{WriteError, storage};

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a group is compacted again if its disk usage has not changed.
const COMPACTION_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout for purging one group's log. A leader does not purge entries that it is sending. It does so later
/// by itself, and other groups are waiting.
const PURGE_TIMEOUT: Duration = Duration::from_secs(2);
const PURGE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Freeing less than this is not worth a checkpoint.
const MIN_RECLAIM_BYTES: u64 = 64 << 10;

/// The disk space that one group uses and needs, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DiskFootprint {
    checkpoint: u64,
    log: u64,
    live: u64,
    /// Upper bound on the bytes that a checkpoint would write.
    unsaved: u64,
}

/// Returns the bytes that compacting the group would free, or `None` if it should not be compacted.
fn reclaimable_bytes(usage: DiskFootprint, reserve_bytes: u64) -> Option<u64> {
    // If more than a sixth is garbage, some part is empty enough for `CheckpointMode::Compact`.
    let garbage = (usage.checkpoint + usage.log).saturating_sub(usage.live + usage.live / 6);
    // Moving live entries from the log into a checkpoint frees no space directly, but lets log segments be
    // freed. Do it only if the checkpoint leaves half of the reserve for groups whose compaction does free
    // space.
    let pins_segments = usage.log >= MIN_RECLAIM_BYTES && usage.unsaved < reserve_bytes / 2;
    (garbage >= MIN_RECLAIM_BYTES || pins_segments).then_some(garbage)
}

/// Runs maintenance until the host is dropped.
pub(super) async fn run(host: Weak<RaftHost>) {
    let mut last_attempts = HashMap::new();
    let mut alarmed = HashSet::new();
    loop {
        base_ticks::tick(MAINTENANCE_INTERVAL).await;
        let Some(host) = host.upgrade() else { return };
        log_quota_alarms(&host, &mut alarmed);
        match host.log.is_accepting() {
            true => last_attempts.clear(),
            false => reclaim_disk_space(&host, &mut last_attempts).await,
        }
    }
}

async fn reclaim_disk_space(
    host: &RaftHost,
    last_attempts: &mut HashMap<ClusterId, (DiskFootprint, Instant)>,
) {
    let mut members = host.members();
    members.sort_by_cached_key(|member| std::cmp::Reverse(reclaimable_bytes(footprint(&member.replica), 0)));
    let copy_bytes = u64::from(host.config.log.segment_bytes) / 4;
    for member in members {
        let tenant = member.tenant();
        let current = footprint(&member.replica);
        let recently_tried = last_attempts.get(&tenant).is_some_and(|(previous, attempted_at)| {
            *previous == current && attempted_at.elapsed() < COMPACTION_RETRY_DELAY
        });
        if recently_tried || member.is_closed() || host.log.is_accepting() {
            continue;
        }
        let mode = match reclaimable_bytes(current, host.log.reserve_bytes()) {
            Some(_) => CheckpointMode::Compact { copy_bytes },
            // Retry without the reserve, because space may have been freed elsewhere.
            None if member.replica.is_short_of_space() => CheckpointMode::Incremental,
            None => continue,
        };
        last_attempts.insert(tenant, (current, Instant::now()));
        let Some(applied) = member.replica.applied() else { continue };
        if let Err(error) = member.trim_log(applied.index, mode, PURGE_TIMEOUT).await {
            tracing::warn!(cluster = %tenant, error = %base_error::chain(&error), "failed to reclaim disk space");
        }
    }
}

fn footprint(replica: &LocalReplica) -> DiskFootprint {
    DiskFootprint {
        checkpoint: replica.saved_checkpoint().map_or(0, |saved| saved.bytes),
        log: replica.log.state(replica.group).ok().flatten().map_or(0, |state| state.bytes),
        live: replica.space.usage().bytes,
        unsaved: replica.unsaved_bytes(),
    }
}

fn log_quota_alarms(host: &RaftHost, alarmed: &mut HashSet<ClusterId>) {
    for member in host.members() {
        let tenant = member.tenant();
        let space = member.space();
        if space.alarms() == QuotaAlarms::default() {
            if alarmed.remove(&tenant) {
                tracing::info!(cluster = %tenant, "quota alarm cleared");
            }
        } else if alarmed.insert(tenant) {
            tracing::warn!(cluster = %tenant, usage = ?space.usage(), quota = ?space.quota(), "quota alarm raised");
        }
    }
}

impl RaftMember {
    /// Writes a checkpoint and purges the log up to the applied `index`, keeping no entries for lagging
    /// replicas. Both are durable on return.
    pub(super) async fn trim_log(
        &self,
        index: u64,
        mode: CheckpointMode,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        let failed = |error: &dyn std::error::Error| unavailable(error.to_string());
        let save =
            storage::run_job(&self.replica, "writing a checkpoint", move |replica| replica.save_as(mode));
        save.await.map_err(|error| failed(&error))?;

        let log = &self.replica.log;
        let group = self.replica.group;
        let purged =
            || log.state(group).ok().flatten().and_then(|state| state.purged).map(|position| position.index);

        let trim = async {
            if let Some(saved) = self.replica.saved_checkpoint() {
                self.try_purge_direct(saved.applied).await?;
            }
            // Repeat until done: openraft drops the snapshot request while it builds an older snapshot, and
            // limits the purge until it knows of the new one.
            while purged() < Some(index) {
                let guard = self.open().await?;
                let raft = &guard.0.raft;
                raft.trigger().snapshot().await.map_err(|error| failed(&error))?;
                raft.trigger().purge_log(index).await.map_err(|error| failed(&error))?;
                tokio::time::sleep(PURGE_POLL_INTERVAL).await;
            }
            log.commit(group, Vec::new()).await.map_err(|error| failed(&error))
        };

        tokio::time::timeout(timeout, trim)
            .await
            .map_err(|_| unavailable("timed out purging the log".to_owned()))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_prefers_groups_that_free_space() {
        // In MiB: checkpoint, log, live, unsaved, reserve.
        let rows = [
            ("nothing to give", [60, 0, 60, 0, 32], None),
            ("much was deleted", [90, 1, 60, 1, 32], Some(21)),
            ("even with the reserve gone", [90, 1, 60, 1, 0], Some(21)),
            ("live entries hold segments", [56, 4, 60, 4, 32], Some(0)),
            ("but get nothing of the last room", [56, 4, 60, 4, 0], None),
        ];
        for (row, sizes, expected) in rows {
            let [checkpoint, log, live, unsaved, reserve] = sizes.map(|mib: u64| mib << 20);
            let actual = reclaimable_bytes(DiskFootprint { checkpoint, log, live, unsaved }, reserve);
            assert_eq!(actual.map(|bytes| bytes >> 20), expected, "{row}");
        }
    }
}
