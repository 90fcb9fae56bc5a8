//! Size limits for the data that the node generates from a pod's spec. A few lines of a spec can refer to a large value
//! many times, and no cgroup of the pod is charged for the copies.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

/// The pool for the volumes of a node. One namespace has more than 4 MiB for each pod of a full node.
pub(crate) const VOLUME_POOL_MIB: usize = 1024;

/// The charge for a volume or a `subPath`, which each add an entry to the node's mount table. A namespace can then
/// have 8,192 of the 100,000 mounts that the kernel allows.
pub(crate) const MOUNT_BYTES: usize = 64 << 10;

/// The bytes that one computation may still produce.
#[derive(Debug)]
pub struct ByteBudget {
    subject: &'static str,
    limit_mib: usize,
    spent: usize,
}

impl ByteBudget {
    /// `subject` begins the error message, such as "the container's environment".
    pub const fn new(subject: &'static str, limit_mib: usize) -> ByteBudget {
        ByteBudget { subject, limit_mib, spent: 0 }
    }

    /// # Errors
    /// Returns a message for the pod's owner once the limit is exceeded.
    pub fn spend(&mut self, bytes: usize) -> Result<(), String> {
        self.spent = self.spent.saturating_add(bytes);
        if self.spent > self.limit_mib << 20 {
            return Err(format!("{} would take more than {} MiB", self.subject, self.limit_mib));
        }
        Ok(())
    }
}

/// The bytes that a node keeps for its pods. A namespace can have half of what the others leave of the pool.
pub struct NamespaceLedger {
    subject: &'static str,
    pool_bytes: usize,
    /// The accounts, by the pod's UID.
    accounts: Mutex<HashMap<String, PodAccount>>,
}

#[derive(Default)]
struct PodAccount {
    namespace: String,
    total: usize,
    items: HashMap<String, usize>,
}

impl NamespaceLedger {
    /// `subject` begins the error message, as for a [`ByteBudget`].
    pub fn new(subject: &'static str, pool_mib: usize) -> NamespaceLedger {
        NamespaceLedger { subject, pool_bytes: pool_mib << 20, accounts: Mutex::default() }
    }

    /// Replaces the charge for one of the pod's items, such as a volume.
    ///
    /// # Errors
    /// Returns a message for the pod's owner if the namespace would exceed its share. The earlier charge then stays.
    pub fn charge(&self, pod: &Pod, item: &str, bytes: usize) -> Result<(), String> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut accounts = self.accounts.lock();
        let used_by_all: usize = accounts.values().map(|account| account.total).sum();
        let of_namespace = accounts.values().filter(|account| account.namespace == namespace);
        let used: usize = of_namespace.map(|account| account.total).sum();
        let share = self.pool_bytes.saturating_sub(used_by_all - used) / 2;

        let account = accounts.entry(pod.metadata.uid.clone().unwrap_or_default()).or_default();
        let earlier = account.items.get(item).copied().unwrap_or_default();
        if bytes > earlier && used - earlier + bytes > share {
            return Err(format!(
                "{} of this namespace on this node would take more than its share of {:.1} MiB",
                self.subject,
                share as f64 / f64::from(1 << 20)
            ));
        }

        namespace.clone_into(&mut account.namespace);
        account.total = account.total - earlier + bytes;
        account.items.insert(item.to_owned(), bytes);
        Ok(())
    }

    /// Removes all charges of a pod.
    pub fn release(&self, uid: &str) {
        self.accounts.lock().remove(uid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(namespace: &str, uid: &str) -> Pod {
        let metadata = serde_json::json!({ "namespace": namespace, "uid": uid });
        serde_json::from_value(serde_json::json!({ "metadata": metadata })).unwrap()
    }

    #[test]
    fn a_namespace_has_a_share_and_gets_back_what_it_releases() {
        let ledger = NamespaceLedger::new("the volumes", VOLUME_POOL_MIB);
        let large = 300 << 20;
        for _ in 0..3 {
            ledger.charge(&pod("blue", "1"), "v", large).expect("an update replaces the charge");
        }
        assert!(ledger.charge(&pod("blue", "2"), "v", large).is_err());
        assert!(ledger.charge(&pod("blue", "1"), "other", large).is_err());
        ledger.charge(&pod("green", "3"), "v", large).unwrap();
        assert!(ledger.charge(&pod("red", "4"), "v", large).is_err());

        ledger.release("1");
        ledger.charge(&pod("blue", "2"), "v", large).unwrap();
    }
}
