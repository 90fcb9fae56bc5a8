//! Tests that the routes about a cluster obey its access entries, its allowed sources and its cloud resources.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use base_brake::TestBrake;
use base_ids::ClusterId;
use fleet_model::Role;
use futures::StreamExt;
use manager_http::rest::{PeerAddress, openapi};
use manager_identity::auth;
use manager_lifecycle::settings::update_directives;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::{Harness, TestCredentials};

scenarios!(
    no_route_reaches_a_cluster_without_an_entry,
    allowed_sources_guard_objects_and_credentials,
    a_developer_names_only_assigned_cloud_resources,
);

const RED: &str = "/api/v1/organizations/red";
const SHOP: &str = "/api/v1/organizations/red/clusters/shop";

fn secret_of(credentials: &TestCredentials) -> &str {
    let TestCredentials::Bearer(secret) = credentials else { unreachable!("not a bearer credential") };
    secret
}

/// Returns the status and the body of a response. An event stream is read up to the end of its initial state.
pub(super) async fn call(
    harness: &Harness,
    caller: &TestCredentials,
    method: &str,
    path: &str,
) -> (u16, String) {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", "roadstead.test:8443")
        .header("authorization", format!("Bearer {}", secret_of(caller)))
        .extension(PeerAddress(([192, 0, 2, 1], 4711).into()));
    let response = harness.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();

    let status = response.status().as_u16();
    let mut chunks = response.into_body().into_data_stream();
    let mut text = String::new();
    while !text.contains("event: synced")
        && let Some(chunk) = chunks.next().await
    {
        text.push_str(&String::from_utf8_lossy(&chunk.unwrap()));
    }
    (status, text)
}

/// Returns the method and the path of every operation in the OpenAPI document.
fn documented_routes() -> Vec<(String, String)> {
    let document = serde_json::to_value(openapi::document()).unwrap();
    let mut routes = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let methods = item.as_object().unwrap().keys().filter(|key| *key != "parameters");
        routes.extend(methods.map(|method| (method.to_uppercase(), path.clone())));
    }
    routes
}

/// Ends a purge that waits for the missing cell.
async fn finish_purge(harness: &Harness, id: ClusterId) {
    let state = &harness.manager.state;
    if let Some(row) = state.db.cluster_row(id).await.unwrap() {
        let receipt = state.receipts.sign(&row.cluster, Vec::new(), Vec::new(), harness.now()).unwrap();
        state.db.finish_cluster_deletion(&row, &receipt, &TestBrake::permit()).await.unwrap();
    }
}

/// A live, a deleted and a purged cluster without access entries. Their names begin with `hidden-`.
struct HiddenClusters {
    live: ClusterId,
    deleted: ClusterId,
    purged: ClusterId,
    /// An operation on `live`.
    operation: String,
}

impl HiddenClusters {
    async fn create(
        harness: &Harness,
        organization: base_ids::OrgId,
        admin: &TestCredentials,
    ) -> HiddenClusters {
        let state = &harness.manager.state;
        let without_entries = async |name: &str| {
            let id = harness.cluster(organization, name).await;
            let cleared = update_directives(state, id, |directives| {
                directives.access_entries.0.clear();
                Ok(())
            });
            cleared.await.unwrap();
            id
        };
        let live = without_entries("hidden-live").await;
        let deleted = without_entries("hidden-deleted").await;
        let purged = without_entries("hidden-purged").await;

        let pool = Some(json!({"name": "hidden-pool", "size": 1}));
        let pools = format!("{RED}/clusters/{live}/nodepools");
        let operation = harness.send(admin, "POST", &pools, pool).await.expect_status(201).text("operation");
        let grant = Some(json!({"cluster": "hidden-live", "reason": "test"}));
        let operator = harness.operator_token().await;
        harness.send(&operator, "POST", &format!("{RED}/operator-grants"), grant).await.expect_status(201);

        for target in [deleted.to_string(), format!("{purged}?purge=true")] {
            harness.send(admin, "DELETE", &format!("{RED}/clusters/{target}"), None).await.expect_status(202);
        }
        finish_purge(harness, purged).await;
        HiddenClusters { live, deleted, purged, operation }
    }

    fn fill(&self, route: &str) -> String {
        let segments = route.split('/').map(|segment| match segment {
            "{organization}" => "red".to_owned(),
            "{cluster}" => self.live.to_string(),
            "{id}" => self.deleted.to_string(),
            "{receipt}" => self.purged.to_string(),
            "{operation}" => self.operation.clone(),
            other => other.replace(['{', '}'], ""),
        });
        segments.collect::<Vec<_>>().join("/")
    }

    fn appear_in(&self, text: &str) -> bool {
        text.contains("hidden-")
            || [self.live, self.deleted, self.purged].iter().any(|id| text.contains(&id.to_string()))
    }
}

async fn no_route_reaches_a_cluster_without_an_entry(harness: &Harness) {
    let red = harness.organization("red").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;
    let developer = harness.token(Some(red.id), Role::Developer, None, None).await;
    let viewer = harness.token(Some(red.id), Role::Viewer, None, None).await;
    let guest = harness.token(Some(red.id), Role::Guest, None, None).await;
    let shop = harness.cluster(red.id, "shop").await;
    let hidden = HiddenClusters::create(harness, red.id, &admin).await;

    let mut shown_to_admin = BTreeSet::new();
    for (method, route) in documented_routes() {
        let path = hidden.fill(&route);
        for (caller, refusal) in [(&developer, 403), (&viewer, 403), (&guest, 404)] {
            let (status, body) = call(harness, caller, &method, &path).await;
            assert!(!hidden.appear_in(&body), "{method} {route}: {body}");
            if route.contains("{cluster}") {
                assert_eq!(status, refusal, "{method} {route}: {body}");
            } else if route.contains("{organization}") && hidden.appear_in(&path)
                || route.contains("{operation}")
            {
                assert_matches!(status, 403 | 404, "{method} {route}: {status} {body}");
            }
        }

        if method == "GET"
            && !route.contains("{cluster}")
            && hidden.appear_in(&call(harness, &admin, "GET", &path).await.1)
        {
            shown_to_admin.insert(route.rsplit('/').next().unwrap().to_owned());
        }
    }
    // These routes would have revealed a cluster.
    for name in "clusters deleted-clusters events operations {operation} operator-grants receipts {receipt}"
        .split(' ')
    {
        assert!(shown_to_admin.contains(name), "{name} is not in {shown_to_admin:?}");
    }

    let fork = Some(json!({"source": "hidden-live", "name": "copy"}));
    harness.send(&developer, "POST", &format!("{RED}/forks"), fork).await.expect_status(403);
    // The first page is filled although the hidden cluster sorts first.
    let page = harness.send(&developer, "GET", &format!("{RED}/clusters?limit=1"), None).await;
    assert_eq!(page.body["items"][0]["name"], "shop");

    // An entry for one namespace is enough to see the cluster.
    let entry = json!({"name": "web", "principal": "role:viewer", "policy": "view", "namespaces": ["web"]});
    let live = format!("{RED}/clusters/hidden-live");
    harness.send(&admin, "POST", &format!("{live}/access-entries"), Some(entry)).await.expect_status(202);
    for path in [live, format!("{RED}/clusters"), format!("{RED}/events"), format!("{RED}/operations")] {
        assert!(hidden.appear_in(&call(harness, &viewer, "GET", &path).await.1), "{path}");
    }

    // A purged cluster has no entries, and stays visible to the developer who deleted it.
    let deletion = harness.send(&developer, "DELETE", SHOP, None).await.expect_status(202).text("id");
    harness.send(&admin, "DELETE", &format!("{RED}/deleted-clusters/{shop}"), None).await.expect_status(202);
    finish_purge(harness, shop).await;
    for path in [format!("{RED}/operations/{deletion}"), format!("{RED}/receipts/{shop}")] {
        harness.send(&developer, "GET", &path, None).await.expect_status(200);
        harness.send(&viewer, "GET", &path, None).await.expect_status(404);
    }
}

async fn allowed_sources_guard_objects_and_credentials(harness: &Harness) {
    let red = harness.organization("red").await;
    let state = &harness.manager.state;
    let id = harness.cluster(red.id, "shop").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;
    let before = state.db.cluster_row(id).await.unwrap().unwrap().cluster;
    let mut after = before.clone();
    after.spec.settings.allowed_sources = vec!["198.51.100.0/24".to_owned()];
    assert!(state.db.update_cluster(&before, &after).await.unwrap());

    // The harness sends its requests from 192.0.2.1.
    let pool = json!({"name": "w", "size": 0, "config": {"machine": {"user_data": "id"}}});
    for (method, path, body) in [
        ("GET", format!("{SHOP}/proxy/api"), Value::Null),
        ("POST", format!("{SHOP}/kubeconfig"), Value::Null),
        ("POST", format!("{SHOP}/token"), Value::Null),
        ("POST", format!("{SHOP}/join-tokens"), Value::Null),
        ("POST", format!("{SHOP}/repair-access"), Value::Null),
        ("POST", format!("{SHOP}/restore"), Value::Null),
        ("POST", format!("{SHOP}/undelete"), Value::Null),
        ("POST", format!("{SHOP}/addons"), Value::Null),
        ("GET", format!("{SHOP}/restore-points/latest"), Value::Null),
        ("GET", format!("{SHOP}/restore-preview?point=latest"), Value::Null),
        ("GET", format!("{SHOP}/undelete-preview?resource=ns&name=web"), Value::Null),
        ("GET", format!("{SHOP}/fork-preview"), Value::Null),
        ("GET", format!("{SHOP}/resume-preview"), Value::Null),
        ("POST", format!("{SHOP}/resume"), Value::Null),
        ("GET", format!("{SHOP}/audit-events"), Value::Null),
        ("GET", format!("{SHOP}/logs"), Value::Null),
        ("PATCH", format!("{SHOP}/audit-sink"), Value::Null),
        ("POST", format!("{SHOP}/nodepools"), pool),
        ("POST", format!("{RED}/forks"), json!({"source": "shop", "name": "copy"})),
    ] {
        let refused = harness.send(&admin, method, &path, Some(body).filter(Value::is_object)).await;
        assert_eq!(refused.status, 403, "{method} {path}");
        assert!(refused.text("detail").contains("192.0.2.1"), "{method} {path}: {refused:?}");
    }

    // The proxy ends its open streams when this resolves.
    let mut caller = auth::authenticate(state, secret_of(&admin)).await.unwrap().unwrap();
    caller.address = Some([192, 0, 2, 1].into());
    let ended = auth::access_ended(state, &caller, &red.name, Role::Admin, Some(id));
    tokio::time::timeout(Duration::from_secs(120), ended).await.unwrap();

    // An admin corrects the list from outside. An operator needs a grant for that.
    let settings = format!("{SHOP}/settings");
    let correction = Some(json!({"allowed_sources": ["192.0.2.0/24"]}));
    harness
        .send(&harness.operator_token().await, "PATCH", &settings, correction.clone())
        .await
        .expect_status(403);
    harness.send(&admin, "GET", &settings, None).await.expect_status(200);
    harness.send(&admin, "PATCH", &settings, correction).await.expect_status(202);
    harness.send(&admin, "POST", &format!("{SHOP}/token"), None).await.expect_status(503);
}

async fn a_developer_names_only_assigned_cloud_resources(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "shop").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;
    let developer = harness.token(Some(red.id), Role::Developer, None, None).await;
    let pools = format!("{SHOP}/nodepools");
    let pool =
        |name: &str, machine: Value| Some(json!({"name": name, "size": 0, "config": {"machine": machine}}));
    for machine in [json!({"instance_profile": "production"}), json!({"image": "ami-production"})] {
        harness.send(&developer, "POST", &pools, pool("w", machine)).await.expect_status(403);
    }

    // An admin may choose any, and that does not block the developer's other changes.
    harness
        .send(&admin, "POST", &pools, pool("w", json!({"instance_profile": "shop"})))
        .await
        .expect_status(201);
    let path = format!("{pools}/w");
    let change = |machine: Value| Some(json!({"config": {"machine": machine}}));
    harness.send(&developer, "PATCH", &path, change(json!({"disk_gib": 30}))).await.expect_status(200);
    harness
        .send(&developer, "PATCH", &path, change(json!({"instance_profile": "ci"})))
        .await
        .expect_status(403);

    let settings = format!("{SHOP}/settings");
    let assignment = json!({"allowed_cloud_resources": ["ci"]});
    let operator = harness.operator_token().await;
    harness.grant(&operator, "red").await;
    for (caller, expected) in [(&developer, 403), (&operator, 403), (&admin, 202)] {
        harness.send(caller, "PATCH", &settings, Some(assignment.clone())).await.expect_status(expected);
    }
    harness
        .send(&developer, "PATCH", &path, change(json!({"instance_profile": "ci"})))
        .await
        .expect_status(200);

    let own = Some(json!({"name": "own", "settings": assignment}));
    harness.send(&developer, "POST", &format!("{RED}/clusters"), own).await.expect_status(403);

    for (value, expected) in [(json!(true), 202), (json!(false), 400), (Value::Null, 202)] {
        let patch = Some(json!({"restrict_cloud_resources": value}));
        harness.send(&admin, "PATCH", &settings, patch).await.expect_status(expected);
    }
    assert_eq!(harness.send(&admin, "GET", &settings, None).await.body["restrict_cloud_resources"], true);
}
