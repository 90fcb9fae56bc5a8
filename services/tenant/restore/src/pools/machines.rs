//! Predicts the Node that a machine of each pool becomes in each zone.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api_machinery::Document;
use api_scheduling::{
    NodeInfo, NodeProperties, PodInfo, ResourceAmounts, check_daemon_eligibility, is_startup_taint,
};
use base_fair_cpu::pace;
use k8s_openapi::api::core::v1::Taint;
use store_mvcc::EntryMap;

use super::PoolTemplate;
use super::workloads::ForkWorkloads;
use crate::{PlannedVolume, entries_of, parse_document, parse_object};

/// The labels that `cloud-controllers` and the kubelet set.
const LABEL_POOL: &str = "roadstead.dev/node-pool";
const LABEL_CAPACITY_TYPE: &str = "roadstead.dev/capacity-type";
const LABEL_TYPE: &str = "node.kubernetes.io/instance-type";
const LABEL_ZONE: &str = "topology.kubernetes.io/zone";
const LABEL_HOSTNAME: &str = "kubernetes.io/hostname";

/// The labels that are known only from a Node of the source, each with the value to assume without one.
const OBSERVED_LABELS: [(&str, &str); 6] = [
    ("kubernetes.io/os", "linux"),
    ("beta.kubernetes.io/os", "linux"),
    ("kubernetes.io/arch", CELL_ARCHITECTURE),
    ("beta.kubernetes.io/arch", CELL_ARCHITECTURE),
    ("topology.kubernetes.io/region", ""),
    (LABEL_TYPE, ""),
];
const CELL_ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Stands for an unknown capacity. The scheduler's scores can multiply it without an overflow.
const UNLIMITED: i64 = 1 << 50;

/// The maximum number of zones in a pool's settings.
const MAX_ZONES: usize = 16;

/// A zone of one provider. The name is empty if the provider has no zones.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ProviderZone {
    pub provider: String,
    pub name: String,
}

/// A machine of one pool in one zone.
pub(super) struct MachineChoice {
    /// An index into [`MachineCatalog::templates`].
    pub pool: usize,
    /// An index into [`MachineCatalog::zones`].
    pub zone: usize,
    /// The requests of its DaemonSets are subtracted from its capacity.
    node: NodeInfo,
}

impl MachineChoice {
    /// Returns true if the pod selects such a machine, and tolerates its taints.
    pub(super) fn admits(&self, pod: &PodInfo) -> bool {
        let eligibility = check_daemon_eligibility(pod, &self.node);
        eligibility.selected && eligibility.may_start
    }

    pub(super) fn to_node(&self, name: String) -> NodeProperties {
        let mut node = NodeProperties::clone(&self.node.properties);
        node.labels.insert(LABEL_HOSTNAME.to_owned(), name.clone());
        NodeProperties { name, ..node }
    }

    fn subtract_daemons(&mut self, daemons: &[PodInfo]) {
        for daemon in daemons {
            pace();
            let requests = &daemon.requirements.requests;
            let free = &self.node.allocatable;
            if self.admits(daemon) && requests.milli_cpu <= free.milli_cpu && requests.memory <= free.memory {
                let taken = ResourceAmounts { pods: 1, ..requests.clone() };
                Arc::make_mut(&mut self.node.properties).allocatable.subtract(&taken);
            }
        }
    }
}

/// All machines that a fork can get. The lists are in the order of preference.
pub(super) struct MachineCatalog<'a> {
    pub templates: &'a [PoolTemplate],
    pub zones: Vec<ProviderZone>,
    pub choices: Vec<MachineChoice>,
}

impl<'a> MachineCatalog<'a> {
    pub(super) fn new(
        templates: &'a [PoolTemplate],
        volumes: &[PlannedVolume],
        past: &EntryMap,
        workloads: &ForkWorkloads,
    ) -> MachineCatalog<'a> {
        let samples = sample_nodes(templates, past);
        let unlimited = unlimited_capacity(workloads);

        let mut catalog = MachineCatalog { templates, zones: Vec::new(), choices: Vec::new() };
        for (pool, template) in templates.iter().enumerate() {
            let sample = samples.get(&pool);
            let allocatable = sample.and_then(allocatable_of).unwrap_or_else(|| unlimited.clone());

            for name in zones_of(template, volumes) {
                let node = NodeProperties {
                    allocatable: allocatable.clone(),
                    ..predict_node(template, name, sample)
                };
                let node = NodeInfo { properties: Arc::new(node), ..NodeInfo::default() };
                let zone = catalog
                    .add_zone(ProviderZone { provider: template.provider.clone(), name: name.to_owned() });

                let mut choice = MachineChoice { pool, zone, node };
                choice.subtract_daemons(&workloads.daemons);
                catalog.choices.push(choice);
            }
        }
        catalog
    }

    fn add_zone(&mut self, zone: ProviderZone) -> usize {
        if let Some(index) = self.zones.iter().position(|known| *known == zone) {
            return index;
        }
        self.zones.push(zone);
        self.zones.len() - 1
    }

    /// Returns true if the copy of the volume can be in another zone than the volume itself.
    pub(super) fn can_move(&self, volume: &PlannedVolume) -> bool {
        self.templates
            .iter()
            .any(|template| template.provider == volume.provider && template.copies_across_zones)
    }
}

/// Returns the zones for a pool's machines. Those of the source's volumes come first.
fn zones_of<'a>(template: &'a PoolTemplate, volumes: &'a [PlannedVolume]) -> Vec<&'a str> {
    let is_usable = |volume: &&PlannedVolume| {
        volume.provider == template.provider
            && (!template.copies_across_zones || template.zones.contains(&volume.zone))
    };

    let mut zones = Vec::new();
    for zone in volumes.iter().filter(is_usable).map(|volume| &volume.zone).chain(&template.zones) {
        if zones.len() < MAX_ZONES && !zones.contains(&zone.as_str()) {
            zones.push(zone.as_str());
        }
    }
    if zones.is_empty() { vec![""] } else { zones }
}

/// Returns a Node of the source with the pool's machine type, by the index of the pool.
fn sample_nodes(templates: &[PoolTemplate], past: &EntryMap) -> HashMap<usize, Document> {
    let mut samples = HashMap::new();
    for entry in entries_of(past, "nodes") {
        let Some(node) = parse_object(entry) else { continue };
        let labels = &node.header.labels;
        let is_like = |template: &PoolTemplate| {
            labels.get(LABEL_POOL) == Some(template.name.as_str())
                && (template.machine_type.is_empty()
                    || labels.get(LABEL_TYPE) == Some(template.machine_type.as_str()))
        };
        let Some((pool, node)) = templates.iter().position(is_like).zip(parse_document(entry)) else {
            continue;
        };

        // A node that has just registered lacks its devices.
        let resource_count = |node: &Document| allocatable_of(node).map(|amounts| amounts.others.len());
        if samples.get(&pool).is_none_or(|sample| resource_count(sample) < resource_count(&node)) {
            samples.insert(pool, node);
        }
    }
    samples
}

fn allocatable_of(node: &Document) -> Option<ResourceAmounts> {
    let list: BTreeMap<_, _> = serde_json::from_value(node.get("status.allocatable")?.clone()).ok()?;
    Some(ResourceAmounts::from_list(&list)).filter(|amounts| amounts.pods > 0)
}

/// Returns a capacity that satisfies all requests.
fn unlimited_capacity(workloads: &ForkWorkloads) -> ResourceAmounts {
    /// Bounds the size of each predicted node. Real clusters have a few kinds of devices.
    const MAX_EXTENDED_RESOURCES: usize = 64;

    let mut others = BTreeMap::new();
    for name in
        workloads.workloads.iter().flat_map(|workload| workload.pod.requirements.requests.others.keys())
    {
        if others.len() < MAX_EXTENDED_RESOURCES {
            others.insert(name.clone(), UNLIMITED);
        }
    }
    ResourceAmounts {
        milli_cpu: UNLIMITED,
        memory: UNLIMITED,
        ephemeral_storage: UNLIMITED,
        pods: UNLIMITED,
        others,
    }
}

/// Returns the labels and taints of a node that has finished starting.
fn predict_node(template: &PoolTemplate, zone: &str, sample: Option<&Document>) -> NodeProperties {
    let observed = OBSERVED_LABELS
        .map(|(key, assumed)| (key, sample.and_then(|node| node.label(key)).unwrap_or(assumed)));
    let derived = [
        (LABEL_POOL, template.name.as_str()),
        (LABEL_TYPE, template.machine_type.as_str()),
        (LABEL_ZONE, zone),
        (LABEL_CAPACITY_TYPE, if template.is_spot { "spot" } else { "on-demand" }),
        (LABEL_HOSTNAME, "unnamed"),
    ];
    let mut labels = template.labels.clone();
    for (key, value) in observed.into_iter().chain(derived).filter(|(_, value)| !value.is_empty()) {
        labels.insert(key.to_owned(), value.to_owned());
    }

    let taints =
        template.taints.iter().filter_map(|taint| serde_json::from_value::<Taint>(taint.clone()).ok());
    let taints = taints.filter(|taint| !is_startup_taint(&taint.key)).collect();
    NodeProperties { labels, taints, ..NodeProperties::default() }
}
