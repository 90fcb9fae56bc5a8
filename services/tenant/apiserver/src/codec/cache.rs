//! Keeps the protobuf messages and table rows of objects that were recently sent in a long list.
//!
//! An object is immutable, so its encoding is valid for as long as the object exists, and nothing has to be
//! invalidated. An encoding that was not used for one to two minutes is dropped. A cluster without long lists has
//! neither entries nor a task.
//!
//! Not here: the frames of watch events, which are cached with their event (`handlers::watch`).

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api_kinds::MessageId;
use api_machinery::Object;
use base_fair_cpu::TenantShare;
use base_net::tasks::TaskGroup;
use parking_lot::Mutex;
use tenant_request_budget::{LARGE_OBJECT_BYTES, RequestBudget};

/// Enough for the protobuf messages of over 30,000 small pods. A full cache keeps what it has, so that a longer
/// list does not evict its own start.
const MAX_BYTES: usize = 64 << 20;
/// Memory of an entry apart from its encoding: its slot, and the struct of an object that no longer exists.
const ENTRY_OVERHEAD_BYTES: usize = 128 + size_of::<Object>();
/// Long enough for clients that poll, and for the many that list after the same outage.
const GENERATION_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Encoding {
    Protobuf(MessageId),
    ProtobufMetadata,
    /// The row template of a built-in object.
    TableRow,
}

/// The cached encodings of one cluster. They are allocated by its requests, and so are charged to it.
pub struct EncodingCache {
    state: Mutex<CacheState>,
    tasks: TaskGroup,
    cpu_share: TenantShare,
}

#[derive(Default)]
struct CacheState {
    current: Generation,
    /// The entries that were not used since the current generation began.
    previous: Generation,
    has_expiry_task: bool,
}

#[derive(Default)]
struct Generation {
    /// The key has the address of the object.
    entries: HashMap<(usize, Encoding), CacheEntry>,
    bytes: usize,
}

struct CacheEntry {
    /// Prevents another object from being allocated at the same address.
    _object: Weak<Object>,
    encoded: Arc<[u8]>,
}

impl CacheEntry {
    fn bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.encoded.len()
    }
}

impl Generation {
    fn insert(&mut self, key: (usize, Encoding), entry: CacheEntry) {
        self.bytes += entry.bytes();
        self.bytes -= self.entries.insert(key, entry).map_or(0, |replaced| replaced.bytes());
    }
}

impl EncodingCache {
    pub fn new(tasks: TaskGroup, cpu_share: TenantShare) -> Arc<EncodingCache> {
        Arc::new(EncodingCache { state: Mutex::default(), tasks, cpu_share })
    }

    pub fn get(&self, object: &Arc<Object>, encoding: Encoding) -> Option<Arc<[u8]>> {
        let key = (Arc::as_ptr(object).addr(), encoding);
        let mut state = self.state.lock();
        if let Some(entry) = state.current.entries.get(&key) {
            return Some(entry.encoded.clone());
        }
        let entry = state.previous.entries.remove(&key)?;
        let encoded = entry.encoded.clone();
        state.previous.bytes -= entry.bytes();
        state.current.insert(key, entry);
        Some(encoded)
    }

    /// Keeps `encoded` if the cache and the cluster have room for it.
    pub fn insert(
        self: &Arc<EncodingCache>,
        object: &Arc<Object>,
        encoding: Encoding,
        encoded: &Arc<[u8]>,
        budget: &RequestBudget,
    ) {
        // An object without other references was converted for this request alone.
        if Arc::strong_count(object) == 1 || encoded.len() >= LARGE_OBJECT_BYTES || !budget.has_spare_memory()
        {
            return;
        }
        let entry = CacheEntry { _object: Arc::downgrade(object), encoded: encoded.clone() };
        let mut state = self.state.lock();
        if state.current.bytes + state.previous.bytes + entry.bytes() > MAX_BYTES {
            return;
        }
        state.current.insert((Arc::as_ptr(object).addr(), encoding), entry);
        if !std::mem::replace(&mut state.has_expiry_task, true) {
            drop(state);
            #[expect(clippy::disallowed_methods, reason = "the task runs under the share")]
            self.tasks.spawn(self.cpu_share.schedule(self.clone().expire()));
        }
    }

    pub fn clear(&self) {
        let mut state = self.state.lock();
        let generations = [std::mem::take(&mut state.current), std::mem::take(&mut state.previous)];
        drop(state);
        drop(generations);
    }

    /// Drops unused entries until none is left.
    async fn expire(self: Arc<EncodingCache>) {
        loop {
            tokio::time::sleep(GENERATION_INTERVAL).await;
            let (unused, is_empty) = {
                let mut state = self.state.lock();
                let used = std::mem::take(&mut state.current);
                state.has_expiry_task = !used.entries.is_empty();
                (std::mem::replace(&mut state.previous, used), !state.has_expiry_task)
            };
            base_fair_cpu::offload(|| drop(unused)).await;
            if is_empty {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api_machinery::Document;
    use base_memory::MemoryAccount;
    use tenant_request_budget::{ClusterBudget, RequestPriority};
    use tokio::time::sleep;

    use super::*;

    const ROW: Encoding = Encoding::TableRow;

    /// Returns an object and a second reference, like the one that the store holds.
    fn stored() -> (Arc<Object>, Arc<Object>) {
        let object = Arc::new(Object::from_document(&Document::default()).unwrap());
        (object.clone(), object)
    }

    #[tokio::test(start_paused = true)]
    async fn only_used_entries_stay() {
        let cache = EncodingCache::new(TaskGroup::new(), TenantShare::new());
        let budget = RequestBudget::current();
        let used = stored();
        let unused = stored();
        let encoded = Arc::<[u8]>::from(vec![1]);
        cache.insert(&used.0, ROW, &encoded, &budget);
        cache.insert(&unused.0, ROW, &encoded, &budget);
        assert_eq!(cache.get(&used.0, Encoding::ProtobufMetadata), None);
        for _ in 0..5 {
            sleep(GENERATION_INTERVAL * 3 / 4).await;
            assert_eq!(cache.get(&used.0, ROW), Some(encoded.clone()));
        }
        assert_eq!(cache.get(&unused.0, ROW), None);

        sleep(3 * GENERATION_INTERVAL).await;
        assert_eq!((Arc::strong_count(&encoded), Arc::strong_count(&cache)), (1, 1), "the task has ended");
    }

    #[tokio::test]
    async fn cache_stays_within_its_limit_and_the_budget() {
        let cache = EncodingCache::new(TaskGroup::new(), TenantShare::new());
        let budget = RequestBudget::current();
        let objects = Vec::from_iter((0..2100).map(|_| stored()));
        let encoded = Arc::<[u8]>::from(vec![0; 32 << 10]);
        objects.iter().for_each(|object| cache.insert(&object.0, ROW, &encoded, &budget));
        let cached = objects.iter().take_while(|object| cache.get(&object.0, ROW).is_some()).count();
        assert_eq!(cached, MAX_BYTES / (encoded.len() + ENTRY_OVERHEAD_BYTES));

        cache.clear();
        let memory = MemoryAccount::new();
        memory.set_limit_bytes(1000);
        let _reservation = memory.try_reserve(600).unwrap();
        let budget = ClusterBudget::new(memory).for_priority(RequestPriority::Normal);
        cache.insert(&objects[0].0, ROW, &encoded, &budget);
        assert_eq!(cache.get(&objects[0].0, ROW), None);
    }
}
