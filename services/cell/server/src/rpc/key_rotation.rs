//! Takes the steps of the rotation of a cluster's signing keys, and reports its progress.
//!
//! Not here: the content of a step (`tenant_auth::ClusterPki::rotation_entries`).

use std::sync::Arc;

use api_machinery::{Gvr, Object};
use base_clock::Timestamp;
use bytes::Bytes;
use fleet_model::key_rotation::{
    ClusterKey, ClusterKeyPhase, ClusterKeys, KeysQuery, KeysReport, PublishedKeys, RotationPendingNode,
    RotationStep, RotationTarget,
};
use serde_json::Value;
use store_mvcc::{KeyPrecondition, StoreKey, StoredValue, WriteCommand, WriteOp};
use tenant_auth::{KeyPhase, RotatedKey};
use tenant_client::{ListOptions, SharedApi};
use tenant_registry::bootstrap::KEYS_COLLECTION;
use tonic::Status;

use crate::cluster::hosted::HostedCluster;
use crate::cluster::signing_keys::{load, reload, same_issuer, state_revision};
use crate::rpc::service::CellService;

/// The annotation with which a node's agent confirms that its certificates are from the CA with this hash.
const CA_HASH_ANNOTATION: &str = "roadstead.dev/ca-hash";

/// Keeps a report far below the size limit of a gRPC message.
const MAX_PENDING_NODES: usize = 1000;

/// Handles a [`KeysQuery`].
pub(crate) async fn handle(service: &CellService, id: &str, query: KeysQuery) -> Result<KeysReport, Status> {
    let hosted = service.served(id).await?;
    let _awake = hosted.keep_awake();
    let work = async {
        hosted.group().read_index().await.map_err(|error| Status::unavailable(error.to_string()))?;
        if let Some(step) = query.step {
            take_step(&hosted, step, service.0.clock.now()).await?;
        }
        report(&hosted).await
    };
    hosted.frontend.run("reading or rotating keys", work).await
}

async fn take_step(hosted: &HostedCluster, step: RotationStep, now: Timestamp) -> Result<(), Status> {
    let key = match step.target {
        RotationTarget::Ca => RotatedKey::Ca,
        RotationTarget::ServiceAccountKey => RotatedKey::ServiceAccount,
    };
    let phase = match step.phase {
        ClusterKeyPhase::Prepared => KeyPhase::Prepared,
        ClusterKeyPhase::Overlap => KeyPhase::Switched,
        ClusterKeyPhase::Stable => KeyPhase::Finished,
    };

    // Read before the keys, so that the write fails if another step has happened since.
    let observed = state_revision(hosted.group().space(), key);
    let pki = load(hosted.group().space()).map_err(internal)?;
    let plan = move || pki.rotation_entries(key, &step.id, phase, now);
    let planned = hosted.frontend.share.spawn_essential("generating keys", plan).await;
    let entries = planned.map_err(internal)?.map_err(internal)?;
    if entries.is_empty() {
        return Ok(());
    }

    let put = |(name, body): (&'static str, Bytes)| WriteOp::Put {
        key: StoreKey::new(KEYS_COLLECTION, name),
        value: StoredValue { body, stamp: Default::default() },
        expect: if name == key.state_entry() {
            observed.map_or(KeyPrecondition::Absent, KeyPrecondition::At)
        } else {
            KeyPrecondition::Any
        },
        expires_at_ms: None,
        shared: false,
    };

    let ops = entries.into_iter().map(put).collect();
    let command = WriteCommand { ops, at_ms: now.as_millisecond(), ..WriteCommand::default() };
    let written = hosted.group().write(command).await;
    written.map_err(|error| write_failure(&error))?;

    // A follower may not have applied the write yet.
    hosted.group().read_index().await.map_err(|error| Status::unavailable(error.to_string()))?;
    tracing::info!(cluster = %hosted.id(), ?key, ?phase, "key rotation advanced");
    Ok(())
}

/// A full store ends the operation, because retries would keep all other operations of the cluster from starting.
fn write_failure(error: &store_raft::WriteError) -> Status {
    use store_mvcc::ApplyError::{OverKeyQuota, OverQuota};
    match error {
        store_raft::WriteError::Rejected(OverQuota { .. } | OverKeyQuota { .. }) => Status::out_of_range(
            "the cluster's store is full; delete objects or raise its quota, and try again",
        ),
        _ => Status::aborted(format!("failed to store the cluster's keys: {error}")),
    }
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

async fn report(hosted: &HostedCluster) -> Result<KeysReport, Status> {
    let revision = hosted.group().space().revision().0;
    reload(hosted, same_issuer);
    let pki = hosted.plane().pki();
    let describe = |key: RotatedKey, fingerprint: String| {
        let rotation = pki.rotation(key);
        let phase = match rotation.phase {
            KeyPhase::Prepared => ClusterKeyPhase::Prepared,
            KeyPhase::Switched => ClusterKeyPhase::Overlap,
            KeyPhase::Finished => ClusterKeyPhase::Stable,
        };
        let id = Some(rotation.id.clone()).filter(|id| !id.is_empty());
        ClusterKey { fingerprint, phase, rotation: id, since: rotation.since }
    };
    let ca = describe(RotatedKey::Ca, base_net::pki::public_key_hash(pki.ca_pem()).map_err(internal)?);
    let service_account_key = describe(RotatedKey::ServiceAccount, pki.issuer().key_id().to_owned());
    let pending_nodes = if ca.phase == ClusterKeyPhase::Overlap {
        pending_nodes(&hosted.manager_client(), &ca.fingerprint).await?
    } else {
        Vec::new()
    };
    Ok(KeysReport {
        keys: ClusterKeys { issuer: pki.issuer().url().to_owned(), ca, service_account_key, pending_nodes },
        published: PublishedKeys { revision, key_set: pki.issuer().jwks() },
    })
}

async fn pending_nodes(api: &SharedApi, ca_hash: &str) -> Result<Vec<RotationPendingNode>, Status> {
    let listed = api.list(&Gvr::core("nodes"), ListOptions::default()).await;
    let nodes: Vec<Arc<Object>> = listed
        .map_err(|status| Status::aborted(format!("failed to list the cluster's nodes: {}", status.message)))?
        .items;
    let mut pending = Vec::new();
    for node in nodes {
        if node.field("metadata.annotations").is_none_or(|all| all[CA_HASH_ANNOTATION] != ca_hash) {
            let conditions = node.field("status.conditions").unwrap_or_default();
            let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
            let ready = conditions.as_array().is_some_and(|all| all.iter().any(is_ready));
            pending.push(RotationPendingNode { name: node.header.name.to_string(), ready });
        }
        tokio::task::coop::consume_budget().await;
    }
    pending.sort_by_key(|node| !node.ready);
    pending.truncate(MAX_PENDING_NODES);
    Ok(pending)
}
