//! Runs each request as a job of its party, within that party's share of the manager.
//!
//! A request starts as a job of its connection's party ([`start_job`]), which is the connection's last caller, or else
//! the client's network. Once the request is authorized, [`run_within_share`] switches to its own caller.
//!
//! Not here: the sizes of the pools (`limits`), and how they are divided (`manager-shares`).

use std::net::Ipv4Addr;
use std::time::Duration;

use axum::extract::{MatchedPath, Request};
use axum::http::Extensions;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base_net::eviction::EvictionTicket;
use futures::future::BoxFuture;
use manager_billing::{BillingState, subscriptions};
use manager_core::CoreState;
use manager_core::parties::party_of;
use manager_core::problem::ApiError;
use manager_identity::auth::Caller;
use manager_shares::{Job, Party, limit_request, switch_to};

use super::access::{ClusterContext, OrganizationContext};
use super::{PeerAddress, routes};
use crate::HttpState;
use crate::limits::RestConnection;

/// Middleware that runs the rest of a request as a job.
pub(super) async fn start_job(request: Request, next: Next) -> Response {
    // An HTTP/1 request is part of its connection's job.
    if Job::current().is_some() {
        return next.run(request).await;
    }

    let connection = request.extensions().get::<RestConnection>();
    let party = connection.map_or_else(|| anonymous_party(request.extensions()), |known| known.job.party());
    Job::new(party).run(next.run(request)).await
}

/// Takes the system's priority from a connection whose request was refused, because its caller may no longer be an
/// operator.
pub(super) fn demote_connection(extensions: &Extensions) {
    let connection = extensions.get::<RestConnection>();
    if let Some(connection) = connection.filter(|connection| connection.job.party() == Party::System) {
        connection.job.set_party(anonymous_party(extensions));
    }
}

/// Runs an authorized request within the share of its caller. The operator's requests are not limited.
pub(super) async fn run_within_share(
    state: &HttpState,
    billing: &BillingState,
    mut request: Request,
    next: Next,
) -> Response {
    let limits = &state.limits;
    let extensions = request.extensions();
    let Some(caller) = extensions.get::<Caller>() else {
        switch_to(anonymous_party(extensions)).await;
        return with_limits(Box::pin(next.run(request))).await;
    };

    let party = caller_party(state, caller, extensions).await;
    switch_to(party).await;
    if let Some(connection) = extensions.get::<RestConnection>() {
        connection.job.set_party(party);
        connection.ticket.promote(|| limits.connections.try_acquire(party));
    }

    let ticket = extensions.get::<EvictionTicket>().cloned().unwrap_or_default();
    if party == Party::System {
        ticket.leave();
        return next.run(request).await;
    }

    ticket.promote(|| limits.requests.try_acquire(party));
    if !ticket.is_promoted() {
        return ApiError::RateLimited(Duration::ZERO).into_response();
    }

    // A proxied request may wait for a tenant's webhook, so the proxy has its own limit, and the cell sets the
    // deadline.
    if extensions.get::<MatchedPath>().is_some_and(|path| routes::is_streamed(path.as_str())) {
        return next.run(request).await;
    }

    // The requests of support do not count against a tenant's plan.
    let is_support = request.extensions().get::<Caller>().is_some_and(Caller::is_support);
    let subject = super::billing::request_subject(&request).filter(|_| !is_support);
    with_limits(Box::pin(async move {
        let slot = limits.acquire_handler(party).await;
        if let Some((organization, kind)) = subject
            && let Err(refusal) = subscriptions::admit_request(billing, organization, kind).await
        {
            return refusal.into_response();
        }

        request.extensions_mut().insert(slot.clone());
        next.run(request).await
    }))
    .await
}

/// Runs a handler within the deadline and the memory budget of the running job's share.
pub(super) async fn with_limits(handler: BoxFuture<'_, Response>) -> Response {
    let outcome = limit_request(handler).await;
    outcome.unwrap_or_else(|error| ApiError::Unavailable(error.to_string()).into_response())
}

/// Returns the party of the organization in the path, or else that of the caller's first organization.
async fn caller_party(state: &CoreState, caller: &Caller, extensions: &Extensions) -> Party {
    // This includes the operator's monitoring, which matters most while tenants overload the manager.
    if caller.may_read_metrics() {
        return Party::System;
    }

    let organization = extensions
        .get::<ClusterContext>()
        .map(|context| context.organization.id)
        .or(extensions.get::<OrganizationContext>().map(|context| context.organization.id))
        .or(caller.organizations().first().map(|(organization, _)| organization.id));
    match organization.filter(|_| !caller.is_support()) {
        Some(organization) => party_of(state, organization).await,
        None => caller.responsible_user().map_or_else(|| anonymous_party(extensions), Party::Account),
    }
}

fn anonymous_party(extensions: &Extensions) -> Party {
    let peer = extensions.get::<PeerAddress>();
    Party::anonymous(peer.map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| peer.0.ip()))
}
