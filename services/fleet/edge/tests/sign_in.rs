//! Signing in with a browser.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;

use url::Url;

use crate::client::{Headers, Reply};
use crate::lab::{API, BLOG, Lab, WEB, link, url};
use crate::manager::IssuedCode;

const NAVIGATION: Headers<'static> = &[("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "document")];
const IMAGE: Headers<'static> = &[("sec-fetch-mode", "no-cors"), ("sec-fetch-site", "same-site")];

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

    /// Opens `address` without a session, and returns the callback with which the console responds for `session`.
    async fn visit_console(&mut self, address: &str, session: &str) -> String {
        let console = Url::parse(&self.redirect(address, NAVIGATION).await).unwrap();
        assert!(console.as_str().starts_with("https://console.example.com/links/open?"), "{console}");
        let query: HashMap<String, String> = console.query_pairs().into_owned().collect();

        let code = uuid::Uuid::new_v4().to_string();
        let callback = format!("https://{}/.roadstead/callback", query["host"]);
        let callback =
            Url::parse_with_params(&callback, [("code", &code), ("next", &query["next"])]).unwrap();
        let issued = IssuedCode {
            host: query["host"].clone(),
            challenge: query["challenge"].clone(),
            session_id: session.to_owned(),
        };
        self.lab.manager.codes.lock().insert(code, issued);
        callback.into()
    }

    /// Loads the page that fetches the siblings' cookies, with its images. Returns the URL to which it goes on.
    async fn load_siblings(&mut self, address: &str) -> String {
        let page = self.get(address, NAVIGATION).await.text;
        let attribute = |rest: &str| rest.split('"').next().unwrap().replace("&amp;", "&");
        for join in page.split("<img src=\"").skip(1).map(attribute) {
            let grant = self.redirect(&join, IMAGE).await;
            let accept = self.redirect(&grant, IMAGE).await;
            assert_eq!(self.get(&accept, IMAGE).await.status, 204);
        }
        attribute(page.split("id=\"next\" href=\"").nth(1).unwrap())
    }

    /// Signs in at `WEB`, but loads no sibling's cookie.
    async fn sign_in(&mut self, session: &str) -> String {
        let callback = self.visit_console(&url(WEB, "/cart?a=1&b=2"), session).await;
        self.redirect(&callback, NAVIGATION).await
    }
}

#[tokio::test]
async fn a_navigation_signs_in_and_returns_to_its_page() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    assert_eq!(
        browser.get(&url(WEB, "/"), &[("sec-fetch-mode", "cors"), ("accept", "text/html")]).await.status,
        401
    );

    let next = browser.sign_in("guest").await;
    assert_eq!(next, url(WEB, "/cart?a=1&b=2"));
    assert_eq!(lab.application.requests.load(Ordering::Relaxed), 0);
    let reply = browser.get(&next, NAVIGATION).await;
    assert_eq!(reply.received("roadstead-user"), ["guest@example.com"]);
    assert!(reply.received("cookie").is_empty());
}

#[tokio::test]
async fn a_code_works_once_and_only_in_its_browser_on_its_host() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    let callback = browser.visit_console(&url(WEB, "/"), "guest").await;

    let mut thief = Browser::new(&lab);
    assert_eq!(thief.get(&callback, NAVIGATION).await.status, 403);
    thief.redirect(&url(WEB, "/"), NAVIGATION).await;
    assert_eq!(thief.get(&callback, NAVIGATION).await.status, 403);
    browser.redirect(&url(API, "/"), NAVIGATION).await;
    assert_eq!(browser.get(&callback.replace(WEB, API), NAVIGATION).await.status, 403);

    assert_eq!(browser.get(&callback, NAVIGATION).await.status, 303);
    assert_eq!(browser.get(&callback, NAVIGATION).await.status, 403);
}

#[tokio::test]
async fn a_sign_in_never_leaves_the_link() {
    let lab = Lab::start().await;
    for next in ["//evil.example", "https://evil.example", "@evil.example", "/%5Cevil.example"] {
        let mut browser = Browser::new(&lab);
        let callback = browser.visit_console(&url(WEB, "/"), "guest").await;
        let callback = callback.replace("next=%2F", &format!("next={next}"));
        assert_eq!(browser.redirect(&callback, NAVIGATION).await, url(WEB, "/"), "{next}");
    }
}

#[tokio::test]
async fn one_sign_in_covers_the_clusters_links_and_later_ones() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    let from_web = [("origin", "https://web--shop.apps.example.net")];
    let page = browser.sign_in("ann").await;
    assert_eq!(browser.get(&url(API, "/"), &from_web).await.status, 401);
    assert_eq!(browser.load_siblings(&page).await, url(WEB, "/cart?a=1&b=2"));
    assert_eq!(browser.get(&url(API, "/"), &from_web).await.received("roadstead-user"), ["ann@example.com"]);
    assert_eq!(browser.get(&url(API, "/"), NAVIGATION).await.status, 200);

    lab.change_shop(|shop| {
        shop.links.push(link("new--shop", false));
        shop.sessions[0].link_ids.push("id-new--shop".to_owned());
    })
    .await;
    let page = browser.redirect(&url(WEB, "/again"), NAVIGATION).await;
    let next = browser.load_siblings(&page).await;
    assert_eq!(next, url(WEB, "/again"));
    assert_eq!(browser.get(&next, NAVIGATION).await.status, 200);
    assert_eq!(browser.get(&url("new--shop", "/"), &from_web).await.status, 200);
}

#[tokio::test]
async fn a_grant_serves_only_its_browser_and_the_sessions_links() {
    let lab = Lab::start().await;
    let mut browser = Browser::new(&lab);
    browser.sign_in("ann").await;
    let join = url(API, "/.roadstead/join?from=web--shop");
    let grant = browser.redirect(&join, IMAGE).await;
    assert_eq!(browser.get(&grant, NAVIGATION).await.status, 403, "a service worker would see the code");
    assert_eq!(browser.get(&grant.replace("to=api--shop", "to=blog--rival"), IMAGE).await.status, 403);
    assert_eq!(browser.get(&url(BLOG, "/.roadstead/join?from=web--shop"), IMAGE).await.status, 403);
    let accept = browser.redirect(&grant, IMAGE).await;

    let mut guest = Browser::new(&lab);
    guest.sign_in("guest").await;
    let own_grant = guest.redirect(&join, IMAGE).await;
    assert_eq!(guest.get(&own_grant, IMAGE).await.status, 403, "the guest may not open the sibling");
    assert_eq!(guest.get(&accept, IMAGE).await.status, 403, "the code is for another verifier");
    let code = accept.split("code=").nth(1).unwrap();
    assert_eq!(guest.get(&url(API, "/"), &[("roadstead-link-token", code)]).await.status, 401);

    let reply = browser.get(&accept, &[("sec-fetch-site", "cross-site")]).await;
    assert!(reply.status == 204 && reply.header("set-cookie")[0].ends_with("; Partitioned"), "{reply:?}");
}
