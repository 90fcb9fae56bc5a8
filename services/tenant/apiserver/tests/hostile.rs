//! Security tests over real TLS and HTTP. Each case is an attempt by a hostile tenant, pod or node to bypass
//! a check.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::{TestCluster, TestResponse, cluster, cluster_with_dialer, cluster_with_egress};
use async_trait::async_trait;
use base_clock::SystemClock;
use base_net::pki::CertificateAndKey;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use store_mvcc::Term;
use tenant_auth::ClusterPki;
use tenant_client::{NodeDialer, NodeStream};
use tenant_outbound::EgressConfig;
use tenant_outbound::testing::TlsServer;

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn identity(cluster: &TestCluster, user: &str, groups: &[&str]) -> CertificateAndKey {
    cluster.pki.issue_client(user, groups, Duration::from_secs(3600)).unwrap()
}

/// Creates a user who has these RBAC rules in the `default` namespace.
async fn user_with(cluster: &TestCluster, name: &str, rules: Value) -> CertificateAndKey {
    let group = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let role = json!({"metadata": {"name": name}, "rules": rules});
    let binding = json!({"metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name},
        "subjects": [{"kind": "User", "name": name, "apiGroup": "rbac.authorization.k8s.io"}]});
    for (resource, object) in [("roles", role), ("rolebindings", binding)] {
        cluster.create(&format!("{group}/{resource}"), object).await;
    }
    identity(cluster, name, &[])
}

fn pod(name: &str, spec: Value) -> Value {
    let mut pod =
        json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "web"}]}});
    for (field, value) in spec.as_object().unwrap() {
        pod["spec"][field] = value.clone();
    }
    pod
}

async fn with_default_account() -> TestCluster {
    with_account(cluster().await).await
}

async fn with_account(cluster: TestCluster) -> TestCluster {
    let path = "/api/v1/namespaces/default/serviceaccounts";
    cluster.create(path, json!({"metadata": {"name": "default"}})).await;
    cluster
}

fn assert_response(response: &TestResponse, code: u16, expected: &str, row: &str) {
    assert_eq!(response.code, code, "{row}: {}", response.text());
    assert!(response.text().contains(expected), "{row}: {}", response.text());
}

#[tokio::test]
async fn update_and_patch_permissions_do_not_allow_create() {
    let cluster = cluster().await;
    cluster.create(CONFIGMAPS, json!({"metadata": {"name": "here"}})).await;
    let rules = json!([
        {"apiGroups": [""], "resources": ["configmaps", "serviceaccounts"], "verbs": ["patch", "update"]},
        {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["update"]},
        {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["mine"], "verbs": ["create"]},
    ]);
    let user = user_with(&cluster, "changer", rules).await;

    let map = |name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "l"}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases/l";
    for (method, path, kind, body, code, expected) in [
        (
            "PATCH",
            format!("{CONFIGMAPS}/new?fieldManager=m"),
            APPLY,
            map("new"),
            403,
            "cannot create resource",
        ),
        ("PATCH", format!("{CONFIGMAPS}/here?fieldManager=m"), APPLY, map("here"), 200, ""),
        ("PUT", leases.to_owned(), JSON, lease, 403, "cannot create resource"),
        // The user may create only "mine", and must not be able to put a different name in the body.
        ("POST", format!("{CONFIGMAPS}/mine"), JSON, map("other"), 405, ""),
        ("POST", CONFIGMAPS.to_owned(), JSON, map("mine"), 403, "cannot create resource"),
        ("PUT", CONFIGMAPS.to_owned(), JSON, map("here"), 405, ""),
        ("PATCH", CONFIGMAPS.to_owned(), MERGE, map("here"), 405, ""),
        // The name in the body must match the name in the URL.
        ("PUT", format!("{CONFIGMAPS}/here"), JSON, map("other"), 400, "does not match the name on the URL"),
    ] {
        let response =
            cluster.send(Some(&user), method, &path, &[("content-type", kind)], body.to_string()).await;
        assert_response(&response, code, expected, &format!("{method} {path}"));
    }
}

#[tokio::test]
async fn exec_attach_and_port_forward_require_create_permission() {
    let cluster = with_default_account().await;
    cluster.create(PODS, pod("web", json!({}))).await;
    let verbs = |verbs: Value| json!([{"apiGroups": [""], "resources": ["pods/exec", "pods/attach", "pods/portforward"], "verbs": verbs}]);
    let reader = user_with(&cluster, "reader", verbs(json!(["get"]))).await;
    let both = user_with(&cluster, "both", verbs(json!(["get", "create"]))).await;
    for subresource in ["exec?command=id&stdout=1", "attach?stdout=1", "portforward?ports=80"] {
        let headers = [("connection", "Upgrade"), ("upgrade", "websocket")];
        let path = format!("{PODS}/web/{subresource}");
        let response = cluster.send(Some(&reader), "GET", &path, &headers, "").await;
        assert_response(&response, 403, "cannot create resource", &path);
        // An authorized user gets the error about the pod instead.
        let response = cluster.send(Some(&both), "GET", &path, &headers, "").await;
        assert_response(&response, 400, "does not have a host assigned", &path);
    }
}

#[tokio::test]
async fn combinatorial_rbac_rules_are_rejected_before_expansion() {
    let cluster = cluster().await;
    let rules =
        json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create"]}]);
    let user = user_with(&cluster, "author", rules).await;

    let many: Vec<String> = (0..2000).map(|n| format!("x{n}")).collect();
    let role = |rule: Value| json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "r"}, "rules": [rule]});
    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    // 16 trillion combinations in 80 KiB.
    let bomb = role(json!({"apiGroups": many, "resources": many, "resourceNames": many, "verbs": many}));
    for (body, code, expected) in [
        (bomb, 403, "cannot be compared"),
        (
            role(json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]})),
            403,
            "not currently held",
        ),
        (
            role(
                json!({"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create"]}),
            ),
            201,
            "",
        ),
    ] {
        let sent = cluster.send(Some(&user), "POST", path, &[("content-type", JSON)], body.to_string());
        let response =
            tokio::time::timeout(Duration::from_secs(20), sent).await.expect("a response before the timeout");
        assert_response(&response, code, expected, "role");
    }
}

#[tokio::test]
async fn node_cannot_gain_access_through_mirror_pods() {
    let cluster = with_default_account().await;
    let node = identity(&cluster, "system:node:n1", &["system:nodes"]);
    cluster.create("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    cluster.create("/api/v1/namespaces/default/secrets", json!({"metadata": {"name": "root"}})).await;
    cluster.create(PODS, pod("unbound", json!({}))).await;

    let uid =
        cluster.admin_send("GET", "/api/v1/nodes/n1", Value::Null).await.json()["metadata"]["uid"].clone();
    let mirror = |name: &str, spec: Value| {
        let mut pod = pod(name, spec);
        pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "abc"});
        pod["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true}]);
        pod["spec"]["nodeName"] = "n1".into();
        pod
    };

    let container = |extra: Value| {
        let mut container = json!({"name": "c", "image": "web"});
        for (field, value) in extra.as_object().unwrap() {
            container[field] = value.clone();
        }
        json!({"containers": [container]})
    };
    let volume = |source: Value| {
        let mut volume = json!({"name": "v"});
        for (field, value) in source.as_object().unwrap() {
            volume[field] = value.clone();
        }
        json!({"volumes": [volume]})
    };

    for (resource, spec) in [
        ("secrets", volume(json!({"secret": {"secretName": "root"}}))),
        ("configmaps", volume(json!({"configMap": {"name": "m"}}))),
        ("persistentvolumeclaims", volume(json!({"persistentVolumeClaim": {"claimName": "c"}}))),
        ("secrets", volume(json!({"projected": {"sources": [{"secret": {"name": "root"}}]}}))),
        ("secrets", volume(json!({"csi": {"driver": "d", "nodePublishSecretRef": {"name": "root"}}}))),
        ("secrets", container(json!({"envFrom": [{"secretRef": {"name": "root"}}]}))),
        ("configmaps", container(json!({"envFrom": [{"configMapRef": {"name": "m"}}]}))),
        (
            "secrets",
            container(
                json!({"env": [{"name": "E", "valueFrom": {"secretKeyRef": {"name": "root", "key": "k"}}}]}),
            ),
        ),
        ("secrets", json!({"imagePullSecrets": [{"name": "root"}]})),
        ("serviceaccounts", json!({"serviceAccountName": "default"})),
    ] {
        let body = mirror("fake", spec).to_string();
        let response = cluster.send(Some(&node), "POST", PODS, &[("content-type", JSON)], body.clone()).await;
        assert_response(&response, 403, &format!("can not create pods that reference {resource}"), &body);
    }

    // A legitimate mirror pod is accepted, but cannot be turned into a regular pod.
    let body = mirror("static", json!({})).to_string();
    let response = cluster.send(Some(&node), "POST", PODS, &[("content-type", JSON)], body).await;
    assert_eq!(response.code, 201, "{}", response.text());

    let secret = "/api/v1/namespaces/default/secrets/root";
    let slice = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice", "metadata": {"name": "s"},
        "spec": {"driver": "d.example.com", "nodeName": "n2", "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}}});
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "unbound"}});
    let unmirrored = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": null}}});
    for (method, path, kind, body, code, expected) in [
        (
            "PATCH",
            format!("{PODS}/static/status"),
            MERGE,
            unmirrored,
            422,
            "may not remove or update mirror pod annotation",
        ),
        ("GET", secret.to_owned(), JSON, Value::Null, 403, "no relationship found"),
        ("POST", format!("{PODS}/unbound/eviction"), JSON, eviction, 403, "can only evict pods"),
        ("DELETE", format!("{PODS}/unbound"), JSON, Value::Null, 403, "can only delete pods"),
        ("POST", "/apis/resource.k8s.io/v1/resourceslices".to_owned(), JSON, slice, 403, "same NodeName"),
        ("PATCH", "/api/v1/nodes/n2/status".to_owned(), MERGE, json!({}), 404, ""),
    ] {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = cluster.send(Some(&node), method, &path, &[("content-type", kind)], body).await;
        assert_response(&response, code, expected, &format!("{method} {path}"));
    }
}

/// A dialer that records each address and then fails. A recorded address has passed all checks.
#[derive(Default)]
struct RecordingDialer(Mutex<Vec<SocketAddr>>);

#[async_trait]
impl NodeDialer for RecordingDialer {
    async fn dial(
        &self,
        node: &str,
        address: SocketAddr,
        _: Option<&str>,
    ) -> std::io::Result<Box<dyn NodeStream>> {
        self.0.lock().unwrap().push(address);
        Err(std::io::Error::other(format!("{node} was asked for {address}")))
    }
    fn connected(&self) -> Vec<String> {
        vec!["n1".to_owned()]
    }
}

#[tokio::test]
async fn read_access_to_a_nodes_proxy_opens_no_exec_session() {
    let cluster = cluster().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    for (name, verbs) in [("reader", json!(["get"])), ("operator", json!(["get", "create"]))] {
        let rules = json!([{"apiGroups": [""], "resources": ["nodes/proxy"], "verbs": verbs}]);
        cluster
            .create(&format!("{rbac}/clusterroles"), json!({"metadata": {"name": name}, "rules": rules}))
            .await;
        let binding = json!({"metadata": {"name": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
            "subjects": [{"kind": "User", "name": name, "apiGroup": "rbac.authorization.k8s.io"}]});
        cluster.create(&format!("{rbac}/clusterrolebindings"), binding).await;
    }

    // The node does not exist, so a request that is authorized gets 404.
    let websocket = [("connection", "Upgrade"), ("upgrade", "websocket")];
    for (user, path, headers, code, expected) in [
        ("reader", "metrics", &[][..], 404, "not found"),
        ("reader", "exec/default/web/c?command=id&output=1", &websocket[..], 403, "cannot create"),
        ("operator", "exec/default/web/c?command=id&output=1", &websocket[..], 404, "not found"),
    ] {
        let path = format!("/api/v1/nodes/n1/proxy/{path}");
        let response = cluster.send(Some(&identity(&cluster, user, &[])), "GET", &path, headers, "").await;
        assert_response(&response, code, expected, &format!("{user} {path}"));
    }
}

/// Covers CVE-2022-3294: a Node's address must not turn its proxy against the API server.
#[tokio::test]
async fn proxy_rejects_loopback_and_link_local_addresses() {
    let cluster = with_account(cluster_with_dialer(Some(Arc::new(RecordingDialer::default()))).await).await;
    cluster.create(PODS, pod("web", json!({"nodeName": "n1"}))).await;

    for (ip, code, expected) in [
        ("127.0.0.1", 400, "address not allowed"),
        ("169.254.169.254", 400, "address not allowed"),
        ("0.0.0.0", 400, "address not allowed"),
        ("::1", 400, "address not allowed"),
        ("fe80::1", 400, "address not allowed"),
        ("fd00:ec2::254", 400, "address not allowed"),
        ("100.100.100.200", 400, "address not allowed"),
        ("10.244.0.9", 503, "n1 was asked for 10.244.0.9:80"),
    ] {
        let status = json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}});
        let patched = cluster.admin_send("PATCH", &format!("{PODS}/web/status"), status).await;
        assert_eq!(patched.code, 200, "{ip}: {}", patched.text());
        let response = cluster.admin_send("GET", &format!("{PODS}/web/proxy/"), Value::Null).await;
        assert_response(&response, code, expected, ip);
    }

    // The same applies to node addresses, which any user who can write the node's status controls.
    cluster.create("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    for (ip, code, expected) in [
        ("127.0.0.1", 400, "address not allowed"),
        ("169.254.169.254", 400, "address not allowed"),
        ("::ffff:127.0.0.1", 400, "address not allowed"),
        ("10.0.0.7", 503, "n1 was asked for 10.0.0.7:"),
    ] {
        let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": ip}]}});
        let patched = cluster.admin_send("PATCH", "/api/v1/nodes/n1/status", status).await;
        assert_eq!(patched.code, 200, "{ip}: {}", patched.text());
        for node in ["n1", "n1:10250", "n1:9100", "https:n1:443"] {
            let path = format!("/api/v1/nodes/{node}/proxy/metrics");
            assert_response(&cluster.admin_send("GET", &path, Value::Null).await, code, expected, ip);
        }

        // Log and exec errors include the address, as they do for an unreachable node.
        let log = cluster.admin_send("GET", &format!("{PODS}/web/log"), Value::Null).await;
        let expected = if code == 400 { "address not allowed" } else { expected };
        assert_response(&log, 500, expected, ip);
    }

    // A manually created endpoint must name a pod of the Service's namespace that has its address.
    let service = json!({"metadata": {"name": "hand"}, "spec": {"ports": [{"port": 80}]}});
    cluster.create("/api/v1/namespaces/default/services", service).await;
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let target = |namespace: &str, name: &str| json!({"kind": "Pod", "namespace": namespace, "name": name});
    for (number, ip, target, expected) in [
        (1, "10.244.0.9", target("default", "web"), "n1 was asked for 10.244.0.9:80"),
        (2, "10.244.0.77", Value::Null, "no endpoints available"),
        (3, "10.244.0.77", target("default", "web"), "no endpoints available"),
        (4, "10.244.0.77", target("default", "missing"), "no endpoints available"),
        (5, "10.244.0.9", target("kube-system", "web"), "no endpoints available"),
    ] {
        let slice = json!({"metadata": {"name": format!("hand-{number}"), "labels": {"kubernetes.io/service-name": "hand"}},
            "addressType": "IPv4", "ports": [{"name": "", "port": 80}], "endpoints": [{"addresses": [ip], "targetRef": target}]});
        cluster.create(slices, slice).await;
        let response =
            cluster.admin_send("GET", "/api/v1/namespaces/default/services/hand/proxy/", Value::Null).await;
        assert_response(&response, 503, expected, &format!("slice {number}"));
        let deleted = cluster.admin_send("DELETE", &format!("{slices}/hand-{number}"), Value::Null).await;
        assert_eq!(deleted.code, 200, "{}", deleted.text());
    }

    // For a node with one of the API server's names, the API server's own certificate would pass as the
    // kubelet's.
    for name in ["kubernetes", "localhost"] {
        cluster.create("/api/v1/nodes", json!({"metadata": {"name": name}})).await;
        let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "10.96.0.1"}]}});
        let patched = cluster.admin_send("PATCH", &format!("/api/v1/nodes/{name}/status"), status).await;
        assert_eq!(patched.code, 200, "{}", patched.text());
        let kubelet = format!("/api/v1/nodes/{name}/proxy/api");
        let response = cluster.admin_send("GET", &kubelet, Value::Null).await;
        assert_response(&response, 503, "is the API server's own", name);
    }

    // The identity that is presented to kubelets has no permissions on the API server.
    let kubelet_client = identity(&cluster, "kube-apiserver-kubelet-client", &[]);
    let response = cluster.send(Some(&kubelet_client), "GET", "/api/v1/secrets", &[], "").await;
    assert_eq!(response.code, 403, "{}", response.text());
}

/// Covers every address field that a tenant can write, and every request that dials such an address.
#[tokio::test]
async fn tenant_addresses_cannot_reach_the_operator_network() {
    let manager = "10.200.0.1";
    let cell = "10.200.0.2";
    let network = EgressConfig {
        refuse: vec![manager.to_owned()],
        never: [80, 443, 7443, 10250].map(|port| SocketAddr::new(cell.parse().unwrap(), port)).to_vec(),
        ..EgressConfig::default()
    };

    let node = Arc::new(RecordingDialer::default());
    let pki = ClusterPki::generate().unwrap();
    let cluster = cluster_with_egress(pki, Some(node.clone()), SystemClock::shared(), &network).await;
    let cluster = with_account(cluster).await;
    tokio::spawn(tenant_apiserver::keep_availability(cluster.plane.clone(), Term(1)));

    cluster.create(PODS, pod("web", json!({"nodeName": "n1"}))).await;
    cluster.create("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 443}, {"name": "c", "port": 7443}]);
    cluster
        .create(
            "/api/v1/namespaces/default/services",
            json!({"metadata": {"name": "s"}, "spec": {"ports": ports}}),
        )
        .await;

    let service = json!({"namespace": "default", "name": "s", "port": 443});
    let hook = json!({"metadata": {"name": "h"}, "webhooks": [{"name": "h.example.com", "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"service": service}, "failurePolicy": "Fail",
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"], "operations": ["*"]}]}]});
    cluster.create("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", hook).await;
    let aggregated = json!({"metadata": {"name": "v1.a.example.com"}, "spec": {"group": "a.example.com", "version": "v1",
        "groupPriorityMinimum": 2000, "versionPriority": 200, "insecureSkipTLSVerify": true, "service": service}});
    cluster.create("/apis/apiregistration.k8s.io/v1/apiservices", aggregated).await;

    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    for (ip, reached) in [
        ("127.0.0.1", false),
        ("127.8.8.8", false),
        ("169.254.169.254", false),
        ("0.0.0.0", false),
        (manager, false),
        (cell, false),
        ("10.244.0.9", true),
    ] {
        for (path, status) in [
            (format!("{PODS}/web/status"), json!({"podIP": ip, "podIPs": [{"ip": ip}]})),
            (
                "/api/v1/nodes/n1/status".to_owned(),
                json!({"addresses": [{"type": "InternalIP", "address": ip}]}),
            ),
        ] {
            let patched = cluster.admin_send("PATCH", &path, json!({"status": status})).await;
            assert_eq!(patched.code, 200, "{ip}: {}", patched.text());
        }

        // Validation rejects some of these addresses. The others must be rejected when they are dialed.
        let slice = json!({"metadata": {"name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
            "addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": [ip], "nodeName": "n1"}]});
        cluster.admin_send("POST", slices, slice).await;

        let secret = json!({"metadata": {"name": "x"}});
        for (method, path, body) in [
            ("GET", format!("{PODS}/web/proxy/"), Value::Null),
            ("GET", format!("{PODS}/https:web:443/proxy/"), Value::Null),
            ("GET", format!("{PODS}/web/log"), Value::Null),
            ("GET", "/api/v1/nodes/n1/proxy/metrics".to_owned(), Value::Null),
            ("GET", "/api/v1/nodes/n1:80/proxy/".to_owned(), Value::Null),
            ("GET", "/api/v1/namespaces/default/services/s:80/proxy/".to_owned(), Value::Null),
            ("GET", "/api/v1/namespaces/default/services/https:s:443/proxy/".to_owned(), Value::Null),
            ("POST", "/api/v1/namespaces/default/secrets".to_owned(), secret),
            ("GET", "/apis/a.example.com/v1/things".to_owned(), Value::Null),
        ] {
            let response = cluster.admin_send(method, &path, body).await;
            assert!(response.code >= 400, "{ip} {path}: {}", response.text());
        }

        let dialed = std::mem::take(&mut *node.0.lock().unwrap());
        // Every request dials, except the one for the aggregated API, which is unavailable.
        assert_eq!(dialed.len() >= 8, reached, "{ip}: {dialed:?}");
        assert!(reached || dialed.is_empty(), "{ip}: {dialed:?}");

        cluster.admin_send("DELETE", &format!("{slices}/s-1"), Value::Null).await;
    }
}

#[tokio::test]
async fn csr_for_system_masters_is_rejected() {
    let cluster = cluster().await;
    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let profile = base_net::pki::CertificateProfile {
        common_name: "eve".to_owned(),
        organizations: vec!["system:masters".to_owned()],
        ..base_net::pki::CertificateProfile::default()
    };
    let (request, _) = base_net::pki::generate_csr(&profile).unwrap();
    let request = STANDARD.encode(request);
    for (signer, code, expected) in [
        ("kubernetes.io/kube-apiserver-client", 403, "system:masters group is not allowed"),
        ("kubernetes.io/legacy-unknown", 422, "the legacy signerName is not allowed via this API version"),
    ] {
        let csr = json!({"metadata": {"name": "eve"}, "spec": {"request": request, "signerName": signer,
            "usages": ["client auth", "digital signature"]}});
        assert_response(&cluster.admin_send("POST", path, csr).await, code, expected, signer);
    }
}

#[tokio::test]
async fn urls_cannot_reach_keys_or_unauthorized_objects() {
    let cluster = cluster().await;
    cluster.create(CONFIGMAPS, json!({"metadata": {"name": "here"}})).await;
    let reader = user_with(
        &cluster,
        "named",
        json!([{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["here"], "verbs": ["list", "get", "watch"]}]),
    )
    .await;

    for (user, path, code) in [
        // The cluster's keys are stored in a collection that no URL can address.
        ("admin", "/api/v1/_keys", 404),
        ("admin", "/api/v1/_keys/ca.key", 404),
        ("admin", "/apis/_keys/v1/ca.key", 404),
        ("admin", "/apis//v1/_keys/ca.key", 404),
        ("admin", "/api/v1/namespaces/_keys/ca.key", 404),
        ("admin", "/api/v1/namespaces/default/configmaps/..%2F..%2F_keys%2Fca.key", 404),
        ("admin", "/api/v1/namespaces/default/..%2F_keys/ca.key", 404),
        ("admin", "/api/v1/nodes/..%2F_keys%2Fca.key", 404),
        // An empty namespace must not match objects in other namespaces.
        ("admin", "/api/v1/namespaces//configmaps/default%2Fhere", 404),
        ("admin", "/api/v1/configmaps/default%2Fhere", 404),
        ("admin", "/api/v1/namespaces/default%2Fhere/configmaps/", 200),
        ("named", "/api/v1/namespaces/default/configmaps/here", 200),
        ("named", "/api/v1/namespaces/default/configmaps/%68ere", 200),
        ("named", "/api/v1/namespaces/default/configmaps", 403),
        ("named", "/api/v1/namespaces/default/configmaps?fieldSelector=metadata.name%3Dhere", 200),
        ("named", "/api/v1/namespaces/default/configmaps?fieldSelector=metadata.name!%3Dhere", 403),
        (
            "named",
            "/api/v1/namespaces/default/configmaps?fieldSelector=&fieldSelector=metadata.name%3Dhere",
            403,
        ),
        ("named", "/api/v1/configmaps?fieldSelector=metadata.name%3Dhere", 403),
        ("named", "/api/v1/watch/namespaces/default/configmaps/here?timeoutSeconds=1", 200),
        ("named", "/api/v1/watch/namespaces/default/configmaps/other?timeoutSeconds=1", 403),
        ("named", "/api/v1/watch/namespaces/default/configmaps?timeoutSeconds=1", 403),
    ] {
        let identity = if user == "admin" { cluster.admin() } else { reader.clone() };
        let reply = cluster.send(Some(&identity), "GET", path, &[], "").await;
        assert_eq!(reply.code, code, "{user} {path}: {}", reply.text());
        assert!(!reply.text().contains("PRIVATE KEY"), "{path}");
        if path.ends_with("configmaps/") {
            assert_eq!(reply.json()["items"], json!([]), "{path}");
        }
    }

    // A huge timeout is capped and does not cause a panic.
    for seconds in ["9223372036854775807", "99999999999999999"] {
        let path = format!("{CONFIGMAPS}?watch=1&timeoutSeconds={seconds}");
        let response = cluster.send_streaming(Some(&cluster.admin()), "GET", &path, &[], "").await;
        assert_eq!(response.status(), 200, "{seconds}");
    }
}

/// Covers CVE-2019-11253 and CVE-2019-1002100.
#[tokio::test]
async fn small_bodies_that_cause_much_work_are_rejected() {
    let cluster = cluster().await;
    cluster.create(CONFIGMAPS, json!({"metadata": {"name": "here"}})).await;
    let levels = (1..10).map(|n| format!("a{n}: &a{n} [{}]\n", vec![format!("*a{}", n - 1); 9].join(",")));
    let aliases = format!("a0: &a0 [x]\n{}", levels.collect::<String>());
    let operations =
        json!(vec![json!({"op": "test", "path": "/kind", "value": "ConfigMap"}); 10_001]).to_string();
    for (method, path, kind, body, code, expected) in [
        ("POST", CONFIGMAPS.to_owned(), "application/yaml", aliases, 400, "excessive aliasing"),
        (
            "PATCH",
            format!("{CONFIGMAPS}/here"),
            "application/json-patch+json",
            operations,
            413,
            "maximum operations",
        ),
    ] {
        let response =
            cluster.send(Some(&cluster.admin()), method, &path, &[("content-type", kind)], body).await;
        assert_response(&response, code, expected, kind);
    }
}

/// Covers rapid reset (CVE-2023-44487) and the CONTINUATION flood (CVE-2023-45288).
#[tokio::test]
async fn http2_floods_close_the_connection() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    // Frame types and flags of RFC 9113.
    let headers = 1;
    let rst_stream = 3;
    let settings = 4;
    let continuation = 9;
    let end_stream_and_headers = 5;

    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes(), payload].concat()
    };
    // `GET https://k/` in HPACK.
    let get = [0x82, 0x87, 0x84, 0x01, 1, b'k'];
    let reset = |stream: u32| {
        [frame(headers, end_stream_and_headers, stream, &get), frame(rst_stream, 0, stream, &[0, 0, 0, 8])]
            .concat()
    };

    let cluster = cluster().await;
    for (name, flood) in [
        ("rapid reset", (1..2000).step_by(2).flat_map(reset).collect::<Vec<u8>>()),
        ("continuation", [frame(headers, 0, 1, &get), frame(continuation, 0, 1, &[]).repeat(3000)].concat()),
    ] {
        let mut stream = cluster.connect(None).await.unwrap();
        let bytes =
            [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(settings, 0, 0, &[]), flood].concat();

        // The server may reset the connection at any point, so errors count as closed.
        let closed = async {
            stream.write_all(&bytes).await?;
            stream.flush().await?;
            stream.read_to_end(&mut Vec::new()).await
        };
        // Shorter than the keep-alive timeout, which would close the connection too.
        assert!(tokio::time::timeout(Duration::from_secs(30), closed).await.is_ok(), "{name}");
    }
}

/// Covers CVE-2021-25735: a webhook that compares a Node with its old version must get the stored one.
#[tokio::test]
async fn validating_webhook_sees_the_unchanged_old_node() {
    let reviews = Arc::new(Mutex::new(Vec::new()));
    let recorded = reviews.clone();
    let server = TlsServer::start(&["127.0.0.1"], move |request| {
        let review: Value = serde_json::from_slice(request.body()).unwrap();
        let denial = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview",
            "response": {"uid": review["request"]["uid"], "allowed": false}});
        recorded.lock().unwrap().push(review);
        http::Response::builder().header("content-type", JSON).body(denial.to_string().into()).unwrap()
    })
    .await;

    let network = EgressConfig { allow: vec![server.address.to_string()], ..EgressConfig::default() };
    let cluster =
        cluster_with_egress(ClusterPki::generate().unwrap(), None, SystemClock::shared(), &network).await;
    cluster.create("/api/v1/nodes", json!({"metadata": {"name": "n1", "labels": {"a": "old"}}})).await;

    let config =
        json!({"url": format!("https://{}/", server.address), "caBundle": STANDARD.encode(&server.ca_pem)});
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "resources": ["nodes", "nodes/status"], "operations": ["UPDATE"]});
    let hook = json!({"metadata": {"name": "h"}, "webhooks": [{"name": "h.example.com", "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": config, "rules": [rule], "timeoutSeconds": 30}]});
    cluster.create("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", hook).await;

    let stored = cluster.admin_send("GET", "/api/v1/nodes/n1", Value::Null).await.json();
    let mut changed = stored.clone();
    changed["metadata"]["labels"]["a"] = "new".into();
    changed["spec"]["unschedulable"] = true.into();
    changed["status"]["addresses"] = json!([{"type": "InternalIP", "address": "10.0.0.1"}]);

    for method in ["PUT", "PATCH"] {
        for path in ["/api/v1/nodes/n1", "/api/v1/nodes/n1/status"] {
            let response = cluster.admin_send(method, path, changed.clone()).await;
            assert!(response.text().contains("denied the request"), "{method} {path}: {}", response.text());
            let review = reviews.lock().unwrap().pop().unwrap();
            for field in ["/metadata/labels", "/spec", "/status"] {
                let actual = review["request"]["oldObject"].pointer(field);
                assert_eq!(actual, stored.pointer(field), "{method} {path}: {field}");
            }
        }
    }
}

/// A webhook may target the cluster's own API. If that call triggers the same webhook, the recursion must
/// end, because other clusters share the process.
#[tokio::test]
async fn recursive_webhook_fails_quickly() {
    let cluster = cluster().await;
    let path = "/api/v1/namespaces/default/pods/x/proxy";
    let pod = json!({"metadata": {"name": "x"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    cluster.admin_send("POST", "/api/v1/namespaces/default/pods", pod).await;
    for (kind, policy) in [("mutating", "Fail"), ("validating", "Ignore")] {
        let hooks = format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations");
        let rule = json!({"operations": ["CONNECT"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods/proxy"]});
        let service = json!({"namespace": "default", "name": "kubernetes", "path": path});
        let hook = json!({"name": "own.example.com", "clientConfig": {"service": service}, "rules": [rule],
            "failurePolicy": policy, "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 20});
        cluster.create(&hooks, json!({"metadata": {"name": "own"}, "webhooks": [hook]})).await;
        let started = std::time::Instant::now();
        let response = cluster.admin_send("POST", path, json!({})).await;
        assert!(response.code >= 400, "{kind}: {}", response.text());
        // The recursion must end long before the webhook's timeout would end it.
        assert!(started.elapsed() < Duration::from_secs(10), "{kind}: {:?}", started.elapsed());
        cluster.admin_send("DELETE", &format!("{hooks}/own"), Value::Null).await;
    }
}

/// The same applies to an APIService that points back to this API server.
#[tokio::test]
async fn recursive_api_service_does_not_hang() {
    let cluster = cluster().await;
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";
    let service = json!({"metadata": {"name": "v1.loop.example.com"}, "spec": {"group": "loop.example.com", "version": "v1",
        "groupPriorityMinimum": 1, "versionPriority": 1, "insecureSkipTLSVerify": true,
        "service": {"namespace": "default", "name": "kubernetes"}}});
    cluster.create(services, service).await;
    // The cluster's owner can set `Available` regardless of the availability check.
    let status = json!({"status": {"conditions": [{"type": "Available", "status": "True"}]}});
    let patched =
        cluster.admin_send("PATCH", &format!("{services}/v1.loop.example.com/status"), status).await;
    assert_eq!(patched.code, 200, "{}", patched.text());
    for path in
        ["/apis", "/openapi/v2", "/openapi/v3", "/apis/loop.example.com/v1", "/apis/loop.example.com/v1/x"]
    {
        let started = std::time::Instant::now();
        cluster.admin_send("GET", path, Value::Null).await;
        assert!(started.elapsed() < Duration::from_secs(3), "{path}: {:?}", started.elapsed());
    }
}
