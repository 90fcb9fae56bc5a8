//! Serializes calls per client token or organization.
//!
//! Creating a resource can take several requests to the cloud, and two concurrent calls would each create it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use base_ids::ClusterId;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Locks by name. Clones share them.
#[derive(Clone, Default)]
pub struct TokenLocks(Arc<Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>>);

impl TokenLocks {
    /// Waits for exclusive access to the cluster's `token`.
    pub async fn lock(&self, cluster: ClusterId, token: &str) -> OwnedMutexGuard<()> {
        self.lock_name(format!("{cluster}/{token}")).await
    }

    /// Waits for exclusive access to `key`.
    pub async fn lock_name(&self, key: String) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut locks = self.0.lock();
            // Drop unused entries, so that the table's size is bounded by the calls in progress.
            locks.retain(|_, mutex| mutex.strong_count() > 0);
            match locks.get(&key).and_then(Weak::upgrade) {
                Some(mutex) => mutex,
                None => {
                    let mutex = Arc::new(tokio::sync::Mutex::new(()));
                    locks.insert(key, Arc::downgrade(&mutex));
                    mutex
                }
            }
        };
        mutex.lock_owned().await
    }
}
