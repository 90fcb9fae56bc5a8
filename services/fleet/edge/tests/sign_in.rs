//! Signing in with a browser.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;

use base_edge_tunnel::Refusal;
use url::Url;

use crate::client::{Headers, Reply};
use crate::lab::{API, BLOG, Lab, SITE, TOKEN, WEB, link, url};
use crate::manager::IssuedCode;

const NAVIGATION: Headers<'static> = &[("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "document")];
const FROM_FRAME: Headers<'static> = &[("sec-fetch-mode", "navigate"), ("sec-fetch-site", "same-origin")];
const IMAGE: Headers<'static> =
    &[("sec-fetch-mode", "no-cors"), ("sec-fetch-dest", "image"), ("sec-fetch-site", "same-site")];

const SIGN_IN: &str = "sign-in";

/// Returns the values of an HTML attribute. `prefix` ends before its equals sign.
fn attributes(page: &str, prefix: &str) -> Vec<String> {
    let value = |rest: &str| rest.split('"').next().unwrap().replace("&amp;", "&");
    page.split(format!("{prefix}=\"").as_str()).skip(1).map(value).collect()
}

fn parameter(address: &str, name: &str) -> String {
    let address = Url::parse(address).unwrap();
    address.query_pairs().find(|(key, _)| key == name).unwrap().1.into_owned()
}

/// Returns the callback with which the console responds to a visit of `console` by the person of `session`.
fn issue_code(lab: &Lab, console: &str, session: &str) -> String {
    assert!(console.starts_with("https://console.example.com/links/open?"), "{console}");
    let [host, challenge, next] = ["host", "challenge", "next"].map(|name| parameter(console, name));
    let code = uuid::Uuid::new_v4().to_string();
    let query = [("code", &code), ("host", &host), ("next", &next)];
    let callback = Url::parse_with_params(&url(SIGN_IN, "/.roadstead/callback"), query).unwrap();
    lab.manager.codes.lock().insert(code, IssuedCode { host, challenge, session_id: session.to_owned() });
    callback.into()
}

/// Keeps each host's cookies.
struct Browser<'a> {
    lab: &'a Lab,
    cookies: HashMap<String, BTreeMap<String, String>>,
}

impl Browser<'_> {
    fn new(lab: &Lab) -> Browser<'_> {
        Browser { lab, cookies: HashMap::new() }
    }

    async fn get(&mut self, address: &str, headers: Headers<'_>) -> Reply {
        let host = Url::parse(address).unwrap().host_str().unwrap().to_owned();
        let jar = self.cookies.entry(host).or_default();
        let cookie = Vec::from_iter(jar.iter().map(|(name, value)| format!("{name}={value}"))).join("; ");
        let reply = self.lab.get(address, &[headers, &[("cookie", cookie.as_str())][..]].concat()).await;
        for line in reply.header("set-cookie") {
            assert!(line.starts_with("__Host-") && line.contains("; HttpOnly; Secure"), "{line}");
            let (name, value) = line.split(';').next().unwrap().split_once('=').unwrap();
            jar.insert(name.to_owned(), value.to_owned());
        }
        reply
    }

    /// Expects a redirect, and returns its target.
    async fn redirect(&mut self, address: &str, headers: Headers<'_>) -> String {
        let reply = self.get(address, headers).await;
        assert_eq!(reply.status, 303, "{address}: {reply:?}");
        reply.header("location")[0].to_owned()
    }

    /// Opens `address` without a session, and returns the URL to which the frame sends the window.
    async fn load_frame(&mut self, address: &str) -> String {
        let begin = self.redirect(address, NAVIGATION).await;
        let page = self.get(&begin, NAVIGATION).await.text;
        let frame = self.get(&attributes(&page, "<iframe src")[0], &[]).await.text;
        attributes(&frame, "id=\"next\" href").remove(0)
    }

    /// Opens `address` without a session, and returns the callback with which the console responds for `session`.
    async fn visit_console(&mut self, address: &str, session: &str) -> String {
        let start = self.load_frame(address).await;
        let console = self.redirect(&start, FROM_FRAME).await;
        issue_code(self.lab, &console, session)
    }

    /// Signs in at `WEB`, and returns the URL of the page that fetches the cookies.
    async fn sign_in(&mut self, session: &str) -> String {
        let callback = self.visit_console(&url(WEB, "/cart?a=1&b=2"), session).await;
        self.redirect(&callback, NAVIGATION).await
    }

    /// Loads the page that fetches the cookies, with its images. Returns the application's URL to which it leads.
    async fn load_cookies(&mut self, address: &str) -> String {
        let page = self.get(address, NAVIGATION).await.text;
        for join in attributes(&page, "<img src") {
            let grant = self.redirect(&join, IMAGE).await;
            let accept = self.redirect(&grant, IMAGE).await;
            assert_eq!(self.get(&accept, IMAGE).await.status, 204);
        }
        self.redirect(&attributes(&page, "id=\"next\" href")[0], NAVIGATION).await
    }
}

/// Returns the address of a link's image, with the ticket of the page `page`.
fn join_url(label: &str, page: &str) -> String {
    url(label, &format!("/.roadstead/join?ticket={}", parameter(page, "ticket")))
}

#[tokio::test]
async fn a_navigation_signs_in_and_returns_to_its_page() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    assert_eq!(
        browser.get(&url(WEB, "/"), &[("sec-fetch-mode", "cors"), ("accept", "text/html")]).await.status,
        401
    );

    let page = browser.sign_in("guest").await;
    let finish = browser.get(&url(WEB, "/.roadstead/finish"), NAVIGATION).await;
    assert_eq!(finish.status, 403, "a browser that refuses the cookie must not go in circles");
    let next = browser.load_cookies(&page).await;
    assert_eq!(next, url(WEB, "/cart?a=1&b=2"));
    assert_eq!(lab.application.requests.load(Ordering::Relaxed), 0);
    let reply = browser.get(&next, NAVIGATION).await;
    assert_eq!(reply.received("roadstead-user"), ["guest@example.com"]);
    assert!(reply.received("cookie").is_empty());
}

#[tokio::test]
async fn the_sign_in_host_serves_no_application_and_no_link_serves_its_steps() {
    let lab = Lab::start().await;
    for address in [
        url(SIGN_IN, "/"),
        url(SIGN_IN, "/worker.js?host=site--shop.apps.example.net"),
        url(SIGN_IN, "/.roadstead/accept?host=site--shop.apps.example.net"),
        url(WEB, "/.roadstead/callback?host=web--shop.apps.example.net"),
        url(WEB, "/.roadstead/grant?host=api--shop.apps.example.net"),
    ] {
        assert_eq!(lab.get(&address, &[]).await.status, 404, "{address}");
    }
    assert_eq!(lab.application.requests.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_code_works_once_and_only_in_its_browser_for_its_link() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    let callback = browser.visit_console(&url(WEB, "/"), "ann").await;

    let mut thief = Browser::new(&lab);
    assert_eq!(thief.get(&callback, NAVIGATION).await.status, 403);
    thief.visit_console(&url(WEB, "/"), "guest").await;
    assert_eq!(thief.get(&callback, NAVIGATION).await.status, 403);

    // Another tab has its own verifier if the links are separate sites.
    browser.cookies.get_mut("sign-in.apps.example.net").unwrap().remove("__Host-roadstead-link-verifier");
    browser.visit_console(&url(API, "/"), "ann").await;
    assert_eq!(browser.get(&callback.replace(WEB, API), NAVIGATION).await.status, 403);

    assert_eq!(browser.get(&callback, NAVIGATION).await.status, 303);
    assert_eq!(browser.get(&callback, NAVIGATION).await.status, 403);
}

#[tokio::test]
async fn an_application_cannot_sign_a_visitor_in_with_its_own_verifier() {
    let lab = Lab::start().await;
    let mut application = Browser::new(&lab);
    let start = application.load_frame(&url(WEB, "/")).await;
    let console = application.redirect(&start, FROM_FRAME).await;

    let mut visitor = Browser::new(&lab);
    visitor.visit_console(&url(WEB, "/"), "ann").await;
    let senders: [Headers<'_>; 4] = [
        &[("sec-fetch-site", "same-site")],
        &[("sec-fetch-site", "cross-site")],
        &[("sec-fetch-site", "none")],
        &[],
    ];
    for headers in senders {
        let reply = visitor.get(&start, headers).await;
        assert_eq!(reply.header("location"), [url(WEB, "/.roadstead/finish?")], "{headers:?}");
        assert!(reply.header("set-cookie").is_empty(), "{headers:?}");
    }

    // The code stays on the sign-in host.
    let reply = visitor.get(&issue_code(&lab, &console, "ann"), NAVIGATION).await;
    assert!(reply.status == 403 && reply.header("location").is_empty(), "{reply:?}");
}

#[tokio::test]
async fn neither_a_ticket_nor_a_links_cookies_obtain_another_cookie() {
    let lab = Lab::start().await;
    let mut visitor = Browser::new(&lab);
    let page = visitor.sign_in("ann").await;
    visitor.load_cookies(&page).await;

    let mut thief = Browser::new(&lab);
    thief.sign_in("guest").await;
    let web_host = "web--shop.apps.example.net";
    thief.cookies.insert(web_host.to_owned(), visitor.cookies[web_host].clone());
    for label in [WEB, API] {
        let grant = thief.redirect(&join_url(label, &page), IMAGE).await;
        assert_eq!(thief.get(&grant, IMAGE).await.status, 403, "{label}");
        assert_eq!(
            lab.get(&url(label, "/"), &[(TOKEN, &parameter(&page, "ticket")[43..])]).await.status,
            401
        );
    }

    // The ticket's signature covers its binding to the verifier.
    let own_ticket = parameter(&Browser::new(&lab).sign_in("guest").await, "ticket");
    let forged = page.replace(&parameter(&page, "ticket")[..43], &own_ticket[..43]);
    assert_eq!(thief.get(&join_url(API, &forged), IMAGE).await.status, 403);
}

#[tokio::test]
async fn a_sign_in_never_leaves_the_link() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    let page = browser.sign_in("guest").await;
    browser.load_cookies(&page).await;
    for next in ["//evil.example", "https://evil.example", "@evil.example", "/%5Cevil.example"] {
        for step in ["begin", "finish"] {
            let address = url(WEB, &format!("/.roadstead/{step}?next={next}"));
            assert_eq!(browser.redirect(&address, NAVIGATION).await, url(WEB, "/"), "{address}");
        }
    }
}

#[tokio::test]
async fn one_sign_in_covers_the_clusters_links_and_later_ones() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    let from_web = [("origin", "https://web--shop.apps.example.net")];
    let page = browser.sign_in("ann").await;
    assert_eq!(browser.get(&url(API, "/"), &from_web).await.status, 401);
    assert_eq!(browser.load_cookies(&page).await, url(WEB, "/cart?a=1&b=2"));
    assert_eq!(browser.get(&url(API, "/"), &from_web).await.received("roadstead-user"), ["ann@example.com"]);
    assert_eq!(browser.get(&url(API, "/"), NAVIGATION).await.status, 200);

    lab.change_shop(|shop| {
        shop.links.push(link("new--shop", false));
        shop.sessions[0].link_ids.push("id-new--shop".to_owned());
    })
    .await;
    let page = browser.redirect(&url(API, "/again"), NAVIGATION).await;
    assert_eq!(browser.get(&url(API, "/again"), NAVIGATION).await.status, 200, "there is only one attempt");
    assert_eq!(browser.load_cookies(&page).await, url(API, "/again"));
    assert_eq!(browser.get(&url("new--shop", "/"), &from_web).await.status, 200);
}

#[tokio::test]
async fn a_grant_serves_only_an_image_of_its_browser_and_the_sessions_links() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    let page = browser.sign_in("ann").await;
    let grant = browser.redirect(&join_url(API, &page), IMAGE).await;
    let readable: [Headers<'_>; 5] = [
        NAVIGATION,
        &[("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "empty")],
        &[("sec-fetch-mode", "cors"), ("sec-fetch-dest", "empty")],
        &[("sec-fetch-mode", "no-cors"), ("sec-fetch-dest", "object")],
        &[],
    ];
    for headers in readable {
        assert_eq!(browser.get(&grant, headers).await.status, 403, "{headers:?}");
    }
    assert_eq!(browser.get(&grant.replace(API, BLOG), IMAGE).await.status, 403);
    let accept = browser.redirect(&grant, IMAGE).await;

    let mut guest = Browser::new(&lab);
    let own_page = guest.sign_in("guest").await;
    let own_grant = guest.redirect(&join_url(WEB, &own_page), IMAGE).await.replace(WEB, API);
    assert_eq!(guest.get(&own_grant, IMAGE).await.status, 403, "the guest may not open the sibling");
    guest.redirect(&join_url(API, &page), IMAGE).await;
    assert_eq!(guest.get(&accept, IMAGE).await.status, 403, "the code is for another verifier");
    assert_eq!(guest.get(&url(API, "/"), &[(TOKEN, &parameter(&accept, "code"))]).await.status, 401);

    let reply = browser.get(&accept, &[("sec-fetch-site", "cross-site")]).await;
    assert!(reply.status == 204 && reply.header("set-cookie")[0].ends_with("; Partitioned"), "{reply:?}");
}

#[tokio::test]
async fn a_sign_in_also_covers_the_clusters_public_links() {
    let lab = Lab::start().await;
    for (session, expected) in [("ann", vec!["ann@example.com"]), ("guest", vec![])] {
        let mut browser = Browser::new(&lab);
        let page = browser.sign_in(session).await;
        browser.load_cookies(&page).await;
        let reply = browser.get(&url(SITE, "/"), NAVIGATION).await;
        assert_eq!(reply.status, 200, "{session}");
        assert_eq!(reply.received("roadstead-user"), expected, "{session}");
    }
}

#[tokio::test]
async fn the_error_page_of_a_public_link_offers_a_sign_in_that_shows_the_cause() {
    let lab = Lab::start().await;
    *lab.application.dial_result.lock() = Err(Refusal::NoReadyPod);
    let mut browser = Browser::new(&lab);
    let address = url(SITE, "/cart?a=1&b=2");
    let for_page = [("accept", "text/html")];
    let error = browser.get(&address, &for_page).await;
    assert!(error.status == 503 && !error.text.contains("no ready pod"), "{error:?}");

    let begin = browser.get(&attributes(&error.text, "id=\"sign-in\" href")[0], NAVIGATION).await.text;
    let frame = browser.get(&attributes(&begin, "<iframe src")[0], &[]).await.text;
    let console = browser.redirect(&attributes(&frame, "id=\"next\" href")[0], FROM_FRAME).await;
    let page = browser.redirect(&issue_code(&lab, &console, "ann"), NAVIGATION).await;
    assert_eq!(browser.load_cookies(&page).await, address);

    let error = browser.get(&address, &for_page).await;
    assert!(error.text.contains("no ready pod") && !error.text.contains("sign in"), "{error:?}");
}
