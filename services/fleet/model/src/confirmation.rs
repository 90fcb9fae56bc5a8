//! Describes a change of access that some replicas or edges have not confirmed.

use base_ids::Slug;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The number of replicas that a response names. A lost cell can hold thousands.
const MAX_NAMED_REPLICAS: usize = 20;

/// The response to a change that is in force, but that some replicas or edges have not confirmed. It also has the
/// fields of the operation's usual response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnconfirmedResponse {
    pub unconfirmed: UnconfirmedChange,
}

/// A change that the manager keeps sending to some replicas or edges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnconfirmedChange {
    /// A summary for people.
    pub message: String,
    /// The number of replicas that have not confirmed the change.
    pub replica_count: u64,
    /// The first 20 of these replicas.
    pub replicas: Vec<UnconfirmedReplica>,
    /// The IDs of the edges that may still allow the earlier access to links.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub edges: Vec<String>,
}

/// A replica that may still allow the earlier access.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnconfirmedReplica {
    #[schema(value_type = String)]
    pub organization: Slug,
    #[schema(value_type = String)]
    pub cluster: Slug,
    /// Empty if the cell has no zone.
    pub zone: String,
    /// The cell's name for an operator, and its ID for other callers.
    pub cell: String,
}

impl UnconfirmedChange {
    /// Summarizes `replicas` and `edges`. `subject` is a noun, such as "revocation".
    pub fn new(
        subject: &str,
        mut replicas: Vec<UnconfirmedReplica>,
        edges: Vec<String>,
    ) -> UnconfirmedChange {
        let count = replicas.len();
        replicas.truncate(MAX_NAMED_REPLICAS);

        let edge_names = edges.iter().map(|edge| format!("edge {edge}"));
        let names: Vec<String> =
            edge_names.chain(replicas.iter().map(UnconfirmedReplica::describe)).collect();
        let mut names = names.join(", ");
        if count > replicas.len() {
            names += &format!(", and {} more", count - replicas.len());
        }

        let counts =
            [(count, "replica"), (edges.len(), "edge")].into_iter().filter(|(number, _)| *number > 0);
        let counts: Vec<String> = counts
            .map(|(number, noun)| format!("{number} {noun}{}", if number == 1 { "" } else { "s" }))
            .collect();
        let counted = counts.join(" and ") + if count + edges.len() == 1 { " has" } else { " have" };
        let hint = if count > 0 { "; a cluster's status shows ChangesConfirmed when it is done" } else { "" };
        let message = format!(
            "the {subject} is in force, but {counted} not confirmed it and may still allow the earlier access: \
             {names}. The manager keeps retrying{hint}"
        );
        UnconfirmedChange { message, replica_count: count as u64, replicas, edges }
    }
}

impl UnconfirmedReplica {
    fn describe(&self) -> String {
        let UnconfirmedReplica { organization, cluster, zone, cell } = self;
        let zone = if zone.is_empty() { String::new() } else { format!(" in zone {zone}") };
        format!("{organization}/{cluster}{zone} on cell {cell}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_first_replicas_and_counts_all() {
        for (count, zone, named, counted, last) in [
            (1, "a", 1, "but 1 replica has not", ": acme/c0 in zone a on cell cell-1. The manager"),
            (2, "", 2, "but 2 replicas have not", ", acme/c1 on cell cell-1. The manager"),
            (3000, "a", 20, "but 3000 replicas have not", "/c19 in zone a on cell cell-1, and 2980 more."),
        ] {
            let replica = |number: u64| UnconfirmedReplica {
                organization: "acme".parse().unwrap(),
                cluster: format!("c{number}").parse().unwrap(),
                zone: zone.to_owned(),
                cell: "cell-1".to_owned(),
            };
            let change = UnconfirmedChange::new("revocation", (0..count).map(replica).collect(), Vec::new());
            assert_eq!((change.replica_count, change.replicas.len()), (count, named));
            assert!(change.message.contains(counted) && change.message.contains(last), "{}", change.message);
        }
    }

    #[test]
    fn names_edges_without_replicas() {
        let change = UnconfirmedChange::new("change", Vec::new(), vec!["e1".to_owned()]);
        assert_eq!(
            change.message,
            "the change is in force, but 1 edge has not confirmed it and may still allow the earlier access: edge e1. \
             The manager keeps retrying"
        );
    }
}
