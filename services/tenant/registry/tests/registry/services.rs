//! Tests the allocation and release of Service addresses and node ports.

use crate::registry::support::cluster;
use serde_json::{Value, json};
use tenant_client::{DeleteOptions, PatchRequest};
use tenant_registry::ListOptions;

fn service(name: &str, spec: Value) -> Value {
    let mut spec = spec;
    if spec.get("ports").is_none() && spec["type"] != "ExternalName" {
        spec["ports"] = json!([{"port": 80}]);
    }
    json!({"metadata": {"name": name}, "spec": spec})
}

#[tokio::test]
async fn a_service_gets_an_address_of_its_own() {
    let cluster = cluster().await;
    let created =
        cluster.create("services", service("web", json!({"selector": {"app": "web"}}))).await.unwrap();
    let ip = created.get_str("spec.clusterIP").unwrap().to_owned();
    assert!(ip.starts_with("10.96."), "{ip}");
    assert_eq!(created.get("spec.clusterIPs"), Some(&json!([ip])));
    assert_eq!(created.get("spec.ipFamilies"), Some(&json!(["IPv4"])));
    assert_eq!(created.get_str("spec.internalTrafficPolicy"), Some("Cluster"));
    assert_eq!(created.get_array("spec.ports")[0], json!({"port": 80, "protocol": "TCP", "targetPort": 80}));
    let ip_address = cluster.get("networking.k8s.io/v1/ipaddresses", &ip).await.unwrap();
    assert_eq!(ip_address.get_str("spec.parentRef.name"), Some("web"));

    let conflicting = service("other", json!({"clusterIP": ip}));
    let status = cluster.create("services", conflicting).await.unwrap_err();
    assert_eq!(
        status.message,
        format!(
            "Service \"other\" is invalid: spec.clusterIPs: Invalid value: [\"{ip}\"]: failed to allocate IP {ip}: provided IP is already allocated"
        )
    );
    let outside =
        cluster.create("services", service("o", json!({"clusterIP": "192.168.1.1"}))).await.unwrap_err();
    assert!(outside.message.contains("the provided IP is not in the valid range"), "{outside}");

    // A PUT without the address keeps it. Changing the address is rejected.
    let mut without_address = created.clone();
    without_address.remove("spec.clusterIP");
    without_address.remove("spec.clusterIPs");
    without_address.set("spec.ports", json!([{"port": 81}]));
    let updated = cluster.update("services", without_address).await.unwrap();
    assert_eq!(updated.get_str("spec.clusterIP"), Some(&*ip));
    let moved =
        PatchRequest::Merge(json!({"spec": {"clusterIP": "10.96.0.77", "clusterIPs": ["10.96.0.77"]}}));
    let status = cluster.patch("services", "default/web", moved).await.unwrap_err();
    assert!(status.message.contains("may not change once set"), "{status}");

    cluster.delete("services", "default/web", DeleteOptions::default()).await.unwrap();
    assert_eq!(cluster.get("networking.k8s.io/v1/ipaddresses", &ip).await.unwrap_err().code, 404);
}

#[tokio::test]
async fn service_types_are_defaulted_and_validated() {
    let cluster = cluster().await;
    for (spec, path, expected) in [
        (json!({"clusterIP": "None"}), "spec.clusterIP", json!("None")),
        (json!({"clusterIP": "None"}), "spec.ipFamilyPolicy", json!("RequireDualStack")),
        (json!({"clusterIP": "None", "selector": {"a": "b"}}), "spec.ipFamilies", json!(["IPv4"])),
        (json!({"type": "ExternalName", "externalName": "example.com"}), "spec.clusterIP", Value::Null),
        (
            json!({"sessionAffinity": "ClientIP"}),
            "spec.sessionAffinityConfig.clientIP.timeoutSeconds",
            json!(10800),
        ),
        (json!({"type": "NodePort"}), "spec.externalTrafficPolicy", json!("Cluster")),
        (json!({"type": "LoadBalancer"}), "spec.allocateLoadBalancerNodePorts", json!(true)),
    ] {
        let created = cluster.create("services", service("s", spec.clone())).await.unwrap();
        assert_eq!(created.get(path).cloned().unwrap_or_default(), expected, "{spec}");
        cluster.delete("services", "default/s", DeleteOptions::default()).await.unwrap();
    }

    for (spec, expected) in [
        (json!({"type": "Gateway"}), "spec.type: Unsupported value: \"Gateway\""),
        (json!({"type": "ExternalName"}), "spec.externalName: Required value"),
        (
            json!({"ports": [{"port": 70000}]}),
            "spec.ports[0].port: Invalid value: 70000: must be between 1 and 65535, inclusive",
        ),
        (json!({"ports": [{"port": 1}, {"port": 2}]}), "spec.ports[0].name: Required value"),
        (json!({"ports": []}), "spec.ports: Required value"),
        (
            json!({"ipFamilyPolicy": "RequireDualStack"}),
            "this cluster is not configured for dual-stack services",
        ),
        (
            json!({"ipFamilies": ["IPv6"]}),
            "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
        ),
        (
            json!({"type": "NodePort", "ports": [{"port": 1, "nodePort": 80}]}),
            "provided port is not in the valid range. The range of valid ports is 30000-32767",
        ),
    ] {
        let status = cluster.create("services", service("s", spec.clone())).await.unwrap_err();
        assert!(status.message.contains(expected), "{spec}: {status}");
        assert_eq!(status.code, 422);
    }
}

#[tokio::test]
async fn node_ports_are_held_by_one_service() {
    let cluster = cluster().await;
    let fixed = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]});
    cluster.create("services", service("a", fixed.clone())).await.unwrap();
    let status = cluster.create("services", service("b", fixed.clone())).await.unwrap_err();
    assert!(
        status
            .message
            .contains("spec.ports[0].nodePort: Invalid value: 30080: provided port is already allocated")
    );
    let free = cluster.create("services", service("c", json!({"type": "NodePort"}))).await.unwrap();
    let port = free.get_array("spec.ports")[0]["nodePort"].as_i64().unwrap();
    assert!((30000..=32767).contains(&port) && port != 30080);
    // Changing the type to ClusterIP releases the port.
    let to_cluster_ip = PatchRequest::Strategic(json!({"spec": {"type": "ClusterIP"}}));
    let to_cluster_ip = cluster.patch("services", "default/a", to_cluster_ip).await.unwrap();
    assert_eq!(to_cluster_ip.get_array("spec.ports")[0].get("nodePort"), None);
    assert_eq!(to_cluster_ip.get("spec.externalTrafficPolicy"), None);
    cluster.create("services", service("b", fixed)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_services_get_distinct_addresses_and_ports() {
    let cluster = std::sync::Arc::new(cluster().await);
    let mut requests = tokio::task::JoinSet::new();
    for index in 0..60 {
        let cluster = cluster.clone();
        requests.spawn(async move {
            cluster
                .create("services", service(&format!("s{index}"), json!({"type": "NodePort"})))
                .await
                .unwrap()
        });
    }
    let created = requests.join_all().await;
    let ips: std::collections::HashSet<_> =
        created.iter().map(|item| item.get_str("spec.clusterIP").unwrap().to_owned()).collect();
    let ports: std::collections::HashSet<_> =
        created.iter().map(|item| item.get_array("spec.ports")[0]["nodePort"].as_i64().unwrap()).collect();
    assert_eq!((ips.len(), ports.len()), (60, 60));
    let ip_addresses =
        cluster.list("networking.k8s.io/v1/ipaddresses", None, &ListOptions::default()).await.unwrap();
    assert_eq!(ip_addresses.items.len(), 61, "one per Service, plus the `kubernetes` Service");
}

#[tokio::test]
async fn system_namespaces_have_a_field_manager() {
    let cluster = cluster().await;
    let namespace = cluster.get("namespaces", "default").await.unwrap();
    assert_eq!(namespace.get("metadata.managedFields").unwrap()[0]["manager"], "kube-apiserver");
}

#[tokio::test]
async fn bootstrap_objects_exist_and_are_valid() {
    let cluster = cluster().await;
    for (resource, name) in [
        ("namespaces", "default"),
        ("namespaces", "kube-system"),
        ("namespaces", "kube-public"),
        ("namespaces", "kube-node-lease"),
        ("services", "default/kubernetes"),
        ("endpoints", "default/kubernetes"),
        ("discovery.k8s.io/v1/endpointslices", "default/kubernetes"),
        ("configmaps", "kube-system/extension-apiserver-authentication"),
        ("networking.k8s.io/v1/servicecidrs", "kubernetes"),
        ("networking.k8s.io/v1/ipaddresses", "10.96.0.1"),
        ("scheduling.k8s.io/v1/priorityclasses", "system-node-critical"),
        ("flowcontrol.apiserver.k8s.io/v1/flowschemas", "catch-all"),
        ("flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations", "exempt"),
    ] {
        let stored = cluster.get(resource, name).await.unwrap();

        // Bootstrap objects must pass the same validation as client writes.
        let mut labeled = stored.clone();
        labeled.set("metadata.labels.touched", "yes");
        cluster
            .update(resource, labeled)
            .await
            .unwrap_or_else(|status| panic!("{resource} {name}: {status}"));
    }
}

#[tokio::test]
async fn bootstrap_command_shares_bodies_and_is_fast() {
    use tenant_registry::bootstrap::{BootstrapOptions, command};

    let options = || BootstrapOptions {
        now: "2026-11-30T21:00:00Z".parse().unwrap(),
        keys: vec![("ca.crt", bytes::Bytes::from_static(b"x"))],
        client_ca_pem: "ca".to_owned(),
        front_proxy_ca_pem: "front".to_owned(),
        defaults: &[],
        dual_stack: false,
    };

    let first = command(&options()).unwrap();
    let second = command(&options()).unwrap();
    let shared = |command: &store_mvcc::WriteCommand| {
        let bodies = command.ops.iter().filter_map(|op| match op {
            store_mvcc::WriteOp::Put { value, shared: true, .. } => Some(value.body.clone()),
            _ => None,
        });
        bodies.collect::<Vec<_>>()
    };

    let first_bodies = shared(&first);
    let second_bodies = shared(&second);
    assert!(first_bodies.len() > 20);
    // The pointers are equal, which shows that the bodies are encoded once per process.
    assert!(first_bodies.iter().zip(&second_bodies).all(|(a, b)| a.as_ptr() == b.as_ptr()));

    let started = std::time::Instant::now();
    for _ in 0..100 {
        command(&options()).unwrap();
    }
    let per_command = started.elapsed() / 100;
    // The target is a few milliseconds per cluster. The bound allows for an unoptimized build under load.
    assert!(per_command < std::time::Duration::from_millis(50), "{per_command:?}");
}
