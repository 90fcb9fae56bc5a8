//! Describes a change of access that some replicas have not confirmed.

use base_ids::Slug;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The number of replicas that a response names. A lost cell can hold thousands.
const MAX_NAMED_REPLICAS: usize = 20;

/// The response to a change that is in force, but that some replicas have not confirmed. It also has the fields of the
/// operation's usual response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnconfirmedResponse {
    pub unconfirmed: UnconfirmedChange,
}

/// A change that the manager keeps sending to some replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnconfirmedChange {
    /// A summary for people.
    pub message: String,
    /// The number of replicas that have not confirmed the change.
    pub replica_count: u64,
    /// The first 20 of these replicas.
    pub replicas: Vec<UnconfirmedReplica>,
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
    /// Summarizes `replicas`. `subject` is a noun, such as "revocation".
    pub fn new(subject: &str, mut replicas: Vec<UnconfirmedReplica>) -> UnconfirmedChange {
        let count = replicas.len();
        replicas.truncate(MAX_NAMED_REPLICAS);

        let mut names = replicas.iter().map(UnconfirmedReplica::describe).collect::<Vec<_>>().join(", ");
        if count > replicas.len() {
            names += &format!(", and {} more", count - replicas.len());
        }

        let counted = if count == 1 { "1 replica has".to_owned() } else { format!("{count} replicas have") };
        let message = format!(
            "the {subject} is in force, but {counted} not confirmed it and may still allow the earlier access: \
             {names}. The manager keeps retrying; a cluster's status shows ChangesConfirmed when it is done"
        );
        UnconfirmedChange { message, replica_count: count as u64, replicas }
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
            let change = UnconfirmedChange::new("revocation", (0..count).map(replica).collect());
            assert_eq!((change.replica_count, change.replicas.len()), (count, named));
            assert!(change.message.contains(counted) && change.message.contains(last), "{}", change.message);
        }
    }
}
