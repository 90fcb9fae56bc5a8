//! Clients' connections, which outlast hibernation: each request looks anew for what answers it.

use std::sync::Arc;

use api_machinery::Status;
use base_ids::TenantId;
use base_turns::Lane;
use tenant_apiserver::{PeerCertificates, Request, Response, refusal, while_sent};
use tenant_auth::Credentials;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use super::InUse;
use super::wake::Found;
use crate::Shared;
use crate::hosted::{Hosted, revocations};

/// What a cluster's connections have in common, whatever its temperature.
#[derive(Clone)]
pub(crate) struct Front {
    pub(crate) lane: Lane,
    /// Ends them: the cluster leaves this cell, or the cell stops.
    pub(crate) stop: CancellationToken,
}

/// What a handshake with the cluster needs; `None` when it is not served here.
pub(crate) async fn tls(shared: &Arc<Shared>, id: TenantId) -> Option<(Arc<rustls::ServerConfig>, Front)> {
    let hosted = match shared.find(id)? {
        Found::Open(hosted) => hosted,
        Found::Hibernated(sleeper) => match shared.header(id, &sleeper).await {
            Some(loaded) => return Some((loaded.tls.clone(), sleeper.front.clone())),
            // Nothing else can tell who this is. The cluster gets a new header when it hibernates again.
            None => shared.awake(id).await.ok()??,
        },
    };
    Some((hosted.plane().tls_config(), hosted.front.clone()))
}

impl Front {
    /// Serves one connection whose TLS is done, to its end.
    pub(crate) async fn serve<S>(self, shared: Arc<Shared>, id: TenantId, stream: S, peer: PeerCertificates)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let answer = move |request| answer(shared.clone(), id, peer.clone(), request);
        tenant_apiserver::serve_connection(id, stream, &self.lane, self.stop, answer).await;
    }
}

async fn answer(shared: Arc<Shared>, id: TenantId, peer: PeerCertificates, mut request: Request) -> Response {
    let (hosted, mut in_use) = match shared.enter(id) {
        Some(entered) => entered,
        // Boxed: hardly any request comes this way, and every one would carry its state.
        None => match Box::pin(wake_for(&shared, id, &peer, &mut request)).await {
            Ok(entered) => entered,
            Err(response) => return *response,
        },
    };
    in_use.counts(false);
    if let Some(reason) = hosted.hibernated_by_person() {
        let reason = hosted.plane().authenticates(&peer, &request).then_some(reason);
        return refusal(&request, &hibernated(reason));
    }
    let is_anonymous = Credentials { peer_certificates: &peer, headers: request.headers() }.are_absent();
    let response = hosted.plane().answer(peer, request).await;
    // These two are said before anybody is authenticated.
    if is_anonymous || matches!(response.status().as_u16(), 400 | 401) {
        return response;
    }
    in_use.counts(true);
    while_sent(response, in_use)
}

/// The cluster, woken if the request is entitled to that; or else the answer.
async fn wake_for(
    shared: &Arc<Shared>,
    id: TenantId,
    peer: &PeerCertificates,
    request: &mut Request,
) -> Result<(Arc<Hosted>, InUse), Box<Response>> {
    if shared.cluster(id).is_some() {
        // It is being closed, and has a header afterwards.
        drop(shared.order(id).lock().await);
    }
    if let Some(Found::Hibernated(sleeper)) = shared.find(id)
        && let Some(loaded) = shared.header(id, &sleeper).await
        && let Some(assignment) = shared.assignments.get(id)
    {
        let is_known =
            loaded.header.authenticates(peer, request, revocations(&assignment), shared.clock.now());
        if let Some(reason) = assignment.hibernated {
            return Err(Box::new(refusal(request, &hibernated(is_known.then_some(reason)))));
        }
        if !is_known {
            return Err(Box::new(loaded.header.answer(peer, request)));
        }
    }
    // Why not is in the cell's log and in its report.
    let entered = shared.wake_and_enter(id).await.ok().flatten();
    let away = || Status::unavailable("the cluster is temporarily not served by this cell").retry_after(1);
    entered.ok_or_else(|| Box::new(refusal(request, &away())))
}

/// Without `Retry-After`, since waiting does not help. The reason is for the cluster's own clients.
fn hibernated(reason: Option<String>) -> Status {
    let why =
        reason.filter(|reason| !reason.is_empty()).map(|reason| format!(" ({reason})")).unwrap_or_default();
    Status::unavailable(format!("the cluster is hibernated{why}; run `roadstead cluster wake` to wake it"))
}
