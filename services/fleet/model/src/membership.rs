//! Where the replicas and leaders of running clusters should be.
//!
//! [`plan`] says which cells join and leave one cluster, [`plan_move`] the same for an operator's wish, [`balance`]
//! which leaders change cells. They take the fleet as last observed, read no clock and do no I/O.
//!
//! Not here: cells for a new cluster (`placement`), and the order in which a change is safe (the manager, the store).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base_ids::{CellId, Slug, TenantId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// By how many groups two cells' leaders may differ. A transfer restarts a cluster's controllers, which evening out
/// less is not worth.
const LEADER_SLACK: usize = 2;

/// Refuses, in words, a number of replicas that no cluster can have.
pub fn check_replicas(replicas: u8) -> Result<(), String> {
    match replicas {
        1 | 3 | 5 => Ok(()),
        _ => Err(format!("a cluster must have 1, 3 or 5 replicas, not {replicas}")),
    }
}

/// What an operator has said of a cell.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CellState {
    #[default]
    Active,
    /// It gets no new replicas and leads nothing; those it has move wherever there is room.
    Draining,
    /// The same, and it is not expected back: deletions do not wait for it.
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
        [CellState::Active, CellState::Draining, CellState::Lost].into_iter().find(|one| one.as_str() == text)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateCell {
    pub state: CellState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResizeCluster {
    /// 1, 3 or 5.
    #[serde(deserialize_with = "crate::required_whole_number")]
    #[schema(minimum = 1, maximum = 5)]
    pub replicas: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveReplica {
    /// Name of a cell that has a replica.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub from: Slug,
    /// Name of one that has none; the emptiest when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub to: Option<Slug>,
}

/// A cell as last observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cell {
    pub reachable: bool,
    /// Draining, lost, or away for too long.
    pub evacuating: bool,
    /// Replicas that it hosts, and how many it takes at most.
    pub replicas: u32,
    pub capacity: u32,
}

/// All cells.
pub type Fleet = BTreeMap<CellId, Cell>;

/// Where one cluster's replicas are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replicas {
    pub wanted: u8,
    pub members: Vec<CellId>,
    pub joining: Vec<CellId>,
    pub leaving: Vec<CellId>,
    /// Cells that cannot take one: they lack its cloud provider, or have yet to delete an earlier copy.
    pub barred: Vec<CellId>,
    /// Members whose cells answer but cannot open their copy.
    pub unreadable: Vec<CellId>,
    pub leader: Option<CellId>,
}

impl Replicas {
    /// Where they are once the change that is under way has ended.
    pub fn staying(&self) -> Vec<CellId> {
        self.members.iter().chain(&self.joining).copied().collect()
    }

    /// Whether nobody is joining or leaving.
    pub fn is_settled(&self) -> bool {
        self.joining.is_empty() && self.leaving.is_empty()
    }
}

/// Cells that get a replica, and cells that give theirs up once those vote.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    pub join: Vec<CellId>,
    pub leave: Vec<CellId>,
}

/// Why no change can begin now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("the change needs {needed} more cells that can take a replica, but only {found} can")]
    NoRoom { needed: usize, found: usize },
    #[error("most of the cluster's replicas are unreachable or unreadable")]
    NoQuorum,
    #[error("the cluster has no replica on the source cell")]
    NotThere,
    #[error("the target cell already has a replica, or is unreachable, full or draining")]
    Unfit,
}

/// What gives a cluster as many replicas as it wants, on cells that are to keep them. One that has nowhere to go
/// stays: a drain never makes a cluster smaller.
pub fn plan(replicas: &Replicas, fleet: &Fleet) -> Result<Change, PlanError> {
    check_quorum(replicas, fleet)?;
    let mut staying = replicas.staying();
    // Those that are most worth keeping first.
    staying.sort_by_key(|id| {
        let key =
            |cell: &Cell| (!cell.reachable, cell.evacuating, replicas.leader != Some(*id), cell.replicas);
        fleet.get(id).map_or((true, true, true, 0), key)
    });
    let wanted = usize::from(replicas.wanted);
    let mut leave = staying.split_off(wanted.min(staying.len()));
    let (needed, mut join) = (wanted - staying.len(), free_cells(replicas, fleet));
    let spare = join.len().checked_sub(needed).ok_or(PlanError::NoRoom { needed, found: join.len() })?;
    let evacuating = staying.iter().rev().filter(|id| fleet.get(id).is_some_and(|cell| cell.evacuating));
    let moving: Vec<CellId> = evacuating.take(spare).copied().collect();
    join.truncate(needed + moving.len());
    leave.extend(moving);
    Ok(Change { join, leave })
}

/// What moves the replica on `from` to the cell `to`, or to the emptiest.
pub fn plan_move(
    replicas: &Replicas,
    fleet: &Fleet,
    from: CellId,
    to: Option<CellId>,
) -> Result<Change, PlanError> {
    if !replicas.members.contains(&from) {
        return Err(PlanError::NotThere);
    }
    check_quorum(replicas, fleet)?;
    let found = free_cells(replicas, fleet).into_iter().find(|cell| to.is_none_or(|to| to == *cell));
    let none = if to.is_some() { PlanError::Unfit } else { PlanError::NoRoom { needed: 1, found: 0 } };
    Ok(Change { join: vec![found.ok_or(none)?], leave: vec![from] })
}

/// One cluster's leadership, to be handed from one cell to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    pub cluster: TenantId,
    pub from: CellId,
    pub to: CellId,
}

/// The transfers that take leaders off evacuating cells and even out the rest.
pub fn balance(clusters: &[(TenantId, Replicas)], fleet: &Fleet) -> Vec<Transfer> {
    let fit = fleet.iter().filter(|(_, cell)| cell.reachable && !cell.evacuating);
    let mut led: BTreeMap<CellId, usize> = fit.map(|(id, _)| (*id, 0)).collect();
    let mut leaders: Vec<_> = clusters
        .iter()
        .filter_map(|(cluster, replicas)| Some((*cluster, replicas.leader?, replicas)))
        .collect();
    for (_, leader, _) in &leaders {
        led.entry(*leader).and_modify(|count| *count += 1);
    }
    leaders.sort_by_key(|(_, leader, _)| Reverse(led.get(leader).copied().unwrap_or(usize::MAX)));
    let mut transfers = Vec::new();
    for (cluster, from, replicas) in leaders {
        let idlest = replicas.members.iter().filter_map(|cell| Some((*led.get(cell)?, *cell))).min();
        let Some((fewest, to)) = idlest else { continue };
        if led.get(&from).is_none_or(|here| *here > fewest + LEADER_SLACK) {
            led.entry(from).and_modify(|count| *count -= 1);
            led.insert(to, fewest + 1);
            transfers.push(Transfer { cluster, from, to });
        }
    }
    transfers
}

/// Who votes while a change is under way, only the group knows; that change has begun anyway.
fn check_quorum(replicas: &Replicas, fleet: &Fleet) -> Result<(), PlanError> {
    let there = replicas.members.iter().filter(|id| fleet.get(id).is_some_and(|cell| cell.reachable));
    let there = there.filter(|id| !replicas.unreadable.contains(id));
    if replicas.is_settled() && there.count() * 2 <= replicas.members.len() {
        return Err(PlanError::NoQuorum);
    }
    Ok(())
}

/// Cells that could take a replica of this cluster, the emptiest first.
fn free_cells(replicas: &Replicas, fleet: &Fleet) -> Vec<CellId> {
    let taken = [&replicas.members, &replicas.joining, &replicas.leaving, &replicas.barred];
    let mut free: Vec<(u32, CellId)> = fleet
        .iter()
        .filter(|(_, cell)| cell.reachable && !cell.evacuating && cell.replicas < cell.capacity)
        .filter(|(id, _)| !taken.iter().any(|cells| cells.contains(id)))
        .map(|(id, cell)| (cell.replicas, *id))
        .collect();
    free.sort_unstable();
    free.into_iter().map(|(_, id)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(place: usize) -> CellId {
        format!("00000000-0000-0000-0000-{place:012}").parse().unwrap()
    }

    /// A letter per cell: `.` fine, `d` draining, `a` away, `x` lost, `f` full.
    fn fleet(cells: &str) -> Fleet {
        let cell = |letter| Cell {
            reachable: !"ax".contains(letter),
            evacuating: "dx".contains(letter),
            replicas: u32::from(letter == 'f'),
            capacity: 1,
        };
        cells.char_indices().map(|(place, letter)| (id(place), cell(letter))).collect()
    }

    /// A letter per cell: `m` member, `M` leader, `j` joining, `l` leaving, `b` barred, `u` unreadable member.
    fn replicas(cells: &str, wanted: u8) -> Replicas {
        let with =
            |letters: &str| cells.match_indices(|one| letters.contains(one)).map(|(at, _)| id(at)).collect();
        let leader = cells.find('M').map(id);
        Replicas {
            wanted,
            members: with("mMu"),
            unreadable: with("u"),
            joining: with("j"),
            leaving: with("l"),
            barred: with("b"),
            leader,
        }
    }

    fn drawn(change: Result<Change, PlanError>) -> String {
        let sign = |change: &Change, cell| match (change.join.contains(&cell), change.leave.contains(&cell)) {
            (true, _) => '+',
            (_, true) => '-',
            _ => '.',
        };
        change.map_or_else(
            |error| format!("{error:?}"),
            |change| (0..5).map(|at| sign(&change, id(at))).collect(),
        )
    }

    #[test]
    fn a_cluster_gets_the_replicas_it_wants_on_cells_that_stay() {
        for (cells, now, wanted, change) in [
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
            assert_eq!(drawn(plan(&replicas(now, wanted), &fleet(cells))), change, "{cells} {now} {wanted}");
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
                drawn(plan_move(&replicas("Mmm..", 3), &fleet("...d."), id(from), to.map(id))),
                change
            );
        }
    }

    #[test]
    fn leaders_are_evened_out_and_then_left_alone() {
        for (cells, count, wanted) in [
            ("...", 30, [11, 10, 9]),
            ("...", 2, [2, 0, 0]),
            ("d..", 30, [0, 15, 15]),
            (".a.", 30, [16, 0, 14]),
            ("ddd", 30, [30, 0, 0]),
        ] {
            let mut clusters: Vec<_> =
                (0..count).map(|_| (TenantId::generate(), replicas("Mmm", 3))).collect();
            for transfer in balance(&clusters, &fleet(cells)) {
                clusters.iter_mut().find(|(id, _)| *id == transfer.cluster).unwrap().1.leader =
                    Some(transfer.to);
            }
            let led = |place| clusters.iter().filter(|(_, one)| one.leader == Some(id(place))).count();
            assert_eq!([0, 1, 2].map(led), wanted, "{cells}");
            assert_eq!(balance(&clusters, &fleet(cells)), []);
        }
    }
}
