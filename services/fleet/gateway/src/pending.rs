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
    next_number: u64,
    /// Oldest first.
    by_number: BTreeMap<u64, (IpAddr, CancellationToken)>,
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
        let number = table.next_number;
        table.next_number += 1;
        table.by_number.insert(number, (address, evicted.clone()));
        table.by_address.entry(address).or_default().insert(number);
        let address_connections = table
            .by_address
            .get(&address)
            .filter(|address_connections| address_connections.len() > self.max_per_address);
        if let Some(oldest) =
            address_connections.and_then(|address_connections| address_connections.first().copied())
        {
            table.evict(oldest);
        }
        if table.by_number.len() > self.max_total
            && let Some(oldest) = table.by_number.keys().next().copied()
        {
            table.evict(oldest);
        }
        PendingConnection { number, evicted, table: self.table.clone() }
    }
}

impl PendingTable {
    fn evict(&mut self, number: u64) {
        if let Some((_, evicted)) = self.by_number.get(&number) {
            evicted.cancel();
        }
        self.remove(number);
    }

    fn remove(&mut self, number: u64) {
        let Some((address, _)) = self.by_number.remove(&number) else { return };
        if let Some(address_connections) = self.by_address.get_mut(&address) {
            address_connections.remove(&number);
            if address_connections.is_empty() {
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

    fn evicted_indexes(guards: &[PendingConnection]) -> Vec<usize> {
        (0..guards.len()).filter(|index| guards[*index].evicted.is_cancelled()).collect()
    }

    #[test]
    fn evicts_oldest_connection() {
        let connections = PendingConnections::new(2, 4);
        let ip = |last: u8| IpAddr::from([192, 0, 2, last]);
        let mut guards = Vec::new();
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
            guards.push(connections.enter(ip(address)));
            assert_eq!(evicted_indexes(&guards), expected, "after one of {address}");
        }
        // A routed connection frees its slot.
        drop(guards.remove(5));
        guards.push(connections.enter(ip(5)));
        assert_eq!(evicted_indexes(&guards), [0, 1]);
        drop(guards);
        let table = connections.table.lock();
        assert!(table.by_number.is_empty() && table.by_address.is_empty(), "{table:?}");
    }
}
