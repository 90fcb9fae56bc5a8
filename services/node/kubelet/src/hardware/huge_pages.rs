//! Huge pages (KEP-1539): the node's capacity, and the limits of pods and containers.

use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod};
use node_pinning::HugePages;
use node_runtime::cri::HugepageLimit;

use crate::config::NodeCapacity;
use crate::resources::amounts::{ResourceAmounts, limits, pod_level, pod_requests};

/// Returns the page sizes for which the machine has pages. A node that has only part of the machine's memory
/// offers none, because the other nodes on the machine would offer the same pages.
pub fn offered(capacity: &NodeCapacity) -> Vec<HugePages> {
    let mut sizes = HugePages::read(Path::new("/sys/kernel/mm/hugepages"));
    let machine = NodeCapacity::detect(Path::new("/"));
    sizes.retain(|size| size.bytes > 0 && capacity.memory_bytes >= machine.memory_bytes);
    sizes
}

/// Returns the container's huge page limits, falling back to the pod-level limits.
pub fn container_limits(sizes: &[HugePages], pod: &Pod, container: &Container) -> Vec<HugepageLimit> {
    limits_by_size(sizes, || {
        limits(pod_level(pod)).into_iter().chain(limits(container.resources.as_ref())).collect()
    })
}

/// Returns the pod's huge page limits. They equal its requests, because huge pages are never overcommitted.
pub fn pod_limits(sizes: &[HugePages], pod: &Pod) -> Vec<HugepageLimit> {
    limits_by_size(sizes, || pod_requests(pod))
}

/// Returns a limit for each size. A size that is not requested gets the limit zero.
fn limits_by_size(sizes: &[HugePages], amounts: impl Fn() -> ResourceAmounts) -> Vec<HugepageLimit> {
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
    fn unrequested_huge_pages_have_limit_zero() {
        let sysfs = tempfile::tempdir().unwrap();
        std::fs::create_dir(sysfs.path().join("hugepages-2048kB")).unwrap();
        std::fs::write(sysfs.path().join("hugepages-2048kB/nr_hugepages"), "8\n").unwrap();
        let sizes = HugePages::read(sysfs.path());
        assert_eq!(sizes[0].bytes, 16 << 20);
        let pages = |amount: &str| json!({ "limits": { "hugepages-2Mi": amount } });
        for (pod_resources, expected_mib) in [(json!(null), [4, 0, 4]), (pages("8Mi"), [4, 8, 8])] {
            let spec =
                json!({ "resources": pod_resources, "containers": [{ "resources": pages("4Mi") }, {}] });
            let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let actual = pod
                .containers()
                .flat_map(|(_, item)| container_limits(&sizes, &pod, item))
                .chain(pod_limits(&sizes, &pod));
            assert_eq!(Vec::from_iter(actual.map(|item| item.limit >> 20)), expected_mib);
        }
    }
}
