//! Describes replicas for the manager.

use std::hash::{DefaultHasher, Hash, Hasher};

use fleet_rpc::ClusterReport;
use tonic::Status;

use crate::cluster::hosted::HostedCluster;
use crate::replicas::map::LocalReplica;
use crate::replicas::state::ReplicaState;

/// Returns a replica's reports: its revision and usage if it is open or hibernated, and then one report per
/// problem.
pub(crate) fn replica_reports(replica: &LocalReplica) -> impl Iterator<Item = ClusterReport> {
    let LocalReplica { assignment, state, .. } = replica;
    let usage_report = match state {
        ReplicaState::Open(hosted) => Some(open_report(hosted)),
        ReplicaState::Damaged { .. } => None,
        _ => state.hibernated().map(|cluster| cluster.report(assignment)),
    };
    let problems = state.damage().map(Status::message).into_iter().chain(state.missing_key());
    usage_report.into_iter().chain(problems.map(|problem| ClusterReport {
        cluster_id: assignment.cluster.to_string(),
        problem: problem.to_owned(),
        ..ClusterReport::default()
    }))
}

pub(crate) fn open_report(hosted: &HostedCluster) -> ClusterReport {
    let assignment = hosted.assignment();
    let cloud = hosted.group().leader_term().map(|_| hosted.cloud_state().report());

    let pools_digest = cloud.as_ref().filter(|_| !assignment.node_pools.is_empty()).map_or(0, |cloud| {
        let mut hasher = DefaultHasher::new();
        assignment.generation.hash(&mut hasher);
        cloud.node_pools.iter().for_each(|pool| {
            (&pool.id, &pool.machines, &pool.message, pool.refused, &pool.conditions, pool.stale)
                .hash(&mut hasher)
        });
        hasher.finish().max(1)
    });

    let usage = hosted.group().space().usage();
    let leader = hosted.group().leader();
    ClusterReport {
        cluster_id: hosted.id().to_string(),
        serving: hosted.group().leader_term().is_some(),
        revision: hosted.group().space().revision().0,
        store_bytes: usage.bytes,
        store_keys: usage.keys,
        generation: assignment.generation,
        leader_cell_id: leader.map(|(cell, _)| cell.to_string()).unwrap_or_default(),
        leader_term: leader.map(|(_, term)| term.0).unwrap_or_default(),
        cloud,
        pools_digest,
        problem: String::new(),
    }
}
