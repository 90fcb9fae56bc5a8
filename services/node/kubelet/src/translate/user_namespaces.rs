//! User namespaces for `hostUsers: false` (KEP-127). Each such pod gets a range of host IDs that no other pod
//! on the node has.
//!
//! The range is stored in the pod's directory, so it survives kubelet restarts and is freed when the pod is
//! deleted.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::path::Path;

use node_runtime::cri::{IdMapping, NamespaceMode, UserNamespace};
use parking_lot::Mutex;

const IDS_PER_POD: u32 = 1 << 16;

/// The host IDs that systemd reserves for containers. Lower IDs belong to the host's users and to the first
/// entries of `/etc/subuid`, and some programs mishandle IDs from 2^31.
const HOST_IDS: Range<u32> = 0x0008_0000..0x7000_0000;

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
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(pod_dir.file_name());
    let free = find_free_range(&used, hash).ok_or("all ID ranges are in use")?;
    base_files::write_private(&pod_dir.join(RANGE_FILE), free.to_string().as_bytes())?;
    Ok(free)
}

/// Returns the first ID of a free range, searching from the range that `hash` selects.
///
/// If every search began with the lowest range, a pod would get the IDs of the pod that was deleted last, and
/// the nodes that share a kernel would give their pods the same IDs.
fn find_free_range(used: &BTreeSet<u32>, hash: u64) -> Option<u32> {
    let ranges = HOST_IDS.step_by(IDS_PER_POD as usize);
    let count = ranges.len();
    ranges.cycle().skip(hash as usize % count).take(count).find(|first| !used.contains(first))
}

fn first_id(pod_dir: &Path) -> Option<u32> {
    std::fs::read_to_string(pod_dir.join(RANGE_FILE)).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    #[test]
    fn range_is_reserved_while_pod_directory_exists() {
        let pods = tempfile::tempdir().unwrap();
        let first = |uid: &str| get_or_allocate(&pods.path().join(uid)).unwrap().uids[0].host_id;
        let [a, b] = ["a", "b"].map(first);
        assert_ne!(a, b);
        assert_eq!(first("a"), a);
        // Another pod holds the range that "a" prefers.
        std::fs::rename(pods.path().join("a"), pods.path().join("c")).unwrap();
        assert_ne!(first("a"), a);
        for uid in ["a", "c"] {
            std::fs::remove_dir_all(pods.path().join(uid)).unwrap();
        }
        assert_eq!(first("a"), a);
    }

    #[test]
    fn first_pods_of_two_nodes_get_different_ranges() {
        let [a, b] = ["a", "b"].map(|uid| {
            let pods = tempfile::tempdir().unwrap();
            get_or_allocate(&pods.path().join(uid)).unwrap().uids[0].host_id
        });
        assert_ne!(a, b);
    }

    #[test]
    fn search_wraps_around_and_ends() {
        let mut used: BTreeSet<u32> = HOST_IDS.step_by(IDS_PER_POD as usize).collect();
        assert_eq!(find_free_range(&used, 5), None);
        used.remove(&HOST_IDS.start);
        assert_eq!(find_free_range(&used, 5), Some(HOST_IDS.start));
    }

    #[test]
    fn samples_of_a_range_keep_their_ids() {
        for sample in NodeSample::all() {
            let pod_dir = sample.kubelet_dir().join("pods").join(NodeSample::POD_UID);
            let expected = IdMapping { host_id: 7_077_888, container_id: 0, length: 65_536 };
            assert_eq!(get_or_allocate(&pod_dir).unwrap().uids, [expected]);
        }
    }
}
