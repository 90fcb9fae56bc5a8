//! The PodResources API (KEP-606, KEP-2403, KEP-3695) on `pod-resources/kubelet.sock`, which tells programs on
//! the node which CPUs, memory and devices each container has. The socket's file permissions restrict access.
//!
//! Upstream: `pkg/kubelet/apis/podresources`.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod};
use node_devices::dra::ContainerDevice;
use node_devices::proto::pod_resources::pod_resources_lister_server::{
    PodResourcesLister, PodResourcesListerServer,
};
use node_devices::proto::pod_resources::{
    AllocatableResources, CdiName, ClaimDevices, ClaimedDevice, ContainerResources, Empty, NumaNode,
    NumaNodes, OnePod, PinnedMemory, PluginDevices, PodList, PodName, PodResources,
};
use node_pinning::{DeviceTopology, IdSet};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::HardwareManager;
use crate::context::KubeletContext;
use crate::pod::{ContainerRole, PodExt};
use crate::pods::PodManager;
use crate::resources::amounts::requests;

/// Serves the API until the kubelet stops.
pub fn start(kubelet: &KubeletContext, pods: PodManager) {
    let service = PodResourcesService { hardware: kubelet.hardware.clone(), pods };
    let routes = Routes::new(PodResourcesListerServer::new(service));
    node_devices::socket::start(
        kubelet.config.root_dir.join("pod-resources"),
        "kubelet.sock",
        routes,
        &kubelet.tasks,
    );
}

struct PodResourcesService {
    hardware: Arc<HardwareManager>,
    pods: PodManager,
}

/// Counts a request in its method's counter and in the total.
fn count_request(counter: &'static str) {
    for name in [counter, "kubelet_pod_resources_endpoint_requests_total"] {
        crate::metrics::KUBELET.add(name, &[("server_api_version", "v1")], 1);
    }
}

#[tonic::async_trait]
impl PodResourcesLister for PodResourcesService {
    async fn list(&self, _: Request<Empty>) -> tonic::Result<Response<PodList>> {
        count_request("kubelet_pod_resources_endpoint_requests_list");
        let devices = self.hardware.plugins.topology();
        let active = self.pods.all().into_iter().filter(|(pod, _)| !self.pods.has_stopped(pod.uid()));
        Ok(Response::new(PodList {
            pods: active.map(|(pod, _)| self.describe_pod(&pod, &devices)).collect(),
        }))
    }

    async fn get(&self, request: Request<PodName>) -> tonic::Result<Response<OnePod>> {
        count_request("kubelet_pod_resources_endpoint_requests_get");
        let PodName { name, namespace } = request.into_inner();
        let Some((pod, _)) = self.pods.find(&namespace, &name) else {
            return Err(Status::unknown(format!("pod {name} in namespace {namespace} not found")));
        };
        Ok(Response::new(OnePod { pod: Some(self.describe_pod(&pod, &self.hardware.plugins.topology())) }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<Empty>,
    ) -> tonic::Result<Response<AllocatableResources>> {
        count_request("kubelet_pod_resources_endpoint_requests_get_allocatable");
        let machine = &self.hardware.machine;
        let topology = self.hardware.plugins.topology();
        let mut devices = Vec::new();
        for (resource, by_id) in &topology {
            devices.extend(by_id.keys().map(|id| plugin_device(&topology, resource, id)));
        }
        let memory = machine.allocatable_memory().into_iter().map(|(resource_name, node, size_bytes)| {
            PinnedMemory { resource_name, size_bytes, topology: numa_nodes(&IdSet::from_iter([node])) }
        });
        let cpu_ids = cpu_ids(&machine.allocatable_cpus());
        Ok(Response::new(AllocatableResources { devices, cpu_ids, memory: memory.collect() }))
    }
}

impl PodResourcesService {
    fn describe_pod(&self, pod: &Pod, topology: &DeviceTopology) -> PodResources {
        let containers = pod.containers().filter(|(role, _)| *role != ContainerRole::Init);
        PodResources {
            name: pod.name().to_owned(),
            namespace: pod.namespace().to_owned(),
            containers: containers
                .map(|(_, container)| self.describe_container(pod, container, topology))
                .collect(),
        }
    }

    fn describe_container(
        &self,
        pod: &Pod,
        container: &Container,
        topology: &DeviceTopology,
    ) -> ContainerResources {
        let grant = self.hardware.assignment(pod.uid(), &container.name).grant;
        let mut devices = Vec::new();
        for (resource, ids) in &grant.devices {
            devices.extend(ids.iter().map(|id| plugin_device(topology, resource, id)));
        }

        let mut memory = Vec::new();
        for (resource_name, amount) in requests(container.resources.as_ref()) {
            if !grant.memory_nodes.is_empty()
                && (resource_name == "memory" || resource_name.starts_with("hugepages-"))
            {
                let size_bytes = amount.value().unsigned_abs();
                let topology = numa_nodes(&grant.memory_nodes);
                memory.push(PinnedMemory { resource_name, size_bytes, topology });
            }
        }

        let mut by_claim: BTreeMap<String, Vec<ClaimedDevice>> = BTreeMap::new();
        for ContainerDevice { claim, driver, device, .. } in self.hardware.dra.devices(pod, container) {
            let claimed = ClaimedDevice {
                cdi_devices: device.cdi_device_ids.into_iter().map(|name| CdiName { name }).collect(),
                driver_name: driver,
                pool_name: device.pool_name,
                device_name: device.device_name,
                share_id: device.share_id,
            };
            let listed = by_claim.entry(claim).or_default();
            if !listed.contains(&claimed) {
                listed.push(claimed);
            }
        }
        let claims = by_claim.into_iter().map(|(claim_name, devices)| ClaimDevices {
            claim_name,
            claim_namespace: pod.namespace().to_owned(),
            devices,
        });

        ContainerResources {
            name: container.name.clone(),
            devices,
            cpu_ids: cpu_ids(&grant.cpus),
            memory,
            claims: claims.collect(),
        }
    }
}

fn plugin_device(topology: &DeviceTopology, resource: &str, id: &str) -> PluginDevices {
    PluginDevices {
        resource_name: resource.to_owned(),
        ids: vec![id.to_owned()],
        topology: topology.get(resource).and_then(|by_id| numa_nodes(by_id.get(id)?)),
    }
}

fn numa_nodes(ids: &IdSet) -> Option<NumaNodes> {
    (!ids.is_empty())
        .then(|| NumaNodes { nodes: ids.iter().map(|id| NumaNode { id: i64::from(*id) }).collect() })
}

fn cpu_ids(cpus: &IdSet) -> Vec<i64> {
    cpus.iter().map(|id| i64::from(*id)).collect()
}
