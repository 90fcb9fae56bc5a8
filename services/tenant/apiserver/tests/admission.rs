//! Tests that admission policies see each request as the resource in its URL.

use serde_json::{Value, json};

use crate::support::{TestCluster, cluster};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const DEFAULT: &str = "/api/v1/namespaces/default";

/// Returns a cluster with a policy that denies every request for `resource`.
async fn cluster_that_denies(resource: &str) -> TestCluster {
    let cluster = cluster().await;
    let rule =
        json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": [resource]});
    let policy =
        json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]});
    let binding = json!({"policyName": "deny", "validationActions": ["Deny"]});

    for (plural, spec) in
        [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)]
    {
        let object = json!({"metadata": {"name": "deny"}, "spec": spec});
        cluster.create(&format!("{ADMISSION}/{plural}"), object).await;
    }
    cluster
}

#[tokio::test]
async fn a_policy_denies_the_resource_that_it_names() {
    let object = json!({"metadata": {"name": "a"}, "target": {"name": "n1"}});
    for (resource, path, is_denied) in [
        ("*", format!("{ADMISSION}/validatingwebhookconfigurations"), true),
        ("*", format!("{ADMISSION}/mutatingwebhookconfigurations"), true),
        ("*", "/apis/authentication.k8s.io/v1/selfsubjectreviews".to_owned(), false),
        ("bindings", format!("{DEFAULT}/bindings"), true),
        ("bindings", format!("{DEFAULT}/pods/a/binding"), false),
        ("pods/binding", format!("{DEFAULT}/bindings"), false),
        ("pods/binding", format!("{DEFAULT}/pods/a/binding"), true),
        ("pods/eviction", format!("{DEFAULT}/pods/a/eviction"), true),
        ("serviceaccounts/token", format!("{DEFAULT}/serviceaccounts/a/token"), true),
    ] {
        let cluster = cluster_that_denies(resource).await;
        let response = cluster.admin_send("POST", &path, object.clone()).await.text();
        assert_eq!(response.contains("denied request"), is_denied, "{resource} {path}: {response}");
    }
}

#[tokio::test]
async fn a_policy_cannot_protect_itself() {
    let cluster = cluster_that_denies("*").await;
    let path = format!("{ADMISSION}/validatingadmissionpolicies/deny");
    assert_eq!(cluster.admin_send("DELETE", &path, Value::Null).await.code, 200);
}
