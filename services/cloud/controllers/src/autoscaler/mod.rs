//! The node autoscaler: adds machines for unschedulable pods, and removes those that are no longer needed.
//!
//! [`run`] watches the cluster (`objects`) and, after each change, executes the result of the pure function in `plan`.
//! That function runs the scheduler's filters (`simulation`) on predicted nodes (`templates`). The ledger is the only
//! record of a pool's size.
//!
//! Without an autoscaled pool, nothing is watched. With an empty one, only pods are. A timer runs only while a pod waits
//! for a machine or a node waits for its removal.
//!
//! Not here: keeping a pool within its limits, and draining and replacing machines (`pools`, `machines`).

mod objects;
mod plan;
mod simulation;
mod templates;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{FieldSelector, Object, steps};
use api_reconcile::{EventText, InvolvedObject};
use api_scheduling::PodInfo;
use base_ids::NodePoolId;
use cloud_interface::{CapacityType, ClientToken, MachinePrices, ProviderDescription};
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll};
use tenant_client::ListOptions;

use self::objects::{ClusterObjects, ObservedPod, PODS, PodState, SECONDARY_WATCHES, WatchedKind, key_of};
use self::plan::{
    AutoscalerInputs, AutoscalerPlan, MachineStage, NodeTemplate, PoolMachine, ScaledPool, plan, with_name,
};
use self::templates::SampleNodes;
use crate::ledger::{LedgerEntry, LedgerPhase, LedgerResource};
use crate::list_watch::{WatchUpdate, list_and_watch};
use crate::machines::{self, MachineChoice};
use crate::model::{DesiredCloudState, NodePoolSpec};
use crate::runner::CloudContext;

/// Upstream's component name, by which tools find these Events.
const COMPONENT: &str = "cluster-autoscaler";

/// Delay between a change and the plan, so that the pods of one rollout are packed together.
const BATCH_DELAY: Duration = Duration::from_millis(40);

/// The pause after a plan, as a multiple of its duration. A busy cluster spends at most a fifth of a core on plans.
const PAUSE_FACTOR: u32 = 4;

/// The CPU time after which a plan fails. The simulation's own limit normally ends it after a second, but does not
/// count the size of selectors. A cell ends its process at 5 s by default.
const MAX_PLAN_CPU_TIME: Duration = Duration::from_secs(3);

/// The pause after a plan that has failed.
const FAILED_PLAN_PAUSE: Duration = Duration::from_secs(60);

/// Interval between plans while something waits that no watch reports, such as the end of a backoff.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which a pod in the scheduler's queue postpones removals. Its node may be waiting for a volume.
const QUEUED_POD_GRACE: Duration = Duration::from_secs(60);

/// Maximum machines of one pool whose creation is in flight, so that an exceeded quota shows after a few.
const MAX_CONCURRENT_CREATES: usize = 20;

/// Maximum machines that one plan removes. Each removal lists the node's pods.
const MAX_REMOVALS: usize = 10;

/// Maximum Events about refusals per plan, and about pods per machine. Together they fit into the runner's inbox.
const MAX_REFUSAL_EVENTS: usize = 100;
const MAX_POD_EVENTS_PER_MACHINE: usize = 5;

/// Runs the autoscaler whenever the cluster has an autoscaled pool. Never returns.
pub(crate) async fn run(context: Arc<CloudContext>) {
    let mut desired = context.desired.clone();
    loop {
        let is_closed = desired.wait_for(has_autoscaled_pool).await.is_err();
        if is_closed {
            return std::future::pending().await;
        }
        // The box keeps the future small in clusters that never get here.
        Box::pin(watch_and_scale(&context)).await;
        set_waiting(&context, false);
    }
}

fn is_autoscaled(pool: &NodePoolSpec) -> bool {
    pool.config.autoscaling.is_some() && !pool.deleting
}

fn has_autoscaled_pool(desired: &DesiredCloudState) -> bool {
    desired.pools.iter().any(is_autoscaled)
}

/// Records whether a pod waits for a machine that may be possible later. The cluster must not hibernate then.
fn set_waiting(context: &CloudContext, is_waiting: bool) {
    let was_waiting = std::mem::replace(&mut context.state.lock().has_waiting_pods, is_waiting);
    if was_waiting != is_waiting {
        context.enqueue([]);
    }
}

/// Returns when the cluster has no autoscaled pool.
async fn watch_and_scale(context: &CloudContext) {
    let mut desired = context.desired.clone();
    let mut changes = context.changes.subscribe();
    let mut pods = list_and_watch(context.api.clone(), PODS);
    let mut secondary: SelectAll<BoxStream<'static, (WatchedKind, WatchUpdate)>> = SelectAll::new();
    let mut autoscaler = Autoscaler::default();
    let mut due: Option<Duration> = None;

    loop {
        tokio::task::consume_budget().await;
        base_fair_cpu::yield_if_overdue().await;
        let is_enabled = has_autoscaled_pool(&desired.borrow());
        if !is_enabled {
            return;
        }

        if due.is_some_and(|due| due <= context.clock.monotonic()) {
            due = None;
            if !autoscaler.has_work(context) {
                secondary.clear();
                autoscaler.objects.forget_secondary();
                autoscaler.reported.clear();
                set_waiting(context, false);
            } else if secondary.is_empty() {
                for (kind, resource) in SECONDARY_WATCHES {
                    secondary.push(
                        list_and_watch(context.api.clone(), resource).map(move |item| (kind, item)).boxed(),
                    );
                }
            } else if autoscaler.objects.is_synced() {
                due = autoscaler.reconcile(context).await;
            }
        }

        let wait = due.unwrap_or_default().saturating_sub(context.clock.monotonic());
        let is_changed = tokio::select! {
            Some(update) = pods.next() => autoscaler.objects.apply(WatchedKind::Pods, update).await,
            Some((kind, update)) = secondary.next() => autoscaler.objects.apply(kind, update).await,
            Ok(()) = desired.changed() => true,
            Ok(()) = changes.changed() => true,
            () = tokio::time::sleep(wait), if due.is_some() => false,
        };

        if is_changed {
            let soon = (context.clock.monotonic() + BATCH_DELAY).max(autoscaler.paused_until);
            due = Some(due.map_or(soon, |due| due.min(soon)));
        }
    }
}

/// The autoscaler's memory. Losing it only restarts the timers of unneeded nodes.
#[derive(Default)]
struct Autoscaler {
    objects: ClusterObjects,
    samples: SampleNodes,
    unneeded_since: BTreeMap<String, Duration>,
    /// The current refusal for each pod UID and node name. It is recorded again only when it changes.
    reported: BTreeMap<String, Arc<str>>,
    paused_until: Duration,
}

/// The providers' descriptions by pool, or the reasons why they are missing.
type PoolDescriptions = BTreeMap<NodePoolId, Result<Arc<ProviderDescription>, String>>;

fn pool_of(entry: &LedgerEntry) -> Option<NodePoolId> {
    match &entry.resource {
        LedgerResource::Machine { pool, .. } => Some(*pool),
        _ => None,
    }
}

fn replaced_by(entry: &LedgerEntry) -> Option<&ClientToken> {
    match &entry.resource {
        LedgerResource::Machine { placement, .. } if !entry.is_deleting() => placement.replaces.as_ref(),
        _ => None,
    }
}

impl Autoscaler {
    fn has_work(&self, context: &CloudContext) -> bool {
        let pools: Vec<NodePoolId> = context
            .desired
            .borrow()
            .pools
            .iter()
            .filter(|pool| is_autoscaled(pool))
            .map(|pool| pool.id)
            .collect();
        let state = context.state.lock();
        !state.draining
            && (state.entries.values().filter_map(pool_of).any(|pool| pools.contains(&pool))
                || self.objects.has_unschedulable_pods())
    }

    /// Plans and executes once. Returns the time of the next plan, if one is needed without a change.
    async fn reconcile(&mut self, context: &CloudContext) -> Option<Duration> {
        let desired = context.desired();
        let has_pending = self.objects.has_unschedulable_pods();
        let mut descriptions = PoolDescriptions::new();
        if has_pending {
            for pool in &desired.pools {
                descriptions.insert(pool.id, describe(context, &desired, pool).await);
            }
        }
        let local_volumes = Self::read_local_volumes(context).await;

        let specs: Vec<&NodePoolSpec> = desired.pools.iter().filter(|pool| is_autoscaled(pool)).collect();
        let mut entries: Vec<LedgerEntry> =
            context.state.lock().entries.values().filter(|entry| pool_of(entry).is_some()).cloned().collect();
        entries.sort_by_key(|entry| entry.created_at);
        let machines = self.observe_machines(context, &desired, &specs, &entries, &descriptions);
        let pools: Vec<ScaledPool> = specs
            .iter()
            .map(|spec| {
                self.observe_pool(
                    context,
                    spec,
                    &entries,
                    descriptions.get(&spec.id),
                    &desired.machine_prices,
                )
            })
            .collect();

        let inputs = AutoscalerInputs {
            objects: &self.objects,
            pools: &pools,
            machines: &machines,
            local_volumes: local_volumes.as_ref(),
            unneeded_since: &self.unneeded_since,
            now: context.clock.monotonic(),
        };
        let (plan, duration) = base_fair_cpu::offload(|| {
            let started = context.clock.monotonic();
            let plan = steps::run_until(base_fair_cpu::work_limit(MAX_PLAN_CPU_TIME), || plan(&inputs));
            (plan, context.clock.monotonic().saturating_sub(started))
        })
        .await;

        let Ok(plan) = plan else {
            let message = "failed to plan the size of this pool: it needs too much CPU time or memory; use fewer or \
                           smaller affinity terms in pods and DaemonSets, and smaller selectors in disruption budgets";
            for spec in &specs {
                let text = EventText::warning("PlanTooExpensive", message);
                context.record_event(COMPONENT, machines::pool_reference(spec), text);
            }

            // A node may have been needed in the meantime.
            self.unneeded_since.clear();
            self.paused_until = context.clock.monotonic() + FAILED_PLAN_PAUSE;
            return Some(self.paused_until);
        };
        self.paused_until = context.clock.monotonic() + duration * PAUSE_FACTOR;

        if local_volumes.is_some() {
            self.unneeded_since.clone_from(&plan.unneeded_since);
        }

        let are_added = add_machines(context, &plan, &specs, &pools, &entries).await;
        let are_removed = self.remove_machines(context, &plan, &specs, &entries).await;
        let are_reported = self.report_refusals(context, &plan);

        let is_starting = machines.iter().any(|machine| matches!(machine.stage, MachineStage::Starting(_)));
        let is_waiting = has_pending && (!are_added || pools.iter().any(|pool| pool.obstacle.is_some()));
        set_waiting(context, is_waiting);
        let must_retry = is_waiting
            || (has_pending && is_starting)
            || !are_removed
            || !are_reported
            || local_volumes.is_none();
        let retry_at =
            must_retry.then(|| (context.clock.monotonic() + RETRY_INTERVAL).max(self.paused_until));
        retry_at.into_iter().chain(plan.next_removal).min()
    }

    /// Returns `None` if the volumes are unknown.
    async fn read_local_volumes(context: &CloudContext) -> Option<BTreeMap<String, String>> {
        let nodes_synced = context.state.lock().nodes_synced;
        if !nodes_synced {
            return None;
        }
        let log = |error: &api_machinery::Status| {
            tracing::debug!(tenant = %context.cluster, error = %base_error::chain(error), "failed to list volumes; will retry");
        };
        machines::local_volumes(context).await.inspect_err(log).ok()
    }

    /// Classifies the machines of all pools, and samples their nodes.
    fn observe_machines(
        &mut self,
        context: &CloudContext,
        desired: &DesiredCloudState,
        specs: &[&NodePoolSpec],
        entries: &[LedgerEntry],
        descriptions: &PoolDescriptions,
    ) -> Vec<PoolMachine> {
        let hashes: BTreeMap<NodePoolId, String> =
            desired.pools.iter().map(|pool| (pool.id, pool.config.template_hash())).collect();
        self.samples.retain(&hashes);

        let tokens: BTreeSet<&ClientToken> = entries.iter().map(|entry| &entry.token).collect();
        let replaced: BTreeSet<&ClientToken> = entries.iter().filter_map(replaced_by).collect();
        let mut machines = Vec::new();
        for entry in entries {
            let LedgerResource::Machine { pool, name, machine_type, placement } = &entry.resource else {
                continue;
            };
            let Some(spec) = desired.pools.iter().find(|spec| spec.id == *pool) else { continue };
            let node = self.objects.node(name);
            let description = descriptions.get(pool).and_then(|result| result.as_ref().ok());
            let description: Option<&ProviderDescription> = description.map(|shared| &**shared);

            let stage = match node {
                _ if entry.is_deleting() || spec.deleting || replaced.contains(&entry.token) => {
                    MachineStage::Leaving
                }
                Some(node)
                    if !self.samples.is_starting(*pool, machine_type, description, node, context.now()) =>
                {
                    let is_complete = node.is_ready && node.properties.allocatable.pods > 0;
                    if is_complete && hashes.get(pool) == Some(&placement.template_hash) {
                        self.samples.record(*pool, machine_type, &placement.template_hash, node);
                    }
                    MachineStage::Running
                }
                _ => {
                    let machine_type = machine_type.clone();
                    let zone = placement.zone.clone();
                    let choice = MachineChoice { machine_type, zone, spot: placement.spot };
                    let expected =
                        description.and_then(|description| self.samples.predict(spec, &choice, description));
                    MachineStage::Starting(expected.map(|node| Box::new(with_name(&node, name.clone()))))
                }
            };

            machines.push(PoolMachine {
                name: name.clone(),
                pool: specs.iter().position(|spec| spec.id == *pool),
                zone: placement.zone.clone(),
                stage,
                is_replacement: replaced_by(entry).is_some_and(|token| tokens.contains(token)),
            });
        }

        machines
    }

    /// `description` is `None` if no pod is pending, so that no templates are needed.
    fn observe_pool(
        &self,
        context: &CloudContext,
        spec: &NodePoolSpec,
        entries: &[LedgerEntry],
        description: Option<&Result<Arc<ProviderDescription>, String>>,
        prices: &MachinePrices,
    ) -> ScaledPool {
        let replaced: BTreeSet<&ClientToken> = entries.iter().filter_map(replaced_by).collect();
        let counted = || {
            entries.iter().filter(|entry| pool_of(entry) == Some(spec.id) && !replaced.contains(&entry.token))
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

        match description {
            None => {}
            Some(Err(reason)) => pool.obstacle = Some(reason.clone()),
            Some(Ok(_)) if live < min as usize => {
                pool.obstacle = Some("it is still growing to its minimum size".to_owned())
            }
            Some(Ok(description)) => {
                let choices = machines::choices(context, spec, description);
                pool.templates = to_templates(&self.samples, spec, choices, description, prices);
                if pool.templates.len() < count_choices(spec, description) {
                    let reason = "no available machine type and zone fits; see the pool's conditions for recent failures";
                    pool.obstacle = Some(reason.to_owned());
                }
            }
        }
        pool
    }

    /// Returns false if a removal remains to be done.
    async fn remove_machines(
        &self,
        context: &CloudContext,
        plan: &AutoscalerPlan,
        specs: &[&NodePoolSpec],
        entries: &[LedgerEntry],
    ) -> bool {
        let is_in_queue = |pod: &ObservedPod| {
            pod.state == PodState::Queued
                && pod.info.scheduler == "default-scheduler"
                && pod.created + QUEUED_POD_GRACE > context.now()
        };
        if !plan.remove.is_empty() && self.objects.pods.values().any(is_in_queue) {
            return false;
        }

        for removal in plan.remove.iter().take(MAX_REMOVALS) {
            let Some(entry) = entries.iter().find(|entry| entry.name() == removal.node) else { continue };
            if !self.knows_all_pods(context, &removal.node).await {
                return false;
            }
            if let Err(reason) = machines::remove_machine(context, &entry.token).await {
                tracing::info!(tenant = %context.cluster, reason, "failed to remove a machine; will retry");
                return false;
            }

            context.metrics.operations.increment("scale_down");
            let message = format!("removing node {}: {}", removal.node, removal.reason);
            for regarding in
                [machines::pool_reference(specs[removal.pool]), self.node_reference(&removal.node)]
            {
                context.record_event(COMPONENT, regarding, EventText::normal("ScaleDown", message.clone()));
            }
        }

        plan.remove.len() <= MAX_REMOVALS
    }

    /// Returns true if the plan has seen all pods of the node as they are now. A watch may lag behind.
    async fn knows_all_pods(&self, context: &CloudContext, node: &str) -> bool {
        let Ok(fields) = FieldSelector::parse(&format!("spec.nodeName={node}")) else { return false };
        let Ok(list) = context.api.list(&PODS, ListOptions { fields, ..ListOptions::default() }).await else {
            return false;
        };
        list.items
            .iter()
            .all(|pod| ObservedPod::from_object(pod).as_ref() == self.objects.pods.get(&key_of(pod)))
    }

    /// Records an Event for each new refusal. Returns false if some must wait for the next plan.
    fn report_refusals(&mut self, context: &CloudContext, plan: &AutoscalerPlan) -> bool {
        let mut previous = std::mem::take(&mut self.reported);
        let mut reported = BTreeMap::new();
        let mut changed = 0;

        let mut should_record = |key: &str, reason: &Arc<str>| {
            let is_new = previous.remove(key).as_ref() != Some(reason);
            changed += usize::from(is_new);
            if !is_new || changed <= MAX_REFUSAL_EVENTS {
                reported.insert(key.to_owned(), reason.clone());
            }
            is_new && changed <= MAX_REFUSAL_EVENTS
        };

        for blocked in &plan.blocked {
            let message: Arc<str> =
                format!("node {} is not removed: {}", blocked.node, blocked.reason).into();
            if should_record(&blocked.node, &message) {
                let text = EventText::normal("ScaleDownBlocked", &*message);
                context.record_event(COMPONENT, self.node_reference(&blocked.node), text);
            }
        }

        for (pod, reason) in &plan.refused {
            if should_record(&pod.uid, reason) {
                let text =
                    EventText::normal("NotTriggerScaleUp", format!("pod didn't trigger scale-up: {reason}"));
                context.record_event(COMPONENT, pod_reference(pod), text);
            }
        }

        self.reported = reported;
        changed <= MAX_REFUSAL_EVENTS
    }

    fn node_reference(&self, name: &str) -> InvolvedObject {
        let uid = self.objects.node(name).map_or(name, |node| node.uid.as_str());
        core_reference("Node", None, name, uid)
    }
}

/// Returns the description of a pool's provider. An old one is used while the provider fails, because the machines that
/// are starting must still be counted.
async fn describe(
    context: &CloudContext,
    desired: &DesiredCloudState,
    pool: &NodePoolSpec,
) -> Result<Arc<ProviderDescription>, String> {
    let (provider, _) = context.providers.choose(&pool.provider, &desired.provider)?;
    context.description(provider).await.or_else(|error| {
        let cached = context.state.lock().descriptions.get(provider).cloned();
        cached.map(|(description, _)| description).ok_or_else(|| error.with_remedy())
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

fn to_templates(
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

/// Returns false if a machine remains to be added.
async fn add_machines(
    context: &CloudContext,
    plan: &AutoscalerPlan,
    specs: &[&NodePoolSpec],
    pools: &[ScaledPool],
    entries: &[LedgerEntry],
) -> bool {
    let count_in_flight = |spec: &&NodePoolSpec| {
        entries
            .iter()
            .filter(|entry| pool_of(entry) == Some(spec.id) && entry.phase == LedgerPhase::Intended)
            .count()
    };
    let mut in_flight: Vec<usize> = specs.iter().map(count_in_flight).collect();

    let mut is_complete = true;
    for addition in &plan.add {
        if in_flight[addition.pool] >= MAX_CONCURRENT_CREATES {
            is_complete = false;
            continue;
        }
        in_flight[addition.pool] += 1;

        let spec = specs[addition.pool];
        let template = &pools[addition.pool].templates[addition.template];
        let name = match machines::add_machine(context, spec, &template.choice).await {
            Ok(name) => name,
            Err(reason) => {
                tracing::info!(tenant = %context.cluster, reason, "failed to add a machine; will retry");
                return false;
            }
        };

        let MachineChoice { machine_type, zone, spot } = &template.choice;
        let message = format!(
            "adding {} machine {name} to node pool {}{} for {} unschedulable pod(s); {machine_type} is the {} type that fits",
            if *spot { "spot" } else { "on-demand" },
            spec.name,
            if zone.is_empty() { String::new() } else { format!(" in zone {zone}") },
            addition.pods.len(),
            if template.price.is_some() { "cheapest" } else { "smallest" },
        );
        let pods = addition.pods.iter().take(MAX_POD_EVENTS_PER_MACHINE).map(|pod| pod_reference(pod));
        for regarding in pods.chain([machines::pool_reference(spec)]) {
            context.record_event(
                COMPONENT,
                regarding,
                EventText::normal("TriggeredScaleUp", message.clone()),
            );
        }
    }

    is_complete
}

fn pod_reference(pod: &PodInfo) -> InvolvedObject {
    core_reference("Pod", Some(pod.namespace.clone()), &pod.name, &pod.uid)
}

fn core_reference(kind: &str, namespace: Option<String>, name: &str, uid: &str) -> InvolvedObject {
    InvolvedObject {
        api_version: "v1".to_owned(),
        kind: kind.to_owned(),
        namespace,
        name: name.to_owned(),
        uid: uid.to_owned(),
        resource_version: String::new(),
    }
}

/// Returns the number of machines that an empty autoscaled pool adds for `pods`, if it may use all types and zones of
/// `description`. Nothing is created. The benchmarks measure this function.
pub fn count_planned_machines(
    pool: &NodePoolSpec,
    description: &ProviderDescription,
    pods: &[Arc<Object>],
) -> usize {
    let mut objects = ClusterObjects::default();
    for pod in pods {
        objects.store(WatchedKind::Pods, pod, true);
    }

    let choices = description.machine_types.iter().flat_map(|offered| {
        let in_zone = move |zone: &String| MachineChoice {
            machine_type: offered.name.clone(),
            zone: zone.clone(),
            spot: false,
        };
        description.zones.iter().map(in_zone)
    });
    let templates = to_templates(
        &SampleNodes::default(),
        pool,
        choices.collect(),
        description,
        &MachinePrices::default(),
    );

    let room = pool.config.size_limits(pool.size).1 as usize;
    let inputs = AutoscalerInputs {
        objects: &objects,
        pools: &[ScaledPool { room, templates, ..ScaledPool::default() }],
        machines: &[],
        local_volumes: None,
        unneeded_since: &BTreeMap::new(),
        now: Duration::ZERO,
    };
    plan(&inputs).add.len()
}
