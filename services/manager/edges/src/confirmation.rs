//! Waits until the edges have applied a change, and lists those that have not.
//!
//! The waiting manager appends a request to the change feed. Every manager then reads the request's clusters again,
//! and sends its ID to the edges that it serves. An edge returns the ID, and the manager that gets it appends the
//! confirmation to the feed. Requests are independent, so one for a large organization delays no other.
//!
//! Not here: the confirmation by replicas (`confirmation` in `manager-lifecycle`).

use std::fmt;
use std::time::Duration;

use base_ids::FleetMemberId;
use futures::future::BoxFuture;
use manager_core::changefeed::FeedBatch;
use manager_core::problem::ApiError;
use manager_core::secret;
use manager_db::{ChangeRow, ConfirmationScope, DbError};
use tokio::time::{Instant, timeout_at};

use crate::EdgesState;

/// Time that a request waits for an edge. Without notifications from the database, each of the two changes in the feed
/// takes half a second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);

/// The same for an edge that does not follow the table. An edge that has just returned responds well within it.
const ABSENT_EDGE_TIMEOUT: Duration = Duration::from_millis(250);

/// Begins the topic of a request. The rest is its ID.
const REQUEST_TOPIC_PREFIX: &str = "links-request:";

/// Begins the topic of a confirmation. The rest is the edge's ID and the IDs of requests, separated by spaces.
const CONFIRMATION_TOPIC_PREFIX: &str = "links-confirmed:";

/// The first word of `LinkUpdate.confirm`. The IDs of requests follow, if there are any.
const TOKEN_PREFIX: &str = "confirm";

/// Keeps a confirmation's row in the feed below 2 KiB.
pub(crate) const MAX_REQUESTS_PER_TOKEN: usize = 100;

/// Identifies one call of [`confirm`]. It is random, so a restore of the database cannot repeat it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestId(u64);

impl RequestId {
    pub(crate) fn generate() -> RequestId {
        RequestId(u64::from_le_bytes(secret::random::<8>()))
    }

    fn parse(text: &str) -> Option<RequestId> {
        u64::from_str_radix(text, 16).ok().map(RequestId)
    }

    /// Returns the request that `change` makes, if it makes one.
    pub(crate) fn of_change(change: &ChangeRow) -> Option<RequestId> {
        RequestId::parse(change.topic.strip_prefix(REQUEST_TOPIC_PREFIX)?)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

fn join_words(first: &str, requests: &[RequestId]) -> String {
    requests.iter().fold(first.to_owned(), |text, request| format!("{text} {request}"))
}

/// Returns the value of `LinkUpdate.confirm` for `requests`.
pub(crate) fn to_token(requests: &[RequestId]) -> String {
    join_words(TOKEN_PREFIX, requests)
}

/// Reverses [`to_token`].
pub(crate) fn parse_token(token: &str) -> Option<Vec<RequestId>> {
    let mut words = token.split(' ');
    if words.next() != Some(TOKEN_PREFIX) || words.clone().count() > MAX_REQUESTS_PER_TOKEN {
        return None;
    }
    words.map(RequestId::parse).collect()
}

/// Returns the edge that confirms `request` with `change`, if one does.
fn confirming_edge(change: &ChangeRow, request: RequestId) -> Option<FleetMemberId> {
    let mut words = change.topic.strip_prefix(CONFIRMATION_TOPIC_PREFIX)?.split(' ');
    let edge = words.next()?;
    if words.any(|word| RequestId::parse(word) == Some(request)) { edge.parse().ok() } else { None }
}

/// Records that `edge` follows the table, and tells all managers that it has applied `requests`.
pub(crate) async fn record(
    state: &EdgesState,
    edge: FleetMemberId,
    requests: &[RequestId],
) -> Result<(), DbError> {
    state.db.record_edge_confirmation(edge, state.now()).await?;
    if !requests.is_empty() {
        let topic = join_words(&format!("{CONFIRMATION_TOPIC_PREFIX}{edge}"), requests);
        state.db.append_change(&topic).await?;
        state.changes.notify();
    }
    Ok(())
}

/// Waits until every edge has applied the present links, sessions and node trust of `scope`. Returns the IDs of the
/// edges that have not, and that may still allow the earlier access.
///
/// It returns at once for a scope that never had a link. An edge that is down delays the first calls by 3 s, and later
/// ones by 0.25 s. It gets the change when it returns.
pub fn confirm(state: &EdgesState, scope: ConfirmationScope) -> BoxFuture<'_, Result<Vec<String>, ApiError>> {
    Box::pin(async move {
        let mut pending = state.db.edges().await?;
        if pending.is_empty() || !state.db.has_had_links(scope).await? {
            return Ok(Vec::new());
        }

        let request = RequestId::generate();
        let mut batches = state.feed.subscribe_to_batches();
        state.db.append_scoped_change(&format!("{REQUEST_TOPIC_PREFIX}{request}"), scope).await?;
        state.changes.notify();

        let started = Instant::now();
        let now = state.now();
        while !pending.is_empty() {
            let is_expected = pending.iter().any(|edge| edge.is_following(now));
            let deadline = started + if is_expected { CONFIRMATION_TIMEOUT } else { ABSENT_EDGE_TIMEOUT };
            let Ok(batch) = timeout_at(deadline, batches.recv()).await else { break };
            let Ok(FeedBatch::Changes(changes)) = batch else { continue };
            for confirmed in changes.iter().filter_map(|change| confirming_edge(change, request)) {
                pending.retain(|edge| edge.id != confirmed);
            }
        }

        // The edges are not at fault if the managers were still reading the request's clusters.
        if state.table.has_published(request) {
            for edge in pending.iter().filter(|edge| edge.is_following(now)) {
                tracing::warn!(edge = %edge.name, "an edge has not confirmed a change of links in time");
                state.db.record_missed_confirmation(edge).await?;
            }
        }
        Ok(pending.iter().map(|edge| edge.id.to_string()).collect())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_of_ours_is_parsed() {
        for count in [0, 1, MAX_REQUESTS_PER_TOKEN] {
            let requests: Vec<RequestId> = (0..count).map(|_| RequestId::generate()).collect();
            assert_eq!(parse_token(&to_token(&requests)), Some(requests));
        }

        let too_long = to_token(&[RequestId(1); MAX_REQUESTS_PER_TOKEN + 1]);
        for token in ["", "1f", "confirm ", "confirm xyz", too_long.as_str()] {
            assert_eq!(parse_token(token), None, "{token}");
        }
    }

    #[test]
    fn a_confirmation_counts_only_for_the_requests_that_it_names() {
        let edge = FleetMemberId::generate();
        let topic = format!("{CONFIRMATION_TOPIC_PREFIX}{edge} 1a 2b");
        let change = ChangeRow { revision: 1, topic, organization: None, cluster: None };
        for (request, expected) in [(0x1a, Some(edge)), (0x2b, Some(edge)), (0x1, None)] {
            assert_eq!(confirming_edge(&change, RequestId(request)), expected, "{request}");
        }
        assert_eq!(RequestId::of_change(&change), None);
    }
}
