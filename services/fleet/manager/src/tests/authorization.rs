//! A golden file of the isolation between organizations: every route of the router × every kind of caller.
//!
//! `UPDATE_GOLDEN=1 cargo nextest run -p fleet-manager authorization` regenerates the file. Reviewers should
//! check its diff.

use std::fmt::Write;
use std::path::Path;

use axum::http::Method;
use base_ids::TenantId;
use fleet_model::Role;
use serde_json::Value;

use super::{Harness, PASSWORD, TestCredentials};
use crate::DatabaseUrl;
use crate::http::routes;

const FILE: &str = "tests/authorization.txt";

const LEGEND: &str = "\
# Every route and what each kind of caller gets, made by src/tests/authorization.rs from the router's own table.
#
# The organisation in the path is `red`. Who may is let on to the handler, which finds a cell that is away (503),
# an unreadable body (400) or no such member, token, pool, operation or receipt (404 and what is missing).
#
# nobody     no credentials                       developer  of red
# expired    a token of red's, expired            admin      of red
# removed    signed in, but no longer in red      forged     red's admin, by cookie, from another site's page
# stranger   admin of the organisation blue       provider   a provider's token
# viewer     of red                               scoped     red's developer token for the cluster in the path
# elsewhere  red's developer token for another cluster
#
";

/// A caller and the cluster used in their request paths.
struct TestCaller {
    name: &'static str,
    credentials: TestCredentials,
    cluster: TenantId,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_and_every_caller() {
    let dir = tempfile::tempdir().unwrap();
    let harness = Harness::start(DatabaseUrl::Sqlite(dir.path().join("manager.db"))).await;
    let callers = callers(&harness).await;
    let mut table = LEGEND.to_owned();
    let names: Vec<String> = callers.iter().map(|caller| format!("{:<17}", caller.name)).collect();
    writeln!(table, "{:<92}{}", "", names.concat().trim_end()).unwrap();
    let mut rows: Vec<routes::RouteSpec> = routes::all();
    // Run deletions last, and the session's deletion at the very end, because later requests need those
    // resources.
    rows.sort_by_key(|route| (route.method == Some(Method::DELETE), route.path == "/api/v1/session"));
    let mut lines = Vec::new();
    for route in &rows {
        let method = route.method.clone().unwrap_or(Method::GET);
        let shown = route.method.as_ref().map_or("ANY", |method| method.as_str());
        let mut line = format!("{:<92}", format!("{shown} {}", route.path));
        for caller in &callers {
            let response = request_status(&harness, caller, &method, route.path).await;
            write!(line, "{response:<17}").unwrap();
        }
        lines.push((route.path, line.trim_end().to_owned()));
    }
    lines.sort();
    for (_, line) in lines {
        writeln!(table, "{line}").unwrap();
    }
    assert_matches_file(&table);
    harness.stop().await;
}

async fn callers(harness: &Harness) -> Vec<TestCaller> {
    let red = harness.organization("red").await;
    harness.organization("blue").await;
    let admin = harness.member("red", "admin@red.example", "admin").await;
    let TestCredentials::Bearer(cookie) = &admin else {
        unreachable!("members authenticate with a bearer secret")
    };
    let forged = TestCredentials::Cookie(cookie.clone(), vec![("sec-fetch-site", "cross-site")]);
    let removed = harness.member("red", "removed@red.example", "developer").await;
    let id = harness.user_id("removed@red.example").await;
    harness
        .send(&admin, "DELETE", &format!("/api/v1/organizations/red/members/{id}"), None)
        .await
        .expect_status(204);
    let expired = harness.token(Some(red.id), Role::Admin, None, Some(harness.now())).await;
    let scoped_cluster = harness.cluster(red.id, "scoped").await;
    let scoped = harness.token(Some(red.id), Role::Developer, Some(scoped_cluster), None).await;
    let mut callers = Vec::new();
    for (name, credentials) in [
        ("nobody", TestCredentials::Anonymous),
        ("expired", expired),
        ("removed", removed),
        ("stranger", harness.member("blue", "admin@blue.example", "admin").await),
        ("viewer", harness.member("red", "viewer@red.example", "viewer").await),
        ("developer", harness.member("red", "developer@red.example", "developer").await),
        ("admin", admin),
        ("forged", forged),
        ("provider", harness.operator_token().await),
        ("elsewhere", scoped.clone()),
    ] {
        let cluster = harness.cluster(red.id, name).await;
        callers.push(TestCaller { name, credentials, cluster });
    }
    callers.push(TestCaller { name: "scoped", credentials: scoped, cluster: scoped_cluster });
    callers
}

async fn request_status(harness: &Harness, caller: &TestCaller, method: &Method, path: &str) -> String {
    const UNKNOWN_ID: &str = "01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10";
    let path = path
        .replace("{organization}", "red")
        .replace("{cluster}", &caller.cluster.to_string())
        .replace("{nodepool}", "none")
        .replace("{token}", "none")
        .replace("{*path}", "api");
    let path = path.split('/').map(|part| if part.starts_with('{') { UNKNOWN_ID } else { part });
    let path = path.collect::<Vec<_>>().join("/");
    // Send an invalid body so that nothing is created. A 400 response shows that the caller was authorized.
    let body = (!matches!(*method, Method::GET | Method::DELETE)).then(|| "{".to_owned());
    let response = harness.send_with(&caller.credentials, method.as_str(), &path, body, &[]).await;
    assert!(!response.status.is_server_error() || response.status == 503, "{method} {path}: {response:?}");
    match (response.status.as_u16(), &response.body["detail"]) {
        (404, Value::String(detail)) => {
            let kind = detail.strip_prefix("there is no such ").unwrap_or(detail);
            format!("404 {}", kind.split(';').next().unwrap_or_default())
        }
        (status, _) => status.to_string(),
    }
}

fn assert_matches_file(table: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(FILE);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&file, table).unwrap();
    }
    let expected = std::fs::read_to_string(&file).unwrap_or_default();
    if table == expected {
        return;
    }
    for (got, expected) in table.lines().zip(expected.lines()).filter(|(got, expected)| got != expected) {
        eprintln!("file: {expected}\n now: {got}");
    }
    panic!("{FILE} is out of date; if the change is intended, run this test with UPDATE_GOLDEN=1");
}

/// A credential is accepted only in its exact format and position.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_malformed_or_misplaced_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let harness = Harness::start(DatabaseUrl::Sqlite(dir.path().join("manager.db"))).await;
    let red = harness.organization("red").await;
    let TestCredentials::Bearer(token) = harness.token(Some(red.id), Role::Admin, None, None).await else {
        unreachable!("tokens are bearer credentials")
    };
    let TestCredentials::Bearer(session) = harness.member("red", "ann@red.example", "admin").await else {
        unreachable!("sessions are bearer credentials")
    };
    let get = async |headers: &[(&str, &str)]| {
        harness
            .send_with(&TestCredentials::Anonymous, "GET", "/api/v1/session", None, headers)
            .await
            .status
            .as_u16()
    };
    let bearer = |secret: &str| format!("Bearer {secret}");
    let cookie = |secret: &str| format!("__Host-roadstead={secret}");
    let altered = format!("{}0", &token[..token.len() - 1]);
    let swapped = token.replacen("rs_", "rss_", 1);
    for (headers, expected) in [
        (vec![("authorization", bearer(&token))], 200),
        (vec![("authorization", format!("bEARER   {token}"))], 200),
        (vec![("authorization", bearer(&session))], 200),
        (vec![("cookie", cookie(&session))], 200),
        (vec![("cookie", cookie(&token))], 401),
        (vec![("cookie", format!("{}; {}", cookie(&session), cookie(&session)))], 401),
        (vec![("cookie", format!("x=y; roadstead={session}"))], 401),
        (vec![("authorization", token.clone())], 401),
        (vec![("authorization", format!("Basic {token}"))], 401),
        (vec![("authorization", bearer(&swapped))], 401),
        (vec![("authorization", bearer(PASSWORD))], 401),
        (vec![("authorization", bearer(""))], 401),
        (vec![("authorization", bearer(&altered))], if altered == token { 200 } else { 401 }),
        // A valid cookie does not make up for an invalid bearer token.
        (vec![("authorization", bearer("rs_00_00")), ("cookie", cookie(&session))], 401),
    ] {
        let headers: Vec<(&str, &str)> =
            headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        assert_eq!(get(&headers).await, expected, "{headers:?}");
    }
    harness.stop().await;
}
