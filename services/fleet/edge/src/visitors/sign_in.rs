//! Gives a browser its cookies. Start at [`start`].
//!
//! Through a service worker, an application can read and forge every navigation to its link, and can repeat it outside
//! the browser. So the secrets stay on the *sign-in host*, which has no application.
//!
//! | host | step | effect |
//! |---|---|---|
//! | link | `begin` | Shows a page with a frame. |
//! | sign-in | `frame` | Keeps a random *verifier* in a cookie, and sends the whole window to `start` with its hash. |
//! | sign-in | `start` | Keeps that hash in a cookie, if the browser attests that the frame has sent it. Goes to the console. |
//! | sign-in | `callback` | Redeems the console's code with that cookie. Makes a *ticket*, which is useless without the verifier. |
//! | link | `continue` | Loads an image from this link, and from the session's other links, its *siblings*. |
//! | each link | `join` | Keeps a verifier of its own in a cookie, and redirects the image to `grant`. |
//! | sign-in | `grant` | Exchanges the ticket and its verifier for a code that is bound to the link's verifier. |
//! | each link | `accept` | Sets the session's cookie. Neither a page nor a service worker can read an image's redirects. |
//! | link | `finish` | Returns to the application. |
//!
//! The frame is needed once the domain is on the Public Suffix List. Browsers may then keep separate cookies for each
//! link's pages, and `grant` gets only the one that was set below the same link.
//!
//! The edge keeps no state for any of this, so each step may reach another edge.

use std::sync::Arc;
use std::time::Duration;

use base_net::eviction::client_network;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleet_model::link::{MAX_SESSION_SECONDS, SIGN_IN_LABEL};
use fleet_pki::link_token;
use fleet_rpc::RedeemLinkCodeRequest;
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode, Uri};
use sha2::{Digest, Sha256};
use url::form_urlencoded;

use crate::managers::{self, Client};
use crate::proxy::ResponseBody;
use crate::table::{Destination, Link, Session, Table};
use crate::visitors::Visitor;
use crate::visitors::access::{cookie_session, text};
use crate::visitors::cookies::{self, Cookie, CookieJar};
use crate::visitors::pages::{self, Problem};

/// Paths below this one never reach an application.
pub(crate) const PATH_PREFIX: &str = "/.roadstead/";

/// The manager refuses a longer `next`.
const MAX_NEXT_BYTES: usize = 4096;

/// The length of 32 bytes in Base64, which is that of a verifier and of a challenge.
const SECRET_CHARS: usize = 43;

/// Time limit for redeeming a code, including the wait for a turn. A code is valid for a minute.
const REDEEM_TIMEOUT: Duration = Duration::from_secs(15);

/// A failed attempt keeps its turn for this long, which limits the rate of calls that a stranger can cause.
const FAILURE_DELAY: Duration = Duration::from_millis(250);

/// Time to wait for a session that a manager has just created.
const SESSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Redirects a navigation without a session to the first step.
pub(crate) fn start(destination: Destination<'_>, head: &Parts) -> Response<ResponseBody> {
    pages::redirect(begin_url(&destination.route.link, &head.uri))
}

/// Returns the address of the first step, for a sign-in that returns to `uri`.
pub(crate) fn begin_url(link: &Link, uri: &Uri) -> String {
    step_url(link, "begin", &[("next", own_path(uri))])
}

/// Returns the browser's ticket, if the session has got other links since the browser received its cookies.
pub(crate) fn ticket_for_new_siblings<'a>(
    destination: Destination<'_>,
    session: &Session,
    headers: &'a HeaderMap,
    now_ms: i64,
) -> Option<&'a str> {
    let values = cookies::values(headers, Cookie::Siblings);
    let known: Vec<(&str, &str)> = values.filter_map(|value| value.split_once('.')).collect();
    if known.is_empty() || siblings(destination, session, now_ms).is_empty() {
        return None;
    }

    let digest = siblings_digest(destination, session, now_ms);
    if known.iter().any(|(known_digest, _)| *known_digest == digest) {
        return None;
    }
    known.into_iter().map(|(_, ticket)| ticket).find(|ticket| is_ticket_of(session, ticket))
}

/// Redirects a navigation to the page that fetches the siblings' cookies, and then returns to it.
pub(crate) fn update_siblings(
    destination: Destination<'_>,
    head: &Parts,
    session: &Session,
    ticket: &str,
    now_ms: i64,
) -> Response<ResponseBody> {
    let step = Step { destination, head, now_ms };
    let mut response = step.redirect_to_continue(ticket, own_path(&head.uri));
    // Otherwise, a browser whose images fail would be sent in circles.
    step.remember_siblings(response.headers_mut(), session, ticket);
    response
}

/// Handles a request below [`PATH_PREFIX`] on a link's host.
pub(crate) fn handle_on_link(
    destination: Destination<'_>,
    head: &Parts,
    now_ms: i64,
) -> Result<Response<ResponseBody>, Problem> {
    let step = Step { destination, head, now_ms };
    let response = match step.name()? {
        "begin" => Some(step.begin()),
        "continue" => step.continue_page(),
        "join" => step.join(),
        "accept" => step.accept(),
        "finish" => step.finish(),
        _ => return Err(Problem::NotFound),
    };
    response.ok_or(Problem::SignInFailed)
}

/// Handles a request to the sign-in host. `destination` is the link that its parameter `host` names.
pub(crate) async fn handle_on_sign_in_host(
    visitor: &Visitor,
    destination: Destination<'_>,
    head: &Parts,
) -> Result<Response<ResponseBody>, Problem> {
    let step = Step { destination, head, now_ms: visitor.state.now_ms() };
    match step.name()? {
        "frame" => Ok(step.frame()),
        "start" => Ok(step.start()),
        "callback" => step.callback(visitor).await,
        "grant" => step.grant().ok_or(Problem::SignInFailed),
        _ => Err(Problem::NotFound),
    }
}

/// Returns a parameter of the request's query.
pub(crate) fn parameter(head: &Parts, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(head.uri.query()?.as_bytes());
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value.into_owned())
}

struct Step<'a> {
    destination: Destination<'a>,
    head: &'a Parts,
    now_ms: i64,
}

impl Step<'_> {
    fn begin(&self) -> Response<ResponseBody> {
        // The browser's history can lead here again.
        self.finish().unwrap_or_else(|| {
            let frame_url = self.sign_in_url("frame", &[("next", &self.next())]);
            pages::with_frame(self.destination.site, &frame_url, &random_secret())
        })
    }

    fn frame(&self) -> Response<ResponseBody> {
        self.with_verifier(|challenge| {
            let start_url = self.sign_in_url("start", &[("challenge", challenge), ("next", &self.next())]);
            pages::frame(&self.link().url, &start_url, &random_secret())
        })
    }

    fn start(&self) -> Response<ResponseBody> {
        // Only the frame is of the same origin. Any other page could send the hash of a verifier that it knows. The
        // refusal is a redirect, so that a reload cannot repeat the request in the name of this origin.
        let is_from_frame = self.header("sec-fetch-site") == Some("same-origin");
        let link = self.link();
        let Some(pending) = self.secret_parameter("challenge").filter(|_| is_from_frame) else {
            return pages::redirect(step_url(link, "finish", &[]));
        };

        let query = encode_query(&[
            ("host", link.host.name()),
            ("challenge", &challenge_of(&pending)),
            ("next", &self.next()),
        ]);
        let console_url = self.destination.site.settings.console_url.trim_end_matches('/');
        let mut response = pages::redirect(format!("{console_url}/links/open?{query}"));
        let jar = CookieJar { max_age_seconds: MAX_SESSION_SECONDS.into(), is_partitioned: false };
        jar.set(response.headers_mut(), Cookie::Pending(&link.label), &pending);
        response
    }

    async fn callback(&self, visitor: &Visitor) -> Result<Response<ResponseBody>, Problem> {
        let link = self.link();
        let pending = self.secrets(Cookie::Pending(&link.label)).next().ok_or(Problem::SignInFailed)?;
        let request = RedeemLinkCodeRequest {
            code: parameter(self.head, "code").ok_or(Problem::SignInFailed)?,
            host: link.host.name().to_owned(),
            verifier: pending.to_owned(),
        };
        let redeemed = tokio::time::timeout(REDEEM_TIMEOUT, redeem(visitor, link, request)).await;
        let session_id = redeemed.map_err(|_| Problem::SignInUnavailable)??;

        let find = |table: &Table| table.clusters.get(&*link.cluster.id)?.sessions.get(&session_id).cloned();
        let session: Option<Arc<Session>> = visitor.state.wait_for_table(SESSION_TIMEOUT, find).await;
        let session = session.ok_or(Problem::SignInUnavailable)?;
        Ok(self.redirect_to_continue(&ticket_for(&session, pending), &self.next()))
    }

    fn redirect_to_continue(&self, ticket: &str, next: &str) -> Response<ResponseBody> {
        pages::redirect(step_url(self.link(), "continue", &[("ticket", ticket), ("next", next)]))
    }

    fn continue_page(&self) -> Option<Response<ResponseBody>> {
        let (ticket, session) = self.ticket()?;
        let mut links = siblings(self.destination, session, self.now_ms);
        links.insert(0, self.link());

        let images: Vec<String> =
            links.into_iter().map(|link| step_url(link, "join", &[("ticket", &ticket)])).collect();
        let finish_url = step_url(self.link(), "finish", &[("next", &self.next())]);
        Some(pages::with_images(self.destination.site, &images, &finish_url, &random_secret()))
    }

    fn join(&self) -> Option<Response<ResponseBody>> {
        let (ticket, _) = self.ticket()?;
        Some(self.with_verifier(|challenge| {
            pages::redirect(self.sign_in_url("grant", &[("ticket", &ticket), ("challenge", challenge)]))
        }))
    }

    fn grant(&self) -> Option<Response<ResponseBody>> {
        // The application could read the code in a navigation, also in that of an embedded object. The destination is
        // `empty` if a service worker has passed an image's request on.
        let is_image = self.header("sec-fetch-mode") == Some("no-cors")
            && matches!(self.header("sec-fetch-dest"), Some("image" | "empty"));
        let (ticket, session) = self.ticket()?;
        let is_for_this_browser = self
            .secrets(Cookie::Verifier)
            .any(|verifier| ticket.starts_with(&binding_of(&challenge_of(verifier))));
        if !is_image || !is_for_this_browser {
            return None;
        }

        let subject = grant_subject(self.link(), &self.secret_parameter("challenge")?);
        let code = link_token::link_token(&session.id, &session.key, &subject);
        Some(pages::redirect(step_url(self.link(), "accept", &[("ticket", &ticket), ("code", &code)])))
    }

    fn accept(&self) -> Option<Response<ResponseBody>> {
        let link = self.link();
        let (ticket, session) = self.ticket()?;
        let code = parameter(self.head, "code")?;
        let is_for_this_browser = self.secrets(Cookie::Verifier).any(|verifier| {
            link_token::verify_link_token(&code, &session.key, &grant_subject(link, &challenge_of(verifier)))
        });
        if !is_for_this_browser {
            return None;
        }

        let mut response = pages::empty(StatusCode::NO_CONTENT);
        let token = link_token::link_token(&session.id, &session.key, &link.id);
        self.session_jar(session).set(response.headers_mut(), Cookie::Session, &token);
        self.remember_siblings(response.headers_mut(), session, &ticket);
        Some(response)
    }

    /// Returns `None` for a browser without the cookie, which the application's address would send in circles.
    fn finish(&self) -> Option<Response<ResponseBody>> {
        cookie_session(self.destination, &self.head.headers, self.now_ms)?;
        Some(pages::redirect(format!("{}{}", self.link().url, self.next())))
    }

    /// Calls `respond` with the hash of this host's verifier, and adds the verifier's cookie to the response.
    fn with_verifier(&self, respond: impl FnOnce(&str) -> Response<ResponseBody>) -> Response<ResponseBody> {
        // It is reused, so that several tabs can sign in at once, and earlier tickets stay valid.
        let verifier = self.secrets(Cookie::Verifier).next().map_or_else(random_secret, str::to_owned);
        let mut response = respond(&challenge_of(&verifier));

        // A link's own image comes back by way of the sign-in host, which may be another site.
        let jar = CookieJar {
            max_age_seconds: MAX_SESSION_SECONDS.into(),
            is_partitioned: self.header("sec-fetch-site") != Some("same-site"),
        };
        jar.set(response.headers_mut(), Cookie::Verifier, &verifier);
        response
    }

    fn remember_siblings(&self, headers: &mut HeaderMap, session: &Session, ticket: &str) {
        let digest = siblings_digest(self.destination, session, self.now_ms);
        self.session_jar(session).set(headers, Cookie::Siblings, &format!("{digest}.{ticket}"));
    }

    fn session_jar(&self, session: &Session) -> CookieJar {
        CookieJar {
            max_age_seconds: session.expires_at_ms.saturating_sub(self.now_ms) / 1000 + 1,
            is_partitioned: self.header("sec-fetch-site") == Some("cross-site"),
        }
    }

    /// Returns the request's ticket and its session, if that may open the link.
    fn ticket(&self) -> Option<(String, &Session)> {
        let ticket = parameter(self.head, "ticket")?;
        let session_id = link_token::session_of(ticket.get(SECRET_CHARS..)?)?;
        let session: &Session = self.destination.cluster.sessions.get(session_id)?;
        let is_valid = is_ticket_of(session, &ticket) && session.may_open(self.link(), self.now_ms);
        is_valid.then_some((ticket, session))
    }

    fn sign_in_url(&self, step: &str, parameters: &[(&str, &str)]) -> String {
        let origin = self.destination.site.origin.url(SIGN_IN_LABEL);
        format!("{origin}{PATH_PREFIX}{step}?host={}&{}", self.link().host.name(), encode_query(parameters))
    }

    fn name(&self) -> Result<&str, Problem> {
        if self.head.method != Method::GET {
            return Err(Problem::Unsupported);
        }
        self.head.uri.path().strip_prefix(PATH_PREFIX).ok_or(Problem::NotFound)
    }

    fn link(&self) -> &Link {
        &self.destination.route.link
    }

    fn header(&self, name: &str) -> Option<&str> {
        text(&self.head.headers, name)
    }

    /// Returns the well-formed values of a cookie.
    fn secrets(&self, cookie: Cookie<'_>) -> impl Iterator<Item = &str> {
        cookies::values(&self.head.headers, cookie).filter(|value| is_secret(value))
    }

    fn secret_parameter(&self, name: &str) -> Option<String> {
        parameter(self.head, name).filter(|value| is_secret(value))
    }

    fn next(&self) -> String {
        local_path(&parameter(self.head, "next").unwrap_or_default()).to_owned()
    }
}

/// Returns the ID of the code's session.
async fn redeem(visitor: &Visitor, link: &Link, request: RedeemLinkCodeRequest) -> Result<String, Problem> {
    let limits = &visitor.state.redemption_limits;
    let source_permit = limits.per_source.acquire(client_network(visitor.address)).await;
    let cluster_permit = limits.per_cluster.acquire(link.cluster.id.clone()).await;

    // The permits outlast a visitor that leaves, because the call and the delay are a task of their own.
    let state = visitor.state.clone();
    let call = tokio::spawn(async move {
        let _permits = (source_permit, cluster_permit);
        let send = move |mut client: Client| {
            let request = request.clone();
            async move { client.redeem_link_code(request).await }
        };
        let redeemed = managers::call(&state, send).await;
        if redeemed.is_err() {
            tokio::time::sleep(FAILURE_DELAY).await;
        }
        redeemed
    });
    match call.await {
        Ok(Ok(response)) => Ok(response.session_id),
        Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => Err(Problem::SignInFailed),
        _ => Err(Problem::SignInUnavailable),
    }
}

/// Returns the cluster's links that the session may open. Public ones need the cookie too, to know their visitor.
fn session_links<'a>(destination: Destination<'a>, session: &Session, now_ms: i64) -> Vec<&'a Link> {
    let routes = destination.cluster.routes.iter().filter(|route| !route.is_off);
    routes.map(|route| &*route.link).filter(|link| session.may_open(link, now_ms)).collect()
}

fn siblings<'a>(destination: Destination<'a>, session: &Session, now_ms: i64) -> Vec<&'a Link> {
    let mut links = session_links(destination, session, now_ms);
    links.retain(|link| link.id != destination.route.link.id);
    links
}

fn siblings_digest(destination: Destination<'_>, session: &Session, now_ms: i64) -> String {
    let mut digest = Sha256::new();
    for link in session_links(destination, session, now_ms) {
        digest.update(link.id.as_bytes());
    }
    URL_SAFE_NO_PAD.encode(&digest.finalize()[..12])
}

/// Returns the text that the code of a grant signs. No link has it as its ID, so the code is no token.
fn grant_subject(link: &Link, challenge: &str) -> String {
    format!("grant {} {challenge}", link.id)
}

/// Returns a binding to the verifier with the hash `pending`, followed by the session's signature of it.
fn ticket_for(session: &Session, pending: &str) -> String {
    let binding = binding_of(pending);
    format!("{binding}{}", link_token::link_token(&session.id, &session.key, &ticket_subject(&binding)))
}

fn is_ticket_of(session: &Session, ticket: &str) -> bool {
    ticket.split_at_checked(SECRET_CHARS).is_some_and(|(binding, signature)| {
        link_token::verify_link_token(signature, &session.key, &ticket_subject(binding))
    })
}

fn ticket_subject(binding: &str) -> String {
    format!("ticket {binding}")
}

/// Applications can read a binding. It differs from the console's challenge, with which they could sign the browser in
/// to an account of their own.
fn binding_of(pending: &str) -> String {
    challenge_of(&format!("binding {pending}"))
}

fn challenge_of(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(&Sha256::digest(verifier.as_bytes())[..])
}

fn random_secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

fn is_secret(text: &str) -> bool {
    text.len() == SECRET_CHARS
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn own_path(uri: &Uri) -> &str {
    local_path(uri.path_and_query().map_or("/", |path| path.as_str()))
}

/// Returns `next` if it is a path of the application, and otherwise `/`.
fn local_path(next: &str) -> &str {
    let is_local = next.starts_with('/')
        && !["//", "/\\", PATH_PREFIX].into_iter().any(|prefix| next.starts_with(prefix))
        && next.len() <= MAX_NEXT_BYTES
        && next.bytes().all(|byte| byte.is_ascii_graphic());
    if is_local { next } else { "/" }
}

fn step_url(link: &Link, step: &str, parameters: &[(&str, &str)]) -> String {
    format!("{}{PATH_PREFIX}{step}?{}", link.url, encode_query(parameters))
}

fn encode_query(parameters: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_is_only_a_local_path() {
        for path in ["/", "/cart?item=1&back=//x", "/a%20b"] {
            assert_eq!(local_path(path), path);
        }
        let too_long = "/a".repeat(MAX_NEXT_BYTES);
        for other in [
            "",
            "https://evil.example",
            "//evil.example",
            "/\\evil.example",
            "/\t/evil.example",
            "@evil.example",
            ".evil.example",
            "/a\r\nSet-Cookie: x=y",
            "/.roadstead/begin",
            &too_long,
        ] {
            assert_eq!(local_path(other), "/", "{other:.40}");
        }
    }
}
