//! Tails the database's change feed, so that a change through one manager takes effect in all of them.
//!
//! Triggers record every change to cells, clusters, node pools and operations (`manager-db`). For each batch of
//! changes, this module rereads the rows and updates the routes, the work queue and the event streams. The feed is
//! polled; PostgreSQL's notifications and this manager's own writes only make the next poll happen sooner.
//!
//! A manager that cannot continue from its last change reloads everything. That happens at its start, after the
//! feed was trimmed past it, and after the database was restored from a dump.
//!
//! Not here: subscribing to changes and announcing them (`changefeed` in `manager-core`).

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use manager_core::changefeed::{ACCESS_TOPIC_PREFIX, AccessChange, FeedBatch, Topic};
use manager_db::{ChangeRow, DbError};

use crate::{LifecycleState, observe, routing};

/// Interval between polls without a notification. Routes then still arrive within a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Time limit for one batch. A connection whose packets are dropped would otherwise block for minutes.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for reloading everything. It is enough for a million clusters.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// Changes per batch: a few milliseconds of work.
const BATCH_SIZE: i64 = 1000;

/// Number of changes that stay in the feed, about a megabyte. It covers the creation of a thousand clusters.
const RETAINED_CHANGES: i64 = 10_000;

/// Loads the cells, routes and unfinished clusters. A manager must do this before it serves gateways.
pub fn load(state: &LifecycleState) -> BoxFuture<'_, Result<(), DbError>> {
    Box::pin(async move { reload(state, &mut *state.feed.cursor.lock().await).await })
}

/// Applies every change that was committed before this call.
pub fn catch_up(state: &LifecycleState) -> BoxFuture<'_, Result<(), DbError>> {
    Box::pin(async move {
        let mut cursor = state.feed.cursor.lock().await;
        loop {
            match with_timeout(BATCH_TIMEOUT, apply_batch(state, &mut cursor)).await? {
                BatchOutcome::More => {}
                BatchOutcome::CaughtUp => return Ok(()),
                BatchOutcome::Interrupted => {
                    // A restored database lacks the routes of newer clusters until it has caught up.
                    with_timeout(BATCH_TIMEOUT, crate::freshness::check_current(state)).await?;
                    with_timeout(RELOAD_TIMEOUT, reload(state, &mut cursor)).await?;
                    tracing::warn!(
                        "the change feed was trimmed or the database was restored; reloaded all clusters"
                    );
                    observe::announce_connected_cells(state);
                }
            }
        }
    })
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, DbError>>,
) -> Result<T, DbError> {
    let timed_out = |_| DbError::from(sqlx::Error::Io(std::io::ErrorKind::TimedOut.into()));
    tokio::time::timeout(limit, work).await.map_err(timed_out)?
}

enum BatchOutcome {
    More,
    CaughtUp,
    Interrupted,
}

/// Returns the changes after `cursor`, given the stored changes from its revision on. Returns `None` if the feed
/// no longer contains the cursor.
fn changes_after<'a>(cursor: Option<&ChangeRow>, stored: &'a [ChangeRow]) -> Option<&'a [ChangeRow]> {
    match (cursor, stored) {
        (Some(cursor), [first, rest @ ..]) if first == cursor => Some(rest),
        (None, _) if stored.first().is_none_or(|first| first.revision == 1) => Some(stored),
        _ => None,
    }
}

async fn apply_batch(
    state: &LifecycleState,
    cursor: &mut Option<ChangeRow>,
) -> Result<BatchOutcome, DbError> {
    let after = cursor.as_ref().map_or(0, |change| change.revision);
    let stored = state.db.changes_from(after, BATCH_SIZE).await?;
    let Some(changes) = changes_after(cursor.as_ref(), &stored) else { return Ok(BatchOutcome::Interrupted) };
    let Some(last) = changes.last() else {
        state.feed.record_progress(cursor.as_ref());
        return Ok(BatchOutcome::CaughtUp);
    };

    for user in changes.iter().filter_map(|change| change.topic.strip_prefix(ACCESS_TOPIC_PREFIX)) {
        state.feed.notify_access(AccessChange::User(user.parse().ok()));
    }
    if changes.iter().any(|change| Topic::Cells.matches(change)) {
        reload_cells(state).await?;
    }

    let cluster_changes = changes.iter().filter(|change| change.topic == "cluster");
    let clusters: BTreeSet<_> = cluster_changes.filter_map(|change| change.cluster).collect();
    if !clusters.is_empty() {
        routing::reload_some(state, &clusters).await?;
        let rows = state.db.cluster_rows(&clusters).await?;
        crate::meter_queue::notify(state, &clusters);
        crate::cloud::grants::notify(state, &clusters);
        state.queue.update(clusters, &rows);
        // A removed cell leaves the fleet with its last replica, which does not change its own row.
        if state.observed.has_lost_cell() {
            observe::set_cells(state, state.db.cells().await?);
        }
    }

    let organizations: HashSet<_> = changes.iter().filter_map(|change| change.organization).collect();
    state.changes.wake_streams(organizations);
    for topic in Topic::ALL.into_iter().filter(|topic| changes.iter().any(|change| topic.matches(change))) {
        state.feed.notify(topic);
    }
    state.feed.notify_batch(FeedBatch::Changes(changes.into()));

    *cursor = Some(last.clone());
    state.feed.record_progress(cursor.as_ref());
    Ok(if last.revision - after < BATCH_SIZE - 1 { BatchOutcome::CaughtUp } else { BatchOutcome::More })
}

async fn reload(state: &LifecycleState, cursor: &mut Option<ChangeRow>) -> Result<(), DbError> {
    state.db.check_not_restoring().await?;
    // Read first: a change during the reload is then applied again instead of being missed.
    let newest = state.db.newest_change().await?;
    state.db.forget_replica_counts().await;
    reload_cells(state).await?;
    routing::reload_all(state).await?;
    state.queue.resume(state.db.unfinished_clusters().await?);
    state.changes.wake_all_streams();
    state.feed.notify_access(AccessChange::Unknown);
    state.feed.notify_batch(FeedBatch::Interrupted);
    Topic::ALL.into_iter().for_each(|topic| state.feed.notify(topic));
    *cursor = newest;
    state.feed.record_progress(cursor.as_ref());
    Ok(())
}

async fn reload_cells(state: &LifecycleState) -> Result<(), DbError> {
    observe::set_cells(state, state.db.cells().await?);
    routing::reload_cell_addresses(state).await?;
    // A step may have waited for a cell that is now marked as lost.
    state.queue.retry_all();
    Ok(())
}

/// Follows the feed and trims it. Never returns.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    tokio::join!(listen(&state), poll(&state));
}

async fn listen(state: &LifecycleState) {
    loop {
        if let Err(error) = state.db.listen_for_changes(&state.changes.hint).await {
            tracing::debug!(error = %base_error::chain(&error), "failed to listen for changes; polling");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn poll(state: &LifecycleState) {
    let mut failing = false;
    let mut trimmed_before = 0;
    loop {
        tokio::select! {
            () = base_ticks::tick(POLL_INTERVAL) => {}
            () = state.changes.hint.notified() => {}
        }
        let outcome = catch_up(state).await;
        match (&outcome, std::mem::replace(&mut failing, outcome.is_err())) {
            (Err(error), false) => tracing::warn!(
                error = %base_error::chain(error),
                "failed to read changes from the database; serving routes from memory"
            ),
            (Ok(()), true) => tracing::info!("the database is available again"),
            _ => {}
        }
        let keep_from = state.feed.revision() - RETAINED_CHANGES;
        if keep_from > 0 && keep_from.abs_diff(trimmed_before) >= BATCH_SIZE.unsigned_abs() {
            trimmed_before = keep_from;
            if let Err(error) = with_timeout(BATCH_TIMEOUT, state.db.delete_changes_before(keep_from)).await {
                tracing::warn!(error = %base_error::chain(&error), "failed to trim the change feed");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feed_continues_only_from_its_own_last_change() {
        let change = |(revision, topic): (i64, &str)| ChangeRow {
            revision,
            topic: topic.to_owned(),
            organization: None,
            cluster: None,
        };
        for (case, cursor, stored, expected) in [
            ("still empty", None, vec![], Some(0)),
            ("first changes", None, vec![(1, "cells"), (2, "cells")], Some(2)),
            ("trimmed before the first read", None, vec![(9, "cells")], None),
            ("idle", Some((5, "cells")), vec![(5, "cells")], Some(0)),
            ("new change", Some((5, "cells")), vec![(5, "cells"), (6, "status")], Some(1)),
            ("trimmed", Some((5, "cells")), vec![(9, "cells")], None),
            ("restored", Some((5, "cells")), vec![], None),
            ("restored and changed since", Some((5, "cells")), vec![(5, "status")], None),
        ] {
            let stored: Vec<ChangeRow> = stored.into_iter().map(change).collect();
            assert_eq!(
                changes_after(cursor.map(change).as_ref(), &stored).map(<[_]>::len),
                expected,
                "{case}"
            );
        }
    }
}
