//! Metrics and health checks, as Prometheus and probes read them.

use std::io::Read;

use serde_json::{Value, json};

use crate::support::{TestCluster, cluster};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
/// The header that Prometheus 3 sends.
const ACCEPT: &str = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,\
    application/openmetrics-text;version=0.0.1;q=0.5,text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,\
    text/plain;version=0.0.4;q=0.3,*/*;q=0.2";

/// Creates a service account with Prometheus' usual role, and returns its token.
async fn prometheus_token(cluster: &TestCluster) -> String {
    let metadata = json!({"name": "prometheus"});
    cluster
        .create(ACCOUNTS, json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}))
        .await;
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": metadata,
        "rules": [{"nonResourceURLs": ["/metrics", "/metrics/slis"], "verbs": ["get"]}]});
    cluster.create(&format!("{RBAC}/clusterroles"), role).await;
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "prometheus"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "prometheus"}]});
    cluster.create(&format!("{RBAC}/clusterrolebindings"), binding).await;
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let issued = cluster.create(&format!("{ACCOUNTS}/prometheus/token"), request).await;
    issued["status"]["token"].as_str().unwrap().to_owned()
}

async fn scrape(cluster: &TestCluster, token: &str, path: &str) -> String {
    let bearer = format!("Bearer {token}");
    let headers = [("authorization", bearer.as_str()), ("accept", ACCEPT), ("accept-encoding", "gzip")];
    let response = cluster.send(None, "GET", path, &headers, "").await;
    assert_eq!(response.code, 200, "{path}");
    assert!(response.header("content-type").starts_with("text/plain; version=0.0.4"));
    if response.header("content-encoding") != "gzip" {
        return response.text();
    }
    let mut text = String::new();
    flate2::read::GzDecoder::new(&response.body[..]).read_to_string(&mut text).unwrap();
    text
}

#[tokio::test]
async fn prometheus_scrapes_stable_families_and_the_series_of_its_rules() {
    let cluster = cluster().await;
    let token = prometheus_token(&cluster).await;
    assert_eq!(cluster.admin_send("GET", "/api/v1/endpoints", Value::Null).await.code, 200);
    assert_eq!(cluster.admin_send("DELETE", "/api/v1/namespaces/kube-system", Value::Null).await.code, 403);
    let metrics = scrape(&cluster, &token, "/metrics").await;
    for expected in [
        "apiserver_admission_controller_admission_duration_seconds_count{name=\"NamespaceLifecycle\",\
         operation=\"DELETE\",rejected=\"true\",",
        "apiserver_admission_step_admission_duration_seconds_count{operation=\"DELETE\",rejected=\"true\",",
        "apiserver_admission_step_admission_duration_seconds_bucket{operation=\"CREATE\",rejected=\"false\",\
         type=\"validate\",le=\"2.5\"}",
        "apiserver_current_inflight_requests{",
        "# TYPE apiserver_longrunning_requests gauge",
        "apiserver_request_duration_seconds_bucket{",
        "apiserver_request_total{",
        "apiserver_requested_deprecated_apis{group=\"\",version=\"v1\",resource=\"endpoints\",subresource=\"\",\
         removed_release=\"\"} 1",
        "apiserver_response_sizes_bucket{",
        "apiserver_storage_objects{resource=\"namespaces\"} 4",
        "apiserver_storage_size_bytes{",
        "apiserver_request_sli_duration_seconds_bucket{",
        // Six requests had a certificate, each valid for an hour.
        "apiserver_client_certificate_expiration_seconds_bucket{le=\"1800\"} 0",
        "apiserver_client_certificate_expiration_seconds_bucket{le=\"7200\"} 6",
        "aggregator_unavailable_apiservice{name=\"v1.apps\"} 0",
        "kubernetes_build_info{build_date=",
        "apiserver_validation_declarative_validation_mismatch_total 0",
        "apiserver_validation_declarative_validation_panic_total 0",
        "process_cpu_seconds_total ",
        "process_resident_memory_bytes ",
        "process_start_time_seconds ",
    ] {
        assert!(metrics.lines().any(|line| line.starts_with(expected)), "{expected}");
    }

    assert_eq!(cluster.send(None, "GET", "/readyz", &[], "").await.code, 200);
    let slis = scrape(&cluster, &token, "/metrics/slis").await;
    for expected in [
        "kubernetes_healthcheck{name=\"etcd\",type=\"livez\"} 1",
        "kubernetes_healthchecks_total{name=\"etcd\",status=\"success\",type=\"livez\"} 1",
        "kubernetes_healthchecks_total{name=\"etcd\",status=\"success\",type=\"readyz\"} 2",
    ] {
        assert!(slis.lines().any(|line| line == expected), "{expected} is not in {slis}");
    }
    assert_eq!(cluster.send(None, "GET", "/metrics/slis", &[], "").await.code, 403);
}

#[tokio::test]
async fn health_checks_can_be_excluded_and_fail_with_their_condition() {
    let cluster = cluster().await;
    let get = async |path: &str| cluster.admin_send("GET", path, Value::Null).await;
    let text = get("/livez?verbose&exclude=b&exclude=ping&exclude=a").await.text();
    assert!(text.starts_with("[+]ping excluded: ok\n[+]log ok\n[+]etcd ok\n[+]poststarthook/"), "{text}");
    let end = "warn: some health checks cannot be excluded: no matches for \"a\",\"b\"\nlivez check passed\n";
    assert!(text.ends_with(end), "{text}");
    assert_eq!(get("/healthz/poststarthook/rbac/bootstrap-roles").await.text(), "ok");
    assert_eq!(get("/readyz/informer-sync").await.text(), "ok");

    cluster.plane.registry().group().space().close();
    let failed = get("/readyz/informer-sync").await;
    assert_eq!(
        (failed.code, failed.text().as_str()),
        (500, "internal server error: the replica is closed\n")
    );
    let text = get("/readyz").await.text();
    assert!(text.contains("[-]poststarthook/crd-informer-synced failed: reason withheld\n"), "{text}");
}

#[tokio::test]
async fn a_scrape_reserves_memory_for_its_series() {
    let cluster = cluster().await;
    let get = async |path: &str| cluster.admin_send("GET", path, Value::Null).await.code;
    for resource in "pods services secrets configmaps endpoints events limitranges podtemplates".split(' ') {
        let collection = format!("/api/v1/namespaces/default/{resource}");
        for path in [format!("/api/v1/{resource}"), format!("{collection}/missing"), collection] {
            get(&path).await;
        }
    }
    // The compressed response alone would fit into the allowance of a full cluster.
    let bearer = format!("Bearer {}", prometheus_token(&cluster).await);
    let headers = [("authorization", bearer.as_str()), ("accept-encoding", "gzip")];
    let get_metrics = async || cluster.send(None, "GET", "/metrics", &headers, "").await.code;
    assert_eq!(get_metrics().await, 200);
    let share = cluster.plane.with_cpu_share(async { base_fair_cpu::TenantShare::current().unwrap() }).await;
    share.memory().set_limit_bytes(1);
    assert_eq!((get("/version").await, get_metrics().await), (200, 413));
}
