//! Computes the exclusive CPUs, memory and devices that containers need, and allocates them during admission.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_helpers::QosClass;
use k8s_openapi::api::core::v1::{Container, Pod};
use node_pinning::{AllocationError, DeviceTopology, ExclusiveRequest, PinningSettings, PodAllocator};

use super::ContainerAssignment;
use crate::context::KubeletContext;
use crate::pod::{ContainerRole, PodExt};
use crate::pods::PodManager;
use crate::resources::amounts::{self, ResourceAmounts, pod_level, requests};
use crate::resources::qos::qos_class;
use crate::resources::resize::PendingResize;

/// Maximum time that a new pod waits for the resources of deleted pods. It is twice the default grace period.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Allocates exclusive resources to all containers of a new pod, or to none of them.
pub async fn admit(kubelet: &KubeletContext, pods: &PodManager, pod: &Pod) -> Result<(), AllocationError> {
    let hardware = &kubelet.hardware;
    let settings = &kubelet.config.machine.pinning;
    let plugins = &hardware.plugins;
    let peak = peak_request(pod, settings, |name| plugins.has_resource(name));
    if peak == ExclusiveRequest::default() || hardware.assignments.read().contains_key(pod.uid()) {
        return Ok(());
    }
    // The pod is part of the initial list. Wait for the rest of it, which shows which pods have terminated.
    while !pod.is_static() && !pods.is_synced() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let devices = plugins.healthy_devices(&Vec::from_iter(peak.devices.keys())).await;
    // The scheduler considers a force-deleted pod's resources free while its containers are still stopping.
    let mut stopping = Vec::from_iter(hardware.assignments.read().keys().cloned());
    stopping.retain(|uid| pods.has_terminated(uid) && !pods.has_stopped(uid));
    let result = allocate(kubelet, pods, pod, &peak, &devices).await;
    if result.is_ok() || stopping.is_empty() {
        return result;
    }
    let deadline = tokio::time::Instant::now() + RELEASE_TIMEOUT;
    while stopping.iter().any(|uid| !pods.has_stopped(uid)) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
    allocate(kubelet, pods, pod, &peak, &devices).await
}

async fn allocate(
    kubelet: &KubeletContext,
    pods: &PodManager,
    pod: &Pod,
    peak: &ExclusiveRequest,
    devices: &DeviceTopology,
) -> Result<(), AllocationError> {
    let hardware = &kubelet.hardware;
    let settings = &kubelet.config.machine.pinning;
    let plugins = &hardware.plugins;
    let to_allocation_error = |error: anyhow::Error| AllocationError::Failed(format!("{error:#}"));

    let _guard = hardware.allocation_lock.lock().await;
    hardware.release_terminated(pods).map_err(to_allocation_error)?;

    let mut allocator = PodAllocator::new(
        &hardware.machine,
        devices,
        hardware.assignments.read().values().flatten().map(|(_, assignment)| &assignment.grant),
    );
    let pod_nodes = allocator.align_pod(peak)?;

    let mut pod_assignments = BTreeMap::new();
    let request_for = request_calculator(pod, settings, |name| plugins.has_resource(name));
    for (role, container) in Vec::from_iter(pod.containers()) {
        let request = request_for(&requests(container.resources.as_ref()));
        let nodes = pod_nodes.clone().map_or_else(|| allocator.align(&request), Ok)?;

        let mut preferred = BTreeMap::new();
        for (resource, &count) in &request.devices {
            let (must_include, others) = allocator.candidates(resource, count, &nodes);
            preferred.insert(
                resource.clone(),
                plugins
                    .preferred_devices(resource, count, must_include, others)
                    .await
                    .map_err(to_allocation_error)?,
            );
        }

        let grant = allocator.allocate(&request, &nodes, &preferred, role == ContainerRole::Init)?;
        let mut allocations = Vec::new();
        for (resource, ids) in &grant.devices {
            allocations.push(plugins.allocate(resource, ids).await.map_err(to_allocation_error)?);
        }
        pod_assignments.insert(container.name.clone(), ContainerAssignment { grant, allocations });
    }

    hardware
        .assignments
        .update(|assignments| assignments.extend([(pod.uid().to_owned(), pod_assignments)]))
        .map_err(to_allocation_error)
}

/// Returns true if an adopted pod may hold resources that were recorded in a damaged checkpoint. It must end, because its
/// containers would restart without them, and they could be given to another pod.
pub fn has_lost_resources(kubelet: &KubeletContext, pod: &Pod) -> bool {
    let hardware = &kubelet.hardware;
    // The list of the plug-ins' resources may be lost too, so every extended resource counts.
    let request = || peak_request(pod, &kubelet.config.machine.pinning, |name| name.contains('/'));
    let has_claims = pod.spec().is_some_and(|spec| spec.resource_claims.iter().flatten().next().is_some())
        || pod.status.as_ref().is_some_and(|status| status.extended_resource_claim_status.is_some());
    (hardware.assignments.was_lost() && request() != ExclusiveRequest::default())
        || (hardware.dra.has_lost_claims() && has_claims)
}

/// Rejects a resize of a Guaranteed pod if a static policy pins the changed resource, as upstream does.
pub fn may_resize(old: &Pod, new: &Pod, settings: &PinningSettings) -> Result<(), PendingResize> {
    for (resource, pins, policy) in [
        ("cpu", settings.pins_cpus(), "CPU Manager policy \"static\""),
        ("memory", settings.pins_memory(), "Memory Manager policy \"Static\""),
    ] {
        let amount = |(_, container): (ContainerRole, &Container)| {
            requests(container.resources.as_ref()).remove(resource)
        };
        if pins
            && qos_class(new) == QosClass::Guaranteed
            && old.containers().map(amount).ne(new.containers().map(amount))
        {
            let message = format!("Resize is infeasible for Guaranteed Pods alongside {policy}");
            return Err(PendingResize { reason: "Infeasible", message });
        }
    }
    Ok(())
}

/// Returns the maximum that the pod's containers request at one time.
fn peak_request(pod: &Pod, settings: &PinningSettings, is_device: impl Fn(&str) -> bool) -> ExclusiveRequest {
    // Fractional CPU requests must not add up to an exclusive CPU.
    let peak = amounts::peak(pod, |requirements| {
        requests(requirements)
            .into_iter()
            .filter(|(name, amount)| name != "cpu" || amount.is_whole())
            .collect()
    });
    request_calculator(pod, settings, is_device)(&peak)
}

/// Returns a function that computes a container's exclusive request from its resource requests. The pod is
/// inspected only once, because it may have thousands of containers.
fn request_calculator(
    pod: &Pod,
    settings: &PinningSettings,
    is_device: impl Fn(&str) -> bool,
) -> impl Fn(&ResourceAmounts) -> ExclusiveRequest {
    let is_pinned = qos_class(pod) == QosClass::Guaranteed && requests(pod_level(pod)).is_empty();
    let claim_status = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let mappings = claim_status.into_iter().flat_map(|claim| &claim.request_mappings);
    let claimed = BTreeSet::from_iter(mappings.map(|mapping| &mapping.resource_name));
    move |requested| {
        let mut request = ExclusiveRequest::default();
        for (name, amount) in requested {
            let units = amount.value().unsigned_abs();
            if name == "cpu" && settings.pins_cpus() && amount.is_whole() && is_pinned {
                request.cpus = units as usize;
            } else if (name == "memory" || name.starts_with("hugepages-"))
                && settings.pins_memory()
                && is_pinned
            {
                request.memory.insert(name.clone(), units);
            } else if is_device(name) && !claimed.contains(name) {
                request.devices.insert(name.clone(), units as usize);
            }
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// This would take minutes if the pod were inspected again for each container.
    #[test]
    fn computes_requests_for_thousands_of_containers() {
        let settings = from_value(json!({ "cpuManagerPolicy": "static" })).unwrap();
        let container = json!({ "resources": { "limits": { "cpu": "1", "memory": "5" } } });
        let pod: Pod = from_value(json!({ "spec": { "containers": vec![container; 8000] } })).unwrap();
        let request_for = request_calculator(&pod, &settings, |_| false);
        assert!(
            pod.containers()
                .all(|(_, container)| request_for(&requests(container.resources.as_ref())).cpus == 1)
        );
    }

    #[test]
    fn only_guaranteed_pods_are_pinned_but_all_get_devices() {
        let settings =
            from_value(json!({ "cpuManagerPolicy": "static", "memoryManagerPolicy": "Static" })).unwrap();
        let container = |cpu: &str| json!({ "resources": { "limits": { "cpu": cpu, "memory": "5", "a.com/gpu": "1", "a.com/seat": "1" } } });
        for (spec, expected) in [
            (json!({ "containers": [container("2"), container("1000m")] }), (3, 10, 2)),
            (json!({ "containers": [container("500m"), container("1500m")] }), (0, 10, 2)),
            (json!({ "initContainers": [container("3")], "containers": [container("1")] }), (3, 5, 1)),
            (json!({ "containers": [container("1"), {}] }), (0, 0, 1)),
            (json!({ "resources": container("1")["resources"], "containers": [container("1")] }), (0, 0, 1)),
        ] {
            let pod = from_value(json!({ "spec": spec })).unwrap();
            let request = peak_request(&pod, &settings, |name| name == "a.com/gpu");
            assert_eq!(
                (request.cpus, request.memory.values().sum::<u64>(), request.devices.values().sum::<usize>()),
                expected,
                "{spec}"
            );
            assert_eq!(
                peak_request(&pod, &PinningSettings::default(), |_| false),
                ExclusiveRequest::default()
            );
        }
    }
}
