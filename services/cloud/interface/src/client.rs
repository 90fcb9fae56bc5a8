//! The gRPC client for a provider in another process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base_brake::SharedBrake;
use base_ids::ClusterId;
use base_mtls::{MtlsError, TlsIdentity};
use base_telemetry::TracedChannel;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tonic::Request;
use tonic::metadata::{BinaryMetadataValue, MetadataValue};
use tonic::transport::Channel;

use crate::convert::{CLAIM_KEY, SCOPE_KEY, parse_json, to_json};
use crate::model::*;
use crate::proto::provider_client::ProviderClient;
use crate::{
    AccountCheck, CallScope, CloudError, CloudResource, ClusterClaim, GrantDigests, GrantPartition,
    InventoryItem, ResourceKind, ResourceSpec, SnapshotSetSpec, proto,
};

/// The common name of every provider's certificate, and one of its DNS names.
pub const TLS_NAME: &str = "cloud";

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a whole call. Some cloud calls take seconds. Longer operations continue in the background at
/// the provider and appear in later list calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum response size. The list of a cluster with a thousand machines is well below it.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Limits on a description, of which every manager keeps one copy per cell. EC2 has about 1,000 machine types.
const MAX_DESCRIPTION_BYTES: usize = 256 << 10;
const MAX_MACHINE_TYPES: usize = 4096;

/// A filtered boot log and its framing. A cell keeps some logs in memory.
const MAX_BOOT_LOG_RESPONSE_BYTES: usize = crate::MAX_BOOT_LOG_BYTES + 1024;

/// A [`CloudProvider`] that forwards calls over gRPC. It connects on the first call and reconnects after a
/// failure. Clones share the connection.
#[derive(Clone)]
pub struct RemoteProvider {
    client: Arc<Mutex<ProviderClient<TracedChannel<Channel>>>>,
    /// The key and the value of the scope or the claim, which every call carries.
    metadata: Option<(&'static str, BinaryMetadataValue)>,
    brake: SharedBrake,
}

impl std::fmt::Debug for RemoteProvider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RemoteProvider").finish_non_exhaustive()
    }
}

impl RemoteProvider {
    /// Creates a client without connecting. The provider's certificate must have the DNS name `server_name`:
    /// the name of one enrolled provider, or [`TLS_NAME`] to accept any provider of the fleet.
    ///
    /// While `brake` is applied, deletions fail with `Unavailable` and are not sent.
    ///
    /// # Errors
    /// Fails if `server_name` is not a DNS name.
    pub fn new(
        address: SocketAddr,
        server_name: &str,
        identity: &TlsIdentity,
        brake: SharedBrake,
    ) -> Result<RemoteProvider, MtlsError> {
        let channel = identity.channel(&address.to_string(), server_name, |endpoint| {
            endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(CALL_TIMEOUT)
        })?;
        let client =
            ProviderClient::new(TracedChannel(channel)).max_decoding_message_size(MAX_RESPONSE_BYTES);
        Ok(RemoteProvider { client: Arc::new(Mutex::new(client)), metadata: None, brake })
    }

    /// Sends all later calls of this client and its clones to the server of `target`.
    pub fn redirect(&self, target: &RemoteProvider) {
        let client = target.client();
        *self.client.lock() = client;
    }

    /// Returns a client for a cell's calls about one cluster. It shares the connection.
    pub fn for_cluster(&self, claim: ClusterClaim) -> RemoteProvider {
        self.with_metadata(CLAIM_KEY, &to_json(&claim))
    }

    /// Replaces `partition`, if there is one, and returns the digests of the partitions that the provider has stored.
    ///
    /// # Errors
    /// `Unavailable` unless the caller is a manager.
    pub fn update_grants(
        &self,
        partition: Option<&GrantPartition>,
    ) -> BoxFuture<'static, Result<GrantDigests, CloudError>> {
        let request = proto::UpdateGrantsRequest { json: partition.map(to_json).unwrap_or_default() };
        let mut client = self.client();
        Box::pin(async move { parse_response(&client.update_grants(request).await?.into_inner().json) })
    }

    fn with_metadata(&self, key: &'static str, json: &str) -> RemoteProvider {
        let mut value: BinaryMetadataValue = MetadataValue::from_bytes(json.as_bytes());
        value.set_sensitive(true);
        RemoteProvider { metadata: Some((key, value)), ..self.clone() }
    }

    /// Returns the client for a deletion. The permit is taken here, and not by the callers, because providers implement
    /// the same trait and do not know the brake.
    fn deleting_client(&self) -> Result<ProviderClient<TracedChannel<Channel>>, CloudError> {
        let paused = || CloudError::Unavailable("the fleet's operator has paused all deletion".to_owned());
        self.brake.deletion_permit().map(|_| self.client()).ok_or_else(paused)
    }

    fn client(&self) -> ProviderClient<TracedChannel<Channel>> {
        self.client.lock().clone()
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some((key, value)) = &self.metadata {
            request.metadata_mut().insert_bin(*key, value.clone());
        }
        request
    }
}

/// Converts a malformed response to `Unavailable`, because the call may have taken effect.
fn malformed_response(error: CloudError) -> CloudError {
    CloudError::Unavailable(format!("the provider's response is malformed: {error}"))
}
fn parse_response<T: DeserializeOwned>(json: &str) -> Result<T, CloudError> {
    parse_json(json).map_err(malformed_response)
}
fn empty_response() -> CloudError {
    CloudError::Unavailable("the provider's response is empty".to_owned())
}

#[async_trait]
impl CloudProvider for RemoteProvider {
    async fn describe(&self) -> Result<ProviderDescription, CloudError> {
        let mut client = self.client().max_decoding_message_size(MAX_DESCRIPTION_BYTES);
        let response = client.describe(self.request(proto::DescribeRequest {})).await?.into_inner();
        if response.machine_types.len() > MAX_MACHINE_TYPES {
            let message = format!("the provider has more than {MAX_MACHINE_TYPES} machine types");
            return Err(CloudError::Unavailable(message));
        }
        Ok(response.into())
    }

    async fn create_machine(&self, spec: &MachineSpec) -> Result<Machine, CloudError> {
        let response =
            self.client().create_machine(self.request(proto::CreateMachineRequest::from(spec))).await?;
        response.into_inner().machine.ok_or_else(empty_response)?.try_into().map_err(malformed_response)
    }

    async fn list_machines(&self, cluster: ClusterId) -> Result<Vec<Machine>, CloudError> {
        let request = proto::ListMachinesRequest { cluster_id: cluster.to_string() };
        let response = self.client().list_machines(self.request(request)).await?.into_inner();
        response.machines.into_iter().map(|item| item.try_into().map_err(malformed_response)).collect()
    }

    async fn delete_machine(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        let request = proto::DeleteMachineRequest { cluster_id: cluster.to_string(), id: id.to_owned() };
        self.deleting_client()?.delete_machine(self.request(request)).await?;
        Ok(())
    }

    async fn reboot_machine(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        let request = proto::RebootMachineRequest { cluster_id: cluster.to_string(), id: id.to_owned() };
        self.client().reboot_machine(self.request(request)).await?;
        Ok(())
    }

    async fn boot_log(&self, cluster: ClusterId, id: &str) -> Result<String, CloudError> {
        let request = proto::GetBootLogRequest { cluster_id: cluster.to_string(), id: id.to_owned() };
        let mut client = self.client().max_decoding_message_size(MAX_BOOT_LOG_RESPONSE_BYTES);
        Ok(client.get_boot_log(self.request(request)).await?.into_inner().log)
    }

    async fn ensure_balancer(&self, spec: &LoadBalancerSpec) -> Result<CloudLoadBalancer, CloudError> {
        let request = proto::EnsureLoadBalancerRequest::from(spec);
        let response = self.client().ensure_load_balancer(self.request(request)).await?;
        response.into_inner().load_balancer.ok_or_else(empty_response)?.try_into().map_err(malformed_response)
    }

    async fn list_balancers(&self, cluster: ClusterId) -> Result<Vec<CloudLoadBalancer>, CloudError> {
        let request = proto::ListLoadBalancersRequest { cluster_id: cluster.to_string() };
        let response = self.client().list_load_balancers(self.request(request)).await?.into_inner();
        response.load_balancers.into_iter().map(|item| item.try_into().map_err(malformed_response)).collect()
    }

    async fn delete_balancer(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        let request = proto::DeleteLoadBalancerRequest { cluster_id: cluster.to_string(), id: id.to_owned() };
        self.deleting_client()?.delete_load_balancer(self.request(request)).await?;
        Ok(())
    }

    fn scoped(&self, scope: &CallScope) -> Option<SharedCloud> {
        Some(Arc::new(self.with_metadata(SCOPE_KEY, &to_json(scope))))
    }

    async fn ensure_resource(&self, spec: &ResourceSpec) -> Result<CloudResource, CloudError> {
        let request = self.request(proto::EnsureResourceRequest { json: to_json(spec) });
        parse_response(&self.client().ensure_resource(request).await?.into_inner().json)
    }

    async fn ensure_snapshot_set(&self, spec: &SnapshotSetSpec) -> Result<Vec<CloudResource>, CloudError> {
        let request = self.request(proto::EnsureSnapshotSetRequest { json: to_json(spec) });
        let response = self.client().ensure_snapshot_set(request).await?.into_inner();
        let snapshots: Vec<CloudResource> = parse_response(&response.json)?;

        let tokens = snapshots.iter().map(|snapshot| &snapshot.client_token);
        if !tokens.eq(spec.members.iter().map(|member| &member.client_token)) {
            let reason = "the provider's response does not list the members of the snapshot set";
            return Err(CloudError::Unavailable(reason.to_owned()));
        }
        Ok(snapshots)
    }

    async fn list_resources(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
    ) -> Result<Vec<CloudResource>, CloudError> {
        let request =
            proto::ListResourcesRequest { cluster_id: cluster.to_string(), kind_json: to_json(&kind) };
        parse_response(&self.client().list_resources(self.request(request)).await?.into_inner().json)
    }

    async fn delete_resource(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
        id: &str,
    ) -> Result<(), CloudError> {
        let request = proto::DeleteResourceRequest {
            cluster_id: cluster.to_string(),
            kind_json: to_json(&kind),
            id: id.to_owned(),
        };
        self.deleting_client()?.delete_resource(self.request(request)).await?;
        Ok(())
    }

    async fn hand_over_volume(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        let request = proto::HandOverVolumeRequest { cluster_id: cluster.to_string(), id: id.to_owned() };
        self.client().hand_over_volume(self.request(request)).await?;
        Ok(())
    }

    async fn check_account(&self) -> Result<AccountCheck, CloudError> {
        let request = self.request(proto::CheckAccountRequest {});
        parse_response(&self.client().check_account(request).await?.into_inner().json)
    }

    async fn list_inventory(&self) -> Result<Vec<InventoryItem>, CloudError> {
        let request = self.request(proto::ListInventoryRequest {});
        parse_response(&self.client().list_inventory(request).await?.into_inner().json)
    }

    async fn delete_inventory_item(&self, item: &InventoryItem) -> Result<(), CloudError> {
        let request = self.request(proto::DeleteInventoryItemRequest { json: to_json(item) });
        self.deleting_client()?.delete_inventory_item(request).await?;
        Ok(())
    }
}
