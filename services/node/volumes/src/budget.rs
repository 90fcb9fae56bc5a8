//! Size limits for the data that the node generates from a pod's spec. A few lines of a spec can refer to a large value
//! many times, and no cgroup of the pod is charged for the copies.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

/// Maximum total size of one namespace's volumes on a node. Data that containers write is not counted.
const NAMESPACE_LIMIT_MIB: usize = 512;

/// The charge for a volume or a `subPath`, which each add an entry to the node's mount table. A namespace can then
/// have 8,192 of the 100,000 mounts that the kernel allows.
const MOUNT_BYTES: usize = 64 << 10;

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

/// The bytes that are charged for each pod's volumes, by the pod's UID.
#[derive(Default)]
pub(crate) struct VolumeLedger(Mutex<HashMap<String, PodAccount>>);

#[derive(Default)]
struct PodAccount {
    namespace: String,
    total: usize,
    /// The content of each volume by its name, and the mounts under the empty name.
    items: HashMap<String, usize>,
}

impl VolumeLedger {
    /// Replaces the charge for the pod's mounts.
    pub fn charge_mounts(&self, pod: &Pod, mounts: usize) -> Result<(), String> {
        self.charge(pod, "", mounts * MOUNT_BYTES)
    }

    /// Replaces the charge for a volume's content. A refusal leaves the earlier charge, as it leaves the earlier files.
    pub fn charge(&self, pod: &Pod, volume: &str, bytes: usize) -> Result<(), String> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut accounts = self.0.lock();
        let of_namespace = accounts.values().filter(|account| account.namespace == namespace);
        let used: usize = of_namespace.map(|account| account.total).sum();

        let account = accounts.entry(pod.metadata.uid.clone().unwrap_or_default()).or_default();
        let earlier = account.items.get(volume).copied().unwrap_or_default();
        ByteBudget::new("the mounts and volume files of this namespace on this node", NAMESPACE_LIMIT_MIB)
            .spend(used - earlier + bytes)?;
        namespace.clone_into(&mut account.namespace);
        account.total = account.total - earlier + bytes;
        account.items.insert(volume.to_owned(), bytes);
        Ok(())
    }

    pub fn release(&self, uid: &str) {
        self.0.lock().remove(uid);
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
    fn a_namespace_has_its_own_limit_and_gets_back_what_it_releases() {
        let ledger = VolumeLedger::default();
        let large = 300 << 20;
        for _ in 0..3 {
            ledger.charge(&pod("blue", "1"), "v", large).expect("an update replaces the charge");
        }
        assert!(ledger.charge(&pod("blue", "2"), "v", large).is_err());
        assert!(ledger.charge_mounts(&pod("blue", "2"), 4000).is_err());
        ledger.charge(&pod("green", "3"), "v", large).unwrap();

        ledger.release("1");
        ledger.charge(&pod("blue", "2"), "v", large).unwrap();
    }
}
