//! Records the bytes that edges have sent through links. Any manager may record any edge's report.
//!
//! Bytes belong to the time at which they are reported, so a statement of the past never changes.
//!
//! Not here: counting each byte once (`manager-db`), and the time for which links exist (`meter`).

use std::collections::HashMap;

use base_clock::Timestamp;
use base_ids::{FleetMemberId, OrgId};
use futures::future::BoxFuture;
use manager_core::CoreState;
pub use manager_db::SentBytes;
use manager_db::{DbError, PriceCache};

use crate::statement::{HOUR_SECONDS, to_timestamp};

/// Clusters per transaction. It keeps SQLite's only writer busy for some tens of milliseconds.
const BATCH_SIZE: usize = 100;

/// Records the `counts` of one report. They are cumulative within `run_id`, which is new at each start of the edge.
///
/// A report may be repeated after a failure, and may arrive after a later one.
pub fn record<'a>(
    state: &'a CoreState,
    edge: FleetMemberId,
    run_id: &'a str,
    counts: &'a [SentBytes],
) -> BoxFuture<'a, Result<(), DbError>> {
    Box::pin(async move {
        let now = state.now();
        let mut prices = PriceCache::default();
        let mut starts = HashMap::new();
        let mut rows = Vec::new();
        for count in counts {
            let start = match starts.get(&count.organization).copied() {
                Some(start) => start,
                None => row_start(state, &mut prices, count.organization, now).await?,
            };
            starts.insert(count.organization, start);
            rows.push((*count, start));
        }

        rows.sort_by_key(|(count, _)| count.cluster);
        for batch in rows.chunks(BATCH_SIZE) {
            state.db.record_link_traffic(edge, run_id, batch, now).await?;
        }
        Ok(())
    })
}

/// Returns the start of the hour, or the last change of the organization's prices if that is later.
async fn row_start(
    state: &CoreState,
    prices: &mut PriceCache,
    organization: OrgId,
    now: Timestamp,
) -> Result<Timestamp, DbError> {
    let now = now.as_second();
    let hour = now - now % HOUR_SECONDS;
    let timeline = state.db.price_timeline(prices, organization, to_timestamp(hour)).await?;
    let start = timeline.spans(hour, now + 1).last().map_or(hour, |(start, _, _)| *start);
    Ok(to_timestamp(start))
}
