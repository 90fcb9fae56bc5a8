//! The one timer of a cell that starts flushes and resumes restores. Start at [`run`].

use std::sync::Arc;
use std::time::Duration;

use base_net::tasks::TaskGroup;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::flush::{claim_if_due, flush_claimed};
use crate::schedule::FlushRound;
use crate::{BackupService, CellReplicas, OpenCluster, audit, keys, maintenance, restore};

/// Interval between polls for new writes. It is short enough that the event ring buffers do not overflow in
/// between, and equals that of the cells' heartbeats, so that both share a wake-up.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Interval at which writers forget the objects that they have last written. That frees the memory of quiet clusters,
/// and makes the others notice a damaged key.
const REREAD_INTERVAL: Duration = Duration::from_secs(600);

/// Flushes backups that are due and resumes restores that an earlier leader left unfinished. Never returns.
pub fn run(
    backups: Arc<BackupService>,
    cell: Arc<dyn CellReplicas>,
    tasks: TaskGroup,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if let Some(manager_keys) = backups.manager_keys.clone() {
            tasks.spawn(keys::fetch_keys(backups.clone(), manager_keys));
        }
        tasks.spawn(maintenance::prune(backups.clone(), cell.clone()));
        tasks.spawn(maintenance::renew_outdated_backups(backups.clone(), cell.clone()));
        tasks.spawn(audit::write_spool(backups.clone()));
        tasks.spawn(maintenance::wake_clusters_without_backup(backups.clone(), cell.clone()));
        let mut next_reread = Instant::now() + REREAD_INTERVAL;
        loop {
            base_ticks::tick(POLL_INTERVAL).await;
            let now = Instant::now();
            let round = FlushRound::new(&backups, now);
            let open_clusters = cell.open_clusters();
            backups.views.expire(now);
            if now >= next_reread {
                next_reread = now + REREAD_INTERVAL;
                open_clusters.iter().for_each(|hosted| hosted.backup().reread_key());
                backups.audit.reread_keys();
            }
            audit::start_due_flushes(&backups, &*cell, &round, &tasks);

            // A restore that is left over from a time with backups keeps failing until it is abandoned.
            for hosted in open_clusters.iter().filter(|hosted| restore::claim_resume(hosted.as_ref(), now)) {
                tasks.spawn(hosted.share().schedule(resume_restore(backups.clone(), hosted.clone())));
            }
            if !backups.is_enabled() {
                continue;
            }

            let destination = backups.destination_id();
            let claim = |hosted: &Arc<dyn OpenCluster>| {
                claim_if_due(hosted.as_ref(), destination, backups.is_in_other_shard(hosted.id()), &round)
            };
            for hosted in open_clusters.into_iter().filter(claim) {
                let share = hosted.share().clone();
                tasks.spawn(share.schedule(flush_claimed(backups.clone(), hosted)));
            }
        }
    })
}

async fn resume_restore(backups: Arc<BackupService>, hosted: Arc<dyn OpenCluster>) {
    if let Err(error) = restore::resume(&backups, &*hosted).await {
        tracing::warn!(cluster = %hosted.id(), error = %base_error::chain(&error), "failed to finish restore; retrying");
    }
}
