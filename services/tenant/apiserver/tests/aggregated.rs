//! An aggregated API server behind the cluster's address, from its registration to its end.

mod support;
#[path = "support/wardle.rs"]
mod wardle;

use std::time::Duration;

use base_clock::SystemClock;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use store_mvcc::Term;
use support::{Answer, Cluster, cluster_of};
use tenant_auth::ClusterPki;
use tenant_client::{DeleteOptions, ListOptions, Patch, UserInfo, WatchEvent, WatchOptions};
use tenant_outbound::testing::OneNode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use wardle::{VERSION, Wardle};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const OWN: &str = "/apis/apiregistration.k8s.io/v1/apiservices/v1alpha1.wardle.example.com";
const SERVICES: &str = "/api/v1/namespaces/wardle/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/wardle/endpointslices";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

async fn start() -> (Cluster, Wardle) {
    let pki = ClusterPki::generate().unwrap();
    let wardle = Wardle::start(pki.front_proxy_ca().cert_pem()).await;
    let node = OneNode::new("n1", wardle.server.address);
    let cluster = cluster_of(pki, Some(node), SystemClock::shared()).await;
    make(&cluster, "/api/v1/namespaces", json!({"metadata": {"name": "wardle"}})).await;
    // What the replica that leads does.
    tokio::spawn(tenant_apiserver::keep_availability(cluster.plane.clone(), Term(1)));
    (cluster, wardle)
}

/// One that is registered and answers.
async fn available() -> (Cluster, Wardle) {
    let (cluster, wardle) = start().await;
    make(&cluster, SERVICES, wardle.service()).await;
    make(&cluster, SLICES, wardle.endpoints(true)).await;
    make(&cluster, API_SERVICES, wardle.api_service()).await;
    available_is(&cluster, "True Passed: all checks passed").await;
    (cluster, wardle)
}

async fn make(cluster: &Cluster, path: &str, object: Value) {
    let made = cluster.admin_send("POST", path, object).await;
    assert_eq!(made.code, 201, "{path}: {}", made.text());
}

async fn get(cluster: &Cluster, path: &str, accept: &str) -> Answer {
    cluster.send(Some(&cluster.admin()), "GET", path, &[("accept", accept)], "").await
}

async fn available_is(cluster: &Cluster, wanted: &str) {
    let mut said = String::new();
    for _ in 0..200 {
        let service = get(cluster, OWN, "").await.json();
        let conditions = service["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let own = conditions.iter().find(|one| one["type"] == "Available").cloned().unwrap_or_default();
        let text = |name: &str| own[name].as_str().unwrap_or_default().to_owned();
        said = format!("{} {}: {}", text("status"), text("reason"), text("message"));
        if said.starts_with(wanted) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    panic!("expected condition {wanted:?}, got {said:?}");
}

#[tokio::test]
async fn a_server_is_available_once_everything_behind_it_is() {
    let (cluster, wardle) = start().await;
    make(&cluster, API_SERVICES, wardle.api_service()).await;
    available_is(&cluster, "False ServiceNotFound: service/api in \"wardle\" is not present").await;
    let mut wrong_port = wardle.service();
    wrong_port["spec"]["ports"][0]["port"] = 80.into();
    make(&cluster, SERVICES, wrong_port).await;
    available_is(&cluster, "False ServicePortError: service/api in \"wardle\" is not listening on port 7443")
        .await;
    let port = json!({"spec": {"ports": [{"port": 7443, "targetPort": 8443, "protocol": "TCP"}]}});
    cluster.admin_send("PATCH", &format!("{SERVICES}/api"), port).await;
    available_is(
        &cluster,
        "False EndpointsNotFound: cannot find endpointslices for service/api in \"wardle\"",
    )
    .await;
    make(&cluster, SLICES, wardle.endpoints(false)).await;
    let missing = "False MissingEndpoints: endpointslices for service/api in \"wardle\" have no addresses with port name \"\"";
    available_is(&cluster, missing).await;

    // Until then its group is there, and nobody knows what is in it.
    let flunders = format!("/apis/{VERSION}/flunders");
    for (path, accept, code, wanted) in [
        (flunders.as_str(), "", 503, "service unavailable\n"),
        ("/apis", "", 200, "\"groupVersion\":\"wardle.example.com/v1alpha1\""),
        ("/apis/wardle.example.com", "", 200, "\"kind\":\"APIGroup\""),
        ("/apis", AGGREGATED, 200, "\"versions\":[{\"freshness\":\"Stale\",\"version\":\"v1alpha1\"}]"),
        ("/openapi/v2", "", 200, "\"swagger\":\"2.0\""),
        ("/metrics", "", 200, "aggregator_unavailable_apiservice{name=\"v1alpha1.wardle.example.com\"} 1"),
    ] {
        let answer = get(&cluster, path, accept).await;
        assert_eq!(answer.code, code, "{path}");
        assert!(answer.text().contains(wanted), "{path} {accept}: {:.3000}", answer.text());
    }
    let ready = json!({"endpoints": [{"addresses": ["10.244.0.5"], "nodeName": "n1", "conditions": {"ready": true}}]});
    cluster.admin_send("PATCH", &format!("{SLICES}/api-1"), ready).await;
    available_is(&cluster, "True Passed: all checks passed").await;
    assert_eq!(get(&cluster, &flunders, "").await.code, 200);

    // Conditions of others stay as they are.
    let other =
        json!([{"op": "add", "path": "/status/conditions/-", "value": {"type": "Mine", "status": "True"}}]);
    let headers = [("content-type", "application/json-patch+json")];
    let status = format!("{OWN}/status");
    let set = cluster.send(Some(&cluster.admin()), "PATCH", &status, &headers, other.to_string()).await;
    assert_eq!(set.code, 200, "{}", set.text());
    cluster.admin_send("DELETE", &format!("{SERVICES}/api"), Value::Null).await;
    available_is(&cluster, "False ServiceNotFound").await;
    assert_eq!(get(&cluster, OWN, "").await.json()["status"]["conditions"][1]["type"], "Mine");

    cluster.admin_send("DELETE", OWN, Value::Null).await;
    assert_eq!(get(&cluster, &flunders, "").await.code, 404);
    assert!(!get(&cluster, "/apis", "").await.text().contains("wardle"));
}

#[tokio::test]
async fn requests_are_passed_on_under_the_users_name() {
    let (cluster, _wardle) = available().await;
    let base = format!("/apis/{VERSION}");
    // What a client says of itself in the proxy's words counts for nothing.
    let headers = [("x-remote-user", "root"), ("x-remote-group", "system:masters")];
    let who = cluster.send(Some(&cluster.admin()), "GET", &format!("{base}/whoami?a=b"), &headers, "").await;
    assert_eq!(who.code, 200, "{}", who.text());
    assert_eq!(
        who.json(),
        json!({"user": "admin", "groups": ["system:masters", "system:authenticated"], "told": [],
            "host": ["api.wardle.svc:7443"], "audit": 1, "forwarded": [format!("{base}/whoami")]})
    );
    let nobody = cluster.pki.issue_client("eve", &[], Duration::from_secs(3600)).unwrap();
    let flunders = format!("{base}/namespaces/default/flunders");
    let refused = cluster.send(Some(&nobody), "GET", &flunders, &[], "").await;
    assert_eq!(refused.code, 403, "{}", refused.text());

    let made = cluster.admin_send("POST", &flunders, json!({"metadata": {"name": "a"}})).await;
    assert_eq!((made.code, made.json()["metadata"]["namespace"].clone()), (200, json!("default")));
    for (path, code, wanted) in [
        (flunders.clone(), 200, "\"FlunderList\""),
        (format!("{flunders}?watch=true&resourceVersion=0"), 200, "\"type\":\"ADDED\""),
        (format!("{flunders}/b"), 404, "no such flunder"),
        (
            format!("{base}/moved"),
            502,
            "the backend attempted to redirect this request, which is not permitted",
        ),
    ] {
        let answer = get(&cluster, &path, "").await;
        assert_eq!(answer.code, code, "{path}: {}", answer.text());
        assert!(answer.text().contains(wanted), "{path}: {}", answer.text());
    }

    let upgrade = [("connection", "Upgrade"), ("upgrade", "echo")];
    let response = cluster.open(Some(&cluster.admin()), "GET", &format!("{base}/echo"), &upgrade, "").await;
    assert_eq!(response.status(), 101);
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    stream.write_all(b"hello").await.unwrap();
    let mut echoed = [0u8; 5];
    stream.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"hello");
}

#[tokio::test]
async fn documents_are_one_with_the_clusters_own() {
    let (cluster, wardle) = available().await;
    let index = get(&cluster, "/openapi/v3", "").await;
    let resource = "\"resource\":\"flunders\",\"responseKind\":{\"group\":\"wardle.example.com\",\"kind\":\"Flunder\",\"version\":\"v1alpha1\"}";
    for (path, accept, wanted) in [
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
        let answer = get(&cluster, path, accept).await;
        assert_eq!(answer.code, 200, "{path}");
        assert!(answer.text().contains(wanted), "{path} {accept} lacks {wanted}: {:.3000}", answer.text());
        if path.starts_with("/openapi/v2") || path == "/apis" {
            let known = [("accept", accept), ("if-none-match", answer.header("etag"))];
            let again = cluster.send(Some(&cluster.admin()), "GET", path, &known, "").await;
            assert_eq!(again.code, 304, "{path}");
        }
    }
    let groups = get(&cluster, "/apis", "").await.json()["groups"].clone();
    let names: Vec<&str> =
        groups.as_array().unwrap().iter().filter_map(|group| group["name"].as_str()).collect();
    assert_eq!(
        (names[0], names[1], &names[names.len() - 2..]),
        ("apiregistration.k8s.io", "apps", &["wardle.example.com", "metrics.k8s.io"][..])
    );
    // One that has gone silent is left out, and costs the others nothing.
    drop(wardle);
    available_is(&cluster, "True").await;
    let touched = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(cluster.admin_send("PATCH", OWN, touched).await.code, 200);
    available_is(&cluster, "False FailedDiscoveryCheck: failing or missing response from https://10.96.")
        .await;
    assert!(get(&cluster, "/apis", AGGREGATED).await.text().contains("\"freshness\":\"Stale\""));
    let without = get(&cluster, "/openapi/v3", "").await;
    assert!(!without.text().contains("wardle"));
    assert_ne!(without.header("etag"), index.header("etag"));
    assert!(!get(&cluster, "/openapi/v2", "").await.text().contains("Flunder"));
}

#[tokio::test]
async fn a_server_from_before_openapi_3_is_described_in_it() {
    let (cluster, wardle) = available().await;
    wardle.flunders.is_old.store(true, std::sync::atomic::Ordering::Relaxed);
    let index = get(&cluster, "/openapi/v3", "").await.json();
    let own = index["paths"][format!("apis/{VERSION}")]["serverRelativeURL"].as_str().unwrap().to_owned();
    let said = get(&cluster, &own, "").await;
    assert_eq!((said.code, said.header("cache-control")), (200, "public, immutable, max-age=31536000"));
    let said = said.json();
    let flunder = "com.example.wardle.v1alpha1.Flunder";
    assert_eq!(said["openapi"], "3.0.0");
    assert_eq!(said["components"]["schemas"][flunder]["description"], "Of no use");
    let answer = &said["paths"][format!("/apis/{VERSION}/flunders")]["get"]["responses"]["200"];
    let schema = &answer["content"]["application/json"]["schema"]["$ref"];
    assert_eq!(*schema, format!("#/components/schemas/{flunder}"));
    // An old URL leads to the new one.
    let moved = get(&cluster, &format!("/openapi/v3/apis/{VERSION}?hash=OLD"), "").await;
    assert_eq!((moved.code, moved.header("location")), (301, own.as_str()));
}

#[tokio::test]
async fn a_webhook_may_be_one_of_the_clusters_own_apis() {
    let (cluster, _wardle) = available().await;
    let service =
        json!({"namespace": "default", "name": "kubernetes", "path": format!("/apis/{VERSION}/reviews")});
    let rule = json!({"operations": ["UPDATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    let hook = json!({"name": "own.example.com", "clientConfig": {"service": service}, "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    let maps = "/api/v1/namespaces/default/configmaps";
    // One without any field has no owners, and gets none later.
    make(&cluster, maps, json!({"metadata": {"name": "a"}, "data": {"a": "a"}})).await;
    let own = r#"["managedFields", "name", "namespace"]"#;
    let all = r#"["creationTimestamp", "managedFields", "name", "namespace", "resourceVersion", "uid"]"#;
    // Whoever may change an object sees it as it was sent, and nobody has longer than the client.
    for (kind, query, told, waits) in [
        ("mutating", "", own, "timeout=10s"),
        ("mutating", "?timeout=5s", own, "timeout=5s"),
        ("validating", "?timeout=50s", all, "timeout=10s"),
    ] {
        let hooks = format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations");
        make(&cluster, &hooks, json!({"metadata": {"name": "own"}, "webhooks": [hook]})).await;
        let changed = json!({"metadata": {"name": "a"}, "data": {"a": "b"}});
        let refused = cluster.admin_send("PUT", &format!("{maps}/a{query}"), changed).await;
        assert_eq!(
            refused.json()["message"],
            format!(
                "admission webhook \"own.example.com\" denied the request: system:apiserver of \
                 [\"system:masters\", \"system:authenticated\"] tells {told} and waits {waits}"
            )
        );
        cluster.admin_send("DELETE", &format!("{hooks}/own"), Value::Null).await;
    }
}

#[tokio::test]
async fn loops_reach_its_objects_like_any_other() {
    use futures::StreamExt;
    let (cluster, wardle) = available().await;
    let user = UserInfo { groups: vec![UserInfo::MASTERS.to_owned()], ..UserInfo::component("collector") };
    let api = cluster.plane.client(user, None);
    let elsewhere = api.elsewhere().await;
    let [flunders] = elsewhere.served.as_slice() else { panic!("{elsewhere:?}") };
    assert!(flunders.namespaced && elsewhere.silent.is_empty());
    let of = &flunders.gvr;
    wardle.flunders.put("default", "a", json!({"finalizers": ["example.com/hold"]}));
    wardle.flunders.put("other", "b", json!({}));
    let within = ListOptions { namespace: Some("default".to_owned()), ..ListOptions::default() };
    assert_eq!(api.list(of, ListOptions::default()).await.unwrap().items.len(), 2);
    let list = api.list(of, within).await.unwrap();
    assert_eq!((list.revision, list.items.len(), &*list.items[0].header.name), (2, 1, "a"));
    api.delete(of, Some("default"), "a", DeleteOptions::default()).await.unwrap();
    let held = api.get(of, Some("default"), "a").await.unwrap();
    assert!(held.header.deleting_since.is_some());
    let free = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    api.patch(of, None, Some("default"), "a", free).await.unwrap();
    assert!(api.get(of, Some("default"), "a").await.unwrap_err().is_not_found());
    let watch = api.watch(of, WatchOptions { after: 2, ..WatchOptions::default() }).await.unwrap();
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
