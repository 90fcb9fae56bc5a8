//! The shares of the REST API's pools that one organization, user or anonymous client may use.
//!
//! Connections and requests can be evicted until their caller is known (`base_net::eviction`). After that they
//! count against the caller's share (`manager-shares`).
//!
//! Not here: rate limits (`billing` for requests, `auth::throttle` for password attempts), password hashing
//! (`auth::password`), downloads (`node_binary`) and background work (`lifecycle`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base_ids::OrgId;
use base_net::eviction::{EvictingPool, EvictionTicket};
use base_net::limiter::{KeyedLimiter, KeyedPermit};
use manager_core::rate_limit::{BucketKey, RateLimit, bucket_key, spend};
use manager_shares::{Job, Party, Share, ShareLimiter, SharePermit};
use parking_lot::Mutex;

use crate::unread_responses::{ResponseAccount, UnreadResponses};

/// Connections without an authenticated request. A thousand clients may connect at once.
const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 2048;
/// Other connections. The clients are users and their tools, not thousands of machines.
const MAX_AUTHENTICATED_CONNECTIONS: usize = 4096;
/// All connections. The margin is for evicted ones that are still closing, so the manager never stops accepting.
pub(crate) const MAX_CONNECTIONS: usize =
    MAX_UNAUTHENTICATED_CONNECTIONS + MAX_AUTHENTICATED_CONNECTIONS + 256;

/// Requests whose caller is not known yet. Each holds up to 128 KiB of headers and body.
const MAX_UNAUTHENTICATED_REQUESTS: usize = 2048;
/// Requests of one share that have no response yet, including those that wait for their turn.
const MAX_REQUESTS_PER_SHARE: usize = 2048;
/// Handlers that run at once for one party. This bounds its calls to cells.
const MAX_CONCURRENT_HANDLERS: usize = 64;
/// Reads at once for the event streams of one organization. One change wakes all of them.
const MAX_CONCURRENT_EVENT_READS: usize = 2;

/// Limits on concurrent streams. Each open console page holds one event stream and a few watches.
const MAX_EVENT_STREAMS: usize = 2048;
const MAX_PROXIED_REQUESTS: usize = 4096;

/// Responses and events that their clients have not read yet. The largest pages have about ten megabytes.
const MAX_UNREAD_BYTES: usize = 256 << 20;

/// KiB that one organization may store for idempotency keys: 128 MiB at once, and about 340 MiB a day. Each key counts
/// as one KiB. The limit per caller is not enough, because an organization can create any number of callers.
const IDEMPOTENCY_KIB_LIMIT: RateLimit =
    RateLimit { burst: 128 << 10, refill_interval: Duration::from_millis(250) };

/// The same for each party of the share `sign-up`: 4 MiB at once, and about 10 MiB a day. With a common bucket, a few
/// of them could stop the changes of all others.
const SIGN_UP_IDEMPOTENCY_KIB_LIMIT: RateLimit =
    RateLimit { burst: 4 << 10, refill_interval: Duration::from_secs(8) };

/// The pools of one manager.
pub struct ClientLimits {
    pub(crate) unauthenticated_connections: EvictingPool,
    pub unauthenticated_requests: EvictingPool,
    pub(crate) connections: ShareLimiter,
    pub requests: ShareLimiter,
    pub(crate) handlers: KeyedLimiter<Party>,
    pub(crate) event_reads: KeyedLimiter<OrgId>,
    /// One page of the management audit log per share, because a page can take tens of megabytes.
    pub(crate) audit_reads: ShareLimiter,
    pub event_streams: StreamLimiter,
    pub(crate) proxied_requests: StreamLimiter,
    pub unread_responses: UnreadResponses,
    idempotency_buckets: Mutex<HashMap<BucketKey, Duration>>,
}

impl Default for ClientLimits {
    fn default() -> ClientLimits {
        ClientLimits {
            unauthenticated_connections: EvictingPool::new(MAX_UNAUTHENTICATED_CONNECTIONS),
            unauthenticated_requests: EvictingPool::new(MAX_UNAUTHENTICATED_REQUESTS),
            connections: shared_by_organizations(MAX_AUTHENTICATED_CONNECTIONS),
            requests: ShareLimiter::new(MAX_REQUESTS_PER_SHARE),
            handlers: KeyedLimiter::new(MAX_CONCURRENT_HANDLERS),
            event_reads: KeyedLimiter::new(MAX_CONCURRENT_EVENT_READS),
            audit_reads: ShareLimiter::new(1),
            event_streams: StreamLimiter::new(MAX_EVENT_STREAMS),
            proxied_requests: StreamLimiter::new(MAX_PROXIED_REQUESTS),
            unread_responses: UnreadResponses::new(MAX_UNREAD_BYTES),
            idempotency_buckets: Mutex::default(),
        }
    }
}

impl ClientLimits {
    /// Waits until `owner` may run another handler.
    pub(crate) async fn acquire_handler(&self, owner: Party) -> HandlerSlot {
        HandlerSlot { _permit: Arc::new(self.handlers.acquire(owner).await), owner }
    }

    /// Returns true if `owner` may store another `kib` KiB for idempotency keys, and counts them.
    pub fn admit_idempotency_data(&self, owner: Party, kib: usize, now: Duration) -> bool {
        let key = bucket_key(format!("{owner:?}").as_bytes());
        let limit = match owner.share() {
            Some(Share::SignUp) => SIGN_UP_IDEMPOTENCY_KIB_LIMIT,
            _ => IDEMPOTENCY_KIB_LIMIT,
        };

        let mut buckets = self.idempotency_buckets.lock();
        (0..kib).all(|_| spend(&mut buckets, key, limit, now).is_ok())
    }
}

/// One of an organization's concurrent handlers, as a request extension. Work that continues after its client has left
/// must keep a clone.
#[derive(Debug, Clone)]
pub(crate) struct HandlerSlot {
    pub(crate) owner: Party,
    _permit: Arc<KeyedPermit<Party>>,
}

/// Returns a pool of which one organization may hold a quarter. The last quarter is split into 32 small shares.
fn shared_by_organizations(total: usize) -> ShareLimiter {
    ShareLimiter::new(total / 4).with_total(total).with_reserve(total / 4, total / 4 / 32)
}

/// A pool of streams. One user or token may hold a quarter of the organization's share.
pub struct StreamLimiter {
    shares: ShareLimiter,
    callers: KeyedLimiter<(OrgId, String)>,
}

/// One stream of a [`StreamLimiter`], released when dropped.
pub type StreamPermit = (KeyedPermit<(OrgId, String)>, SharePermit);

impl StreamLimiter {
    fn new(total: usize) -> StreamLimiter {
        StreamLimiter { shares: shared_by_organizations(total), callers: KeyedLimiter::new(total / 4 / 4) }
    }

    /// Returns `None` if the caller, the party or its share holds its maximum.
    pub fn try_acquire(&self, party: Party, organization: OrgId, caller: String) -> Option<StreamPermit> {
        Some((self.callers.try_acquire((organization, caller))?, self.shares.try_acquire(party)?))
    }
}

/// The connection on which a request arrived, as a request extension.
#[derive(Debug, Clone)]
pub struct RestConnection {
    pub(crate) ticket: EvictionTicket,
    /// The connection's own work. Its party is that of the last caller, or else the client's network.
    pub(crate) job: Job,
    pub responses: ResponseAccount,
}

impl RestConnection {
    pub fn new(ticket: EvictionTicket, job: Job, unread: &UnreadResponses) -> RestConnection {
        RestConnection { ticket, responses: unread.open_account(job.clone()), job }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_users_and_organizations_leave_streams_to_others() {
        let limiter = StreamLimiter::new(128);
        let take_all = |organization, user: usize| -> Vec<StreamPermit> {
            let party = Party::Organization(organization);
            std::iter::from_fn(|| limiter.try_acquire(party, organization, user.to_string())).collect()
        };
        let mut held = Vec::new();
        for expected in [[8, 8, 8, 8, 0], [8, 8, 8, 8, 0], [8, 8, 8, 8, 0], [1, 0, 0, 0, 0], [1, 0, 0, 0, 0]]
        {
            let organization = OrgId::generate();
            let taken = [0, 1, 2, 3, 4].map(|user| take_all(organization, user));
            assert_eq!(taken.each_ref().map(Vec::len), expected);
            held.extend(taken);
        }
        drop(held);
        assert_eq!(take_all(OrgId::generate(), 0).len(), 8);
    }
}
