//! Tests the switch between emulation versions. The expected values are those of kube-apiserver 1.36, with and
//! without `--emulated-version=1.35`.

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
        assert_eq!(version["minor"], "36");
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
