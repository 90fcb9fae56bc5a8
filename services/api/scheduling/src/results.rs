//! Caches per-node filter and score results, so that equivalent pods can reuse them.
//!
//! A result is valid until its node changes. When thousands of equivalent pods are scheduled, each one
//! re-evaluates only the one or two nodes that changed since the previous pod, and then scans the cached
//! numbers.

use std::sync::Arc;

use crate::model::{NodeInfo, PodInfo, PodRequirements};
use crate::plugins::default_preemption::DryRunResult;
use crate::plugins::{
    FilterRejection, PluginContext, SchedulerPlugin, balanced_allocation, filter, image_locality,
    node_affinity, resources_fit, taint_toleration,
};

/// Maximum cached equivalence classes per cluster. Each takes 24 bytes per node.
const MAX_CLASSES: usize = 16;

/// The filter and score result of one pod on one node.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeResult {
    /// 0 if the node fits, `ABSENT` if the slot is empty, otherwise the number of the rejection.
    rejection: u16,
    /// The number of untolerated `PreferNoSchedule` taints.
    pub untolerated_soft_taints: i16,
    /// The summed weights of the matching preferred node affinity terms.
    pub preference: i32,
    /// The weighted sum of the other scores that depend only on this node.
    pub score: i64,
}

const ABSENT: u16 = u16::MAX;

#[derive(Debug, Default)]
pub(crate) struct ResultCache {
    classes: Vec<EquivalenceClass>,
    uses: u64,
}

#[derive(Debug)]
pub(crate) struct EquivalenceClass {
    requirements: Arc<PodRequirements>,
    scheduler: String,
    results: Vec<NodeResult>,
    rejections: Vec<(SchedulerPlugin, FilterRejection)>,
    /// Cached preemption dry runs, by slot.
    dry_runs: Vec<Option<DryRunResult>>,
    /// True if `untolerated_soft_taints` or `preference` was non-zero on some node.
    pub has_preferences: bool,
    /// The node change number and the image generation that the results reflect.
    last_change: u64,
    images_generation: u64,
    last_used: u64,
}

impl ResultCache {
    /// Returns false if the pod cannot share results. Volumes change independently of nodes, and a nominated
    /// pod may use room that is reserved for it alone.
    pub fn is_cacheable(pod: &PodInfo) -> bool {
        pod.requirements.claims.is_empty() && pod.nominated.is_empty()
    }
    /// Returns the results for the pod's equivalence class, updated for all node changes.
    pub fn results_for(&mut self, context: &PluginContext<'_>) -> &EquivalenceClass {
        self.find_or_insert(context)
    }
    /// Returns the cached preemption dry runs of the pod's class. Entries for changed nodes are `None`.
    pub fn dry_runs(&mut self, context: &PluginContext<'_>) -> &mut [Option<DryRunResult>] {
        let dry_runs = &mut self.find_or_insert(context).dry_runs;
        dry_runs.resize(context.nodes.slot_count(), None);
        dry_runs
    }
    fn find_or_insert(&mut self, context: &PluginContext<'_>) -> &mut EquivalenceClass {
        self.uses += 1;
        let requirements = &context.pod.requirements;
        let is_same = |class: &EquivalenceClass| {
            (Arc::ptr_eq(&class.requirements, requirements) || *class.requirements == **requirements)
                && class.scheduler == context.profile.scheduler
        };
        let index = match self.classes.iter().position(is_same) {
            Some(index) => index,
            None => {
                if self.classes.len() == MAX_CLASSES {
                    let oldest = self.classes.iter().enumerate().min_by_key(|(_, class)| class.last_used);
                    let oldest = oldest.map_or(0, |(index, _)| index);
                    self.classes.swap_remove(oldest);
                }
                self.classes.push(EquivalenceClass::new(context));
                self.classes.len() - 1
            }
        };
        let class = &mut self.classes[index];
        class.last_used = self.uses;
        class.catch_up(context);
        class
    }
    pub fn clear(&mut self) {
        self.classes.clear();
    }
}

impl EquivalenceClass {
    /// Computes results without caching them, for `only_slots` or for all nodes.
    pub fn uncached(context: &PluginContext<'_>, only_slots: Option<&[usize]>) -> EquivalenceClass {
        let mut class = EquivalenceClass::new(context);
        match only_slots {
            None => class.catch_up(context),
            Some(slots) => {
                class.results.resize(
                    context.nodes.slot_count(),
                    NodeResult { rejection: ABSENT, ..NodeResult::default() },
                );
                slots.iter().for_each(|slot| class.evaluate_slot(context, *slot));
            }
        }
        class
    }

    fn new(context: &PluginContext<'_>) -> EquivalenceClass {
        EquivalenceClass {
            requirements: context.pod.requirements.clone(),
            scheduler: context.profile.scheduler.clone(),
            results: Vec::new(),
            rejections: Vec::new(),
            dry_runs: Vec::new(),
            has_preferences: false,
            last_change: 0,
            images_generation: context.nodes.images_generation,
            last_used: 0,
        }
    }

    fn catch_up(&mut self, context: &PluginContext<'_>) {
        let nodes = context.nodes;
        let images_changed =
            self.images_generation != nodes.images_generation && !self.requirements.images.is_empty();
        let is_first_run = self.results.is_empty();
        self.results.resize(nodes.slot_count(), NodeResult { rejection: ABSENT, ..NodeResult::default() });
        match nodes.changed_since(self.last_change) {
            Some(slots) if !is_first_run && !images_changed => {
                slots.for_each(|slot| self.evaluate_slot(context, slot))
            }
            _ => {
                self.rejections.clear();
                self.dry_runs.clear();
                (0..nodes.slot_count()).for_each(|slot| self.evaluate_slot(context, slot));
            }
        }
        (self.last_change, self.images_generation) = (nodes.change_count(), nodes.images_generation);
    }
    fn evaluate_slot(&mut self, context: &PluginContext<'_>, slot: usize) {
        if let Some(dry_run) = self.dry_runs.get_mut(slot) {
            *dry_run = None;
        }
        self.results[slot] = match context.nodes.get(slot).map(|node| evaluate_node(context, node)) {
            None => NodeResult { rejection: ABSENT, ..NodeResult::default() },
            Some(Ok(result)) => {
                self.has_preferences |= result.untolerated_soft_taints != 0 || result.preference != 0;
                result
            }
            Some(Err(rejection)) => {
                NodeResult { rejection: self.intern_rejection(rejection), ..NodeResult::default() }
            }
        };
    }
    /// Returns the number of this rejection. Rejections are deduplicated because there are few distinct ones.
    fn intern_rejection(&mut self, rejection: (SchedulerPlugin, FilterRejection)) -> u16 {
        let index = self.rejections.iter().position(|existing| *existing == rejection).unwrap_or_else(|| {
            self.rejections.push(rejection);
            self.rejections.len() - 1
        });
        // Overflowing a `u16` would need as many distinct extended resources. The excess rejections then
        // share one message.
        u16::try_from(index + 1).unwrap_or(ABSENT - 1).min(ABSENT - 1)
    }

    /// Returns the slots of the nodes that pass all filters.
    pub fn feasible_slots(&self) -> Vec<usize> {
        let mut slots = Vec::with_capacity(self.results.len());
        slots.extend(
            self.results.iter().enumerate().filter(|(_, result)| result.rejection == 0).map(|(slot, _)| slot),
        );
        slots
    }
    pub fn result(&self, slot: usize) -> &NodeResult {
        &self.results[slot]
    }
    /// Returns each rejection with the slots that it applies to.
    pub fn rejected_slots(&self) -> impl Iterator<Item = (&(SchedulerPlugin, FilterRejection), Vec<usize>)> {
        let mut slots = vec![Vec::new(); self.rejections.len()];
        for (slot, result) in
            self.results.iter().enumerate().filter(|(_, result)| !matches!(result.rejection, 0 | ABSENT))
        {
            slots[usize::from(result.rejection) - 1].push(slot);
        }
        self.rejections.iter().zip(slots).filter(|(_, slots)| !slots.is_empty())
    }
}

/// Runs the per-node filter and score plug-ins.
fn evaluate_node(
    context: &PluginContext<'_>,
    node: &NodeInfo,
) -> Result<NodeResult, (SchedulerPlugin, FilterRejection)> {
    // Room that is reserved for nominated pods of equal or higher priority is not free. The pod must fit with
    // them, and also without them in case they never arrive.
    if let Some(node_with_nominees) = with_nominees(context, node) {
        filter(context, &node_with_nominees)?;
    }
    filter(context, node)?;
    let narrow = |value: i64| i32::try_from(value).unwrap_or(i32::MAX);
    Ok(NodeResult {
        rejection: 0,
        untolerated_soft_taints: i16::try_from(taint_toleration::count_untolerated_soft_taints(
            context.pod,
            node,
        ))
        .unwrap_or(i16::MAX),
        preference: narrow(node_affinity::preference(context, node)),
        score: node_score(context, node),
    })
}

/// Returns the weighted sum of the scores that depend only on this node.
pub(crate) fn node_score(context: &PluginContext<'_>, node: &NodeInfo) -> i64 {
    let weigh = |plugin: SchedulerPlugin, score: fn(&PluginContext<'_>, &NodeInfo) -> i64| match context
        .profile
        .weight(plugin)
    {
        0 => 0,
        weight => weight * score(context, node),
    };
    weigh(SchedulerPlugin::NodeResourcesFit, resources_fit::score)
        + weigh(SchedulerPlugin::NodeResourcesBalancedAllocation, balanced_allocation::score)
        + weigh(SchedulerPlugin::ImageLocality, image_locality::score)
}

/// Returns a copy of the node with its nominated pods of equal or higher priority added, or `None` if there
/// are none.
pub(crate) fn with_nominees(context: &PluginContext<'_>, node: &NodeInfo) -> Option<NodeInfo> {
    let relevant_nominees = || nominees(context, node);
    relevant_nominees().next()?;
    let mut node_with_nominees = node.clone();
    relevant_nominees().for_each(|pod| node_with_nominees.add(pod.clone()));
    Some(node_with_nominees)
}
pub(crate) fn nominees<'a>(
    context: &PluginContext<'a>,
    node: &'a NodeInfo,
) -> impl Iterator<Item = &'a Arc<PodInfo>> + use<'a> {
    let pod = context.pod;
    node.nominees.iter().filter(move |other| other.priority() >= pod.priority() && other.uid != pod.uid)
}
