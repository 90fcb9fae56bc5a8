//! Visitors, applications and other tenants' pages get nothing that is not theirs.

use std::sync::atomic::Ordering;

use base_edge_tunnel::Refusal;

use crate::client::{Headers, Protocol};
use crate::lab::{API, BLOG, Lab, SITE, TOKEN, WEB, cookie, token, url};

#[tokio::test]
async fn a_token_opens_only_its_own_link() {
    let lab = Lab::start().await;
    for (case, label, token, expected) in [
        ("its link", WEB, token("guest", WEB), 200),
        ("another link of its session", API, token("ann", WEB), 401),
        ("a link that its session may not open", API, token("guest", API), 401),
        ("an unknown session", WEB, token("eve", WEB), 401),
        ("another session's signature", WEB, token("guest", WEB).replacen("guest", "ann", 1), 401),
        ("no token", WEB, "x".to_owned(), 401),
    ] {
        assert_eq!(lab.get(&url(label, "/"), &[(TOKEN, &token)]).await.status, expected, "{case}");
        let cookie = format!("__Host-roadstead-link-session={token}");
        assert_eq!(lab.get(&url(label, "/"), &[("cookie", &cookie)]).await.status, expected, "{case}");
    }

    // A neighbor's script can set a cookie without the prefix.
    let tossed = format!("roadstead-link-session={}", token("ann", WEB));
    assert_eq!(lab.get(&url(WEB, "/"), &[("cookie", &tossed)]).await.status, 401);
}

#[tokio::test]
async fn the_application_gets_the_identity_but_no_credential() {
    let lab = Lab::start().await;
    let cookies = format!("a=1; {}; __Host-roadstead-link-verifier=secret", cookie("ann", WEB));
    let web_token = token("ann", WEB);
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let headers = [
            ("cookie", cookies.as_str()),
            ("cookie", "b=2"),
            (TOKEN, web_token.as_str()),
            ("authorization", "Bearer own"),
        ];
        let reply = lab.client(protocol).await.call("GET", &url(WEB, "/"), &headers).await;
        assert_eq!(reply.received("cookie"), ["a=1; b=2"]);
        assert_eq!(reply.received("authorization"), ["Bearer own"]);
        assert_eq!(reply.received("roadstead-user"), ["ann@example.com"]);
        assert!(!reply.text.contains("rsl_") && !reply.text.contains("secret"), "{reply:?}");
    }
}

#[tokio::test]
async fn a_visitor_can_neither_set_nor_remove_the_edges_headers() {
    let lab = Lab::start().await;
    let site_cookie = cookie("ann", SITE);
    let mut headers = vec![
        ("cookie", site_cookie.as_str()),
        ("connection", "roadstead-user, x-forwarded-for, x-forwarded-proto, host, x-hop"),
        ("x-hop", "forged"),
    ];
    let names = "roadstead-user roadstead_user roadstead.user roadstead-anything forwarded x-real-ip x_real_ip \
                 x-forwarded-for x_forwarded_for x-forwarded_host x-forwarded-prefix proxy";
    headers.extend(names.split(' ').map(|name| (name, "forged")));

    let reply = lab.get(&url(SITE, "/"), &headers).await;
    assert!(!reply.text.contains("forged"), "{reply:?}");
    for (name, expected) in [
        ("host", "site--shop.apps.example.net"),
        ("roadstead-user", "ann@example.com"),
        ("x-forwarded-for", "127.0.0.1"),
        ("x-forwarded-host", "site--shop.apps.example.net"),
        ("x-forwarded-proto", "https"),
        ("x-forwarded-port", "443"),
    ] {
        assert_eq!(reply.received(name), [expected], "{name}");
    }

    let reply = lab.get("https://site--shop.apps.example.net:6666/", &[("roadstead-user", "forged")]).await;
    assert_eq!(reply.received("host"), ["site--shop.apps.example.net"]);
    assert!(reply.received("roadstead-user").is_empty());
}

#[tokio::test]
async fn an_application_cannot_affect_its_neighbors() {
    let lab = Lab::start().await;
    let headers = [
        "set-cookie: own=1",
        "set-cookie: tossed=1; Domain=apps.example.net",
        "set-cookie: __Host-roadstead-link-session=x; Secure; Path=/",
        "alt-svc: h2=\"evil.example:443\"",
        "clear-site-data: \"cookies\"",
    ];
    let reply = lab.get(&url(BLOG, "/"), &headers.map(|line| ("x-respond", line))).await;
    assert_eq!(reply.header("set-cookie"), ["own=1"]);
    assert!(reply.header("alt-svc").is_empty() && reply.header("clear-site-data").is_empty());
}

#[tokio::test]
async fn a_private_link_refuses_the_pages_of_other_clusters() {
    let lab = Lab::start().await;
    let web_cookie = cookie("ann", WEB);
    let sibling = "https://api--shop.apps.example.net";
    let rival = "https://blog--rival.apps.example.net";
    let same_site = ("sec-fetch-site", "same-site");
    let navigate = ("sec-fetch-mode", "navigate");
    let document = ("sec-fetch-dest", "document");
    let no_cors = ("sec-fetch-mode", "no-cors");

    let cases: [(&str, &str, Headers<'_>, u16); 15] = [
        ("no browser", "POST", &[], 200),
        ("its own page", "GET", &[("sec-fetch-site", "same-origin"), no_cors], 200),
        (
            "its own form without a referrer",
            "POST",
            &[("sec-fetch-site", "same-origin"), ("origin", "null")],
            200,
        ),
        ("a sibling's fetch", "POST", &[same_site, ("origin", sibling)], 200),
        (
            "a sibling's image",
            "GET",
            &[same_site, no_cors, ("referer", "https://api--shop.apps.example.net/a")],
            200,
        ),
        ("a rival's hyperlink", "GET", &[same_site, navigate, document, ("referer", rival)], 200),
        ("a rival's fetch", "GET", &[same_site, ("origin", rival)], 403),
        ("a rival's form", "POST", &[same_site, navigate, document, ("origin", rival)], 403),
        (
            "a rival's frame",
            "GET",
            &[same_site, navigate, ("sec-fetch-dest", "iframe"), ("referer", rival)],
            403,
        ),
        ("a rival's script", "GET", &[same_site, no_cors, ("referer", rival)], 403),
        ("a script without a referrer", "GET", &[same_site, no_cors], 403),
        ("a sandbox", "POST", &[("sec-fetch-site", "cross-site"), ("origin", "null")], 403),
        ("a longer host", "GET", &[("origin", "https://api--shop.apps.example.net.evil.example")], 403),
        ("another port", "GET", &[("origin", "https://api--shop.apps.example.net:8443")], 403),
        ("another scheme", "GET", &[("origin", "http://api--shop.apps.example.net")], 403),
    ];
    for (case, method, headers, expected) in cases {
        let headers = [headers, &[("cookie", web_cookie.as_str())][..]].concat();
        let reply = lab.client(Protocol::Http2).await.call(method, &url(WEB, "/"), &headers).await;
        assert_eq!(reply.status, expected, "{case}");
    }

    for (origin, is_accepted) in [(sibling, true), (rival, false)] {
        let headers = [("cookie", web_cookie.as_str()), ("origin", origin)];
        let socket = lab.client(Protocol::Http1).await.websocket(&url(WEB, "/socket"), &headers).await;
        assert_eq!(socket.is_ok(), is_accepted, "a WebSocket from {origin}");
    }

    // A public link serves the rival's page, but not in the visitor's name.
    let reply = lab.get(&url(SITE, "/"), &[("cookie", &cookie("ann", SITE)), ("origin", rival)]).await;
    assert_eq!(reply.status, 200);
    assert!(reply.received("roadstead-user").is_empty());
}

#[tokio::test]
async fn only_its_cluster_may_frame_a_private_page() {
    let lab = Lab::start().await;
    let web_cookie = cookie("ann", WEB);
    let page = [
        ("cookie", web_cookie.as_str()),
        ("x-respond", "content-type: Text/HTML; charset=utf-8"),
        ("x-respond", "content-security-policy: frame-ancestors *"),
    ];

    let reply = lab.get(&url(WEB, "/"), &page).await;
    let policies = reply.header("content-security-policy");
    assert_eq!(policies[0], "frame-ancestors *");
    let ancestors: Vec<&str> = policies[1].strip_prefix("frame-ancestors ").unwrap().split(' ').collect();
    assert!(ancestors.contains(&"https://api--shop.apps.example.net"), "{ancestors:?}");
    assert!(ancestors.iter().all(|ancestor| ancestor.ends_with("--shop.apps.example.net")), "{ancestors:?}");

    let public = lab.get(&url(SITE, "/"), &page).await;
    assert_eq!(public.header("content-security-policy"), ["frame-ancestors *"]);
}

#[tokio::test]
async fn a_preflight_passes_only_from_the_cluster_and_reveals_only_cors_headers() {
    let lab = Lab::start().await;
    let mut client = lab.client(Protocol::Http2).await;
    let preflight = |origin: &'static str| {
        [("origin", origin), ("access-control-request-method", "PUT"), ("x-http-method-override", "DELETE")]
    };
    let refused =
        client.call("OPTIONS", &url(API, "/"), &preflight("https://blog--rival.apps.example.net")).await;
    assert_eq!(refused.status, 403);
    let sibling = "https://web--shop.apps.example.net";
    assert_eq!(client.call("PUT", &url(API, "/"), &preflight(sibling)).await.status, 401);
    assert_eq!(lab.application.requests.load(Ordering::Relaxed), 0);

    let reply = client.call("OPTIONS", &url(API, "/"), &preflight(sibling)).await;
    assert_eq!((reply.status, reply.text.as_str()), (200, ""));
    assert_eq!(reply.header("access-control-allow-origin"), [sibling]);
    let received = reply.header("access-control-test-request")[0];
    assert!(received.contains("request-method: PUT") && !received.contains("override"), "{received}");
}

#[tokio::test]
async fn only_public_responses_may_be_stored_by_shared_caches() {
    let lab = Lab::start().await;
    let respond = ("x-respond", "cache-control: public, max-age=60");
    let private = lab.get(&url(WEB, "/"), &[respond, ("cookie", &cookie("ann", WEB))]).await;
    assert_eq!(private.header("cache-control"), ["private, max-age=60"]);
    assert_eq!(private.header("vary"), ["Sec-Fetch-Site, Sec-Fetch-Dest, Origin, Referer"]);
    assert_eq!(lab.get(&url(SITE, "/"), &[respond]).await.header("cache-control"), ["public, max-age=60"]);
}

#[tokio::test]
async fn only_people_who_may_see_the_cluster_learn_the_reason() {
    let lab = Lab::start().await;
    lab.change_shop(|shop| shop.links[0].target = "web/<b>:80".to_owned()).await;
    let page_for = async |session: &str| {
        lab.get(&url(WEB, "/"), &[(TOKEN, &token(session, WEB)), ("accept", "text/html")]).await
    };

    for (refusal, reason, is_told_to_all) in [
        (Refusal::NoReadyPod, "no ready pod", false),
        (Refusal::NoService, "no such Service", false),
        (Refusal::BlockedByPolicy, "a NetworkPolicy blocks", false),
        (Refusal::Simulated, "no container runs", true),
    ] {
        *lab.application.dial_result.lock() = Err(refusal);
        let member = page_for("ann").await;
        assert!(member.status == 503 && member.text.contains(reason), "{member:?}");
        assert_eq!(member.text.contains("web/&lt;b&gt;:80"), !is_told_to_all);

        let guest = page_for("guest").await;
        assert_eq!(guest.text.contains(reason), is_told_to_all, "{guest:?}");
        assert!(!guest.text.contains(":80"), "{guest:?}");
        for branding in ["Kube &lt;&amp;&gt; Co", "#123456", "https://help.example.com/?a=&quot;1&quot;"] {
            assert!(guest.text.contains(branding), "{guest:?}");
        }
    }
}
