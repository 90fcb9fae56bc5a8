//! Builds the row of a new operation.

use base_ids::{OperationId, OrgId};
use fleet_model::{Cluster, Operation, OperationKind, OperationState};

use crate::ManagerState;
use crate::db::OperationRow;

/// Builds a new running operation on a cluster.
pub(crate) fn new_operation(
    state: &ManagerState,
    organization_id: OrgId,
    kind: OperationKind,
    cluster: &Cluster,
) -> OperationRow {
    let operation = Operation {
        id: OperationId::generate(),
        kind,
        organization: cluster.organization.clone(),
        cluster: Some(cluster.id.to_string()),
        target: cluster.name.to_string(),
        state: OperationState::Running,
        progress: 0,
        message: "started".to_owned(),
        created_at: state.now(),
        finished_at: None,
    };
    OperationRow { operation, organization_id, cluster_id: cluster.id, node_pool: None, size_before: None }
}
