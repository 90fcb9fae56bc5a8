//! Chooses the optional moves that even out the cells and repair placements that break the rule.
//!
//! A move needs a clear gain, and the conditions for giving and for receiving a replica are far apart. No move
//! therefore makes its own reversal worthwhile.
//!
//! Not here: the pace of the moves (the manager).

use base_ids::CellId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ObservedCell, ObservedCells, PRESSURE_PERCENT, PlacementRule, without};
use crate::replication::{ClusterReplicas, MembershipChange, PlanError, check_quorum};

/// A cell receives replicas only with this share of free memory and disk: twice the share at which it would
/// give them away again.
const MIN_TARGET_FREE_PERCENT: u64 = 2 * PRESSURE_PERCENT;
/// A cell keeps this many replicas above its share, or a tenth if that is more. A move copies a whole cluster,
/// which is too costly for a smaller imbalance.
const MIN_SLACK: u32 = 2;

/// The state of the rebalancer, and the clusters whose replicas are not where they should be.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RebalanceStatus {
    /// True if the operator has paused rebalancing. Drains and replacements continue.
    pub paused: bool,
    /// The rebalancer's current activity, or the reason why it waits. May be a few seconds old.
    pub message: String,
    /// Number of clusters whose replicas are changing, for any reason.
    pub changing: u32,
    /// Number of clusters that lack a replica, have one on a draining or dead cell, or break the placement
    /// rule.
    pub waiting: u32,
    /// Up to 20 of the waiting clusters that cannot be changed now, each with the reason.
    pub blocked: Vec<String>,
}

/// Request to pause or resume rebalancing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateRebalance {
    pub paused: bool,
}

/// Returns true if moving one replica from `source` to `target` is worth its cost.
fn is_worth_moving(source: &ObservedCell, target: &ObservedCell) -> bool {
    let kept = source.replicas.saturating_sub(MIN_SLACK.max(source.replicas / 10));
    let is_fuller = u64::from(kept) * u64::from(target.capacity)
        > (u64::from(target.replicas) + 1) * u64::from(source.capacity);
    target.shard == source.shard
        && target.free_percent() >= MIN_TARGET_FREE_PERCENT
        && (is_fuller || source.free_percent() < PRESSURE_PERCENT)
}

/// Returns the shared cells that should give replicas away, fullest first.
pub fn overloaded_cells(fleet: &ObservedCells) -> Vec<CellId> {
    let shared = || fleet.iter().filter(|(_, cell)| !cell.dedicated);
    let targets: Vec<&ObservedCell> =
        shared().map(|(_, cell)| cell).filter(|cell| cell.check_available().is_ok()).collect();
    let mut sources: Vec<_> = shared()
        .filter(|(_, cell)| cell.reachable && !cell.is_evacuating() && cell.replicas > 0)
        .filter(|(_, cell)| targets.iter().any(|target| is_worth_moving(cell, target)))
        .collect();
    sources.sort_by_key(|(_, cell)| {
        let share = (u64::from(cell.replicas) << 30) / u64::from(cell.capacity.max(1));
        (cell.free_percent() >= PRESSURE_PERCENT, std::cmp::Reverse(share))
    });
    sources.into_iter().map(|(id, _)| *id).collect()
}

/// Plans moving a cluster's replica off the overloaded cell `from`. Returns `None` if no cell is a clear
/// improvement, if one of the cluster's replicas is unavailable, or if the cluster must be isolated.
pub fn plan_rebalance(
    replicas: &ClusterReplicas,
    fleet: &ObservedCells,
    from: CellId,
) -> Option<MembershipChange> {
    let is_healthy = replicas.members.iter().all(|cell| replicas.is_available(*cell, fleet));
    let may_move = is_healthy && replicas.is_settled() && replicas.isolation.is_shared();
    if !may_move || !replicas.members.contains(&from) || replicas.has_other_shard(fleet) {
        return None;
    }
    let rule = PlacementRule::for_cluster(fleet, replicas);
    let others = without(&replicas.members, from);
    let max_in_zone = rule.check_spread(from, &others).unwrap_or(usize::MAX);
    let target = rule.best(&others, |target| {
        replicas.check_unused(target).is_ok()
            && is_worth_moving(&fleet[&from], &fleet[&target])
            // With two zones the rule sets no limit, but a move must not gather the replicas in one.
            && rule.check_spread(target, &others).is_ok_and(|in_zone| in_zone <= max_in_zone)
    })?;
    Some(MembershipChange { join: vec![target], leave: vec![from] })
}

/// Plans moving one replica that breaks the rule, for example because the fleet has gained its third zone.
/// The result is empty if none does.
///
/// # Errors
/// Fails if the cluster has no quorum, or no cell can take such a replica.
pub fn plan_repair(replicas: &ClusterReplicas, fleet: &ObservedCells) -> Result<MembershipChange, PlanError> {
    let rule = PlacementRule::for_cluster(fleet, replicas);
    let mut misplaced = replicas.members.clone();
    misplaced.retain(|cell| rule.violation(*cell, &replicas.members).is_some());
    if misplaced.is_empty() || replicas.has_other_shard(fleet) {
        return Ok(MembershipChange::default());
    }
    check_quorum(replicas, fleet)?;
    misplaced.sort_by_key(|cell| (replicas.is_available(*cell, fleet), replicas.leader == Some(*cell)));
    let plan_from = |from: CellId| {
        let others = without(&replicas.members, from);
        let target = rule.best(&others, |target| replicas.check_unused(target).is_ok())?;
        Some(MembershipChange { join: vec![target], leave: vec![from] })
    };
    misplaced.into_iter().find_map(plan_from).ok_or(replicas.no_room(1, 0))
}
