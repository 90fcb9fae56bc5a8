//! Gives a browser its cookies. Start at [`start`].
//!
//! 1. [`start`] puts a random verifier into a cookie, and sends its hash, the challenge, to the console.
//! 2. The console returns to `callback` with a code. A manager redeems it only together with the verifier.
//! 3. If the session may open other private links of the cluster, its siblings, the page `continue` loads an image from
//!    each. That request is redirected from the sibling's `join`, which makes its own verifier, to this link's `grant`,
//!    which has the session's cookie, and on to the sibling's `accept`, which sets the cookie there. Neither a page nor
//!    a service worker can read the redirects of an image.
//!
//! The edge keeps no state for any of this, so each step may reach another edge.

use std::sync::Arc;
use std::time::Duration;

use base_net::eviction::client_network;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleet_model::link::MAX_SESSION_SECONDS;
use fleet_pki::link_token;
use fleet_rpc::RedeemLinkCodeRequest;
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode};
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

/// Redirects a navigation without a session to the console.
pub(crate) fn start(destination: Destination<'_>, head: &Parts) -> Response<ResponseBody> {
    let verifier = verifier_of(destination, &head.headers).map_or_else(random_secret, str::to_owned);
    let host = destination.route.link.host.name();
    let query =
        encode_query(&[("host", host), ("challenge", &challenge_of(&verifier)), ("next", own_path(head))]);
    let console_url = destination.site.settings.console_url.trim_end_matches('/');

    let mut response = pages::redirect(format!("{console_url}/links/open?{query}"));
    let jar = CookieJar {
        site: destination.site,
        max_age_seconds: MAX_SESSION_SECONDS.into(),
        is_partitioned: false,
    };
    jar.set(response.headers_mut(), Cookie::Verifier, &verifier);
    response
}

/// Returns true if the session has got other links since the browser received its cookies.
pub(crate) fn lacks_siblings(
    destination: Destination<'_>,
    session: &Session,
    headers: &HeaderMap,
    now_ms: i64,
) -> bool {
    // Without the cookie, the browser could not remember the update either, and would be sent in circles.
    let known: Vec<&str> = cookies::values(headers, destination.site, Cookie::Siblings).collect();
    !known.is_empty()
        && !siblings(destination, session, now_ms).is_empty()
        && !known.contains(&siblings_digest(destination, session, now_ms).as_str())
}

/// Redirects a navigation to the page that fetches the siblings' cookies, and then returns to it.
pub(crate) fn update_siblings(destination: Destination<'_>, head: &Parts) -> Response<ResponseBody> {
    pages::redirect(step_url(&destination.route.link, "continue", &[("next", own_path(head))]))
}

/// Handles a request below [`PATH_PREFIX`].
pub(crate) async fn handle_step(
    visitor: &Visitor,
    destination: Destination<'_>,
    head: &Parts,
) -> Result<Response<ResponseBody>, Problem> {
    if head.method != Method::GET {
        return Err(Problem::Unsupported);
    }
    let step = Step { destination, head, now_ms: visitor.state.now_ms() };

    // A service worker sees the URL of a navigation, so only `callback` and `continue` may be one.
    let is_navigation = text(&head.headers, "sec-fetch-mode") == Some("navigate");
    match head.uri.path().strip_prefix(PATH_PREFIX) {
        Some("callback") => step.callback(visitor).await,
        Some("continue") => Ok(step.continue_page()),
        Some("join" | "grant" | "accept") if is_navigation => Err(Problem::SignInFailed),
        Some("join") => step.join().ok_or(Problem::SignInFailed),
        Some("grant") => step.grant().ok_or(Problem::SignInFailed),
        Some("accept") => step.accept().ok_or(Problem::SignInFailed),
        _ => Err(Problem::NotFound),
    }
}

struct Step<'a> {
    destination: Destination<'a>,
    head: &'a Parts,
    now_ms: i64,
}

impl Step<'_> {
    async fn callback(&self, visitor: &Visitor) -> Result<Response<ResponseBody>, Problem> {
        let link = &self.destination.route.link;
        let verifier = verifier_of(self.destination, &self.head.headers).ok_or(Problem::SignInFailed)?;
        let request = RedeemLinkCodeRequest {
            code: self.parameter("code").ok_or(Problem::SignInFailed)?,
            host: link.host.name().to_owned(),
            verifier: verifier.to_owned(),
        };
        let redeemed = tokio::time::timeout(REDEEM_TIMEOUT, redeem(visitor, link, request)).await;
        let session_id = redeemed.map_err(|_| Problem::SignInUnavailable)??;

        let find = |table: &Table| table.clusters.get(&*link.cluster.id)?.sessions.get(&session_id).cloned();
        let session: Option<Arc<Session>> = visitor.state.wait_for_table(SESSION_TIMEOUT, find).await;
        let session = session.ok_or(Problem::SignInUnavailable)?;
        if !session.may_open(link, self.now_ms) {
            return Err(Problem::SignInFailed);
        }

        // The redirect also takes the code out of the address bar.
        let next = self.next();
        let mut response =
            pages::redirect(match siblings(self.destination, &session, self.now_ms).is_empty() {
                true => format!("{}{next}", link.url),
                false => step_url(link, "continue", &[("next", &next)]),
            });
        self.set_session(response.headers_mut(), &session, false);
        Ok(response)
    }

    fn continue_page(&self) -> Response<ResponseBody> {
        let link = &self.destination.route.link;
        let next_url = format!("{}{}", link.url, self.next());
        let Some(session) = cookie_session(self.destination, &self.head.headers, self.now_ms) else {
            return pages::redirect(next_url);
        };

        let join_url = |sibling: &Link| step_url(sibling, "join", &[("from", &link.label)]);
        let images =
            Vec::from_iter(siblings(self.destination, session, self.now_ms).into_iter().map(join_url));
        let mut response = pages::signing_in(self.destination.site, &images, &next_url, &random_secret());
        let digest = siblings_digest(self.destination, session, self.now_ms);
        self.session_jar(session, false).set(response.headers_mut(), Cookie::Siblings, &digest);
        response
    }

    /// Runs on the sibling's host.
    fn join(&self) -> Option<Response<ResponseBody>> {
        let Destination { site, cluster, route } = self.destination;
        let source = cluster.find(&self.parameter("from")?)?;
        let verifier =
            verifier_of(self.destination, &self.head.headers).map_or_else(random_secret, str::to_owned);

        let challenge = challenge_of(&verifier);
        let grant_url =
            step_url(&source.link, "grant", &[("to", &route.link.label), ("challenge", &challenge)]);
        let mut response = pages::redirect(grant_url);
        let jar = CookieJar {
            site,
            max_age_seconds: MAX_SESSION_SECONDS.into(),
            is_partitioned: self.is_cross_site(),
        };
        jar.set(response.headers_mut(), Cookie::Verifier, &verifier);
        Some(response)
    }

    /// Runs on the host that has the session's cookie.
    fn grant(&self) -> Option<Response<ResponseBody>> {
        let session = cookie_session(self.destination, &self.head.headers, self.now_ms)?;
        let sibling = &self.destination.cluster.find(&self.parameter("to")?)?.link;
        let challenge = self.parameter("challenge").filter(|challenge| is_secret(challenge))?;
        if !session.may_open(sibling, self.now_ms) {
            return None;
        }

        let code = link_token::link_token(&session.id, &session.key, &grant_subject(sibling, &challenge));
        Some(pages::redirect(step_url(sibling, "accept", &[("code", &code)])))
    }

    /// Runs on the sibling's host.
    fn accept(&self) -> Option<Response<ResponseBody>> {
        let Destination { site, cluster, route } = self.destination;
        let code = self.parameter("code")?;
        let session = cluster.sessions.get(link_token::session_of(&code)?)?;
        let is_for_this_browser =
            cookies::values(&self.head.headers, site, Cookie::Verifier).any(|verifier| {
                link_token::verify_link_token(
                    &code,
                    &session.key,
                    &grant_subject(&route.link, &challenge_of(verifier)),
                )
            });
        if !is_for_this_browser || !session.may_open(&route.link, self.now_ms) {
            return None;
        }

        let mut response = pages::empty(StatusCode::NO_CONTENT);
        self.set_session(response.headers_mut(), session, self.is_cross_site());
        Some(response)
    }

    fn set_session(&self, headers: &mut HeaderMap, session: &Session, is_partitioned: bool) {
        let token = link_token::link_token(&session.id, &session.key, &self.destination.route.link.id);
        let jar = self.session_jar(session, is_partitioned);
        jar.set(headers, Cookie::Session, &token);
        jar.set(headers, Cookie::Siblings, &siblings_digest(self.destination, session, self.now_ms));
    }

    fn session_jar(&self, session: &Session, is_partitioned: bool) -> CookieJar<'_> {
        let max_age_seconds = session.expires_at_ms.saturating_sub(self.now_ms) / 1000 + 1;
        CookieJar { site: self.destination.site, max_age_seconds, is_partitioned }
    }

    fn is_cross_site(&self) -> bool {
        text(&self.head.headers, "sec-fetch-site") == Some("cross-site")
    }

    fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = form_urlencoded::parse(self.head.uri.query()?.as_bytes());
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value.into_owned())
    }

    fn next(&self) -> String {
        local_path(&self.parameter("next").unwrap_or_default()).to_owned()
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

/// Returns the cluster's private links that the session may open.
fn private_links<'a>(destination: Destination<'a>, session: &Session, now_ms: i64) -> Vec<&'a Link> {
    let private = destination.cluster.routes.iter().filter(|route| !route.is_public && !route.is_off);
    private.map(|route| &*route.link).filter(|link| session.may_open(link, now_ms)).collect()
}

fn siblings<'a>(destination: Destination<'a>, session: &Session, now_ms: i64) -> Vec<&'a Link> {
    let mut links = private_links(destination, session, now_ms);
    links.retain(|link| link.id != destination.route.link.id);
    links
}

fn siblings_digest(destination: Destination<'_>, session: &Session, now_ms: i64) -> String {
    let mut digest = Sha256::new();
    for link in private_links(destination, session, now_ms) {
        digest.update(link.id.as_bytes());
    }
    URL_SAFE_NO_PAD.encode(&digest.finalize()[..12])
}

/// Returns the text that the code of a grant signs. No link has it as its ID, so the code is no token.
fn grant_subject(link: &Link, challenge: &str) -> String {
    format!("grant {} {challenge}", link.id)
}

/// Returns the browser's verifier. It is reused, so that several tabs can sign in at once.
fn verifier_of<'a>(destination: Destination<'_>, headers: &'a HeaderMap) -> Option<&'a str> {
    cookies::values(headers, destination.site, Cookie::Verifier).find(|verifier| is_secret(verifier))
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

fn own_path(head: &Parts) -> &str {
    local_path(head.uri.path_and_query().map_or("/", |path| path.as_str()))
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
            "/.roadstead/grant?to=api",
            &too_long,
        ] {
            assert_eq!(local_path(other), "/", "{other:.40}");
        }
    }
}
