//! Limits the memory of responses and events that wait for their clients.
//!
//! A response stays in memory until its client has read it, and a client can open many streams and read none. When
//! the total exceeds its limit, the share that holds the most loses the fullest connection of its party that holds the
//! most. No request is refused, so a member that does not read cannot lock out the others.
//!
//! Not here: proxied responses and downloads, which are read from their source only as fast as the client reads.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use manager_shares::{Job, Party};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The unread responses of all connections of a manager.
#[derive(Debug, Clone)]
pub struct UnreadResponses(Arc<Mutex<UnreadTotals>>);

#[derive(Debug)]
struct UnreadTotals {
    max_bytes: usize,
    bytes: usize,
    /// The open connections that have unread bytes, by the address of their state.
    connections: HashMap<usize, (Arc<ConnectionState>, usize)>,
}

#[derive(Debug)]
struct ConnectionState {
    job: Job,
    /// It is read and written only while the totals are locked.
    is_evicted: AtomicBool,
    evicted: Notify,
}

/// The unread responses of one connection.
#[derive(Debug, Clone)]
pub struct ResponseAccount {
    totals: UnreadResponses,
    state: Arc<ConnectionState>,
}

/// Bytes that count against a [`ResponseAccount`] until this is dropped.
#[derive(Debug)]
pub(crate) struct ResponseCharge {
    account: ResponseAccount,
    bytes: usize,
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: ResponseCharge,
}

impl UnreadResponses {
    pub fn new(max_bytes: usize) -> UnreadResponses {
        let totals = UnreadTotals { max_bytes, bytes: 0, connections: HashMap::new() };
        UnreadResponses(Arc::new(Mutex::new(totals)))
    }

    /// Returns the account of a new connection, which belongs to the party of `job`.
    pub(crate) fn open_account(&self, job: Job) -> ResponseAccount {
        let state = ConnectionState { job, is_evicted: AtomicBool::new(false), evicted: Notify::new() };
        ResponseAccount { totals: self.clone(), state: Arc::new(state) }
    }
}

impl UnreadTotals {
    /// Returns the key of the connection to evict.
    fn fullest_connection(&self) -> Option<usize> {
        let mut candidates: Vec<(Party, usize, usize)> =
            self.connections.iter().map(|(key, (state, bytes))| (state.job.party(), *bytes, *key)).collect();
        keep_fullest_group(&mut candidates, Party::share);
        keep_fullest_group(&mut candidates, |party| party);
        candidates.into_iter().max_by_key(|(_, bytes, _)| *bytes).map(|(_, _, key)| key)
    }

    fn evict_excess(&mut self) {
        while self.bytes > self.max_bytes {
            let Some(key) = self.fullest_connection() else { return };
            let Some((state, bytes)) = self.connections.remove(&key) else { return };
            self.bytes -= bytes;
            state.is_evicted.store(true, Ordering::Relaxed);
            state.evicted.notify_one();
        }
    }
}

/// Keeps the connections of the group that holds the most. Each has its party, its bytes and its key.
fn keep_fullest_group<G: Eq + Hash>(connections: &mut Vec<(Party, usize, usize)>, group_of: fn(Party) -> G) {
    let mut totals: HashMap<G, usize> = HashMap::new();
    for (party, bytes, _) in connections.iter() {
        *totals.entry(group_of(*party)).or_default() += bytes;
    }

    let Some((fullest, _)) = totals.into_iter().max_by_key(|(_, total)| *total) else { return };
    connections.retain(|(party, ..)| group_of(*party) == fullest);
}

impl ResponseAccount {
    fn key(&self) -> usize {
        Arc::as_ptr(&self.state).addr()
    }

    /// Counts `bytes` against this connection, which may evict it or another one.
    pub(crate) fn charge(&self, bytes: usize) -> ResponseCharge {
        let mut totals = self.totals.0.lock();
        if !self.state.is_evicted.load(Ordering::Relaxed) && bytes > 0 {
            totals.connections.entry(self.key()).or_insert_with(|| (self.state.clone(), 0)).1 += bytes;
            totals.bytes += bytes;
            totals.evict_excess();
        }
        ResponseCharge { account: self.clone(), bytes }
    }

    /// Returns `bytes` in a form that is charged until the server has sent or dropped all of it.
    pub(crate) fn hold(&self, bytes: Bytes) -> Bytes {
        let charge = self.charge(bytes.len());
        Bytes::from_owner(ChargedBytes { bytes, _charge: charge })
    }

    /// Resolves when the connection must be closed. Only one task may wait for this.
    pub async fn evicted(&self) {
        self.state.evicted.notified().await;
    }
}

impl Drop for ResponseCharge {
    fn drop(&mut self) {
        let key = self.account.key();
        let mut totals = self.account.totals.0.lock();
        // An evicted connection has no entry, and its bytes have been subtracted.
        let Some((_, bytes)) = totals.connections.get_mut(&key) else { return };
        *bytes -= self.bytes;
        if *bytes == 0 {
            totals.connections.remove(&key);
        }
        totals.bytes -= self.bytes;
    }
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use base_ids::OrgId;
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_owner_that_holds_most_loses_its_fullest_connection() {
        let unread = UnreadResponses::new(100);
        let open = |party| unread.open_account(Job::new(party));
        let [red, blue] = [(); 2].map(|()| Party::Organization(OrgId::generate()));
        let is_evicted = |account: &ResponseAccount| account.evicted().now_or_never().is_some();
        let small = open(red);
        let large = open(red);
        let neighbor = open(blue);

        drop(neighbor.hold(Bytes::from(vec![0_u8; 100])));
        let held = [small.charge(30), large.charge(35)];
        let unsent = neighbor.hold(Bytes::from(vec![0_u8; 50])).slice(49..);
        assert_eq!([&small, &large, &neighbor].map(is_evicted), [false, true, false]);

        let late = large.charge(1000);
        assert_eq!(unread.0.lock().bytes, 80, "a closing connection evicts no other");
        drop((held, unsent, late));
        let totals = unread.0.lock();
        assert_eq!((totals.bytes, totals.connections.len()), (0, 0));
    }

    #[test]
    fn organizations_on_sign_up_count_together() {
        let unread = UnreadResponses::new(100);
        let [eve, ann] = [(); 2].map(|()| Party::SignUp(OrgId::generate()));
        let red = Party::Organization(OrgId::generate());

        let accounts = [eve, eve, ann, red].map(|party| unread.open_account(Job::new(party)));
        let _held: Vec<_> =
            accounts.iter().zip([15, 20, 25, 50]).map(|(one, bytes)| one.charge(bytes)).collect();
        let evicted = accounts.each_ref().map(|account| account.evicted().now_or_never().is_some());
        assert_eq!(evicted, [false, true, false, false]);
    }
}
