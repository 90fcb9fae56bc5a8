//! Decides whether a request reaches a link's application. Start at [`decide`].
//!
//! All links share one domain, so a browser sends a link's cookie with the requests of every tenant's pages. The cookie
//! therefore counts only if the request comes from the link's own cluster, or is a navigation that the visitor sees.

use std::sync::Arc;

use fleet_model::link::TOKEN_HEADER;
use fleet_pki::link_token;
use http::header::{ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, REFERER};
use http::request::Parts;
use http::{HeaderMap, Method};

use crate::table::{Admission, ClusterRoutes, Destination, Session};
use crate::visitors::cookies::{self, Cookie};
use crate::visitors::pages::{Problem, accepts_html};
use crate::visitors::sign_in;

pub(crate) enum Decision {
    Forward(Admission),
    /// Send the browser on its way to the console.
    StartSignIn,
    /// The session covers other links than the browser has cookies for.
    UpdateSiblings {
        session: Arc<Session>,
        ticket: String,
    },
    /// The path is one of the edge's own.
    ContinueSignIn,
    /// The request is for the sign-in host, and only names the link.
    SignInHost,
    Refuse(Problem),
}

pub(crate) fn decide(
    destination: Destination<'_>,
    head: &Parts,
    is_sign_in_host: bool,
    now_ms: i64,
) -> Decision {
    let Destination { cluster, route, .. } = destination;
    if route.is_off {
        return Decision::Refuse(Problem::Off);
    }
    if is_sign_in_host {
        return Decision::SignInHost;
    }
    if head.method == Method::CONNECT || !head.uri.path().starts_with('/') {
        return Decision::Refuse(Problem::Unsupported);
    }
    if head.uri.path().starts_with(sign_in::PATH_PREFIX) {
        return Decision::ContinueSignIn;
    }

    // A page cannot make a browser send this header, unless it has the token and passes a preflight.
    if let Some(token) = head.headers.get(TOKEN_HEADER) {
        return match token.to_str().ok().and_then(|token| find_session(destination, token, now_ms)) {
            Some(session) => Decision::Forward(Admission::Session(session.clone())),
            None if route.is_public => Decision::Forward(Admission::Public),
            None => Decision::Refuse(Problem::SignInRequired),
        };
    }

    let is_navigation = is_top_level_navigation(head);
    if !is_navigation && !is_from_cluster(cluster, &head.headers) {
        return match route.is_public {
            true => Decision::Forward(Admission::Public),
            false => Decision::Refuse(Problem::ForeignOrigin),
        };
    }

    match cookie_session(destination, &head.headers, now_ms) {
        Some(session) if is_navigation => {
            match sign_in::ticket_for_new_siblings(destination, session, &head.headers, now_ms) {
                Some(ticket) => {
                    Decision::UpdateSiblings { session: session.clone(), ticket: ticket.to_owned() }
                }
                None => Decision::Forward(Admission::Session(session.clone())),
            }
        }
        Some(session) => Decision::Forward(Admission::Session(session.clone())),
        None if route.is_public => Decision::Forward(Admission::Public),
        None if is_navigation => Decision::StartSignIn,
        None if is_preflight(cluster, head) => Decision::Forward(Admission::Preflight),
        None => Decision::Refuse(Problem::SignInRequired),
    }
}

/// Returns the session of the request's cookie, if it may open the link.
pub(crate) fn cookie_session<'a>(
    destination: Destination<'a>,
    headers: &HeaderMap,
    now_ms: i64,
) -> Option<&'a Arc<Session>> {
    cookies::values(headers, Cookie::Session).find_map(|token| find_session(destination, token, now_ms))
}

fn find_session<'a>(destination: Destination<'a>, token: &str, now_ms: i64) -> Option<&'a Arc<Session>> {
    let link = &destination.route.link;
    let session = destination.cluster.sessions.get(link_token::session_of(token)?)?;
    let is_valid =
        session.may_open(link, now_ms) && link_token::verify_link_token(token, &session.key, &link.id);
    is_valid.then_some(session)
}

/// Returns a header's value. One that is not ASCII is empty.
pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

fn is_top_level_navigation(head: &Parts) -> bool {
    let headers = &head.headers;
    if head.method != Method::GET && head.method != Method::HEAD {
        return false;
    }
    match text(headers, "sec-fetch-mode") {
        // The destination is `empty` if the link's service worker has passed the navigation on.
        Some(mode) => {
            mode == "navigate" && matches!(text(headers, "sec-fetch-dest"), None | Some("document" | "empty"))
        }
        None => accepts_html(headers) && !headers.contains_key(ORIGIN),
    }
}

/// Returns true if one of the cluster's pages has caused the request, or no page at all.
fn is_from_cluster(cluster: &ClusterRoutes, headers: &HeaderMap) -> bool {
    let site = text(headers, "sec-fetch-site");
    match (text(headers, ORIGIN.as_str()), site) {
        // A page that sends no referrer also hides its origin from its own forms.
        (Some("null"), _) => site == Some("same-origin"),
        (Some(origin), _) => is_cluster_url(cluster, origin),
        (None, Some("same-origin" | "none")) => true,
        // Images, scripts and frames have no `Origin`. A page can hide its `Referer`, but cannot forge it.
        (None, _) => {
            text(headers, REFERER.as_str()).map_or(site.is_none(), |url| is_cluster_url(cluster, url))
        }
    }
}

fn is_preflight(cluster: &ClusterRoutes, head: &Parts) -> bool {
    head.method == Method::OPTIONS
        && head.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
        && text(&head.headers, ORIGIN.as_str()).is_some_and(|origin| is_cluster_url(cluster, origin))
}

/// Returns true if `url` has the scheme, host and port of one of the cluster's links.
fn is_cluster_url(cluster: &ClusterRoutes, url: &str) -> bool {
    let label = url.split_once("://").and_then(|(_, rest)| rest.split('.').next());
    let path = label
        .and_then(|label| cluster.find(label))
        .and_then(|route| url.strip_prefix(route.link.url.as_str()));
    path.is_some_and(|path| path.is_empty() || path.starts_with('/'))
}
