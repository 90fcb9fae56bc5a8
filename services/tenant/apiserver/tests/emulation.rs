//! Tests the switch between emulation versions. The expected values are those of kube-apiserver 1.36, with and
//! without `--emulated-version=1.35`, except that `/version` names the emulated version.

use std::time::Duration;

use serde_json::{Value, json};
use tenant_registry::EmulationVersion;

use crate::support::cluster;

const GROUP_VERSION: &str = "apis/admissionregistration.k8s.io/v1";

#[tokio::test]
async fn a_running_server_switches_between_versions() {
    let cluster = cluster().await;
    let get = async |path: &str| cluster.admin_send("GET", path, Value::Null).await;

    for (round, minor) in [36, 35, 36].into_iter().enumerate() {
        cluster.plane.registry().set_emulation_version(EmulationVersion::closest_to(minor));
        let is_latest = minor == 36;

        let version = get("/version").await.json();
        assert_eq!(version["minor"], minor.to_string());
        assert_eq!(version["gitVersion"], format!("v1.{minor}.0"));
        assert_eq!(version["emulationMinor"], minor.to_string());
        assert_eq!(version["minCompatibilityMinor"], (minor - 1).to_string());

        for path in
            [format!("/{GROUP_VERSION}"), format!("/openapi/v3/{GROUP_VERSION}"), "/openapi/v2".to_owned()]
        {
            let document = get(&path).await.text();
            assert!(document.contains("validatingadmissionpolicies"), "{path}");
            assert_eq!(document.contains("mutatingadmissionpolicies"), is_latest, "{path} in 1.{minor}");
        }
        for path in [format!("/{GROUP_VERSION}/mutatingadmissionpolicies"), "/statusz".to_owned()] {
            assert_eq!(get(&path).await.code, if is_latest { 200 } else { 404 }, "{path} in 1.{minor}");
        }

        let service = json!({"metadata": {"name": format!("{round}a")}, "spec": {"ports": [{"port": 80}]}});
        let created = cluster.admin_send("POST", "/api/v1/namespaces/default/services", service).await;
        assert_eq!(created.code, if is_latest { 201 } else { 422 }, "{}", created.text());
    }

    let usage = cluster.plane.api_usage();
    assert_eq!(usage.len(), 1, "{usage:?}");
    assert_eq!((&*usage[0].gvr.resource, usage[0].user.as_str()), ("mutatingadmissionpolicies", "admin"));
}

#[tokio::test]
async fn ambiguous_cidrs_are_accepted_before_36_and_survive_the_upgrade() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let cluster = cluster().await;
    let service = |name: &str| {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}], "loadBalancerSourceRanges": ["10.1.2.3/24"]});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let policy = |name: &str| json!({"metadata": {"name": name}, "spec": {"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": "10.1.2.3/24"}}]}]}});
    for (minor, name, expected) in [(35, "old", 201), (36, "new", 422)] {
        cluster.plane.registry().set_emulation_version(EmulationVersion::closest_to(minor));
        for (path, object) in [(SERVICES, service(name)), (POLICIES, policy(name))] {
            let created = cluster.admin_send("POST", path, object).await;
            assert_eq!(created.code, expected, "{path} in 1.{minor}: {}", created.text());
            assert_eq!(created.headers.contains_key("warning"), minor == 35, "{path} in 1.{minor}");
        }
    }
    for path in [format!("{SERVICES}/old"), format!("{POLICIES}/old")] {
        let mut object = cluster.admin_send("GET", &path, Value::Null).await.json();
        object["metadata"]["labels"] = json!({"changed": "true"});
        let updated = cluster.admin_send("PUT", &path, object).await;
        assert_eq!(updated.code, 200, "{}", updated.text());
    }
}

#[tokio::test]
async fn the_finer_permissions_of_36_have_no_effect_before_it() {
    const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let cluster = cluster().await;

    let rbac = |plural: &str| format!("/apis/rbac.authorization.k8s.io/v1/{plural}");
    let rule = |group: &str, resource: &str, verb: &str| json!({"apiGroups": [group], "resources": [resource], "verbs": [verb]});
    let rules = [
        rule("resource.k8s.io", "resourceclaims/status", "patch"),
        rule("authentication.k8s.io", "users", "impersonate:user-info"),
        rule("resource.k8s.io", "resourceclaims", "impersonate-on:user-info:list"),
    ];
    let role_ref = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "driver"});
    let subject = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "driver"});

    let request = json!({"name": "gpu", "exactly": {"deviceClassName": "gpu"}});
    let claim =
        |name: &str| json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}});
    for (path, object) in [
        (rbac("clusterroles"), json!({"metadata": {"name": "driver"}, "rules": rules})),
        (
            rbac("clusterrolebindings"),
            json!({"metadata": {"name": "driver"}, "roleRef": role_ref, "subjects": [subject]}),
        ),
        (CLAIMS.to_owned(), claim("in-35")),
        (CLAIMS.to_owned(), claim("in-36")),
    ] {
        cluster.create(&path, object).await;
    }

    let driver = cluster.pki.issue_client("driver", &[], Duration::from_secs(3600)).unwrap();
    let result = json!({"request": "gpu", "driver": "example.com", "pool": "a", "device": "a"});
    let allocate = json!({"status": {"allocation": {"devices": {"results": [result]}}}}).to_string();
    for (minor, expected) in [(35, 200), (36, 422)] {
        cluster.plane.registry().set_emulation_version(EmulationVersion::closest_to(minor));
        let path = format!("{CLAIMS}/in-{minor}/status");
        let merge = [("content-type", "application/merge-patch+json")];
        let patched = cluster.send(Some(&driver), "PATCH", &path, &merge, allocate.clone()).await;
        assert_eq!(patched.code, expected, "1.{minor}: {}", patched.text());

        // Bob has no permissions, so the message shows whose request was refused.
        let listed = cluster.send(Some(&driver), "GET", CLAIMS, &[("impersonate-user", "bob")], "").await;
        assert_eq!(listed.text().contains("cannot impersonate"), minor == 35, "1.{minor}: {}", listed.text());
    }
}
