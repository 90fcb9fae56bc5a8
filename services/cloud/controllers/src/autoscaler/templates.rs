//! Predicts the Node that a machine becomes.
//!
//! The first prediction comes from the provider's description of the machine type. A real node corrects it, because only
//! that shows the memory that the kernel takes and the devices that plug-ins really add.

use std::collections::BTreeMap;
use std::time::Duration;

use api_scheduling::{NodeProperties, ResourceAmounts};
use base_clock::Timestamp;
use base_ids::NodePoolId;
use cloud_interface::{MachineType, ProviderDescription};
use k8s_openapi::api::core::v1::Taint;

use super::objects::ObservedNode;
use crate::machines::{MachineChoice, node_labels};
use crate::model::NodePoolSpec;

/// Time after its registration for which an unfinished node is expected to become usable. Network and device plug-ins
/// need that long to pull their images.
const STARTUP_PERIOD: Duration = Duration::from_secs(300);

/// The prefixes of taints that a new node loses by itself.
const STARTUP_TAINTS: [&str; 5] = [
    "node.kubernetes.io/not-ready",
    "node.kubernetes.io/network-unavailable",
    "node.cloudprovider.kubernetes.io/uninitialized",
    "node.cilium.io/agent-not-ready",
    "startup-taint.cluster-autoscaler.kubernetes.io/",
];

/// The kubelet's defaults, and a small root disk.
const DEFAULT_MAX_PODS: u32 = 110;
const DEFAULT_EVICTION_MEMORY_MIB: u32 = 100;
const DEFAULT_DISK_GIB: u32 = 20;

const LABEL_ARCHITECTURE: &str = "kubernetes.io/arch";

/// A real node for each pool and machine type, with the template hash of its machine. An entry outlives its node, so that
/// a pod that turned out not to fit does not get the same type again.
#[derive(Default)]
pub(super) struct SampleNodes(BTreeMap<(NodePoolId, String), (String, NodeProperties)>);

impl SampleNodes {
    pub(super) fn record(&mut self, pool: NodePoolId, machine_type: &str, hash: &str, node: &ObservedNode) {
        self.0.insert((pool, machine_type.to_owned()), (hash.to_owned(), node.properties.clone()));
    }

    /// Drops the samples of pools that are gone or have other machine settings now. `hashes` has the current ones.
    pub(super) fn retain(&mut self, hashes: &BTreeMap<NodePoolId, String>) {
        self.0.retain(|(pool, _), (hash, _)| hashes.get(pool) == Some(&*hash));
    }

    fn get(&self, pool: NodePoolId, machine_type: &str) -> Option<&NodeProperties> {
        self.0.get(&(pool, machine_type.to_owned())).map(|(_, node)| node)
    }

    /// Returns true if `node` is new and still lacks something that it gets by itself.
    pub(super) fn is_starting(
        &self,
        pool: NodePoolId,
        machine_type: &str,
        description: Option<&ProviderDescription>,
        node: &ObservedNode,
        now: Timestamp,
    ) -> bool {
        let is_startup_taint =
            |taint: &Taint| STARTUP_TAINTS.iter().any(|prefix| taint.key.starts_with(prefix));
        let lacks_devices = || {
            let described = || description?.machine_type(machine_type).map(devices_of);
            let sampled = self.get(pool, machine_type).map(|sample| sample.allocatable.others.clone());
            let offered = &node.properties.allocatable.others;
            let expected = sampled.or_else(described).unwrap_or_default();
            expected.iter().any(|(name, amount)| offered.get(name).unwrap_or(&0) < amount)
        };
        node.created + STARTUP_PERIOD > now
            && !node.properties.unschedulable
            && (!node.is_ready
                || !node.is_initialized
                || node.properties.taints.iter().any(is_startup_taint)
                || lacks_devices())
    }

    /// Returns the Node that a new machine would become, or `None` if the provider does not offer its type.
    pub(super) fn predict(
        &self,
        pool: &NodePoolSpec,
        choice: &MachineChoice,
        description: &ProviderDescription,
    ) -> Option<NodeProperties> {
        let machine_type = description.machine_type(&choice.machine_type)?;
        let sample = self.get(pool.id, &machine_type.name);
        let architecture = sample.and_then(|node| node.labels.get(LABEL_ARCHITECTURE));
        let architecture = architecture.map_or(guess_architecture(&machine_type.name), String::as_str);
        let mut labels = node_labels(pool, choice, &description.region);
        for prefix in ["", "beta."] {
            labels.insert(format!("{prefix}kubernetes.io/os"), "linux".to_owned());
            labels.insert(format!("{prefix}{LABEL_ARCHITECTURE}"), architecture.to_owned());
        }
        let taints = pool.taints.iter().map(|taint| Taint {
            key: taint.key.clone(),
            value: Some(taint.value.clone()).filter(|value| !value.is_empty()),
            effect: taint.effect.clone(),
            ..Taint::default()
        });
        Some(NodeProperties {
            name: "new".to_owned(),
            labels,
            taints: taints.collect(),
            allocatable: sample.map_or_else(|| estimate(pool, machine_type), |node| node.allocatable.clone()),
            // Of the features that pods can require, every node agent has this one.
            features: vec!["RestartAllContainersOnContainerExits".to_owned()],
            ..NodeProperties::default()
        })
    }
}

/// Returns the resources of a machine type, less the kubelet's reservations and eviction thresholds.
fn estimate(pool: &NodePoolSpec, machine_type: &MachineType) -> ResourceAmounts {
    let node = &pool.config.node;
    let reserved_mib = i64::from(node.reserved_memory_mib.unwrap_or(0))
        + i64::from(node.eviction_memory_mib.unwrap_or(DEFAULT_EVICTION_MEMORY_MIB));
    let memory = i64::try_from(machine_type.memory_bytes).unwrap_or(i64::MAX);
    ResourceAmounts {
        milli_cpu: machine_type.cpu_millis.saturating_sub(node.reserved_cpu_millis.unwrap_or(0)).into(),
        memory: (memory - (reserved_mib << 20)).max(0),
        ephemeral_storage: (i64::from(pool.config.machine.disk_gib.unwrap_or(DEFAULT_DISK_GIB)) << 30) / 10
            * 9,
        pods: node.max_pods.unwrap_or(DEFAULT_MAX_PODS).into(),
        others: devices_of(machine_type),
    }
}

fn devices_of(machine_type: &MachineType) -> BTreeMap<String, i64> {
    machine_type.extended_resources.iter().map(|(name, count)| (name.clone(), i64::from(*count))).collect()
}

/// Providers do not report architectures. In a name such as `m7g.large`, a `g` after the generation means ARM. For other
/// names, the cell's own architecture is assumed.
fn guess_architecture(machine_type: &str) -> &'static str {
    let is_arm = match machine_type.split_once('.') {
        Some((family, _)) => family.trim_start_matches(char::is_alphabetic).contains('g') || family == "a1",
        None => cfg!(target_arch = "aarch64"),
    };
    if is_arm { "arm64" } else { "amd64" }
}
