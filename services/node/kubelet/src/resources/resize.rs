//! In-place resize (KEP-1287, and KEP-5419 for pod-level resources).
//!
//! Resources are *desired* in the spec, *allocated* once the node has room for them, and *given* to a container
//! once the runtime has taken them. A worker plans with a pod whose resources are the allocated ones, so that
//! nothing else needs to know of a resize that waits.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

use super::amounts::{limits, pod_level, requests};
use crate::lifecycle::memory::Trouble;
use crate::pod::{PodExt, container_statuses};

/// The resources of a pod and of each of its containers.
#[derive(Debug, Clone, Default)]
pub struct Allocation {
    containers: BTreeMap<String, ResourceRequirements>,
    pod: Option<ResourceRequirements>,
}

/// A resize that the node has no room for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// `Deferred` while other pods are in the way, `Infeasible` if the node is too small.
    pub reason: &'static str,
    pub message: String,
}

/// A resize that has its room and is being carried out.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct InProgress {
    /// Of the spec that asked for it.
    pub generation: Option<i64>,
    pub trouble: Option<Trouble>,
}

impl Allocation {
    /// What the spec asks for.
    pub fn desired(pod: &Pod) -> Allocation {
        let containers =
            pod.containers().map(|(_, one)| (one.name.clone(), one.resources.clone().unwrap_or_default()));
        Allocation { containers: containers.collect(), pod: pod_level(pod).cloned() }
    }

    /// What the pod had when its status was last written: where a kubelet that was restarted goes on from.
    pub fn reported(pod: &Pod) -> Allocation {
        let mut allocation = Allocation::desired(pod);
        let Some(status) = &pod.status else { return allocation };
        for one in container_statuses(status) {
            if let (Some(own), Some(told)) = (allocation.containers.get_mut(&one.name), &one.resources) {
                own.clone_from(told);
            }
        }
        if allocation.pod.is_some() && status.resources.is_some() {
            allocation.pod.clone_from(&status.resources);
        }
        allocation
    }

    /// By amounts, however they are written.
    pub fn is_same(&self, other: &Allocation) -> bool {
        let same = |a, b| requests(a) == requests(b) && limits(a) == limits(b);
        same(self.pod.as_ref(), other.pod.as_ref())
            && self.containers.iter().all(|(name, own)| same(Some(own), other.containers.get(name)))
    }

    /// `pod` with these resources.
    pub fn applied_to(&self, pod: &Pod) -> Pod {
        let mut pod = pod.clone();
        let spec = pod.spec.get_or_insert_default();
        spec.resources.clone_from(&self.pod);
        for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
            container.resources = self.containers.get(&container.name).cloned();
        }
        pod
    }
}

/// Whether the way from `given` to the container's resources changes one whose policy is `RestartContainer`.
pub fn needs_restart(container: &Container, given: &ResourceRequirements) -> bool {
    let (wanted, given) = (container.resources.as_ref(), Some(given));
    container.resize_policy.iter().flatten().filter(|policy| policy.restart_policy == "RestartContainer").any(
        |policy| {
            let name = &policy.resource_name;
            [requests, limits].iter().any(|of| of(wanted).get(name) != of(given).get(name))
        },
    )
}
