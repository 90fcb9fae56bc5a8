//! The middleware that records refused changes and sign-ins in the management audit log. Start at [`record`].
//!
//! A refusal goes to an organization's log only if it is the refusal of a member, an operator, or a person whom its
//! issuer has identified. Otherwise a stranger could write into that log, and its admins would learn about the members
//! of other organizations.
//!
//! Not here: the rate limits and the storage ([`manager_core::refusals`]), and changes that were made (`audit`).

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{Extensions, Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use base_ids::Slug;
use fleet_model::audit::ManagementAuditEvent;
use fleet_model::{Actor, ActorKind, EmailAddress};
use manager_core::CoreState;
use manager_core::problem::{ApiError, RefusalReason};
use manager_core::refusals::RefusalLog;
use manager_db::{AccountMembership, DbError};
use manager_identity::auth::Caller;
use manager_identity::sso::provider::IdentifiedPerson;
use parking_lot::Mutex;
use uuid::Uuid;

use super::{PeerAddress, audit};

/// Real paths and reasons are shorter.
const MAX_TEXT_CHARS: usize = 256;

/// A request extension, in which the inner layers note the sender of a change.
#[derive(Clone, Default)]
pub(super) struct SenderNote(Arc<Mutex<Option<Sender>>>);

/// A request extension. The request only passes `authorize`, because its body was refused.
#[derive(Clone, Copy)]
pub(super) struct BodyRefused;

/// A response extension. It describes a refused sign-in to a link, whose path names neither organization nor cluster.
#[derive(Clone)]
pub(super) struct RefusedVisit {
    /// As the caller has sent it.
    pub(super) host: String,
    /// Set only if the caller has a role in the link's organization.
    pub(super) link: Option<audit::AuditedLink>,
}

enum Sender {
    Caller(Box<Caller>),
    /// The client claims to own this account.
    Claimed(EmailAddress, Vec<AccountMembership>),
}

pub(super) fn note_caller(extensions: &Extensions, caller: &Caller) {
    if let Some(note) = extensions.get::<SenderNote>() {
        *note.0.lock() = Some(Sender::Caller(Box::new(caller.clone())));
    }
}

impl SenderNote {
    /// Notes the account whose credentials are about to be checked, unless the caller is known. An address without an
    /// account is not recorded, because it may be a password in the wrong field.
    pub(super) async fn note_account(&self, state: &CoreState, address: &str) -> Result<(), DbError> {
        let is_known = self.0.lock().is_some();
        let Some(email) = address.parse::<EmailAddress>().ok().filter(|_| !is_known) else { return Ok(()) };
        let memberships = state.db.memberships_of_account(&email).await?;
        *self.0.lock() = (!memberships.is_empty()).then_some(Sender::Claimed(email, memberships));
        Ok(())
    }
}

/// Middleware that runs before the body is read.
pub(super) async fn record(state: State<Arc<CoreState>>, mut request: Request, next: Next) -> Response {
    let route = request.extensions().get::<MatchedPath>().filter(|route| audit::is_audited(route.as_str()));
    let Some(route) = route.filter(|_| !request.method().is_safe()).cloned() else {
        return next.run(request).await;
    };
    let action = audit::action(request.method(), route.as_str());
    let uri = request.uri().clone();
    let address = request.extensions().get::<PeerAddress>().map(|peer| peer.0.ip().to_canonical());
    let note = SenderNote::default();
    request.extensions_mut().insert(note.clone());

    let response = next.run(request).await;
    let status = response.status();
    if !audit::is_refused(&action, status) || status == StatusCode::METHOD_NOT_ALLOWED {
        return response;
    }

    let reason = response.extensions().get::<RefusalReason>().cloned();
    let general =
        reason.as_ref().map_or(status.canonical_reason().unwrap_or_default(), |reason| &reason.general);
    let mut event = ManagementAuditEvent {
        id: String::new(),
        time: state.now(),
        actor: Actor { kind: ActorKind::Unknown, name: "anonymous".to_owned(), operator: false, address },
        action,
        // The path of a public route may contain a one-time code.
        path: route.as_str().to_owned(),
        cluster: None,
        status: Some(status.as_u16()),
        target: None,
        result_id: None,
        diff: None,
        previous: None,
        refusal: Some(general.to_owned()),
        omitted: None,
    };

    let sender = note.0.lock().take();
    let (source, logs) = match sender {
        None => ("anonymous".to_owned(), Vec::new()),
        Some(Sender::Claimed(email, memberships)) => {
            event.actor.kind = ActorKind::User;
            event.actor.name = email.to_string();
            let log_of = |membership: &AccountMembership| match membership.is_staff {
                true => Some(RefusalLog::Operators),
                false => membership.organization.map(RefusalLog::Organization),
            };
            let mut logs: Vec<RefusalLog> = memberships.iter().filter_map(log_of).collect();
            logs.dedup();
            // Anyone can cause these, so they must not count as the account's own refusals.
            (format!("sign-in:{email}"), logs)
        }
        Some(Sender::Caller(caller)) => {
            let parameter = |name: &str| {
                let mut segments = route.as_str().split('/').zip(uri.path().split('/'));
                segments.find(|(pattern, _)| *pattern == name).map(|(_, value)| decode(value))
            };
            let organization = parameter("{organization}");
            let mut logs = logs_of(&state, &caller, route.as_str(), organization.as_deref()).await;

            event.actor = Actor { address, ..caller.actor() };
            event.path = audit::truncate(uri.path(), MAX_TEXT_CHARS);
            event.cluster =
                parameter("{cluster}").filter(|text| text.parse::<fleet_model::ClusterRef>().is_ok());
            event.target = parameter("{link}").filter(|text| text.parse::<Slug>().is_ok());
            if let Some(RefusedVisit { host, link }) = response.extensions().get::<RefusedVisit>() {
                let is_printable = host.bytes().all(|byte| byte.is_ascii_graphic());
                event.target = is_printable.then(|| audit::truncate(host, MAX_TEXT_CHARS));
                if let Some(link) = link {
                    event.cluster = Some(link.cluster.clone());
                    logs = vec![RefusalLog::Organization(link.organization_id)];
                }
            }

            // An operator's conflicts can name the fleet's cells.
            let is_of_member = organization.is_some() && !caller.is_staff();
            if let Some(specific) = reason.and_then(|reason| reason.specific).filter(|_| is_of_member) {
                event.refusal = Some(audit::truncate(&specific, MAX_TEXT_CHARS));
            }

            // A person can create any number of API tokens.
            let is_personal = event.actor.kind != ActorKind::ServiceAccount && !caller.is_single_sign_on();
            let person = caller.responsible_user().filter(|_| is_personal);
            (person.map_or_else(|| caller.name(), |id| id.to_string()), logs)
        }
    };

    // Each organization gets its own copy of the event, with its own ID.
    let fallback = logs.is_empty().then_some(RefusalLog::Others);
    for log in logs.into_iter().chain(fallback) {
        state.refusals.push(
            log,
            &source,
            ManagementAuditEvent { id: Uuid::now_v7().to_string(), ..event.clone() },
        );
    }
    response
}

/// Records a refused single sign-on. The middleware cannot, because the callback is a GET, and responds to the CLI's
/// refusals with a redirect.
pub(super) fn record_single_sign_on(
    state: &CoreState,
    address: IpAddr,
    person: Option<&IdentifiedPerson>,
    error: &ApiError,
) {
    const ROUTE: &str = "/api/v1/sso/{organization}/callback";

    let (status, _, detail) = error.response_parts();
    if !status.is_client_error() {
        return;
    }

    let (log, kind, name) = match person {
        Some(person) => {
            (RefusalLog::Organization(person.organization), ActorKind::User, person.principal.clone())
        }
        None => (RefusalLog::Others, ActorKind::Unknown, "anonymous".to_owned()),
    };
    let event = ManagementAuditEvent {
        id: Uuid::now_v7().to_string(),
        time: state.now(),
        actor: Actor { kind, name, operator: false, address: Some(address) },
        action: audit::action(&Method::GET, ROUTE),
        path: ROUTE.to_owned(),
        cluster: None,
        status: Some(status.as_u16()),
        target: None,
        result_id: None,
        diff: None,
        previous: None,
        refusal: Some(audit::truncate(&detail, MAX_TEXT_CHARS)),
        omitted: None,
    };
    // A public issuer gives anyone many names, so they all count as one source.
    state.refusals.push(log, "single sign-on", event);
}

/// Returns the logs for a refusal of `caller`. `organization` is the name in the path, if it has one.
async fn logs_of(
    state: &CoreState,
    caller: &Caller,
    route: &str,
    organization: Option<&str>,
) -> Vec<RefusalLog> {
    if caller.is_staff() {
        let named = match organization.and_then(|name| name.parse::<Slug>().ok()) {
            // If the database fails, the fleet's log gets the event.
            Some(name) => state.db.organization(&name).await.ok().flatten(),
            None => None,
        };
        return vec![named.map_or(RefusalLog::Operators, |found| RefusalLog::Organization(found.id))];
    }

    // A refusal on the routes of an account concerns all of its organizations.
    let own = caller.organizations();
    let concerns_all = own.len() == 1 || route.starts_with("/api/v1/session");
    own.iter()
        .filter(|(own, _)| organization.map_or(concerns_all, |name| own.name.as_str() == name))
        .map(|(own, _)| RefusalLog::Organization(own.id))
        .collect()
}

/// Decodes a path segment, as the router does. Otherwise `%72ed` would reach `red`, but not its log.
fn decode(segment: &str) -> String {
    url::form_urlencoded::parse(segment.as_bytes()).map(|(text, _)| text).collect()
}
