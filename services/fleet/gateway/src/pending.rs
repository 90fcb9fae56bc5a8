//! Tracks connections that have not sent a ClientHello yet, and evicts the oldest when there are too many.
//!
//! Each such connection holds a slot until the ClientHello timeout. Rejecting new connections from an address
//! at its limit would lock out every client behind that address, so the oldest pending connection is closed
//! instead. A real client sends its ClientHello within milliseconds, long before it becomes the oldest.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// All pending connections of a gateway. Clones share the state.
#[derive(Debug, Clone)]
pub struct PendingConnections {
    max_per_address: usize,
    max_total: usize,
    table: Arc<Mutex<PendingTable>>,
}

#[derive(Debug, Default)]
struct PendingTable {
    next: u64,
    /// Oldest first.
    all: BTreeMap<u64, (IpAddr, CancellationToken)>,
    by_address: HashMap<IpAddr, BTreeSet<u64>>,
}

/// A guard for one pending connection. Dropping it removes the connection from the table.
#[derive(Debug)]
pub struct PendingConnection {
    number: u64,
    evicted: CancellationToken,
    table: Arc<Mutex<PendingTable>>,
}

impl PendingConnections {
    /// Allows `max_per_address` pending connections from one address and `max_total` overall.
    pub fn new(max_per_address: usize, max_total: usize) -> PendingConnections {
        PendingConnections { max_per_address, max_total, table: Arc::default() }
    }

    /// Registers a connection from `address`, evicting older ones if a limit is exceeded.
    pub fn enter(&self, address: IpAddr) -> PendingConnection {
        let evicted = CancellationToken::new();
        let mut table = self.table.lock();
        let number = table.next;
        table.next += 1;
        table.all.insert(number, (address, evicted.clone()));
        table.by_address.entry(address).or_default().insert(number);
        let own = table.by_address.get(&address).filter(|own| own.len() > self.max_per_address);
        if let Some(oldest) = own.and_then(|own| own.first().copied()) {
            table.evict(oldest);
        }
        if table.all.len() > self.max_total
            && let Some(oldest) = table.all.keys().next().copied()
        {
            table.evict(oldest);
        }
        PendingConnection { number, evicted, table: self.table.clone() }
    }
}

impl PendingTable {
    fn evict(&mut self, number: u64) {
        if let Some((_, evicted)) = self.all.get(&number) {
            evicted.cancel();
        }
        self.remove(number);
    }

    fn remove(&mut self, number: u64) {
        let Some((address, _)) = self.all.remove(&number) else { return };
        if let Some(own) = self.by_address.get_mut(&address) {
            own.remove(&number);
            if own.is_empty() {
                self.by_address.remove(&address);
            }
        }
    }
}

impl PendingConnection {
    /// Resolves when this connection is evicted for a newer one.
    pub async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for PendingConnection {
    fn drop(&mut self) {
        self.table.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evicted_indexes(held: &[PendingConnection]) -> Vec<usize> {
        (0..held.len()).filter(|at| held[*at].evicted.is_cancelled()).collect()
    }

    #[test]
    fn evicts_oldest_connection() {
        let connections = PendingConnections::new(2, 4);
        let ip = |last: u8| IpAddr::from([192, 0, 2, last]);
        let mut held = Vec::new();
        for (address, expected) in [
            (1, &[][..]),
            (2, &[]),
            (1, &[]),
            // The third from one address evicts that address's oldest.
            (1, &[0]),
            (3, &[0]),
            // The fifth in total evicts the oldest overall.
            (4, &[0, 1]),
        ] {
            held.push(connections.enter(ip(address)));
            assert_eq!(evicted_indexes(&held), expected, "after one of {address}");
        }
        // A routed connection frees its slot.
        drop(held.remove(5));
        held.push(connections.enter(ip(5)));
        assert_eq!(evicted_indexes(&held), [0, 1]);
        drop(held);
        let table = connections.table.lock();
        assert!(table.all.is_empty() && table.by_address.is_empty(), "{table:?}");
    }
}
