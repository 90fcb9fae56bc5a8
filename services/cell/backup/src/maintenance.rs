//! Slow background work on the backups of clusters that write nothing: expiry, and the backup of clusters
//! that hibernated without one or have lost it.
//!
//! While there is no work, the rate of requests does not grow with the number of clusters.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use store_mvcc::{KeySpace, Revision};
use tokio::time::Instant;

use crate::cluster::is_leader;
use crate::{BackupService, CellReplicas, RestoreError};

/// Interval between searches for backups with expired data.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between searches for hibernated clusters without a current backup, while the destination stays the
/// same. A cluster whose backup keeps failing is woken this often.
const WAKE_INTERVAL: Duration = Duration::from_secs(900);
/// Time between two wakes. Each cluster stays open for some minutes, so this bounds the additional memory.
const WAKE_SPACING: Duration = Duration::from_secs(1);
/// Interval at which a cell reads the manifest of one cluster. An emptied store is noticed within a minute.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);

/// Applies the retention policy to the backups of this cell's clusters, without waking them. A backup is read
/// once after the start, once after it was written, and when a generation expires. Never returns.
pub(crate) async fn prune(backups: Arc<BackupService>, cell: Arc<dyn CellReplicas>) {
    let mut pruned_destination = None;
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        let Ok(destination) = backups.destination() else { continue };

        // Other settings mean another location or retention, for which the known times do not hold.
        let is_same = pruned_destination
            .replace(destination.clone())
            .is_some_and(|old| Arc::ptr_eq(&old, &destination));
        let clusters: HashSet<ClusterId> = cell.stored_clusters().into_iter().collect();
        backups.next_prune_ms.lock().retain(|id, _| is_same && clusters.contains(id));

        for id in clusters {
            let now_ms = backups.clock.now().as_millisecond();
            if backups.next_prune_ms.lock().get(&id).is_some_and(|due_ms| *due_ms > now_ms) {
                continue;
            }

            // Insert first, so that the removal by a concurrent flush is not lost.
            backups.next_prune_ms.lock().insert(id, now_ms);
            let hosted = cell.cluster(id);
            let kept = hosted.map(|hosted| hosted.backup().gate.needed_generations(hosted.group().space()));
            let prune = move |store: &store_backup::BackupStore| -> Result<_, store_backup::BackupError> {
                let store = store.keeping(kept.as_deref().unwrap_or_default());
                Ok(store.prune(id, now_ms)?.into_iter().chain(store.prune_audit(id, now_ms)?).min())
            };
            match backups.run_blocking(&backups.flushes, Some(id), prune).await {
                Ok(next_ms) => {
                    backups
                        .next_prune_ms
                        .lock()
                        .entry(id)
                        .and_modify(|due_ms| *due_ms = next_ms.unwrap_or(i64::MAX));
                }
                Err(error) => {
                    tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to prune backup");
                    // The other backups would fail in the same way. The next round continues.
                    if matches!(error, RestoreError::Backup(store_backup::BackupError::Unreachable(_))) {
                        break;
                    }
                }
            }
        }
    }
}

/// Wakes hibernated clusters whose state is not known to be at the current destination; opening a cluster
/// backs it up. That is the case after an outage of the object store, and after a change of its location.
/// It also wakes those whose audit events are only on the disk. Never returns.
pub(crate) async fn wake_clusters_without_backup(backups: Arc<BackupService>, cell: Arc<dyn CellReplicas>) {
    let mut searched_for = None;
    let mut next_search = Instant::now();
    loop {
        base_ticks::tick(WAKE_SPACING).await;
        let Some(current) = backups.destination_id() else { continue };
        if Some(current) == searched_for && Instant::now() < next_search {
            continue;
        }
        let with_events = backups.audit.unread_clusters().into_iter().filter(|id| cell.is_hibernated(*id));
        for id in with_events.chain(cell.hibernated_without_backup(current)).collect::<HashSet<_>>() {
            match backups.run_blocking(&backups.flushes, Some(id), move |store| store.windows(id)).await {
                // `get_or_wake` logs its own failures.
                Ok(_) => drop(cell.get_or_wake(id).await),
                Err(RestoreError::Moving) => {}
                Err(error) if error.is_transient() => break,
                // The backup is damaged, and a wake would not repair it.
                Err(_) => {}
            }
            tokio::time::sleep(WAKE_SPACING).await;
        }
        (searched_for, next_search) = (Some(current), Instant::now() + WAKE_INTERVAL);
    }
}

/// Returns the revision that a backup must have reached to contain the state of `space`.
pub fn required_revision(space: &KeySpace) -> Revision {
    space.last_change_where(tenant_restore::is_backed_up)
}

/// Renews the backups that were rolled back or deleted. A cluster without writes would not notice that. Never returns.
pub(crate) async fn renew_outdated_backups(backups: Arc<BackupService>, cell: Arc<dyn CellReplicas>) {
    let mut sampled = None;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let outdated = mark_outdated_backups(&backups, &*cell, &mut sampled).await;
        if outdated.is_empty() {
            continue;
        }

        for id in outdated {
            if cell.is_hibernated(id) {
                drop(cell.get_or_wake(id).await);
                tokio::time::sleep(WAKE_SPACING).await;
            }
        }

        // Whoever can write to the store must not be able to keep all clusters awake.
        tokio::time::sleep(WAKE_INTERVAL).await;
    }
}

/// Marks the clusters whose backup is outdated as behind, and returns them. That rarely happens to one backup alone, so
/// it reads the next one after `sampled`, and the others only if that one is outdated.
pub(crate) async fn mark_outdated_backups(
    backups: &BackupService,
    cell: &dyn CellReplicas,
    sampled: &mut Option<ClusterId>,
) -> Vec<ClusterId> {
    let Some(destination) = backups.destination_id() else { return Vec::new() };
    let mut clusters = cell.hibernated_with_backup(destination);
    for hosted in cell.open_clusters() {
        let is_flushed = hosted.backup().schedule.lock().flushed_to == Some(destination);
        if is_flushed && is_leader(hosted.as_ref()) {
            clusters.extend(hosted.backup().backlog.flushed_revision().map(|flushed| (hosted.id(), flushed)));
        }
    }

    let next = clusters.iter().min_by_key(|(id, _)| (Some(*id) <= *sampled, *id));
    let Some(&(id, required)) = next else { return Vec::new() };
    *sampled = Some(id);
    if !is_outdated(backups, id, required).await {
        return Vec::new();
    }

    let mut outdated = Vec::new();
    for (id, required) in clusters {
        if !is_outdated(backups, id, required).await {
            continue;
        }

        if let Some(hosted) = cell.cluster(id) {
            tracing::warn!(cluster = %id, "the backup is older than the open cluster; renewing the backup");
            // The next flush then starts by itself, and reads the manifest again.
            hosted.backup().schedule.lock().flushed_to = None;
        } else if cell.is_hibernated(id) {
            tracing::warn!(cluster = %id, "the backup is older than the hibernated cluster; waking the cluster");
            // The status counts the cluster as failing until it is woken.
            backups.closed_behind.lock().entry(id).or_insert_with(Instant::now);
        } else {
            continue;
        }
        outdated.push(id);
    }
    outdated
}

/// Returns true if the backup is missing, or is readable and ends before `required`.
async fn is_outdated(backups: &BackupService, id: ClusterId, required: Revision) -> bool {
    let windows = backups.run_blocking(&backups.flushes, Some(id), move |store| store.windows(id)).await;
    windows.is_ok_and(|windows| windows.last().is_none_or(|window| window.last.revision < required))
}
