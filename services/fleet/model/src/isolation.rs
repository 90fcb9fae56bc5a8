//! Dedicated isolation and quarantine: the REST types, and the order in which clusters get dedicated cells.
//!
//! Not here: the choice of a cell (`placement`), and finding the cluster at fault (the cell).

use std::collections::HashMap;
use std::str::FromStr;

use base_ids::{ClusterId, OrgId, Slug};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The number of dedicated cells that one organization may use unless the fleet configures another: enough for
/// two clusters with three replicas.
pub const DEFAULT_DEDICATED_CELLS_PER_ORGANIZATION: u32 = 6;

/// This many quarantined clusters of an organization get dedicated cells whatever its limit. Further ones count
/// against the limit, or an organization could take all cells by causing faults.
const EXEMPT_QUARANTINES: usize = 2;

/// Whether a cluster shares its processes with other clusters (`shared`), or each of its replicas has a process
/// of its own (`dedicated`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    #[default]
    Shared,
    Dedicated,
}

impl Isolation {
    pub fn as_str(self) -> &'static str {
        match self {
            Isolation::Shared => "shared",
            Isolation::Dedicated => "dedicated",
        }
    }

    pub fn dedicated_if(condition: bool) -> Isolation {
        if condition { Isolation::Dedicated } else { Isolation::Shared }
    }

    pub fn is_shared(&self) -> bool {
        *self == Isolation::Shared
    }

    pub fn is_dedicated(&self) -> bool {
        *self == Isolation::Dedicated
    }
}

impl FromStr for Isolation {
    type Err = String;

    fn from_str(text: &str) -> Result<Isolation, String> {
        let known = [Isolation::Shared, Isolation::Dedicated].into_iter().find(|kind| kind.as_str() == text);
        known.ok_or_else(|| format!("isolation must be shared or dedicated, not {text:?}"))
    }
}

/// The reason why a cluster is moved to dedicated cells whatever its `isolation`. Only the operator can end it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Quarantine {
    pub cause: QuarantineCause,
    /// The request or control loop that was running at the time of the fault. May be empty.
    #[serde(default)]
    pub activity: String,
    #[schema(value_type = String, format = "date-time")]
    pub since: Timestamp,
}

/// The fault that a cluster caused in a shared cell. `organization` means that it caused none, but two other
/// clusters of its organization did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum QuarantineCause {
    Crash,
    Stall,
    OutOfMemory,
    Organization,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

impl Quarantine {
    /// Returns true if the cluster itself caused a fault.
    pub fn is_at_fault(&self) -> bool {
        self.cause != QuarantineCause::Organization
    }

    /// Returns the reason as a clause, such as `it crashed a shared cell (PATCH /api/v1/…)`.
    pub fn reason(&self) -> String {
        let cause = match self.cause {
            QuarantineCause::Crash => "it crashed a shared cell",
            QuarantineCause::Stall => "it stalled a shared cell",
            QuarantineCause::OutOfMemory => "it exhausted the memory of a shared cell",
            QuarantineCause::Organization => "two clusters of its organization caused faults",
            QuarantineCause::Unknown => "it caused a fault in a shared cell",
        };
        if self.activity.is_empty() { cause.to_owned() } else { format!("{cause} ({})", self.activity) }
    }
}

/// The fleet's dedicated cells, and the clusters that need them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct IsolationStatus {
    /// Number of dedicated cells that are not lost.
    pub dedicated_cells: u64,
    /// Number of dedicated cells that can take a replica now.
    pub free_dedicated_cells: u64,
    /// Number of clusters that wait for a dedicated cell, for any reason.
    pub waiting_clusters: u64,
    /// Number of clusters that caused a fault, and that are neither released nor deleted.
    pub quarantined_clusters: u64,
    /// The first 20 of the quarantined clusters, oldest quarantine first.
    pub quarantined: Vec<QuarantinedCluster>,
    /// The first 20 of the organizations that are quarantined only because of clusters that they have deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub quarantined_organizations: Vec<Slug>,
}

/// A cluster that caused a fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuarantinedCluster {
    #[schema(value_type = String, format = "uuid")]
    pub id: ClusterId,
    #[schema(value_type = String)]
    pub organization: Slug,
    #[schema(value_type = String)]
    pub name: Slug,
    pub quarantine: Quarantine,
    pub effective_isolation: Isolation,
}

/// The reason why a cluster needs dedicated cells. Earlier variants get them first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IsolationReason {
    /// The cluster caused a fault at this time.
    Fault(Timestamp),
    Organization,
    Requested,
}

/// One cluster's need for dedicated cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IsolationDemand {
    pub organization: OrgId,
    pub replicas: u8,
    /// `None` if the cluster belongs on shared cells.
    pub reason: Option<IsolationReason>,
    /// True if the cluster was admitted earlier.
    pub admitted: bool,
    /// The limit `dedicated_cells` of the organization's plan.
    pub plan_limit: Option<u32>,
}

/// Decides for each of `demands`, which must be sorted by reason, whether it may use dedicated cells.
///
/// An organization may use `fleet_limit` cells, plus those of its two oldest quarantines. A limit in its plan replaces
/// both, so that a fault gets it no further cell. An admitted cluster stays admitted for as long as it has a reason,
/// even if the limit was lowered.
pub fn admit(demands: &[IsolationDemand], fleet_limit: u32) -> Vec<bool> {
    let mut faults = HashMap::<OrgId, usize>::new();
    let mut used = HashMap::<OrgId, u32>::new();
    let mut admitted = Vec::new();
    for demand in demands {
        let is_at_fault = matches!(demand.reason, Some(IsolationReason::Fault(_)));
        let is_exempt = is_at_fault && demand.plan_limit.is_none() && {
            let count = faults.entry(demand.organization).or_default();
            *count += 1;
            *count <= EXEMPT_QUARANTINES
        };
        let stays = demand.admitted && demand.reason.is_some();
        if stays && !is_exempt {
            *used.entry(demand.organization).or_default() += u32::from(demand.replicas);
        }
        admitted.push(stays || is_exempt);
    }
    for (demand, is_admitted) in demands.iter().zip(&mut admitted) {
        let limit = demand.plan_limit.unwrap_or(fleet_limit);
        let cells = used.entry(demand.organization).or_default();
        if !*is_admitted && demand.reason.is_some() && *cells + u32::from(demand.replicas) <= limit {
            *cells += u32::from(demand.replicas);
            *is_admitted = true;
        }
    }
    admitted
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One word per cluster: its reason (`f` fault, `o` organization, `r` requested, `-` none) and its number of
    /// replicas. `A` marks an admitted cluster, and `B` one of another organization. `P` ends with the limit of a plan.
    #[test]
    fn an_organization_gets_its_limit_plus_two_quarantines() {
        let organizations = [OrgId::generate(), OrgId::generate()];
        let demand = |word: &str| IsolationDemand {
            organization: organizations[usize::from(word.contains('B'))],
            replicas: word[1..2].parse().unwrap(),
            reason: match &word[..1] {
                "f" => Some(IsolationReason::Fault(Timestamp::UNIX_EPOCH)),
                "o" => Some(IsolationReason::Organization),
                "r" => Some(IsolationReason::Requested),
                _ => None,
            },
            admitted: word.contains('A'),
            plan_limit: word.split_once('P').map(|(_, limit)| limit.parse().unwrap()),
        };

        for (clusters, limit, expected) in [
            ("r3 r3 r1", 6, "yyn"),
            ("r3 r3 r3B", 3, "yny"),
            ("f5 f5 f1 f1B", 0, "yyny"),
            ("f1 f1 f3 o3", 3, "yyyn"),
            ("f1 f1 o3 r3A", 3, "yyny"),
            ("-3A r3", 3, "ny"),
            ("r3A r1", 0, "yn"),
            ("f1P0 o1P0 r1P0 f1B", 6, "nnny"),
            ("f1P2 r1P2 r1P2", 0, "yyn"),
        ] {
            let demands: Vec<IsolationDemand> = clusters.split(' ').map(demand).collect();
            let actual: String =
                admit(&demands, limit).into_iter().map(|admitted| if admitted { 'y' } else { 'n' }).collect();
            assert_eq!(actual, expected, "{clusters} with a limit of {limit}");
        }
    }
}
