//! Translates the manager's requests for join tokens, revocations of nodes, add-ons and agent updates into calls of
//! `tenant-management`.

use std::time::Duration;

use base_clock::Timestamp;
use fleet_model::addon::{AddonHealth, AddonHealthQuery, ClusterAddon};
use fleet_model::agent_release::{AgentUpdateQuery, AgentUpdateState, NodeAgentStatus};
use fleet_model::node_revocation::RevokeNodeQuery;
use fleet_rpc::{CreateJoinTokenRequest, CreateJoinTokenResponse, JoinTokenInfo};
use tenant_management::join_tokens::{self, CreatedToken, JoinTokenError, TokenInfo, TokenRequest};
use tenant_management::{addons, agent_updates, truncate_message};
use tonic::Status;

use crate::cluster::hosted::HostedCluster;
use crate::cluster::settings::to_cluster_addon;
use crate::rpc::service::{CellService, parse_cluster_id};

/// Converts an error from the cluster's API. The manager shows its message to the tenant.
pub(crate) fn unavailable(status: api_machinery::Status) -> Status {
    let mut converted = Status::unavailable(truncate_message(&status.message));
    converted.metadata_mut().insert(fleet_rpc::CLUSTER_API_ERROR, status.code.into());
    converted
}

pub(crate) async fn create_join_token(
    hosted: &HostedCluster,
    now: Timestamp,
    request: CreateJoinTokenRequest,
) -> Result<CreateJoinTokenResponse, Status> {
    let request = TokenRequest {
        request_id: request.request_id,
        lifetime: Duration::from_secs(request.lifetime_seconds),
        description: request.description,
        created_by: request.created_by,
        creator_groups: request.creator_groups,
        issued_seconds: request.issued_unix_ms / 1000,
    };

    match join_tokens::create_idempotent(hosted.plane(), &hosted.kubeadm_config(), now, &request).await {
        Ok(CreatedToken { token, ca_cert_hash, ca_pem }) => {
            Ok(CreateJoinTokenResponse { token, ca_cert_hash, ca_pem })
        }
        Err(JoinTokenError::Api(status)) => Err(unavailable(*status)),
        Err(JoinTokenError::InvalidCa(error)) => Err(Status::internal(error.to_string())),
    }
}

pub(crate) async fn list_join_tokens(hosted: &HostedCluster) -> Result<Vec<JoinTokenInfo>, Status> {
    let tokens = join_tokens::list(hosted.plane()).await.map_err(unavailable)?;
    let convert = |TokenInfo { id, description, expires_at_seconds }| JoinTokenInfo {
        id,
        description,
        expires_at_seconds,
    };
    Ok(tokens.into_iter().map(convert).collect())
}

pub(crate) async fn delete_join_token(hosted: &HostedCluster, id: &str) -> Result<bool, Status> {
    join_tokens::delete(hosted.plane(), id).await.map_err(unavailable)
}

/// Handles a [`RevokeNodeQuery`].
pub(crate) async fn revoke_node(
    service: &CellService,
    id: &str,
    query: RevokeNodeQuery,
) -> Result<bool, Status> {
    let hosted = service.served(id).await?;
    let now = service.0.clock.now();
    let revoke = tenant_management::revoke_node(hosted.plane(), &query.node, query.allow_missing, now);
    hosted.frontend.run("revoking a node", revoke).await.map_err(unavailable)
}

/// Handles an [`AddonHealthQuery`].
pub(crate) async fn addon_health(
    service: &CellService,
    id: &str,
    query: AddonHealthQuery,
) -> Result<Vec<ClusterAddon>, Status> {
    let hosted = service.served(id).await?;
    let check = async {
        let mut checked = Vec::new();
        for addon in &query.addons {
            let (health, message) = addons::health(hosted.plane(), &to_cluster_addon(addon)).await;
            checked.push(addon.with_health(to_addon_health(health), message));
        }
        checked
    };
    Ok(hosted.frontend.run("checking add-ons", check).await)
}

fn to_addon_health(health: addons::AddonHealth) -> AddonHealth {
    match health {
        addons::AddonHealth::Applying => AddonHealth::Applying,
        addons::AddonHealth::Healthy => AddonHealth::Healthy,
        addons::AddonHealth::Degraded => AddonHealth::Degraded,
        addons::AddonHealth::Failed => AddonHealth::Failed,
        addons::AddonHealth::Unknown => AddonHealth::Unknown,
    }
}

/// Handles an [`AgentUpdateQuery`]. The response describes the nodes as they were before the new offers.
pub(crate) async fn update_agents(
    service: &CellService,
    id: &str,
    query: AgentUpdateQuery,
) -> Result<Vec<NodeAgentStatus>, Status> {
    let cell = &service.0;
    let id = parse_cluster_id(id)?;
    let Some(hosted) = cell.cluster(id).filter(|_| !cell.is_quarantined(id)) else { return Ok(Vec::new()) };

    let api = hosted.manager_client();
    let offer = query.offer.map(|offer| agent_updates::AgentOffer {
        json: serde_json::to_string(&offer).unwrap_or_default(),
        version: offer.version,
        architecture: offer.architecture,
    });
    let update = agent_updates::update(&api, offer.as_ref(), query.advance);
    let nodes = hosted.frontend.run("updating node agents", update).await;
    let nodes = nodes.map_err(|status| {
        Status::aborted(format!("failed to list the cluster's nodes: {}", status.message))
    })?;
    Ok(nodes.into_iter().map(to_agent_status).collect())
}

fn to_agent_status(node: agent_updates::NodeAgentStatus) -> NodeAgentStatus {
    let state = match node.state {
        agent_updates::AgentUpdateState::Failed => AgentUpdateState::Failed,
        agent_updates::AgentUpdateState::Updating => AgentUpdateState::Updating,
        agent_updates::AgentUpdateState::Pending => AgentUpdateState::Pending,
        agent_updates::AgentUpdateState::NotReady => AgentUpdateState::NotReady,
        agent_updates::AgentUpdateState::Disabled => AgentUpdateState::Disabled,
        agent_updates::AgentUpdateState::Unsupported => AgentUpdateState::Unsupported,
        agent_updates::AgentUpdateState::Current => AgentUpdateState::Current,
    };
    NodeAgentStatus { name: node.name, version: node.version, state, message: node.message }
}
