//! Huge pages (KEP-1539): what the node offers, and what pods and containers are held to.

use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod};
use node_pinning::HugePages;
use node_runtime::cri::HugepageLimit;

use crate::config::Capacity;
use crate::resources::amounts::{Amounts, limits, pod_level, pod_requests};

/// The sizes of which the machine has pages. A node that offers a part of its machine's memory offers none, since
/// its neighbours would offer the same.
pub fn offered(capacity: &Capacity) -> Vec<HugePages> {
    let mut sizes = HugePages::read(Path::new("/sys/kernel/mm/hugepages"));
    let machine = Capacity::of_this_machine(Path::new("/"));
    sizes.retain(|size| size.bytes > 0 && capacity.memory_bytes >= machine.memory_bytes);
    sizes
}

/// Its own limit, or else the pod-level one.
pub fn of_container(sizes: &[HugePages], pod: &Pod, container: &Container) -> Vec<HugepageLimit> {
    held_to(sizes, || {
        limits(pod_level(pod)).into_iter().chain(limits(container.resources.as_ref())).collect()
    })
}

/// Huge pages are never overcommitted: what is requested is the limit.
pub fn of_pod(sizes: &[HugePages], pod: &Pod) -> Vec<HugepageLimit> {
    held_to(sizes, || pod_requests(pod))
}

/// Of a size that is not asked for, nothing may be used.
fn held_to(sizes: &[HugePages], amounts: impl Fn() -> Amounts) -> Vec<HugepageLimit> {
    let limit = |size: &HugePages| HugepageLimit {
        page_size: size.cgroup_size(),
        limit: amounts().get(&size.resource()).map_or(0, |amount| amount.value().unsigned_abs()),
    };
    sizes.iter().map(limit).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::PodExt;

    #[test]
    fn nobody_gets_pages_without_asking() {
        let sysfs = tempfile::tempdir().unwrap();
        std::fs::create_dir(sysfs.path().join("hugepages-2048kB")).unwrap();
        std::fs::write(sysfs.path().join("hugepages-2048kB/nr_hugepages"), "8\n").unwrap();
        let sizes = HugePages::read(sysfs.path());
        assert_eq!(sizes[0].bytes, 16 << 20);
        let pages = |amount: &str| json!({ "limits": { "hugepages-2Mi": amount } });
        for (whole, expected_mib) in [(json!(null), [4, 0, 4]), (pages("8Mi"), [4, 8, 8])] {
            let spec = json!({ "resources": whole, "containers": [{ "resources": pages("4Mi") }, {}] });
            let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let found = pod
                .containers()
                .flat_map(|(_, one)| of_container(&sizes, &pod, one))
                .chain(of_pod(&sizes, &pod));
            assert_eq!(Vec::from_iter(found.map(|one| one.limit >> 20)), expected_mib);
        }
    }
}
