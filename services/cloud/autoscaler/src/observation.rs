//! Turns the ledger, the pools' specs and the history of scale-ups into the inputs of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::NodePoolId;
use cloud_controllers::{
    CancellableScaleDown, DesiredCloudState, LedgerEntry, LedgerResource, MachineChoice, NodePoolSpec,
    PoolControl, pool_id,
};
use cloud_interface::{CapacityType, ClientToken, MachinePrices, ProviderDescription};

use crate::objects::ObservedNode;
use crate::plan::{MachineStage, NodeTemplate, PoolMachine, ScaledPool};
use crate::templates::{STARTUP_PERIOD, SampleNodes};
use crate::trials::MachineTrial;
use crate::{Autoscaler, is_autoscaled};

/// Time after which a scale-down is given up if it is blocked. A budget that only paces evictions has let several pods
/// go by then.
const BLOCKED_SCALE_DOWN_TIMEOUT: Duration = Duration::from_secs(300);

/// Time after a scale-down was given up for which the node's cordon is ignored. Removing it takes milliseconds.
const UNCORDON_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after a scale-down was given up for which the node's pods are left alone. Every attempt evicts some.
const SPARED_PERIOD: Duration = Duration::from_secs(1800);

/// The state of the pools at the start of a plan.
pub(crate) struct PoolSnapshot {
    desired: DesiredCloudState,
    /// The machines, oldest first.
    pub entries: Vec<LedgerEntry>,
    /// The providers' descriptions by pool, or the reasons why they are missing. It is empty if no pod is pending.
    descriptions: BTreeMap<NodePoolId, Result<Arc<ProviderDescription>, String>>,
    pub scale_downs: Vec<CancellableScaleDown>,
    /// `None` if the volumes are unknown.
    pub local_volumes: Option<BTreeMap<String, String>>,
    pub now: Timestamp,
}

impl PoolSnapshot {
    pub(crate) async fn take(control: &PoolControl, has_pending: bool) -> PoolSnapshot {
        let desired = control.desired().borrow().clone();
        let mut descriptions = BTreeMap::new();
        if has_pending {
            for pool in &desired.pools {
                descriptions.insert(pool.id, control.describe(pool).await);
            }
        }
        let local_volumes = control.local_volumes().await;

        let mut entries = control.machines();
        entries.sort_by_key(|entry| entry.created_at);
        let scale_downs = control.cancellable_scale_downs();
        PoolSnapshot { desired, entries, descriptions, scale_downs, local_volumes, now: control.now() }
    }

    /// Returns the pools to which the indexes of a plan refer.
    pub(crate) fn autoscaled(&self) -> Vec<&NodePoolSpec> {
        self.desired.pools.iter().filter(|pool| is_autoscaled(pool)).collect()
    }

    pub(crate) fn entry(&self, machine: &str) -> Option<&LedgerEntry> {
        self.entries.iter().find(|entry| entry.name() == machine)
    }

    pub(crate) fn pool_and_type(&self, machine: &str) -> Option<(&NodePoolSpec, &str)> {
        let LedgerResource::Machine { pool, machine_type, .. } = &self.entry(machine)?.resource else {
            return None;
        };
        Some((self.pool(*pool)?, machine_type.as_str()))
    }

    fn pool(&self, id: NodePoolId) -> Option<&NodePoolSpec> {
        self.desired.pools.iter().find(|pool| pool.id == id)
    }

    fn description(&self, pool: NodePoolId) -> Option<&ProviderDescription> {
        self.descriptions.get(&pool)?.as_deref().ok()
    }

    /// Returns the machines that have a successor.
    fn replaced(&self) -> BTreeSet<&ClientToken> {
        self.entries.iter().filter_map(replaced_by).collect()
    }
}

fn replaced_by(entry: &LedgerEntry) -> Option<&ClientToken> {
    match &entry.resource {
        LedgerResource::Machine { placement, .. } if !entry.is_deleting() => placement.replaces.as_ref(),
        _ => None,
    }
}

impl Autoscaler {
    /// Classifies the machines of all pools. It first updates their trials, and samples their nodes.
    pub(crate) fn observe_machines(&mut self, snapshot: &PoolSnapshot) -> Vec<PoolMachine> {
        let now = snapshot.now;
        let replaced = snapshot.replaced();
        let stays = |entry: &&LedgerEntry| {
            !entry.is_deleting() && entry.drain().is_none() && !replaced.contains(&entry.token)
        };
        let staying: BTreeSet<&str> = snapshot.entries.iter().filter(stays).map(LedgerEntry::name).collect();
        self.spared_at.retain(|_, spared_at| *spared_at + SPARED_PERIOD > now);
        self.history.observe(&self.objects, &staying, now);
        self.sample_nodes(snapshot, &staying);

        let specs = snapshot.autoscaled();
        let tokens: BTreeSet<&ClientToken> = snapshot.entries.iter().map(|entry| &entry.token).collect();
        let mut machines = Vec::new();
        for entry in &snapshot.entries {
            let Some(spec) = pool_id(entry).and_then(|id| snapshot.pool(id)) else { continue };
            let name = entry.name();
            let spared_at = self.spared_at.get(name);
            let scale_down = snapshot.scale_downs.iter().find(|scale_down| scale_down.node == name);

            let mut trial = None;
            let stage = if let Some(scale_down) = scale_down {
                let is_late = scale_down.since + BLOCKED_SCALE_DOWN_TIMEOUT <= now;
                MachineStage::Draining { is_stuck: is_late && scale_down.blocker.is_some() }
            } else if !entry.is_deleting() && spared_at.is_some_and(|time| *time + UNCORDON_TIMEOUT > now) {
                MachineStage::Returning
            } else if spec.deleting || !staying.contains(name) {
                MachineStage::Leaving
            } else {
                let stage;
                (stage, trial) = self.observe_startup(entry, spec, snapshot);
                stage
            };

            let node = self.objects.node(name);
            let has_started = node.is_some_and(|node| node.created + STARTUP_PERIOD <= now);
            let is_cordoned = node.is_some_and(|node| node.properties.unschedulable);
            machines.push(PoolMachine {
                name: name.to_owned(),
                pool: specs.iter().position(|other| other.id == spec.id),
                zone: choice_of(entry).map(|choice| choice.zone).unwrap_or_default(),
                stage,
                is_replacement: replaced_by(entry).is_some_and(|token| tokens.contains(token)),
                trial,
                has_missed: has_started && self.history.has_missed(name),
                was_spared: spared_at.is_some(),
                was_cordoned: entry.drain().map_or(is_cordoned, |drain| drain.was_cordoned),
            });
        }

        machines
    }

    /// Samples the nodes that have finished starting, and whose machines have their pool's current settings.
    fn sample_nodes(&mut self, snapshot: &PoolSnapshot, staying: &BTreeSet<&str>) {
        let pools = &snapshot.desired.pools;
        let hashes: BTreeMap<NodePoolId, String> =
            pools.iter().map(|pool| (pool.id, pool.config.template_hash())).collect();

        let mut nodes: BTreeMap<NodePoolId, Vec<(&str, &ObservedNode)>> = BTreeMap::new();
        for entry in snapshot.entries.iter().filter(|entry| staying.contains(entry.name())) {
            let LedgerResource::Machine { pool, name, machine_type, placement, .. } = &entry.resource else {
                continue;
            };
            let Some(node) = self.objects.node(name).filter(|node| node.is_complete()) else { continue };
            let description = snapshot.description(*pool);
            if hashes.get(pool) == Some(&placement.template_hash)
                && self.history.trial(name).is_none_or(|trial| trial.waiting.is_empty())
                && !self.samples.is_starting(*pool, machine_type, description, node, snapshot.now)
            {
                nodes.entry(*pool).or_default().push((machine_type.as_str(), node));
            }
        }
        self.samples.update(pools, &nodes, &self.objects);
    }

    /// Returns the stage of a machine that stays, and its trial if a plan can judge it.
    fn observe_startup(
        &self,
        entry: &LedgerEntry,
        spec: &NodePoolSpec,
        snapshot: &PoolSnapshot,
    ) -> (MachineStage, Option<MachineTrial>) {
        let Some(choice) = choice_of(entry) else { return (MachineStage::Running, None) };
        let node = self.objects.node(entry.name());
        let description = snapshot.description(spec.id);
        let is_starting = node.is_none_or(|node| {
            self.samples.is_starting(spec.id, &choice.machine_type, description, node, snapshot.now)
        });
        let trial = self.history.trial(entry.name());
        if !is_starting && trial.is_none() {
            return (MachineStage::Running, None);
        }

        let mut expected =
            description.and_then(|description| self.samples.predict(spec, &choice, description));
        if let (Some(expected), Some(node)) = (&mut expected, node.filter(|node| node.is_complete())) {
            expected.correct(node, &self.objects);
        }
        let is_waiting = trial.is_some_and(|trial| !trial.waiting.is_empty());
        let trial = match (trial, &expected, node) {
            (Some(trial), Some(expected), Some(node)) => Some(MachineTrial {
                trial: trial.clone(),
                expected: expected.clone(),
                is_overdue: node.created + STARTUP_PERIOD <= snapshot.now,
            }),
            _ => None,
        };

        if !(is_starting || (is_waiting && trial.is_some())) {
            return (MachineStage::Running, trial);
        }
        if let Some(expected) = &mut expected {
            expected.missed_shapes = self.history.missed_shapes(spec.id, &choice.machine_type, snapshot.now);
        }
        (MachineStage::Starting(expected.map(Box::new)), trial)
    }

    /// Returns the next time at which a scale-down counts as stuck, or one that was given up has less effect.
    pub(crate) fn next_scale_down_deadline(&self, snapshot: &PoolSnapshot) -> Option<Timestamp> {
        let stuck =
            snapshot.scale_downs.iter().map(|scale_down| scale_down.since + BLOCKED_SCALE_DOWN_TIMEOUT);
        let spared =
            self.spared_at.values().flat_map(|time| [*time + UNCORDON_TIMEOUT, *time + SPARED_PERIOD]);
        stuck.chain(spared).filter(|time| *time > snapshot.now).min()
    }

    pub(crate) fn observe_pool(
        &self,
        control: &PoolControl,
        spec: &NodePoolSpec,
        snapshot: &PoolSnapshot,
    ) -> ScaledPool {
        let replaced = snapshot.replaced();
        let counted = || {
            let entries = snapshot.entries.iter();
            entries.filter(|entry| pool_id(entry) == Some(spec.id) && !replaced.contains(&entry.token))
        };
        let live = counted().filter(|entry| !entry.is_deleting()).count();

        let (min, max) = spec.config.size_limits(spec.size);
        let autoscaling = spec.config.autoscaling.clone().unwrap_or_default();
        let mut pool = ScaledPool {
            name: spec.name.clone(),
            // Machines that are being deleted count, because a blocked drain must not raise the limit.
            room: (max as usize).saturating_sub(counted().count()),
            surplus: live.saturating_sub(min as usize),
            consolidate: autoscaling.consolidate.unwrap_or(false),
            scale_down_after: autoscaling.scale_down_after(),
            allow_local_volume_loss: spec.config.allow_local_volume_loss.unwrap_or(false),
            ..ScaledPool::default()
        };

        // Templates are needed only while a pod is pending.
        match snapshot.descriptions.get(&spec.id) {
            None => {}
            Some(Err(reason)) => pool.obstacle = Some(reason.clone()),
            Some(Ok(_)) if live < min as usize => {
                pool.obstacle = Some("it is still growing to its minimum size".to_owned())
            }
            Some(Ok(description)) => {
                let choices = control.choices(spec, description);
                pool.templates =
                    to_templates(&self.samples, spec, choices, description, &snapshot.desired.machine_prices);
                for NodeTemplate { choice, node, .. } in &mut pool.templates {
                    node.missed_shapes =
                        self.history.missed_shapes(spec.id, &choice.machine_type, snapshot.now);
                }
                if pool.templates.len() < count_choices(spec, description) {
                    let reason = "no available machine type and zone fits; see the pool's conditions for recent failures";
                    pool.obstacle = Some(reason.to_owned());
                }
            }
        }
        pool
    }
}

fn choice_of(entry: &LedgerEntry) -> Option<MachineChoice> {
    let LedgerResource::Machine { machine_type, placement, .. } = &entry.resource else { return None };
    Some(MachineChoice {
        machine_type: machine_type.clone(),
        zone: placement.zone.clone(),
        spot: placement.spot,
    })
}

/// Returns the number of combinations of type, zone and capacity type that a pool has if none has failed.
fn count_choices(pool: &NodePoolSpec, description: &ProviderDescription) -> usize {
    let config = &pool.config;
    let names = std::iter::once(&pool.machine_type).chain(&config.additional_machine_types);
    let types: BTreeSet<&str> =
        names.filter_map(|name| Some(description.machine_type(name)?.name.as_str())).collect();
    let zones = if config.zones.is_empty() { &description.zones } else { &config.zones };
    let has_fallback =
        config.capacity_type == Some(CapacityType::SpotOrOnDemand) && description.capabilities.spot;
    types.len().max(1) * zones.len().max(1) * (1 + usize::from(has_fallback))
}

pub(crate) fn to_templates(
    samples: &SampleNodes,
    pool: &NodePoolSpec,
    choices: Vec<MachineChoice>,
    description: &ProviderDescription,
    prices: &MachinePrices,
) -> Vec<NodeTemplate> {
    let to_template = |choice: MachineChoice| {
        let spot_price = prices.spot.get(&choice.machine_type).filter(|_| choice.spot);
        let price = spot_price.or(prices.on_demand.get(&choice.machine_type)).copied();
        Some(NodeTemplate { node: samples.predict(pool, &choice, description)?, price, choice })
    };
    choices.into_iter().filter_map(to_template).collect()
}
