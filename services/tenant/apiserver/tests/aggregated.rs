//! Tests the life cycle of an aggregated API server, from registration to removal.

use std::time::Duration;

use crate::support::{TestCluster, TestResponse, cluster_with_pki};
use base_clock::SystemClock;
use base_poll::Wait;
use dev_fakes::wardle::{VERSION, WardleServer};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use store_mvcc::Term;
use tenant_auth::ClusterPki;
use tenant_client::{DeleteOptions, ListOptions, PatchRequest, UserInfo, WatchEvent, WatchOptions};
use tenant_outbound::testing::FakeNodeDialer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const WARDLE_API_SERVICE: &str = "/apis/apiregistration.k8s.io/v1/apiservices/v1alpha1.wardle.example.com";
const SERVICES: &str = "/api/v1/namespaces/wardle/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/wardle/endpointslices";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

async fn start() -> (TestCluster, WardleServer) {
    let pki = ClusterPki::generate().unwrap();
    let wardle = WardleServer::start(pki.front_proxy_ca().cert_pem()).await;
    let node = FakeNodeDialer::new("n1", wardle.server.address);
    let cluster = cluster_with_pki(pki, Some(node), SystemClock::shared()).await;
    cluster.create("/api/v1/namespaces", json!({"metadata": {"name": "wardle"}})).await;
    // Start the availability controller, as the leader does.
    tokio::spawn(tenant_apiserver::keep_availability(cluster.plane.clone(), Term(1)));
    (cluster, wardle)
}

/// Starts a cluster with an aggregated API server that is registered and available.
async fn start_available() -> (TestCluster, WardleServer) {
    let (cluster, wardle) = start().await;
    cluster.create(SERVICES, wardle.service()).await;
    cluster.create(SLICES, wardle.endpoints(true)).await;
    cluster.create(API_SERVICES, wardle.api_service()).await;
    wait_for_available_condition(&cluster, "True Passed: all checks passed").await;
    (cluster, wardle)
}

async fn get(cluster: &TestCluster, path: &str, accept: &str) -> TestResponse {
    cluster.send(Some(&cluster.admin()), "GET", path, &[("accept", accept)], "").await
}

async fn wait_for_available_condition(cluster: &TestCluster, expected: &str) {
    let read = async || {
        let service = get(cluster, WARDLE_API_SERVICE, "").await.json();
        let conditions = service["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let available =
            conditions.iter().find(|entry| entry["type"] == "Available").cloned().unwrap_or_default();
        let text = |name: &str| available[name].as_str().unwrap_or_default().to_owned();
        Ok(format!("{} {}: {}", text("status"), text("reason"), text("message")))
    };
    let wait = Wait::up_to(Duration::from_secs(30)).every_ms(25);
    wait.until(expected, read, |condition| condition.starts_with(expected)).await.unwrap();
}

#[tokio::test]
async fn api_service_is_available_once_service_and_endpoints_are_ready() {
    let (cluster, wardle) = start().await;
    cluster.create(API_SERVICES, wardle.api_service()).await;
    wait_for_available_condition(&cluster, "False ServiceNotFound: service/api in \"wardle\" is not present")
        .await;
    let mut wrong_port = wardle.service();
    wrong_port["spec"]["ports"][0]["port"] = 80.into();
    cluster.create(SERVICES, wrong_port).await;
    wait_for_available_condition(
        &cluster,
        "False ServicePortError: service/api in \"wardle\" is not listening on port 7443",
    )
    .await;
    let port = json!({"spec": {"ports": [{"port": 7443, "targetPort": 8443, "protocol": "TCP"}]}});
    cluster.admin_send("PATCH", &format!("{SERVICES}/api"), port).await;
    wait_for_available_condition(
        &cluster,
        "False EndpointsNotFound: cannot find endpointslices for service/api in \"wardle\"",
    )
    .await;
    cluster.create(SLICES, wardle.endpoints(false)).await;
    let missing = "False MissingEndpoints: endpointslices for service/api in \"wardle\" have no addresses with port name \"\"";
    wait_for_available_condition(&cluster, missing).await;

    // While the server is unavailable, discovery lists its group but not its resources.
    let flunders = format!("/apis/{VERSION}/flunders");
    for (path, accept, code, expected) in [
        (flunders.as_str(), "", 503, "service unavailable\n"),
        ("/apis", "", 200, "\"groupVersion\":\"wardle.example.com/v1alpha1\""),
        ("/apis/wardle.example.com", "", 200, "\"kind\":\"APIGroup\""),
        ("/apis", AGGREGATED, 200, "\"versions\":[{\"freshness\":\"Stale\",\"version\":\"v1alpha1\"}]"),
        ("/openapi/v2", "", 200, "\"swagger\":\"2.0\""),
        ("/metrics", "", 200, "aggregator_unavailable_apiservice{name=\"v1alpha1.wardle.example.com\"} 1"),
    ] {
        let response = get(&cluster, path, accept).await;
        assert_eq!(response.code, code, "{path}");
        assert!(response.text().contains(expected), "{path} {accept}: {:.3000}", response.text());
    }
    let ready = json!({"endpoints": [{"addresses": ["10.244.0.5"], "nodeName": "n1", "conditions": {"ready": true}}]});
    cluster.admin_send("PATCH", &format!("{SLICES}/api-1"), ready).await;
    wait_for_available_condition(&cluster, "True Passed: all checks passed").await;
    assert_eq!(get(&cluster, &flunders, "").await.code, 200);

    // Other conditions are preserved.
    let other =
        json!([{"op": "add", "path": "/status/conditions/-", "value": {"type": "Mine", "status": "True"}}]);
    let headers = [("content-type", "application/json-patch+json")];
    let status = format!("{WARDLE_API_SERVICE}/status");
    let set = cluster.send(Some(&cluster.admin()), "PATCH", &status, &headers, other.to_string()).await;
    assert_eq!(set.code, 200, "{}", set.text());
    cluster.admin_send("DELETE", &format!("{SERVICES}/api"), Value::Null).await;
    wait_for_available_condition(&cluster, "False ServiceNotFound").await;
    assert_eq!(get(&cluster, WARDLE_API_SERVICE, "").await.json()["status"]["conditions"][1]["type"], "Mine");

    cluster.admin_send("DELETE", WARDLE_API_SERVICE, Value::Null).await;
    assert_eq!(get(&cluster, &flunders, "").await.code, 404);
    assert!(!get(&cluster, "/apis", "").await.text().contains("wardle"));
}

#[tokio::test]
async fn requests_are_proxied_with_the_users_identity() {
    let (cluster, _wardle) = start_available().await;
    let base = format!("/apis/{VERSION}");
    // Front-proxy headers sent by the client are ignored.
    let headers = [("x-remote-user", "root"), ("x-remote-group", "system:masters")];
    let whoami =
        cluster.send(Some(&cluster.admin()), "GET", &format!("{base}/whoami?a=b"), &headers, "").await;
    assert_eq!(whoami.code, 200, "{}", whoami.text());
    assert_eq!(
        whoami.json(),
        json!({"user": "admin", "groups": ["system:masters", "system:authenticated"], "told": [],
            "host": ["api.wardle.svc:7443"], "audit": 1, "forwarded": [format!("{base}/whoami")]})
    );
    let unprivileged = cluster.pki.issue_client("eve", &[], Duration::from_secs(3600)).unwrap();
    let flunders = format!("{base}/namespaces/default/flunders");
    let refused = cluster.send(Some(&unprivileged), "GET", &flunders, &[], "").await;
    assert_eq!(refused.code, 403, "{}", refused.text());

    let created = cluster.admin_send("POST", &flunders, json!({"metadata": {"name": "a"}})).await;
    assert_eq!((created.code, created.json()["metadata"]["namespace"].clone()), (200, json!("default")));
    for (path, code, expected) in [
        (flunders.clone(), 200, "\"FlunderList\""),
        (format!("{flunders}?watch=true&resourceVersion=0"), 200, "\"type\":\"ADDED\""),
        (format!("{flunders}/b"), 404, "no such flunder"),
        // The backend could resolve this to another namespace than the authorized one.
        (format!("{flunders}/../../other/flunders"), 404, "could not find the requested resource"),
        // CVE-2022-3172
        (
            format!("{base}/moved"),
            502,
            "the backend attempted to redirect this request, which is not permitted",
        ),
    ] {
        let reply = get(&cluster, &path, "").await;
        assert_eq!(reply.code, code, "{path}: {}", reply.text());
        assert!(reply.text().contains(expected), "{path}: {}", reply.text());
    }

    let upgrade = [("connection", "Upgrade"), ("upgrade", "echo")];
    let response =
        cluster.send_streaming(Some(&cluster.admin()), "GET", &format!("{base}/echo"), &upgrade, "").await;
    assert_eq!(response.status(), 101);
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    stream.write_all(b"hello").await.unwrap();
    let mut echoed = [0u8; 5];
    stream.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"hello");
}

#[tokio::test]
async fn discovery_and_openapi_are_merged() {
    let (cluster, wardle) = start_available().await;
    let index = get(&cluster, "/openapi/v3", "").await;

    let resource = "\"resource\":\"flunders\",\"responseKind\":{\"group\":\"wardle.example.com\",\"kind\":\"Flunder\",\"version\":\"v1alpha1\"}";
    for (path, accept, expected) in [
        ("/apis", AGGREGATED, resource),
        ("/apis", AGGREGATED, "\"shortNames\":[\"fl\"]"),
        ("/openapi/v3", "", "/openapi/v3/apis/wardle.example.com/v1alpha1?hash=ABC"),
        ("/openapi/v3/apis/wardle.example.com/v1alpha1?hash=ABC", "", "com.example.wardle.v1alpha1.Flunder"),
        ("/openapi/v2", "", "\"com.example.wardle.v1alpha1.Flunder\":{\"description\":\"Of no use\""),
        (
            "/openapi/v2",
            "",
            "\"io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta_v2\":{\"description\":\"Older\"",
        ),
        ("/openapi/v2", "", "\"/apis/wardle.example.com/v1alpha1/flunders\""),
        ("/", "", "/apis/wardle.example.com/v1alpha1"),
    ] {
        let response = get(&cluster, path, accept).await;
        assert_eq!(response.code, 200, "{path}");
        assert!(
            response.text().contains(expected),
            "{path} {accept} lacks {expected}: {:.3000}",
            response.text()
        );

        if path.starts_with("/openapi/v2") || path == "/apis" {
            let conditional_headers = [("accept", accept), ("if-none-match", response.header("etag"))];
            let revalidated =
                cluster.send(Some(&cluster.admin()), "GET", path, &conditional_headers, "").await;
            assert_eq!(revalidated.code, 304, "{path}");
        }
    }

    let groups = get(&cluster, "/apis", "").await.json()["groups"].clone();
    let names: Vec<&str> =
        groups.as_array().unwrap().iter().filter_map(|group| group["name"].as_str()).collect();
    assert_eq!(
        (names[0], names[1], &names[names.len() - 2..]),
        ("apiregistration.k8s.io", "apps", &["wardle.example.com", "metrics.k8s.io"][..])
    );

    // An unresponsive server is omitted and does not affect the other APIs.
    drop(wardle);
    wait_for_available_condition(&cluster, "True").await;
    let touched = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(cluster.admin_send("PATCH", WARDLE_API_SERVICE, touched).await.code, 200);
    wait_for_available_condition(
        &cluster,
        "False FailedDiscoveryCheck: failing or missing response from https://10.96.",
    )
    .await;

    assert!(get(&cluster, "/apis", AGGREGATED).await.text().contains("\"freshness\":\"Stale\""));
    let without = get(&cluster, "/openapi/v3", "").await;
    assert!(!without.text().contains("wardle"));
    assert_ne!(without.header("etag"), index.header("etag"));
    assert!(!get(&cluster, "/openapi/v2", "").await.text().contains("Flunder"));
}

#[tokio::test]
async fn openapi_v2_only_server_is_converted_to_v3() {
    let (cluster, wardle) = start_available().await;
    wardle.flunders.openapi_v2_only.store(true, std::sync::atomic::Ordering::Relaxed);
    let index = get(&cluster, "/openapi/v3", "").await.json();
    let document_url =
        index["paths"][format!("apis/{VERSION}")]["serverRelativeURL"].as_str().unwrap().to_owned();
    let document = get(&cluster, &document_url, "").await;
    assert_eq!(
        (document.code, document.header("cache-control")),
        (200, "public, immutable, max-age=31536000")
    );
    let document = document.json();
    let flunder = "com.example.wardle.v1alpha1.Flunder";
    assert_eq!(document["openapi"], "3.0.0");
    assert_eq!(document["components"]["schemas"][flunder]["description"], "Of no use");
    let ok_response = &document["paths"][format!("/apis/{VERSION}/flunders")]["get"]["responses"]["200"];
    let schema = &ok_response["content"]["application/json"]["schema"]["$ref"];
    assert_eq!(*schema, format!("#/components/schemas/{flunder}"));
    // A URL with a stale hash redirects to the current one.
    let moved = get(&cluster, &format!("/openapi/v3/apis/{VERSION}?hash=OLD"), "").await;
    assert_eq!((moved.code, moved.header("location")), (301, document_url.as_str()));
}

#[tokio::test]
async fn webhook_can_target_the_clusters_own_api() {
    let (cluster, _wardle) = start_available().await;
    let service =
        json!({"namespace": "default", "name": "kubernetes", "path": format!("/apis/{VERSION}/reviews")});
    let rule = json!({"operations": ["UPDATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    let hook = json!({"name": "own.example.com", "clientConfig": {"service": service}, "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"]});

    let maps = "/api/v1/namespaces/default/configmaps";
    // An object without fields has no managed fields and gets none later, so give it some data.
    cluster.create(maps, json!({"metadata": {"name": "a"}, "data": {"a": "a"}})).await;

    let sent_keys = r#"["managedFields", "name", "namespace"]"#;
    let stored_keys =
        r#"["creationTimestamp", "managedFields", "name", "namespace", "resourceVersion", "uid"]"#;
    // A mutating webhook sees the object as it was sent. No webhook gets a longer timeout than the client's.
    for (kind, query, metadata_keys, expected_timeout) in [
        ("mutating", "", sent_keys, "timeout=10s"),
        ("mutating", "?timeout=5s", sent_keys, "timeout=5s"),
        ("validating", "?timeout=50s", stored_keys, "timeout=10s"),
    ] {
        let hooks = format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations");
        cluster.create(&hooks, json!({"metadata": {"name": "own"}, "webhooks": [hook]})).await;

        let changed = json!({"metadata": {"name": "a"}, "data": {"a": "b"}});
        let refused = cluster.admin_send("PUT", &format!("{maps}/a{query}"), changed).await;
        assert_eq!(
            refused.json()["message"],
            format!(
                "admission webhook \"own.example.com\" denied the request: system:apiserver of \
                 [\"system:masters\", \"system:authenticated\"] tells {metadata_keys} and waits {expected_timeout}"
            )
        );

        cluster.admin_send("DELETE", &format!("{hooks}/own"), Value::Null).await;
    }
}

#[tokio::test]
async fn in_process_client_reaches_aggregated_resources() {
    use futures::StreamExt;

    let (cluster, wardle) = start_available().await;
    let user = UserInfo { groups: vec![UserInfo::MASTERS.to_owned()], ..UserInfo::component("collector") };
    let api = cluster.plane.client(user, None);

    let aggregated = api.aggregated_apis().await;
    let [flunders] = aggregated.served.as_slice() else { panic!("{aggregated:?}") };
    assert!(flunders.namespaced && aggregated.unavailable.is_empty());
    let gvr = &flunders.gvr;

    wardle.flunders.put("default", "a", json!({"finalizers": ["example.com/hold"]}));
    wardle.flunders.put("other", "b", json!({}));
    let in_namespace = ListOptions { namespace: Some("default".to_owned()), ..ListOptions::default() };
    assert_eq!(api.list(gvr, ListOptions::default()).await.unwrap().items.len(), 2);
    let list = api.list(gvr, in_namespace).await.unwrap();
    assert_eq!((list.revision, list.items.len(), &*list.items[0].header.name), (2, 1, "a"));

    api.delete(gvr, Some("default"), "a", DeleteOptions::default()).await.unwrap();
    let terminating = api.get(gvr, Some("default"), "a").await.unwrap();
    assert!(terminating.header.deleting_since.is_some());

    let remove_finalizers = PatchRequest::Merge(json!({"metadata": {"finalizers": null}}));
    api.patch(gvr, None, Some("default"), "a", remove_finalizers).await.unwrap();
    assert!(api.get(gvr, Some("default"), "a").await.unwrap_err().is_not_found());

    let watch = api.watch(gvr, WatchOptions { after: 2, ..WatchOptions::default() }).await.unwrap();
    let kinds: Vec<&str> = watch
        .map(|event| match event.unwrap() {
            WatchEvent::Modified(_) => "modified",
            WatchEvent::Deleted(_) => "deleted",
            _ => "another",
        })
        .collect()
        .await;
    assert_eq!(kinds, ["modified", "deleted"]);
}
