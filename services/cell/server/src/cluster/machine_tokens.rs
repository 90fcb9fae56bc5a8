//! Gives the cloud controllers join tokens for the machines of node pools.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base_clock::SharedClock;
use cloud_controllers::JoinTokens;
use cloud_interface::JoinParameters;
use tenant_management::{join_tokens, truncate_message};

use crate::cluster::hosted::HostedCluster;

/// Lifetime of a machine's join token. A machine boots within minutes or is replaced.
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

/// Issues and revokes join tokens for new machines.
pub(crate) struct JoinTokenIssuer {
    pub(crate) hosted: Arc<HostedCluster>,
    pub(crate) clock: SharedClock,
}

#[async_trait]
impl JoinTokens for JoinTokenIssuer {
    async fn revoke(&self, node: &str) -> Result<(), String> {
        // A store-only replica does not decode the cluster's objects. The token expires soon.
        if self.hosted.is_store_only() {
            return Ok(());
        }
        let deleted = join_tokens::delete_for_node(self.hosted.plane(), node).await;
        deleted
            .map_err(|status| format!("failed to revoke join token: {}", truncate_message(&status.message)))
    }

    async fn issue(&self, node: &str, description: &str) -> Result<JoinParameters, String> {
        let kubeadm = self.hosted.kubeadm_config();
        let created = join_tokens::create_for_node(
            self.hosted.plane(),
            &kubeadm,
            self.clock.now(),
            TOKEN_LIFETIME,
            node,
            description,
        )
        .await
        .map_err(|error| format!("failed to create join token: {}", truncate_message(&error.to_string())))?;
        let assignment = self.hosted.assignment();
        let address = self.hosted.domain.address(assignment.cluster);
        Ok(JoinParameters {
            servers: assignment.gateway_addresses,
            dns_port: address.as_ref().map(|address| address.port()),
            tls_server_name: address.map_or(assignment.server_name, |address| address.host().to_owned()),
            token: created.token,
            ca_cert_hashes: vec![created.ca_cert_hash],
            ..JoinParameters::default()
        })
    }
}
