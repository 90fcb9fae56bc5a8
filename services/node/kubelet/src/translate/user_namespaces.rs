//! User namespaces for `hostUsers: false` (KEP-127). Each such pod gets a range of host IDs that no other pod
//! on the node has.
//!
//! The range is stored in the pod's directory, so it survives kubelet restarts and is freed when the pod is
//! deleted.

use std::collections::BTreeSet;
use std::path::Path;

use node_runtime::cri::{IdMapping, NamespaceMode, UserNamespace};
use parking_lot::Mutex;

/// Number of IDs per pod. The first range is reserved for the host.
const IDS_PER_POD: u32 = 1 << 16;

const RANGE_FILE: &str = "userns";

/// Prevents two pods from choosing the same range.
static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());

/// Returns the user namespace of the pod with this directory, allocating a range on first use.
pub fn get_or_allocate(pod_dir: &Path) -> Result<UserNamespace, String> {
    let _guard = ALLOCATION_LOCK.lock();
    let host_id = match first_id(pod_dir) {
        Some(existing) => existing,
        None => allocate_range(pod_dir)
            .map_err(|cause| format!("failed to allocate IDs for the pod's user namespace: {cause:#}"))?,
    };
    let ids = vec![IdMapping { host_id, container_id: 0, length: IDS_PER_POD }];
    Ok(UserNamespace { mode: NamespaceMode::Pod.into(), uids: ids.clone(), gids: ids })
}

fn allocate_range(pod_dir: &Path) -> Result<u32, Box<dyn std::error::Error>> {
    std::fs::create_dir_all(pod_dir)?;
    let pods = std::fs::read_dir(pod_dir.join(".."))?;
    let used: BTreeSet<u32> = pods.flatten().filter_map(|pod| first_id(&pod.path())).collect();
    let free =
        (1..u32::MAX / IDS_PER_POD).map(|index| index * IDS_PER_POD).find(|first| !used.contains(first));
    let free = free.ok_or("all ID ranges are in use")?;
    base_files::write_private(&pod_dir.join(RANGE_FILE), free.to_string().as_bytes())?;
    Ok(free)
}

fn first_id(pod_dir: &Path) -> Option<u32> {
    std::fs::read_to_string(pod_dir.join(RANGE_FILE)).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_reserved_while_pod_directory_exists() {
        let pods = tempfile::tempdir().unwrap();
        let first = |uid: &str| get_or_allocate(&pods.path().join(uid)).unwrap().uids[0].host_id;
        assert_eq!(["a", "b", "a"].map(first), [65_536, 131_072, 65_536]);
        std::fs::remove_dir_all(pods.path().join("a")).unwrap();
        assert_eq!(["c", "b", "d"].map(first), [65_536, 131_072, 196_608]);
    }
}
