//! A bounded pool of slots that pods share, in which no single pod can take all slots.
//!
//! A client gets a slot while it holds fewer slots than are free. The first client can take half of the pool,
//! and the next one half of the rest. A fixed quota would either throttle a busy pod or let a few pods lock
//! out all others. Clients are identified by IP address; `node-underlay` prevents pods from spoofing it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A pool of slots, shared fairly between client addresses. Clones refer to the same pool.
#[derive(Debug, Clone)]
pub struct FairSlotPool(Arc<Mutex<PoolState>>);

/// One acquired slot. It is released on drop.
#[derive(Debug)]
pub struct SlotPermit {
    pool: FairSlotPool,
    client: IpAddr,
}

#[derive(Debug)]
struct PoolState {
    free: usize,
    slots_by_client: HashMap<IpAddr, usize>,
}

impl FairSlotPool {
    /// Creates a pool with `slots` free slots.
    pub fn new(slots: usize) -> FairSlotPool {
        FairSlotPool(Arc::new(Mutex::new(PoolState { free: slots, slots_by_client: HashMap::new() })))
    }

    /// Acquires a slot, or returns `None` if `client` already holds at least as many slots as are free.
    pub fn try_acquire(&self, client: IpAddr) -> Option<SlotPermit> {
        let mut state = self.lock();
        let client_slots = state.slots_by_client.get(&client).copied().unwrap_or(0);
        if client_slots >= state.free {
            return None;
        }
        state.free -= 1;
        state.slots_by_client.insert(client, client_slots + 1);
        Some(SlotPermit { pool: self.clone(), client })
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for SlotPermit {
    fn drop(&mut self) {
        let mut state = self.pool.lock();
        state.free += 1;
        if let Some(client_slots @ 2..) = state.slots_by_client.remove(&self.client) {
            state.slots_by_client.insert(self.client, client_slots - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_client_gets_half_of_the_free_slots() {
        let pool = FairSlotPool::new(16);
        for _ in 0..2 {
            let acquire_all =
                |client| Vec::from_iter(std::iter::from_fn(|| pool.try_acquire([10, 0, 0, client].into())));
            assert_eq!([1, 2, 3, 4, 5, 6].map(acquire_all).map(|slots| slots.len()), [8, 4, 2, 1, 1, 0]);
            assert!(pool.lock().slots_by_client.is_empty());
        }
    }
}
