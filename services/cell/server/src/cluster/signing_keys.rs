//! Keeps a replica's signing keys equal to those in the cluster's store.
//!
//! Not here: the steps of their rotation (`rpc::key_rotation`), and the encryption keys (`lifecycle::keys`).

use std::sync::Arc;
use std::time::Duration;

use api_machinery::Gvr;
use bytes::Bytes;
use fleet_model::key_rotation::issuer_path;
use serde_json::json;
use store_mvcc::{KeySpace, ReadError, Revision, StoreKey};
use tenant_apiserver::{ControlPlane, Response, stream_body};
use tenant_auth::{ClusterPki, PkiEntryError, RotatedKey};
use tenant_client::{PatchRequest, SharedApi};
use tenant_registry::bootstrap::KEYS_COLLECTION;
use tokio_util::sync::CancellationToken;

use crate::cluster::hosted::HostedCluster;

/// Time for which a node's request waits for another CA bundle.
const BUNDLE_WAIT: Duration = Duration::from_secs(240);
const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(crate) fn state_revision(space: &KeySpace, key: RotatedKey) -> Option<Revision> {
    space.get(&StoreKey::new(KEYS_COLLECTION, key.state_entry())).map(|entry| entry.modified)
}

/// Reads the cluster's keys. It starts again if a step of a rotation changes them meanwhile.
pub(crate) fn load(space: &KeySpace) -> Result<ClusterPki, PkiEntryError> {
    let revisions = || [RotatedKey::Ca, RotatedKey::ServiceAccount].map(|key| state_revision(space, key));
    let entry =
        |name: &str| space.get(&StoreKey::new(KEYS_COLLECTION, name)).map(|entry| entry.value.body.clone());
    loop {
        let before = revisions();
        let pki = ClusterPki::from_entries(entry);
        if revisions() == before {
            return pki;
        }
    }
}

/// Gives the API server the stored keys. `issuer_url` chooses its public issuer, given the keys in use.
pub(crate) fn reload(hosted: &HostedCluster, issuer_url: impl FnOnce(&ClusterPki) -> Option<String>) {
    let result = hosted.plane().update_pki(|current| {
        load(hosted.group().space())?
            .with_public_issuer(&issuer_path(hosted.id()), issuer_url(current).as_deref())
    });
    if let Err(error) = result {
        tracing::error!(cluster = %hosted.id(), error = %base_error::chain(&error), "failed to load the cluster's keys");
    }
}

pub(crate) fn same_issuer(current: &ClusterPki) -> Option<String> {
    current.issuer().public_url().map(str::to_owned)
}

/// Reloads the keys after every change, until the store closes.
pub(crate) async fn follow(hosted: Arc<HostedCluster>) {
    let space = hosted.group().space().clone();
    loop {
        let watch = space.watch(KEYS_COLLECTION, space.revision());
        if state_revision(&space, RotatedKey::Ca)
            .or(state_revision(&space, RotatedKey::ServiceAccount))
            .is_some()
        {
            reload(&hosted, same_issuer);
        }
        let result = match watch {
            Ok(mut watch) => watch.next().await.map(drop),
            Err(error) => Err(error),
        };
        if matches!(result, Err(ReadError::Closed)) {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Returns the parts of the keys that the leader's control loops read when they start.
pub(crate) fn leader_keys(pki: &ClusterPki) -> (String, String) {
    (pki.ca_pem().to_owned(), pki.issuer().key_id().to_owned())
}

/// Responds to a node with `{version, ca_pem}` as soon as the bundle's version differs from `known`, or after
/// [`BUNDLE_WAIT`]. The version is empty until the CA is first rotated.
pub(crate) fn serve_ca_bundle(plane: &ControlPlane, known: String, stop: CancellationToken) -> Response {
    fn version(pki: &ClusterPki) -> String {
        let rotation = pki.rotation(RotatedKey::Ca);
        if pki.has_rotated_ca() { format!("{}-{:?}", rotation.id, rotation.phase) } else { String::new() }
    }
    let mut keys = plane.pki_changes();
    let body = async move {
        let changed = async { keys.wait_for(|pki| version(pki) != known).await.is_ok() };
        let _ = tokio::time::timeout(BUNDLE_WAIT, stop.run_until_cancelled(changed)).await;
        let pki = keys.borrow().clone();
        Ok(Bytes::from(json!({"version": version(&pki), "ca_pem": pki.ca_pem()}).to_string()))
    };
    Response::new(stream_body(futures::stream::once(body)))
}

/// Makes aggregated API servers stop trusting the CA that the last rotation has dropped. The controller of their
/// ConfigMap only adds CAs, because the cluster's owner may have added some too.
pub(crate) async fn withdraw_retired_ca(hosted: Arc<HostedCluster>) {
    let Some(retired) = hosted.plane().pki().retired_ca_pem().map(str::to_owned) else { return };
    let api = hosted.manager_client();
    while let Err(status) = remove_client_ca(&api, retired.trim()).await {
        if status.is_not_found() {
            return;
        }
        tracing::debug!(cluster = %hosted.id(), error = %base_error::chain(&status), "failed to withdraw the old CA");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn remove_client_ca(api: &SharedApi, pem: &str) -> Result<(), api_machinery::Status> {
    const KEY: &str = "client-ca-file";
    let config_maps = Gvr::core("configmaps");
    let namespace = Some("kube-system");
    let name = "extension-apiserver-authentication";
    let stored = api.get(&config_maps, namespace, name).await?;
    let data = stored.field("data").unwrap_or_default();
    let Some(bundle) = data[KEY].as_str().filter(|bundle| bundle.contains(pem)) else { return Ok(()) };
    let patch = json!({
        "metadata": {"resourceVersion": stored.header.revision.to_string()},
        "data": {KEY: bundle.replace(pem, "")},
    });
    api.patch(&config_maps, None, namespace, name, PatchRequest::Merge(patch)).await.map(drop)
}
