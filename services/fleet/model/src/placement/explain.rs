//! Explains a cluster's placement to the operator, with the verdicts of the same rule that decides it.

use base_ids::{CellId, Slug};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::rebalance::plan_repair;
use super::{ObservedCells, PlacementRule, Rank, Rejection, without};
use crate::replication::{ClusterReplicas, plan};

/// The location of a cluster's replicas, and the suitability of all other cells.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterPlacement {
    /// Desired number of replicas.
    pub replicas: u8,
    /// Maximum number of replicas in one zone. Absent for one replica, or with fewer than three zones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_per_zone: Option<u32>,
    /// The reason why a change that the cluster needs cannot start now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<String>,
    /// All cells: those with a replica, then the eligible ones by rank, then the rest.
    pub cells: Vec<CellVerdict>,
}

/// The verdict of the placement rule about one cell, for one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CellVerdict {
    #[schema(value_type = String)]
    pub cell: Slug,
    pub zone: String,
    pub host: String,
    /// `leader`, `member`, `joining` or `leaving`. Absent if the cell has no replica of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// Position among the cells that may take a replica, from 1 for the best. Absent for all other cells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rank: Option<u32>,
    /// The inputs of the rank, the reason why the cell is not eligible, or a problem with its replica.
    pub reason: String,
}

/// Judges every cell as the place for a missing replica or, if none is missing, as the target of a move.
pub fn explain(replicas: &ClusterReplicas, fleet: &ObservedCells) -> ClusterPlacement {
    let rule = PlacementRule::for_cluster(fleet, replicas);
    let staying = replicas.staying();
    let mut judged: Vec<(Option<Rank>, CellVerdict)> = Vec::new();
    for (id, cell) in fleet {
        let role = role(replicas, *id);
        let (rank, reason) = if role.is_some() {
            let problem = match cell.check_available() {
                Err(
                    problem @ (Rejection::NotActive(_) | Rejection::Unreachable | Rejection::DiskStalled),
                ) => Some(problem),
                _ if !staying.contains(id) => None,
                _ if cell.shard != replicas.shard => Some(Rejection::OtherShard),
                _ => cell.check_kind(replicas.isolation).err().or_else(|| rule.violation(*id, &staying)),
            };
            (None, problem.map(|problem| problem.to_string()).unwrap_or_default())
        } else {
            match judge(&rule, replicas, *id) {
                Ok((rank, replaced)) => {
                    let purpose = match replaced.and_then(|replaced| fleet.get(&replaced)) {
                        Some(replaced) => format!("can replace {}", replaced.name),
                        None => "can take a missing replica".to_owned(),
                    };
                    let count = cell.replicas;
                    let capacity = cell.capacity;
                    let free = cell.free_percent();
                    (Some(rank), format!("{purpose}; {count} of {capacity} replicas, {free}% free"))
                }
                Err(rejection) => (None, rejection.to_string()),
            }
        };

        let zone = cell.zone.clone();
        let host = cell.host.clone();
        let role = role.map(str::to_owned);
        judged.push((rank, CellVerdict { cell: cell.name.clone(), zone, host, role, rank: None, reason }));
    }

    judged.sort_by_key(|(rank, verdict)| (verdict.role.is_none(), rank.is_none(), *rank));
    for (position, (_, verdict)) in (1..).zip(judged.iter_mut().filter(|(rank, _)| rank.is_some())) {
        verdict.rank = Some(position);
    }

    let needed = plan(replicas, fleet).and_then(|change| {
        if change.is_empty() && replicas.is_settled() { plan_repair(replicas, fleet) } else { Ok(change) }
    });
    ClusterPlacement {
        replicas: replicas.desired,
        max_per_zone: rule.max_per_zone.and_then(|max| u32::try_from(max).ok()),
        blocked: needed.err().map(|error| error.to_string()),
        cells: judged.into_iter().map(|(_, verdict)| verdict).collect(),
    }
}

fn role(replicas: &ClusterReplicas, cell: CellId) -> Option<&'static str> {
    if replicas.joining.contains(&cell) {
        Some("joining")
    } else if replicas.leaving.contains(&cell) {
        Some("leaving")
    } else if replicas.members.contains(&cell) {
        Some(if replicas.leader == Some(cell) { "leader" } else { "member" })
    } else {
        None
    }
}

/// Returns the best rank that `cell` can get, and the replica that it would replace for that.
fn judge(
    rule: &PlacementRule<'_>,
    replicas: &ClusterReplicas,
    cell: CellId,
) -> Result<(Rank, Option<CellId>), Rejection> {
    replicas.check_unused(cell)?;
    let staying = replicas.staying();
    if staying.len() < usize::from(replicas.desired) {
        return Ok((rule.check(cell, &staying)?, None));
    }
    let replace = |from: &CellId| Ok((rule.check(cell, &without(&staying, *from))?, Some(*from)));
    let best = staying.iter().map(replace).min_by_key(|verdict| (verdict.is_err(), verdict.ok()));
    best.unwrap_or(Err(Rejection::Unknown))
}
