//! The kubelet's API as monitoring and `kubectl logs` use it.

use base_net::pki::{Ca, CertificateProfile, YEAR};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::machine::rig::{DEFAULT, NODE, NodeRig, pod};

pub const API_SERVER: TestCaller<'static> = TestCaller::Certificate("kube-apiserver-kubelet-client", "none");

#[derive(Debug, Clone, Copy)]
pub enum TestCaller<'a> {
    Anonymous,
    /// A name and a group.
    Certificate(&'a str, &'a str),
    Token(&'a str),
    /// The API server's name in a certificate from another CA.
    Foreign,
}

pub async fn metrics_are_served_to_authorized_callers(rig: &NodeRig, token: &str) {
    for (caller, path, expected) in [
        (TestCaller::Anonymous, "/healthz", 401),
        (TestCaller::Token(token), "/healthz", 200),
        (TestCaller::Anonymous, "/metrics", 401),
        (TestCaller::Token("invented"), "/metrics", 401),
        (TestCaller::Token(token), "/metrics/resource", 200),
        (TestCaller::Token(token), "/stats/summary", 403),
        (TestCaller::Token(token), "/pods", 200),
        (TestCaller::Token(token), "/exec/default/busy/main?command=id&output=1", 403),
        (TestCaller::Certificate("ann", "scrapers"), "/metrics", 200),
        (TestCaller::Certificate("ann", "others"), "/metrics", 403),
        (TestCaller::Certificate("ann", "kubeadm:cluster-admins"), "/metrics", 403),
    ] {
        assert_eq!(get(rig, caller, path).await.0, expected, "{caller:?} {path}");
    }
    assert_eq!(rig.field(NODE, "/status/allocatable/memory").await, "256Mi");

    let container = json!({
        "command": ["sh", "-c", "trap exit TERM; while :; do usleep 20000; done"],
        "resources": { "limits": { "memory": "64Mi" } },
        "readinessProbe": { "exec": { "command": ["sh", "-c", "exit 0"] }, "timeoutSeconds": 60 },
        "volumeMounts": [{ "name": "v", "mountPath": "/v" }],
    });
    rig.create_pod("busy", json!({ "volumes": [{ "name": "v", "emptyDir": {} }] }), container).await;
    rig.sh("busy", "head -c 4194304 /dev/zero | tee /dev/shm/x > /v/x").await;
    let summary = async || {
        let summary: Value = serde_json::from_str(&get(rig, API_SERVER, "/stats/summary").await.1).unwrap();
        summary["pods"]
            .as_array()
            .unwrap()
            .iter()
            .find(|pod| pod["podRef"]["name"] == "busy")
            .unwrap()
            .clone()
    };
    rig.eventually("the CPU is in use", async || {
        summary().await["containers"][0]["cpu"]["usageNanoCores"].as_u64() > Some(0)
    })
    .await;
    rig.wait_for_field(&pod("busy"), "/status/containerStatuses/0/ready", true).await;
    let busy = summary().await;
    assert!(busy["containers"][0]["memory"]["workingSetBytes"].as_u64() > Some(4 << 20), "{busy}");
    assert_eq!(
        (&busy["volume"][0]["usedBytes"], &busy["network"]["name"]),
        (&json!(4 << 20), &json!("eth0"))
    );
    for (path, start, part) in [
        ("/metrics/resource", "container_cpu_usage_seconds_total{container=\"main\"", "pod=\"busy\""),
        ("/metrics/resource", "node_memory_working_set_bytes ", ""),
        ("/metrics/cadvisor", "container_spec_memory_limit_bytes{container=\"main\"", "} 67108864 "),
        ("/metrics/cadvisor", "container_network_receive_bytes_total", "pod=\"busy\""),
        ("/metrics/cadvisor", "container_memory_swap{container=\"main\"", "pod=\"busy\""),
        ("/metrics/probes", "prober_probe_total{container=\"main\"", "result=\"successful\""),
        ("/metrics/slis", "kubernetes_healthcheck{name=\"ping\"", "} 1"),
        ("/metrics", "kubelet_runtime_operations_total", "run_podsandbox"),
        ("/metrics", "kubelet_pod_start_duration_seconds_count ", ""),
        ("/metrics", "kubelet_pleg_relist_duration_seconds_bucket", "+Inf"),
        ("/metrics", "kubelet_certificate_manager_server_ttl_seconds ", ""),
        ("/metrics", "kubelet_certificate_manager_client_expiration_renew_errors 0", ""),
        ("/metrics", "kubelet_server_expiration_renew_errors 0", ""),
        ("/metrics", "volume_manager_total_volumes", "actual_state_of_world"),
        ("/metrics", "process_cpu_seconds_total ", ""),
        ("/runningpods", "{", "\"busy\""),
    ] {
        let (_, page) = get(rig, TestCaller::Token(token), path).await;
        assert!(page.lines().any(|line| line.starts_with(start) && line.contains(part)), "{start} in {page}");
    }
    rig.delete_pod("busy").await;
}

pub async fn capacity_that_others_write_becomes_allocatable(rig: &NodeRig) {
    for amount in [json!("4"), Value::Null] {
        let patch = json!({ "status": { "capacity": { "example.com/dongle": amount } } });
        rig.patch(&format!("{NODE}/status"), patch).await;
        rig.wait_for_field(NODE, "/status/allocatable/example.com~1dongle", amount).await;
    }
}

/// The periodic refresh alone would need two minutes for two changes, which is more than the rig's timeout.
pub async fn a_mounted_secret_follows_changes(rig: &NodeRig) {
    let secrets = format!("{DEFAULT}/secrets");
    rig.create(&secrets, "followed", json!({ "stringData": { "word": "a" } })).await;
    rig.create_pod_with("follower", json!({ "secret": { "secretName": "followed" } })).await;
    rig.eventually("the file has followed two changes", async || {
        let word = rig.sh("follower", "cat /v/word").await;
        rig.patch(&format!("{secrets}/followed"), json!({ "stringData": { "word": format!("{word}a") } }))
            .await;
        word.starts_with("aaa")
    })
    .await;
    rig.delete_pod("follower").await;
}

pub async fn configz_uses_upstream_field_names(rig: &NodeRig) {
    assert_eq!(get(rig, TestCaller::Anonymous, "/configz").await.0, 401);
    let page: Value = get(rig, API_SERVER, "/configz").await.1.parse().unwrap();
    for (name, expected) in [
        ("clusterDNS", json!(["10.96.0.10"])),
        ("maxParallelImagePulls", json!(4)),
        ("cpuManagerPolicy", json!("none")),
        ("evictionPressureTransitionPeriod", json!("5m")),
        ("systemReserved", json!({ "memory": "67108864" })),
    ] {
        assert_eq!(page["kubeletconfig"][name], expected, "{page}");
    }
}

pub async fn a_collector_finds_logs_in_var_log(rig: &NodeRig) {
    std::fs::write("/var/log/syslog", "booted").unwrap();
    let host_paths = [
        ("all", "/var/log", "/var/log"),
        ("pods", "/var/log/pods", "/own/pods"),
        ("links", "/var/log/containers/", "/own/containers"),
    ];
    let volumes = host_paths
        .map(|(name, path, _)| json!({ "name": name, "hostPath": { "path": path, "type": "Directory" } }));
    let mounts = host_paths
        .map(|(name, _, mount_path)| json!({ "name": name, "mountPath": mount_path, "readOnly": true }));
    let uid =
        rig.create_pod("collector", json!({ "volumes": volumes }), json!({ "volumeMounts": mounts })).await;
    assert_eq!(rig.sh("collector", "echo ahoy > /proc/1/fd/1; cat /var/log/syslog").await, "booted");
    let id = rig.field(&pod("collector"), "/status/containerStatuses/0/containerID").await;
    let id = id.as_str().unwrap().trim_start_matches("containerd://");
    let link = format!("containers/collector_default_main-{id}.log");
    let file = format!("pods/default_collector_{uid}/main/0.log");
    let script =
        format!("cat /var/log/{link} /var/log/{file} /own/{link} /own/{file} | grep -c 'stdout F ahoy'");
    rig.eventually("the line is readable through all four paths", async || {
        rig.sh("collector", &script).await == "4"
    })
    .await;
    assert!(rig.sh("collector", "touch /var/log/pods/x").await.contains("Read-only"));
    assert!(std::fs::read_to_string(format!("/var/log/{link}")).unwrap().contains("stdout F ahoy"));

    assert!(get(rig, API_SERVER, &format!("/logs/{link}")).await.1.contains("stdout F ahoy"));
    assert_eq!(get(rig, API_SERVER, "/logs/?query=/syslog").await, (200, "booted".to_owned()));
    assert_eq!(get(rig, API_SERVER, "/logs/?query").await.0, 400);

    let link = rig.config.root_dir.join("logs").join(link);
    std::fs::remove_file(&link).unwrap();
    rig.eventually("a missing link is recreated", async || link.exists()).await;
    rig.delete_pod("collector").await;
    rig.eventually("the link is removed with the log", async || !link.is_symlink()).await;
}

pub async fn a_large_log_is_rotated(rig: &NodeRig) {
    let uid = rig.create_pod("talker", json!({}), json!({})).await;
    rig.sh("talker", "head -c 10600000 /dev/zero > /proc/1/fd/1").await;
    let dir = rig.config.root_dir.join(format!("logs/pods/default_talker_{uid}/main"));
    rig.eventually("there is a second file", async || dir.read_dir().unwrap().count() == 2).await;
    let logging_continues = async || {
        rig.sh("talker", "echo after > /proc/1/fd/1").await;
        let (_, log) = get(rig, API_SERVER, "/containerLogs/default/talker/main").await;
        log.contains("after\n") && log.len() < 1 << 20
    };
    rig.eventually("logging continues in the new file", logging_continues).await;
    rig.delete_pod("talker").await;
    rig.eventually("the logs are removed with the pod", async || !dir.exists()).await;
}

/// Sends a GET request to the kubelet and returns the status code and body. The code is 0 if there is no response.
pub async fn get(rig: &NodeRig, caller: TestCaller<'_>, path: &str) -> (u16, String) {
    let issue = |ca: &Ca, name: &str, group: &str| {
        let common_name = name.into();
        let organizations = vec![group.into()];
        let profile = CertificateProfile {
            common_name,
            organizations,
            client: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        };
        (Some(ca.issue(&profile).unwrap()), String::new())
    };

    let (identity, header) = match caller {
        TestCaller::Anonymous => (None, String::new()),
        TestCaller::Token(token) => (None, format!("Authorization: Bearer {token}\r\n")),
        TestCaller::Certificate(name, group) => issue(&rig.ca, name, group),
        TestCaller::Foreign => {
            issue(&Ca::generate("test-ca").unwrap(), "kube-apiserver-kubelet-client", "none")
        }
    };

    let tls = base_net::tls::client(rig.ca.cert_pem(), identity.as_ref(), &["http/1.1"]).unwrap();
    let stream = tokio::net::TcpStream::connect(rig.kubelet.address()).await.unwrap();
    let mut stream =
        tokio_rustls::TlsConnector::from(tls).connect("n1".try_into().unwrap(), stream).await.unwrap();

    // The server may already have refused the certificate.
    let _ = stream.write_all(format!("GET {path} HTTP/1.0\r\n{header}\r\n").as_bytes()).await;
    let mut bytes = Vec::new();
    // The server may close without a TLS close_notify.
    let _ = stream.read_to_end(&mut bytes).await;

    let text = String::from_utf8_lossy(&bytes);
    let Some((head, body)) = text.split_once("\r\n\r\n") else { return (0, String::new()) };
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Grants typical monitoring permissions to a service account and to the group `scrapers`, and returns the
/// account's token.
pub async fn scrapers_token(rig: &NodeRig) -> String {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    let rule = json!({ "apiGroups": [""], "resources": ["nodes/metrics", "nodes/proxy"], "verbs": ["get"] });
    rig.create(&format!("{RBAC}/clusterroles"), "scraper", json!({ "rules": [rule] })).await;
    let binding = json!({
        "roleRef": { "kind": "ClusterRole", "name": "scraper" },
        "subjects": [{ "kind": "Group", "name": "scrapers" }, { "kind": "ServiceAccount", "namespace": "default", "name": "default" }],
    });
    rig.create(&format!("{RBAC}/clusterrolebindings"), "scraper", binding).await;
    let response = rig
        .create(&format!("{DEFAULT}/serviceaccounts/default/token"), "default", json!({ "spec": {} }))
        .await;
    response["status"]["token"].as_str().unwrap().to_owned()
}
