//! A bounded number of slots that pods share, so that none of them can take all.
//!
//! A client gets a slot while it holds fewer than are free: alone it may have half, the next half of the rest. A
//! fixed share would either pinch a busy pod or let a few lock out everybody else. Clients are told apart by
//! their address, which `underlay` keeps pods from forging.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Clones are handles on the same slots.
#[derive(Debug, Clone)]
pub struct Shares(Arc<Mutex<Ledger>>);

/// Given back when dropped.
#[derive(Debug)]
pub struct Slot {
    shares: Shares,
    client: IpAddr,
}

#[derive(Debug)]
struct Ledger {
    free: usize,
    held: HashMap<IpAddr, usize>,
}

impl Shares {
    /// All of `slots` are free.
    pub fn new(slots: usize) -> Shares {
        Shares(Arc::new(Mutex::new(Ledger { free: slots, held: HashMap::new() })))
    }

    /// `None` if `client` has its share.
    pub fn take(&self, client: IpAddr) -> Option<Slot> {
        let mut ledger = self.ledger();
        let held = ledger.held.get(&client).copied().unwrap_or(0);
        if held >= ledger.free {
            return None;
        }
        ledger.free -= 1;
        ledger.held.insert(client, held + 1);
        Some(Slot { shares: self.clone(), client })
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut ledger = self.shares.ledger();
        ledger.free += 1;
        if let Some(held @ 2..) = ledger.held.remove(&self.client) {
            ledger.held.insert(self.client, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_client_gets_half_of_what_is_left() {
        let shares = Shares::new(16);
        for _ in 0..2 {
            let all = |client| Vec::from_iter(std::iter::from_fn(|| shares.take([10, 0, 0, client].into())));
            assert_eq!([1, 2, 3, 4, 5, 6].map(all).map(|slots| slots.len()), [8, 4, 2, 1, 1, 0]);
            assert!(shares.ledger().held.is_empty());
        }
    }
}
