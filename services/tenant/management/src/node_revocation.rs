//! Revokes a node at an admin's request. The cloud controllers revoke the machines of node pools themselves.

use std::sync::Arc;

use api_machinery::validation::is_dns_subdomain;
use api_machinery::{Gvr, Status};
use base_clock::Timestamp;
use futures::future::BoxFuture;
use store_mvcc::WriteCommand;
use tenant_apiserver::ControlPlane;
use tenant_auth::revoked_nodes;

use crate::manager_client;

/// Revokes the client certificates of `node`. Returns false, and does nothing, if the name is invalid, or if there is
/// no such Node and `allow_missing` is not set.
///
/// The Node stays. Deleting it would start its pods elsewhere, while they may still run on the machine.
///
/// # Errors
/// Fails if the cluster has no leader, or its store is full.
pub fn revoke_node<'a>(
    plane: &'a Arc<ControlPlane>,
    node: &'a str,
    allow_missing: bool,
    now: Timestamp,
) -> BoxFuture<'a, Result<bool, Status>> {
    Box::pin(async move {
        if !is_dns_subdomain(node) {
            return Ok(false);
        }
        match manager_client(plane).get(&Gvr::core("nodes"), None, node).await {
            Err(status) if !status.is_not_found() => return Err(status),
            Err(_) if !allow_missing => return Ok(false),
            _ => {}
        }

        let ops = vec![revoked_nodes::revoke_op(node, now)];
        let command = WriteCommand { ops, at_ms: now.as_millisecond(), ..WriteCommand::default() };
        plane
            .registry()
            .group()
            .write(command)
            .await
            .map_err(|error| tenant_registry::write_status(&error))?;
        Ok(true)
    })
}
