//! Keeps each cluster's descriptor for the manager, which reads it back after its database was lost or
//! restored.
//!
//! [`check_history`] protects a cluster from a manager whose rows are older than this cell's assignment.
//!
//! Not here: the contents of a descriptor. Only the manager interprets them.

use std::collections::HashSet;

use base_ids::ClusterId;
use fleet_rpc::{Assignment, HeldDescriptor, ListDescriptorsRequest, ListDescriptorsResponse};
use tonic::Status;

use crate::assignments::ClusterAssignment;
use crate::replicas::map::ReplicaMap;

/// Refuses `incoming` if the manager's database has no record of having sent `stored`. Comparing generations
/// is not enough, because a restored database counts through the same numbers again.
pub(crate) fn check_history(stored: Option<&ClusterAssignment>, incoming: &Assignment) -> Result<(), Status> {
    let Some((stored, descriptor)) = stored.and_then(|stored| Some((stored, stored.descriptor.as_ref()?)))
    else {
        return Ok(());
    };
    if stored.generation <= incoming.confirmed_generation
        || incoming.unconfirmed_signatures.contains(&descriptor.signature)
    {
        return Ok(());
    }
    Err(fleet_rpc::unknown_assignment(stored.generation))
}

/// Lists all replicas without their descriptors' text, or the requested replicas with it.
pub(crate) fn list(replicas: &ReplicaMap, request: &ListDescriptorsRequest) -> ListDescriptorsResponse {
    let is_summary = request.cluster_ids.is_empty();
    let requested: HashSet<ClusterId> = request.cluster_ids.iter().filter_map(|id| id.parse().ok()).collect();
    let is_listed = |id: ClusterId| !id.is_canary() && (is_summary || requested.contains(&id));
    let assignments = replicas.select(|id, replica| is_listed(id).then(|| replica.assignment.clone()));
    let descriptors = assignments.iter().map(|assignment| {
        let stored = assignment.descriptor.as_deref();
        HeldDescriptor {
            cluster_id: assignment.cluster.to_string(),
            generation: assignment.generation,
            signature: stored.map(|stored| stored.signature.clone()).unwrap_or_default(),
            json: stored.filter(|_| !is_summary).map(|stored| stored.json.clone()).unwrap_or_default(),
        }
    });
    ListDescriptorsResponse { descriptors: descriptors.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assignments::StoredDescriptor;
    use crate::assignments::tests::assignment;

    #[test]
    fn refuses_a_manager_that_does_not_know_the_stored_assignment() {
        let descriptor = StoredDescriptor::new("{}".to_owned(), "seven".to_owned());
        let stored = ClusterAssignment { generation: 7, descriptor, ..assignment() };
        for (case, generation, confirmed_generation, unconfirmed, is_accepted) in [
            ("the next change", 8, 7, "eight", true),
            ("another cell has not confirmed generation 7", 8, 6, "seven", true),
            ("a restored database", 6, 5, "other", false),
            ("a restored database that has counted past the cell", 9, 5, "other", false),
        ] {
            let incoming = Assignment {
                generation,
                confirmed_generation,
                unconfirmed_signatures: vec![unconfirmed.to_owned()],
                descriptor_json: "{}".to_owned(),
                ..Assignment::default()
            };
            let actual = check_history(Some(&stored), &incoming);
            assert_eq!(actual.is_ok(), is_accepted, "{case}");
            assert!(actual.err().is_none_or(|status| fleet_rpc::is_unknown_assignment(&status)), "{case}");
            assert!(check_history(None, &incoming).is_ok(), "{case}");
        }
    }
}
