//! Limits the unread responses of one user, so that they cannot take the cluster's memory from its other users.
//!
//! A user may hold a part of the memory that is still free. The limit therefore falls as the cluster fills, and several
//! such users together still leave room. Packet switches share their buffers by this rule ("dynamic thresholds").
//!
//! Not here: the time for which a response may stay unread (`delivery`).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use base_memory::MemoryAccount;
use parking_lot::Mutex;

/// A user may hold the free memory divided by this. One user therefore ends at a fifth of what was free.
const FREE_MEMORY_DIVISOR: u64 = 4;
/// A user may always hold the budget divided by this, so that parallel lists also work in a full cluster.
const BUDGET_DIVISOR: u64 = 128;

/// The unsent response bytes of each user of one cluster.
pub struct ResponseBacklogs {
    memory: MemoryAccount,
    hasher: RandomState,
    /// By the hash of the user's name, so that a request allocates nothing. Users without unsent data have no entry.
    bytes: Mutex<HashMap<u64, usize>>,
}

/// The entry of one user in [`ResponseBacklogs`].
#[derive(Clone)]
pub struct UserBacklog {
    all: Arc<ResponseBacklogs>,
    key: u64,
}

impl ResponseBacklogs {
    pub fn new(memory: MemoryAccount) -> Arc<ResponseBacklogs> {
        Arc::new(ResponseBacklogs { memory, hasher: RandomState::new(), bytes: Mutex::default() })
    }

    pub fn of_user(self: &Arc<ResponseBacklogs>, name: &str) -> UserBacklog {
        UserBacklog { all: self.clone(), key: self.hasher.hash_one(name) }
    }
}

impl UserBacklog {
    pub fn add(&self, bytes: usize) {
        *self.all.bytes.lock().entry(self.key).or_default() += bytes;
    }

    pub fn remove(&self, bytes: usize) {
        if let Entry::Occupied(mut entry) = self.all.bytes.lock().entry(self.key) {
            *entry.get_mut() -= bytes;
            if *entry.get() == 0 {
                entry.remove();
            }
        }
    }

    /// Returns true if the user must read responses before getting further ones.
    pub fn is_full(&self) -> bool {
        let Some(unsent_bytes) = self.all.bytes.lock().get(&self.key).copied() else { return false };

        // The cluster refuses writes above seven eighths of its budget.
        let limit_bytes = self.all.memory.limit_bytes();
        let free_bytes = (limit_bytes / 8 * 7).saturating_sub(self.all.memory.allocated_bytes());
        unsent_bytes as u64 > (free_bytes / FREE_MEMORY_DIVISOR).max(limit_bytes / BUDGET_DIVISOR)
    }
}
