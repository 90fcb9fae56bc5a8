//! Completes the TLS handshake for a cluster whose replica is damaged, so that its clients get a 503 with the reason
//! instead of a TLS alert.
//!
//! The cluster's CA is in the store that cannot be read. The certificate therefore comes from the hibernation stub, or
//! is issued with the keys in the backup. Anyone can cause a handshake, so one task per replica does that reading.
//!
//! A copy of the serving key outside the store would be one more secret to rotate and to destroy.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use base_net::deferred_auth::DeferredAuthServer;
use cell_backup::HistoryConflict;
use tenant_apiserver::HibernationStub;
use tokio::sync::watch;

use crate::cluster::frontend::ClusterFrontend;
use crate::replicas::damaged::{CertificateState, DamagedFrontend};
use crate::state::CellState;

/// The message for the clients. It has no `Retry-After`, because kubectl would then hide it for ten attempts.
pub(super) const MESSAGE: &str =
    "the cluster's data is damaged; it is served again once the operator has rebuilt it from its backup";

/// Delay between attempts to get a certificate. Each may read a whole backup.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Returns `None` unless the replica is damaged and a certificate is available.
pub(super) async fn tls_config(
    cell: &Arc<CellState>,
    id: ClusterId,
) -> Option<(DeferredAuthServer, ClusterFrontend)> {
    // A replica that its group has left behind says nothing about the cluster, which runs elsewhere.
    let is_only_replica =
        matches!(cell.excluding_conflict(id), Some(HistoryConflict::SingleReplicaBehind(_)));
    if !cell.has_lost_data(id) || (cell.host.removal_reason(id).is_some() && !is_only_replica) {
        return None;
    }

    let DamagedFrontend { frontend, mut certificate } = cell.damaged.get_or_insert(id, || {
        let frontend = cell.frontend_for(id);
        let (sender, certificate) = watch::channel(CertificateState::Loading);
        let loading = frontend.share.schedule(load_until_done(cell.clone(), id, sender));
        let stop = frontend.stop.clone();
        cell.tasks.spawn(async move {
            stop.run_until_cancelled(loading).await;
        });
        DamagedFrontend { frontend, certificate }
    });

    // The replica may have been opened or removed just before the insertion.
    if !cell.has_lost_data(id) {
        cell.damaged.close(id);
        return None;
    }

    let state = certificate.wait_for(|state| !matches!(state, CertificateState::Loading)).await.ok()?.clone();
    let CertificateState::Loaded(tls) = state else { return None };
    Some((tls, frontend))
}

async fn load_until_done(cell: Arc<CellState>, id: ClusterId, state: watch::Sender<CertificateState>) {
    loop {
        let tls = match load_from_stub(&cell, id).await {
            Some(tls) => Some(tls),
            None => issue_from_backup(&cell, id).await,
        };
        if let Some(tls) = tls {
            state.send_replace(CertificateState::Loaded(tls));
            return;
        }

        state.send_replace(CertificateState::Unavailable);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn load_from_stub(cell: &CellState, id: ClusterId) -> Option<DeferredAuthServer> {
    cell.host.stub_summary(id)?;

    // The data key must not be read while the cluster is being removed.
    let cluster_lock = cell.cluster_lock(id);
    let _guard = cluster_lock.lock().await;
    let stub: HibernationStub = serde_json::from_slice(&cell.host.stub_secret(id).await?).ok()?;
    stub.tls_config().ok()
}

async fn issue_from_backup(cell: &CellState, id: ClusterId) -> Option<DeferredAuthServer> {
    let pki = cell_backup::backed_up_keys(&cell.backups, id).await.inspect_err(|error| {
        tracing::debug!(cluster = %id, error = %base_error::chain(error), "failed to read a damaged cluster's keys");
    });
    let pki = pki.ok()?;

    let assignment = cell.replicas.assignment(id)?;
    let (dns_names, mut ip_addresses) = cell.domain.serving_names(&assignment);
    ip_addresses.push(Ipv4Addr::LOCALHOST.into());
    ip_addresses.push(crate::assignments::network(&assignment.spec).api_address().into());
    let identity = pki.server_identity(&dns_names, &ip_addresses).ok()?;

    // A request can reach the rebuilt cluster just before its connection is closed, and then needs its credentials.
    DeferredAuthServer::new(&identity, pki.ca_pem()).ok()
}
