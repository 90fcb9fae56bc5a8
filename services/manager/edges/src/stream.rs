//! The messages that one edge receives: the table, its changes, and signs of life in between.
//!
//! A stream starts only from a table that is up to date, and ends when the table stops following the database. An edge
//! that changes its manager therefore never returns to an older state.

use std::sync::Arc;
use std::time::Duration;

use base_ids::FleetMemberId;
use fleet_rpc::LinkUpdate;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use manager_core::settings;
use manager_db::EDGE_CONFIRMATION_INTERVAL;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::confirmation::to_token;
use crate::table::{NextUpdate, Subscriber};
use crate::{EdgesState, publisher};

/// Interval between the messages of a stream without changes. An edge waits for several of them.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) type UpdateStream = BoxStream<'static, Result<LinkUpdate, Status>>;

struct EdgeStream {
    state: Arc<EdgesState>,
    subscriber: Arc<Subscriber>,
    next_confirmation: Instant,
}

/// Opens a stream for `edge`.
///
/// # Errors
/// `UNAVAILABLE` if this manager cannot bring its table up to date.
pub(crate) async fn open(state: Arc<EdgesState>, edge: FleetMemberId) -> Result<UpdateStream, Status> {
    // The settings have the links' origin and the brand.
    if settings::reload(&state).await.is_err() || !matches!(publisher::catch_up(&state).await, Ok(true)) {
        return Err(stale_table());
    }

    let stop = state.tasks.stopping();
    let subscriber = state.table.subscribe(edge);
    let start =
        EdgeStream { state, subscriber, next_confirmation: Instant::now() + EDGE_CONFIRMATION_INTERVAL };
    let updates = stream::try_unfold(start, |mut stream| async move {
        let update = stream.next_update().await?;
        Ok::<_, Status>(Some((update, stream)))
    });
    // Ending the stream moves the edge to another manager at once.
    Ok(updates.take_until(stop.cancelled_owned()).boxed())
}

fn stale_table() -> Status {
    Status::unavailable("the manager's link table is not up to date")
}

impl EdgeStream {
    async fn next_update(&mut self) -> Result<LinkUpdate, Status> {
        let heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
        loop {
            // The table has the keys of sessions.
            if self.state.settings().removed_members.contains(&self.subscriber.edge) {
                return Err(base_mtls::removed_status());
            }
            if !self.state.publisher.is_current() {
                return Err(stale_table());
            }

            match self.state.table.next_update(&self.subscriber) {
                NextUpdate::Send(update) => return Ok(self.with_periodic_confirmation(*update)),
                NextUpdate::Evicted => {
                    return Err(Status::unavailable("newer streams have replaced this one"));
                }
                NextUpdate::Wait if Instant::now() >= heartbeat_at => {
                    return Ok(self.with_periodic_confirmation(LinkUpdate::default()));
                }
                NextUpdate::Wait => _ = timeout_at(heartbeat_at, self.subscriber.changed.notified()).await,
            }
        }
    }

    /// Lets the edge prove from time to time that it follows the table.
    fn with_periodic_confirmation(&mut self, mut update: LinkUpdate) -> LinkUpdate {
        let now = Instant::now();
        if update.confirm.is_empty() && now >= self.next_confirmation {
            update.confirm = to_token(&[]);
        }
        if !update.confirm.is_empty() {
            self.next_confirmation = now + EDGE_CONFIRMATION_INTERVAL;
        }
        update
    }
}
