//! The rule that decides which cell may take a replica, and which cell is best.
//!
//! Start reading at [`PlacementRule`]. Creation ([`place`]), resizing, moving, draining (`replication`) and
//! [`rebalance`] all use it, and [`explain`] shows its verdicts. The functions take the last observed state
//! of the fleet. They read no clock and do no I/O, so a decision can be reproduced from a bug report. The functions
//! for a new cluster take only the cells of its shard.
//!
//! Not here: which replicas of a running cluster must change (`replication`).

pub mod explain;
pub mod rebalance;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use base_ids::{CellId, Slug};

use crate::Isolation;
use crate::fleet::CellResources;
use crate::replication::{CellState, ClusterReplicas};
use crate::shard::ShardName;

/// With fewer zones, the loss of one zone can always take a quorum, so zones are only a preference.
const MIN_ZONES_FOR_LIMIT: usize = 3;
/// A cell takes no replica if less than this share of its memory or disk is free. The absolute amounts cap
/// that reserve, so that large machines do not waste space.
const RESERVE_PERCENT: u64 = 5;
const MAX_MEMORY_RESERVE_BYTES: u64 = 256 << 20;
const MAX_DISK_RESERVE_BYTES: u64 = 1 << 30;
/// A cell with less free memory or disk ranks last, and the rebalancer moves replicas off it.
const PRESSURE_PERCENT: u64 = 10;
/// Assumed for a cell that has not reported yet, so that it is neither preferred nor avoided.
const UNKNOWN_FREE_PERCENT: u64 = 50;
/// Number of replicas that a cell may get ahead of the others before its reports show their cost.
const MAX_BURST: u32 = 8;

/// A cell as last observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedCell {
    pub name: Slug,
    /// Empty if unknown. Unknown zones and hosts count as distinct from all others.
    pub zone: String,
    pub host: String,
    pub shard: ShardName,
    /// True if the cell takes only one replica, of a cluster that must be isolated.
    pub dedicated: bool,
    pub state: CellState,
    /// True if the manager reaches the cell, and its disk is not stalled.
    pub reachable: bool,
    pub disk_stalled: bool,
    /// True if the cell has been down or stalled for so long that its replicas are replaced.
    pub dead: bool,
    /// True if the cell reports that its disk is full.
    pub full: bool,
    /// Number of replicas that the cell hosts. `capacity` is its maximum.
    pub replicas: u32,
    pub capacity: u32,
    /// Number of replicas that were placed here so recently that `replicas` or `resources` may lack them.
    pub recent: u32,
    pub resources: Option<CellResources>,
}

/// The observed state of all cells.
pub type ObservedCells = BTreeMap<CellId, ObservedCell>;

impl ObservedCell {
    /// Returns true if the cell's replicas should move to other cells.
    pub fn is_evacuating(&self) -> bool {
        self.dead || self.state != CellState::Active
    }

    /// Returns true if this is a dedicated cell that can take a replica now.
    pub fn is_free_dedicated(&self) -> bool {
        self.dedicated && self.check_available().is_ok()
    }

    /// Checks that the cell is of the kind that clusters with `isolation` use.
    pub(crate) fn check_kind(&self, isolation: Isolation) -> Result<(), Rejection> {
        match (isolation, self.dedicated) {
            (Isolation::Shared, true) => Err(Rejection::DedicatedCell),
            (Isolation::Dedicated, false) => Err(Rejection::SharedCell),
            _ => Ok(()),
        }
    }

    /// Returns the free share of the memory or of the disk, whichever is smaller.
    fn free_percent(&self) -> u64 {
        let Some(resources) = self.resources else { return UNKNOWN_FREE_PERCENT };
        let percent = |free: u64, total: u64| {
            free.saturating_mul(100).checked_div(total).unwrap_or(UNKNOWN_FREE_PERCENT).min(100)
        };
        percent(resources.memory_free_bytes, resources.memory_total_bytes)
            .min(percent(resources.disk_free_bytes, resources.disk_total_bytes))
    }

    /// Checks the conditions that do not depend on the cluster.
    fn check_available(&self) -> Result<(), Rejection> {
        let resources = self.resources.unwrap_or_default();
        let reserve = |total: u64, max: u64| (total / 100 * RESERVE_PERCENT).min(max);
        if self.state != CellState::Active {
            Err(Rejection::NotActive(self.state))
        } else if self.disk_stalled {
            Err(Rejection::DiskStalled)
        } else if !self.reachable {
            Err(Rejection::Unreachable)
        } else if self.dedicated && self.replicas > 0 {
            Err(Rejection::Occupied)
        } else if self.replicas >= self.capacity {
            Err(Rejection::AtCapacity)
        } else if self.full
            || resources.disk_free_bytes < reserve(resources.disk_total_bytes, MAX_DISK_RESERVE_BYTES)
        {
            Err(Rejection::LowDisk)
        } else if resources.memory_free_bytes
            < reserve(resources.memory_total_bytes, MAX_MEMORY_RESERVE_BYTES)
        {
            Err(Rejection::LowMemory)
        } else {
            Ok(())
        }
    }
}

/// The reason why a cell may not take a replica of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("the cell is not registered")]
    Unknown,
    #[error("the cell already has a replica")]
    HasReplica,
    #[error("the cell lacks the cluster's cloud provider, or has not deleted an earlier replica yet")]
    Excluded,
    #[error("the cell is in another shard")]
    OtherShard,
    #[error("the cell is dedicated, and the cluster is not isolated")]
    DedicatedCell,
    #[error("the cell is shared, and the cluster must be isolated")]
    SharedCell,
    #[error("the dedicated cell is in use")]
    Occupied,
    #[error("the cell is {}", .0.as_str())]
    NotActive(CellState),
    #[error("the cell is unreachable")]
    Unreachable,
    #[error("the cell's disk is stalled")]
    DiskStalled,
    #[error("the cell has its maximum number of replicas")]
    AtCapacity,
    #[error("the cell has too little free disk space")]
    LowDisk,
    #[error("the cell has too little free memory")]
    LowMemory,
    #[error("another replica is on the same host")]
    SameHost,
    #[error("a majority of the replicas would be in one zone")]
    ZoneQuorum,
}

/// The order of eligible cells. Lower is better, and earlier fields count first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    replicas_in_zone: usize,
    under_pressure: bool,
    bursts: u32,
    /// Replicas per capacity, divided by the free share of memory or disk.
    load: u64,
}

/// The placement rule for clusters with a given number of replicas.
///
/// No two replicas share a host. If the fleet has three zones, no zone has a majority of the replicas. A zone
/// counts until all of its cells are marked as lost, so neither an outage nor a drain weakens the rule.
///
/// A cluster that must be isolated uses only dedicated cells, and every other cluster only shared cells. Only the cells
/// of the cluster's shard count, also for the number of zones.
#[derive(Debug, Clone, Copy)]
pub struct PlacementRule<'a> {
    fleet: &'a ObservedCells,
    max_per_zone: Option<usize>,
    isolation: Isolation,
    /// `None` if `fleet` has only the cells of the cluster's shard.
    shard: Option<&'a ShardName>,
}

impl<'a> PlacementRule<'a> {
    /// Returns the rule for a new cluster on shared cells. `fleet` must have only the cells of its shard.
    pub fn new(fleet: &'a ObservedCells, replicas: u8) -> PlacementRule<'a> {
        PlacementRule::with_isolation(fleet, None, replicas, Isolation::Shared)
    }

    pub fn for_cluster(fleet: &'a ObservedCells, cluster: &'a ClusterReplicas) -> PlacementRule<'a> {
        PlacementRule::with_isolation(fleet, Some(&cluster.shard), cluster.desired, cluster.isolation)
    }

    /// Like [`PlacementRule::for_cluster`], but as if the cluster were not isolated.
    pub(crate) fn on_shared_cells(
        fleet: &'a ObservedCells,
        cluster: &'a ClusterReplicas,
    ) -> PlacementRule<'a> {
        PlacementRule::with_isolation(fleet, Some(&cluster.shard), cluster.desired, Isolation::Shared)
    }

    fn with_isolation(
        fleet: &'a ObservedCells,
        shard: Option<&'a ShardName>,
        replicas: u8,
        isolation: Isolation,
    ) -> PlacementRule<'a> {
        let mut zones = BTreeSet::new();
        // A zone with only dedicated cells is of no use to a cluster on shared cells.
        let mut counted = fleet.values().filter(|cell| {
            cell.state != CellState::Lost
                && shard.is_none_or(|shard| cell.shard == *shard)
                && !cell.zone.is_empty()
                && (!cell.dedicated || isolation.is_dedicated())
        });
        let has_limit = replicas > 1
            && counted.any(|cell| zones.insert(cell.zone.as_str()) && zones.len() >= MIN_ZONES_FOR_LIMIT);
        PlacementRule {
            fleet,
            max_per_zone: has_limit.then_some(usize::from(replicas / 2)),
            isolation,
            shard,
        }
    }

    /// Checks that a replica on `cell` is far enough from the replicas on `others`. Returns the number of
    /// those that are in its zone.
    pub(crate) fn check_spread(&self, cell: CellId, others: &[CellId]) -> Result<usize, Rejection> {
        let cell = self.fleet.get(&cell).ok_or(Rejection::Unknown)?;
        let mut in_zone = 0;
        for other in others.iter().filter_map(|other| self.fleet.get(other)) {
            if !cell.host.is_empty() && cell.host == other.host {
                return Err(Rejection::SameHost);
            }
            in_zone += usize::from(!cell.zone.is_empty() && cell.zone == other.zone);
        }
        if self.max_per_zone.is_some_and(|max| in_zone >= max) {
            Err(Rejection::ZoneQuorum)
        } else {
            Ok(in_zone)
        }
    }

    /// Checks that `id` may take a new replica in addition to those on `others`, and ranks it.
    pub(crate) fn check(&self, id: CellId, others: &[CellId]) -> Result<Rank, Rejection> {
        let cell = self.fleet.get(&id).ok_or(Rejection::Unknown)?;
        if others.contains(&id) {
            return Err(Rejection::HasReplica);
        }
        if self.shard.is_some_and(|shard| cell.shard != *shard) {
            return Err(Rejection::OtherShard);
        }
        cell.check_kind(self.isolation)?;
        cell.check_available()?;
        let free_percent = cell.free_percent();
        // Tenths, so that small fluctuations do not reorder equal cells.
        let room = u64::from(cell.capacity) * (free_percent / 10 + 1);
        Ok(Rank {
            replicas_in_zone: self.check_spread(id, others)?,
            under_pressure: free_percent < PRESSURE_PERCENT,
            bursts: cell.recent / MAX_BURST,
            load: ((u64::from(cell.replicas) + u64::from(cell.recent) + 1) << 30) / room,
        })
    }

    /// Returns the best of the `allowed` cells for a replica in addition to those on `others`. Ties go to the
    /// lower ID.
    pub(crate) fn best(&self, others: &[CellId], allowed: impl Fn(CellId) -> bool) -> Option<CellId> {
        let ranked = self.fleet.keys().filter_map(|id| Some((self.check(*id, others).ok()?, *id)));
        ranked.filter(|(_, id)| allowed(*id)).min().map(|(_, id)| id)
    }

    /// Like [`PlacementRule::best`], for a replica that leaves `from`. One that changes between a shared and a
    /// dedicated cell stays on its host if it can: the copy is local, and the cluster keeps its zones.
    pub(crate) fn best_replacement(
        &self,
        from: CellId,
        others: &[CellId],
        allowed: impl Fn(CellId) -> bool,
    ) -> Option<CellId> {
        let source = self.fleet.get(&from).filter(|cell| cell.check_kind(self.isolation).is_err());
        let on_same_host = source
            .and_then(|source| self.best(others, |id| allowed(id) && self.fleet[&id].host == source.host));
        on_same_host.or_else(|| self.best(others, allowed))
    }

    /// Adds the best of the `allowed` cells to `cells` until there are `count`, or no cell is eligible.
    pub(crate) fn fill(&self, cells: &mut Vec<CellId>, count: usize, allowed: impl Fn(CellId) -> bool) {
        while cells.len() < count
            && let Some(cell) = self.best(cells, &allowed)
        {
            cells.push(cell);
        }
    }

    /// Returns up to `count` of `candidates` that are far enough from each other, preferring earlier ones.
    pub(crate) fn spread(&self, candidates: impl IntoIterator<Item = CellId>, count: usize) -> Vec<CellId> {
        let mut chosen = Vec::new();
        for cell in candidates {
            if chosen.len() == count {
                break;
            }
            if self.check_spread(cell, &chosen).is_ok() {
                chosen.push(cell);
            }
        }
        chosen
    }

    /// Returns the way in which the replica on `cell` is too close to the other replicas on `cells`, if any.
    pub fn violation(&self, cell: CellId, cells: &[CellId]) -> Option<Rejection> {
        self.check_spread(cell, &without(cells, cell)).err()
    }
}

pub(crate) fn without(cells: &[CellId], removed: CellId) -> Vec<CellId> {
    cells.iter().copied().filter(|cell| *cell != removed).collect()
}

/// The reason why a new cluster cannot be placed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("the fleet has no cells for this organization; start one")]
    NoCells,
    /// Retrying does not help until cells are added.
    #[error("{replicas} replicas need {replicas} cells, and the fleet has {cells}")]
    TooFewCells { replicas: u8, cells: usize },
    /// Retrying does not help until cells are added on other hosts or in other zones.
    #[error(
        "{replicas} replicas need {replicas} hosts, without a majority in one of three zones, and the \
         fleet allows only {possible}"
    )]
    TooFewHosts { replicas: u8, possible: usize },
    /// A later retry may succeed.
    #[error(
        "too few cells can take a replica ({found} of at least {needed}): {unreachable} are unreachable \
         or stalled, and {full} are full or draining"
    )]
    NoRoom { needed: usize, found: usize, unreachable: usize, full: usize },
}

/// Returns the number of replicas for a cluster that requests none: three if the fleet has the hosts for
/// them, otherwise one. Cells that are unavailable for now count, so an outage does not change the default.
pub fn default_replicas(fleet: &ObservedCells) -> u8 {
    if possible_replicas(fleet, 3) == 3 { 3 } else { 1 }
}

/// Returns how many of `replicas` could be placed if all shared cells that are not lost were available.
fn possible_replicas(fleet: &ObservedCells, replicas: u8) -> usize {
    let cells = fleet.iter().filter(|(_, cell)| !cell.dedicated && cell.state != CellState::Lost);
    PlacementRule::new(fleet, replicas).spread(cells.map(|(id, _)| *id), usize::from(replicas)).len()
}

/// Returns how many of `replicas` could be on dedicated cells, for a cluster that now has replicas on `cells`.
///
/// Unused cells count even while they are unreachable, because a cell restarts after a cluster has left it. With
/// `on_demand`, a dedicated cell can be started next to every shared cell.
pub fn possible_dedicated_replicas(
    fleet: &ObservedCells,
    replicas: u8,
    cells: &[CellId],
    on_demand: bool,
) -> usize {
    let usable = fleet.iter().filter(|(id, cell)| {
        let is_unused = cell.replicas == 0 || cells.contains(id);
        !cell.is_evacuating() && if cell.dedicated { is_unused } else { on_demand }
    });
    let rule = PlacementRule::with_isolation(fleet, None, replicas, Isolation::Dedicated);
    rule.spread(usable.map(|(id, _)| *id), usize::from(replicas)).len()
}

/// Chooses the shared cells for a new cluster. The first one creates the Raft group and becomes its leader.
///
/// While cells are unavailable, the result may have fewer than `replicas` cells, but always a majority.
///
/// # Errors
/// Returns a [`PlacementError`] if the fleet is too small, or not even a majority can be placed now.
pub fn place(fleet: &ObservedCells, replicas: u8) -> Result<Vec<CellId>, PlacementError> {
    let desired = usize::from(replicas);
    let shared = || fleet.values().filter(|cell| !cell.dedicated);
    match shared().count() {
        0 => return Err(PlacementError::NoCells),
        cells if cells < desired => return Err(PlacementError::TooFewCells { replicas, cells }),
        _ => {}
    }

    let mut chosen = Vec::new();
    PlacementRule::new(fleet, replicas).fill(&mut chosen, desired, |_| true);
    if chosen.len() < desired {
        let possible = possible_replicas(fleet, replicas);
        if replicas > 1 && possible < desired {
            return Err(PlacementError::TooFewHosts { replicas, possible });
        }
    }

    let needed = desired / 2 + 1;
    if chosen.len() < needed {
        return Err(PlacementError::NoRoom {
            needed,
            found: chosen.len(),
            unreachable: shared().filter(|cell| !cell.reachable).count(),
            full: shared().filter(|cell| cell.reachable && cell.check_available().is_err()).count(),
        });
    }

    // Rotate the list, to spread leaders over equally loaded cells.
    let offset = fleet[&chosen[0]].replicas as usize % chosen.len();
    chosen.rotate_left(offset);
    Ok(chosen)
}

/// Chooses up to `replicas` shared cells for a new cluster from `candidates`. The result may be empty.
pub fn place_among(fleet: &ObservedCells, replicas: u8, candidates: &[CellId]) -> Vec<CellId> {
    let mut chosen = Vec::new();
    let rule = PlacementRule::new(fleet, replicas);
    rule.fill(&mut chosen, usize::from(replicas), |cell| candidates.contains(&cell));
    chosen
}
