//! Deletes expired entries, and compresses the history and the unused objects of open clusters.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use store_mvcc::KeySpace;
use tenant_registry::CRD_COLLECTION;

use crate::cluster::hosted::HostedCluster;
use crate::state::CellState;

/// Interval between scans for expired entries (Events expire after an hour).
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of clusters swept concurrently. It is high because a cluster without a quorum blocks until
/// its write times out.
const MAX_CONCURRENT_SWEEPS: usize = 128;

/// Interval between compressions of the clusters' event history.
const HISTORY_COMPRESSION_INTERVAL: Duration = Duration::from_secs(10);

/// Interval between compressions of unused CRDs. They are compressed after one to two intervals without a reader.
const CRD_COMPRESSION_INTERVAL: Duration = Duration::from_secs(15);

/// Periodically deletes expired entries. One timer serves the whole cell, so idle clusters need none.
pub(crate) async fn sweep_expired(shared: Arc<CellState>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let clusters = shared.replicas.open_clusters();
        let now_ms = shared.clock.now().as_millisecond();
        let sweep = |hosted: Arc<HostedCluster>| async move {
            if let Err(error) = hosted.group().delete_expired(now_ms).await {
                tracing::debug!(
                    cluster = %hosted.id(),
                    error = %base_error::chain(&error),
                    "failed to delete expired entries; will retry"
                );
            }
        };
        stream::iter(clusters).for_each_concurrent(MAX_CONCURRENT_SWEEPS, sweep).await;
    }
}

/// Periodically compresses the event history of all clusters on one thread. Never returns.
pub(crate) async fn compress_history(shared: Arc<CellState>) {
    loop {
        tokio::time::sleep(HISTORY_COMPRESSION_INTERVAL).await;
        let now_ms = shared.clock.now().as_millisecond();
        let events =
            compress_each(shared.replicas.open_clusters(), move |space| space.compress_history(now_ms)).await;
        if events > 0 {
            tracing::debug!(events, "compressed event history");
        }
    }
}

/// Periodically compresses unused objects, one cluster at a time. It skips clusters with running controllers,
/// which hold references to their objects. Never returns.
pub(crate) async fn compress_unused(shared: Arc<CellState>) {
    let Some(interval) = shared.activity.idle_after() else { return };
    loop {
        tokio::time::sleep(interval).await;
        let mut clusters = shared.replicas.open_clusters();
        clusters.retain(|hosted| hosted.group().leader_term().is_none() || hosted.idle.lock().is_some());
        let collections = compress_each(clusters, KeySpace::compress_unused).await;
        if collections > 0 {
            tracing::debug!(collections, "compressed unused objects");
        }
    }
}

/// Periodically compresses the unused CRDs of all clusters, even of active ones. CRDs are most of a typical
/// cluster's bytes, and neither the registry nor the controllers hold references to them. Never returns.
pub(crate) async fn compress_unused_crds(shared: Arc<CellState>) {
    loop {
        tokio::time::sleep(CRD_COMPRESSION_INTERVAL).await;
        let compress = |space: &KeySpace| space.compress_unused_where(|name| name == CRD_COLLECTION);
        let clusters = compress_each(shared.replicas.open_clusters(), compress).await;
        if clusters > 0 {
            tracing::debug!(clusters, "compressed unused CRDs");
        }
    }
}

/// Calls `compress` for one cluster after another, and returns the sum of the results. It keeps no closed cluster
/// alive.
async fn compress_each(
    clusters: Vec<Arc<HostedCluster>>,
    compress: impl Fn(&KeySpace) -> usize + Send + 'static,
) -> usize {
    let downgrade =
        |hosted: Arc<HostedCluster>| (hosted.frontend.share.clone(), Arc::downgrade(hosted.group().space()));
    let spaces: Vec<_> = clusters.into_iter().map(downgrade).collect();

    #[expect(clippy::disallowed_methods, reason = "each cluster is charged for its part")]
    let task = tokio::task::spawn_blocking(move || {
        let open = spaces.iter().filter_map(|(share, space)| Some((share, space.upgrade()?)));
        open.map(|(share, space)| share.charge(|| compress(&space))).sum::<usize>()
    });
    task.await.unwrap_or(0)
}
