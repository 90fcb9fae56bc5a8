//! Plans the placement of running clusters' replicas and leaders.
//!
//! [`plan`] decides which cells join and leave one cluster, [`plan_move`] plans a move that the operator
//! requested, and [`balance`] decides which leaders to transfer. They take the last observed state of the
//! fleet, read no clock and do no I/O.
//!
//! Not here: cells for a new cluster (`placement`), and the safe order of a change's steps (the manager and
//! the store).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base_ids::{CellId, ClusterId, Slug};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Allowed difference between two cells' leader counts. A transfer restarts a cluster's controllers, which is
/// too costly for a smaller imbalance.
const LEADER_SLACK: usize = 2;

/// Checks that `replicas` is 1, 3 or 5. The error is a message for the API's caller.
pub fn check_replicas(replicas: u8) -> Result<(), String> {
    match replicas {
        1 | 3 | 5 => Ok(()),
        _ => Err(format!("a cluster must have 1, 3 or 5 replicas, not {replicas}")),
    }
}

/// The administrative state of a cell, set by the operator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CellState {
    #[default]
    Active,
    /// The cell receives no new replicas and leads no clusters. Its replicas move to cells with room.
    Draining,
    /// Like `draining`, but the cell is not expected to return, so deletions do not wait for it.
    Lost,
}

impl CellState {
    pub fn as_str(self) -> &'static str {
        match self {
            CellState::Active => "active",
            CellState::Draining => "draining",
            CellState::Lost => "lost",
        }
    }
    pub fn parse(text: &str) -> Option<CellState> {
        [CellState::Active, CellState::Draining, CellState::Lost]
            .into_iter()
            .find(|state| state.as_str() == text)
    }
}

/// Request to change a cell's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateCell {
    pub state: CellState,
}

/// Request to change a cluster's number of replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResizeCluster {
    /// The new number of replicas: 1, 3 or 5.
    #[serde(deserialize_with = "crate::required_whole_number")]
    #[schema(minimum = 1, maximum = 5)]
    pub replicas: u8,
}

/// Request to move one of a cluster's replicas to another cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveReplica {
    /// Name of the cell that currently has the replica.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub from: Slug,
    /// Name of the target cell, which must not have a replica of the cluster. Defaults to the least loaded
    /// cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub to: Option<Slug>,
}

/// A cell as last observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedCell {
    pub reachable: bool,
    /// True if the cell is draining, lost, or has been unreachable for too long.
    pub evacuating: bool,
    /// Number of replicas that the cell hosts. `capacity` is its maximum.
    pub replicas: u32,
    pub capacity: u32,
}

/// The observed state of all cells.
pub type ObservedCells = BTreeMap<CellId, ObservedCell>;

/// The cells of one cluster's replicas, by role.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterReplicas {
    pub desired: u8,
    pub members: Vec<CellId>,
    pub joining: Vec<CellId>,
    pub leaving: Vec<CellId>,
    /// Cells that cannot take a replica, because they lack the cluster's cloud provider or still have a stale
    /// replica.
    pub excluded: Vec<CellId>,
    /// Members whose cell is reachable but cannot open the replica.
    pub unreadable: Vec<CellId>,
    pub leader: Option<CellId>,
}

impl ClusterReplicas {
    /// Returns the cells that will have a replica after the current change.
    pub fn staying(&self) -> Vec<CellId> {
        self.members.iter().chain(&self.joining).copied().collect()
    }

    /// Returns true if no cell is joining or leaving.
    pub fn is_settled(&self) -> bool {
        self.joining.is_empty() && self.leaving.is_empty()
    }
}

/// A membership change. The `join` cells get a replica, and the `leave` cells lose theirs once the new
/// replicas are voters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipChange {
    pub join: Vec<CellId>,
    pub leave: Vec<CellId>,
}

/// The reason why a change cannot start now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("the change needs {needed} more cells that can take a replica, but only {found} can")]
    NoRoom { needed: usize, found: usize },
    #[error("most of the cluster's replicas are unreachable or unreadable")]
    NoQuorum,
    #[error("the cluster has no replica on the source cell")]
    NoReplicaOnSource,
    #[error("the target cell already has a replica, or is unreachable, full or draining")]
    UnsuitableTarget,
}

/// Plans the change that gives a cluster its desired number of replicas and moves them off evacuating cells.
/// The result is empty if nothing needs to change.
///
/// A replica with no available target stays where it is, so a drain never shrinks a cluster.
///
/// # Errors
/// [`PlanError::NoQuorum`] if most members are unavailable, and [`PlanError::NoRoom`] if there are too few
/// cells to reach the desired number.
pub fn plan(replicas: &ClusterReplicas, fleet: &ObservedCells) -> Result<MembershipChange, PlanError> {
    check_quorum(replicas, fleet)?;
    let mut staying = replicas.staying();
    // Sort the replicas that are most worth keeping first.
    staying.sort_by_key(|id| {
        let key = |cell: &ObservedCell| {
            (!cell.reachable, cell.evacuating, replicas.leader != Some(*id), cell.replicas)
        };
        fleet.get(id).map_or((true, true, true, 0), key)
    });
    let desired = usize::from(replicas.desired);
    let mut leave = staying.split_off(desired.min(staying.len()));
    let (needed, mut join) = (desired - staying.len(), free_cells(replicas, fleet));
    let spare = join.len().checked_sub(needed).ok_or(PlanError::NoRoom { needed, found: join.len() })?;
    let evacuating = staying.iter().rev().filter(|id| fleet.get(id).is_some_and(|cell| cell.evacuating));
    let moving: Vec<CellId> = evacuating.take(spare).copied().collect();
    join.truncate(needed + moving.len());
    leave.extend(moving);
    Ok(MembershipChange { join, leave })
}

/// Plans moving the replica on `from` to the cell `to`, or to the least loaded cell.
///
/// # Errors
/// Fails if `from` has no replica, the cluster has no quorum, or there is no suitable target.
pub fn plan_move(
    replicas: &ClusterReplicas,
    fleet: &ObservedCells,
    from: CellId,
    to: Option<CellId>,
) -> Result<MembershipChange, PlanError> {
    if !replicas.members.contains(&from) {
        return Err(PlanError::NoReplicaOnSource);
    }
    check_quorum(replicas, fleet)?;
    let target = free_cells(replicas, fleet).into_iter().find(|cell| to.is_none_or(|to| to == *cell));
    let no_target_error =
        if to.is_some() { PlanError::UnsuitableTarget } else { PlanError::NoRoom { needed: 1, found: 0 } };
    Ok(MembershipChange { join: vec![target.ok_or(no_target_error)?], leave: vec![from] })
}

/// A transfer of one cluster's leadership from one cell to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderTransfer {
    pub cluster: ClusterId,
    pub from: CellId,
    pub to: CellId,
}

/// Returns the transfers that move leaders off evacuating cells and balance them across the others.
pub fn balance(clusters: &[(ClusterId, ClusterReplicas)], fleet: &ObservedCells) -> Vec<LeaderTransfer> {
    let eligible = fleet.iter().filter(|(_, cell)| cell.reachable && !cell.evacuating);
    let mut leader_counts: BTreeMap<CellId, usize> = eligible.map(|(id, _)| (*id, 0)).collect();
    let mut leaders: Vec<_> = clusters
        .iter()
        .filter_map(|(cluster, replicas)| Some((*cluster, replicas.leader?, replicas)))
        .collect();
    for (_, leader, _) in &leaders {
        leader_counts.entry(*leader).and_modify(|count| *count += 1);
    }
    leaders.sort_by_key(|(_, leader, _)| Reverse(leader_counts.get(leader).copied().unwrap_or(usize::MAX)));
    let mut transfers = Vec::new();
    for (cluster, from, replicas) in leaders {
        let least_loaded =
            replicas.members.iter().filter_map(|cell| Some((*leader_counts.get(cell)?, *cell))).min();
        let Some((fewest, to)) = least_loaded else { continue };
        if leader_counts.get(&from).is_none_or(|source_count| *source_count > fewest + LEADER_SLACK) {
            leader_counts.entry(from).and_modify(|count| *count -= 1);
            leader_counts.insert(to, fewest + 1);
            transfers.push(LeaderTransfer { cluster, from, to });
        }
    }
    transfers
}

/// Checks that most members are available. It skips a change in progress, because only the Raft group knows
/// its current voters.
fn check_quorum(replicas: &ClusterReplicas, fleet: &ObservedCells) -> Result<(), PlanError> {
    let available = replicas.members.iter().filter(|id| fleet.get(id).is_some_and(|cell| cell.reachable));
    let available = available.filter(|id| !replicas.unreadable.contains(id));
    if replicas.is_settled() && available.count() * 2 <= replicas.members.len() {
        return Err(PlanError::NoQuorum);
    }
    Ok(())
}

/// Returns the cells that can take a replica of this cluster, least loaded first.
fn free_cells(replicas: &ClusterReplicas, fleet: &ObservedCells) -> Vec<CellId> {
    let unavailable = [&replicas.members, &replicas.joining, &replicas.leaving, &replicas.excluded];
    let mut free: Vec<(u32, CellId)> = fleet
        .iter()
        .filter(|(_, cell)| cell.reachable && !cell.evacuating && cell.replicas < cell.capacity)
        .filter(|(id, _)| !unavailable.iter().any(|cells| cells.contains(id)))
        .map(|(id, cell)| (cell.replicas, *id))
        .collect();
    free.sort_unstable();
    free.into_iter().map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: usize) -> CellId {
        format!("00000000-0000-0000-0000-{index:012}").parse().unwrap()
    }

    /// One letter per cell: `.` healthy, `d` draining, `a` unreachable, `x` lost, `f` full.
    fn fleet(cells: &str) -> ObservedCells {
        let cell = |letter| ObservedCell {
            reachable: !"ax".contains(letter),
            evacuating: "dx".contains(letter),
            replicas: u32::from(letter == 'f'),
            capacity: 1,
        };
        cells.char_indices().map(|(index, letter)| (id(index), cell(letter))).collect()
    }

    /// One letter per cell: `m` member, `M` leader, `j` joining, `l` leaving, `b` excluded, `u` unreadable
    /// member.
    fn replicas(cells: &str, desired: u8) -> ClusterReplicas {
        let cells_with = |letters: &str| {
            cells.match_indices(|letter| letters.contains(letter)).map(|(index, _)| id(index)).collect()
        };
        let leader = cells.find('M').map(id);
        ClusterReplicas {
            desired,
            members: cells_with("mMu"),
            unreadable: cells_with("u"),
            joining: cells_with("j"),
            leaving: cells_with("l"),
            excluded: cells_with("b"),
            leader,
        }
    }

    fn render(change: Result<MembershipChange, PlanError>) -> String {
        let sign = |change: &MembershipChange, cell| match (
            change.join.contains(&cell),
            change.leave.contains(&cell),
        ) {
            (true, _) => '+',
            (_, true) => '-',
            _ => '.',
        };
        change.map_or_else(
            |error| format!("{error:?}"),
            |change| (0..5).map(|index| sign(&change, id(index))).collect(),
        )
    }

    #[test]
    fn plans_desired_replicas_on_remaining_cells() {
        for (cells, layout, desired, change) in [
            (".....", "Mmm..", 3, "....."),
            (".f...", "M.b..", 3, "...++"),
            (".....", "Mmm..", 5, "...++"),
            ("....d", "Mmm..", 5, "NoRoom { needed: 2, found: 1 }"),
            (".....", "mmM..", 1, "--..."),
            ("a.d..", "mmmmM", 3, "-.-.."),
            ("d....", "Mmm..", 3, "-..+."),
            ("d..fa", "Mmm..", 3, "....."),
            ("a....", "mMm..", 3, "....."),
            ("xd..f", "mMm..", 3, "-..+."),
            ("xa...", "mmm..", 3, "NoQuorum"),
            ("d....", "u....", 1, "NoQuorum"),
            ("d....", "uMm..", 3, "-..+."),
            ("...x.", "lMmj.", 3, "...-+"),
        ] {
            assert_eq!(
                render(plan(&replicas(layout, desired), &fleet(cells))),
                change,
                "{cells} {layout} {desired}"
            );
        }
    }

    #[test]
    fn a_replica_moves_to_a_cell_that_can_take_it() {
        for (from, to, change) in [
            (1, None, ".-..+"),
            (0, Some(4), "-...+"),
            (0, Some(1), "UnsuitableTarget"),
            (0, Some(3), "UnsuitableTarget"),
            (4, None, "NoReplicaOnSource"),
        ] {
            assert_eq!(
                render(plan_move(&replicas("Mmm..", 3), &fleet("...d."), id(from), to.map(id))),
                change
            );
        }
    }

    #[test]
    fn leaders_are_evened_out_and_then_left_alone() {
        for (cells, count, expected) in [
            ("...", 30, [11, 10, 9]),
            ("...", 2, [2, 0, 0]),
            ("d..", 30, [0, 15, 15]),
            (".a.", 30, [16, 0, 14]),
            ("ddd", 30, [30, 0, 0]),
        ] {
            let mut clusters: Vec<_> =
                (0..count).map(|_| (ClusterId::generate(), replicas("Mmm", 3))).collect();
            for transfer in balance(&clusters, &fleet(cells)) {
                clusters.iter_mut().find(|(id, _)| *id == transfer.cluster).unwrap().1.leader =
                    Some(transfer.to);
            }
            let led = |index| {
                clusters
                    .iter()
                    .filter(|(_, cluster_replicas)| cluster_replicas.leader == Some(id(index)))
                    .count()
            };
            assert_eq!([0, 1, 2].map(led), expected, "{cells}");
            assert_eq!(balance(&clusters, &fleet(cells)), []);
        }
    }
}
