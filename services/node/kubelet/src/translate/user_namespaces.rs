//! `hostUsers: false` (KEP-127): each such pod gets ids of the machine that no other pod of the node has.
//!
//! A range is written into its pod's folder, so it outlives the kubelet and is free again when the pod is gone.

use std::collections::BTreeSet;
use std::path::Path;

use node_runtime::cri::{IdMapping, NamespaceMode, UserNamespace};
use parking_lot::Mutex;

/// Ids of one pod. The first so many are the machine's own.
const LENGTH: u32 = 1 << 16;

const FILE: &str = "userns";

/// Two pods must not find the same range free.
static CHOOSING: Mutex<()> = Mutex::new(());

/// The user namespace of the pod with this folder; the same every time.
pub fn of(pod_folder: &Path) -> Result<UserNamespace, String> {
    let _alone = CHOOSING.lock();
    let host_id = match first_id(pod_folder) {
        Some(known) => known,
        None => choose(pod_folder)
            .map_err(|cause| format!("failed to allocate IDs for the pod's user namespace: {cause:#}"))?,
    };
    let ids = vec![IdMapping { host_id, container_id: 0, length: LENGTH }];
    Ok(UserNamespace { mode: NamespaceMode::Pod.into(), uids: ids.clone(), gids: ids })
}

fn choose(pod_folder: &Path) -> Result<u32, Box<dyn std::error::Error>> {
    std::fs::create_dir_all(pod_folder)?;
    let pods = std::fs::read_dir(pod_folder.join(".."))?;
    let taken: BTreeSet<u32> = pods.flatten().filter_map(|pod| first_id(&pod.path())).collect();
    let free = (1..u32::MAX / LENGTH).map(|index| index * LENGTH).find(|first| !taken.contains(first));
    let free = free.ok_or("all ID ranges are in use")?;
    base_files::write_private(&pod_folder.join(FILE), free.to_string().as_bytes())?;
    Ok(free)
}

fn first_id(pod_folder: &Path) -> Option<u32> {
    std::fs::read_to_string(pod_folder.join(FILE)).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_one_pods_for_as_long_as_it_has_a_folder() {
        let pods = tempfile::tempdir().unwrap();
        let first = |uid: &str| of(&pods.path().join(uid)).unwrap().uids[0].host_id;
        assert_eq!(["a", "b", "a"].map(first), [65_536, 131_072, 65_536]);
        std::fs::remove_dir_all(pods.path().join("a")).unwrap();
        assert_eq!(["c", "b", "d"].map(first), [65_536, 131_072, 196_608]);
    }
}
