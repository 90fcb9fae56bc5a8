use std::sync::Arc;

use jiff::Timestamp;
use serde_json::json;

use super::scheduling::{ALLOWED_TOLERATIONS, DEFAULT_TOLERATIONS, NODE_SELECTOR};
use super::*;
use crate::pod_security::PodSecurity;
use crate::testing::{FakeCluster, assert_outcome, request};

fn cluster(is_on: bool) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.settings = Some(Arc::new(AdmissionSettings {
        always_pull_images: is_on,
        deny_service_external_ips: is_on,
        pod_node_selector: is_on,
        pod_toleration_restriction: is_on,
        owner_references_permission_enforcement: is_on,
        require_confined_pods: false,
        event_limits: is_on.then(|| EventRateLimiter::new(EventScope::Namespace, 1, 1)).into_iter().collect(),
        pod_security_labels: [("pod-security.kubernetes.io/enforce".to_owned(), "baseline".to_owned())]
            .into(),
        pod_security_exempt_namespaces: vec!["exempt".to_owned()],
    }));

    let annotations = json!({
        NODE_SELECTOR: "team=shop",
        DEFAULT_TOLERATIONS: r#"[{"key": "team", "value": "shop"}]"#,
        ALLOWED_TOLERATIONS: r#"[{"key": "team", "operator": "Exists"}]"#,
    });
    for metadata in [
        json!({"name": "shop", "annotations": annotations}),
        json!({"name": "exempt"}),
        json!({"name": "open", "labels": {"pod-security.kubernetes.io/enforce": "privileged"}}),
    ] {
        cluster.put(&Gvr::core("namespaces").to_string(), json!({"metadata": metadata}));
    }

    cluster
}

/// Runs both phases for `bob`, who has no permissions. An `old` of null makes the request a create.
async fn write(cluster: &FakeCluster, resource: &str, old: &Value, new: &Value) -> Result<Document, Status> {
    let old = Document::from_value(old.clone());
    let mut new = Document::from_value(new.clone()).unwrap();
    let operation = if old.is_some() { AdmissionOperation::Update } else { AdmissionOperation::Create };
    let mut request = request(cluster, operation, resource, "", "shop", "a");
    request.user.name = "bob".to_owned();
    OptionalPlugins.admit(&request.attributes(), Some(&mut new), old.as_ref()).await?;
    OptionalPlugins.validate(&request.attributes(), Some(&new), old.as_ref()).await?;
    Ok(new)
}

#[tokio::test]
async fn new_pods_get_pull_policies_selectors_and_tolerations() {
    let pod = json!({"spec": {"containers": [{"image": "a", "imagePullPolicy": "Never"}]}});
    let admitted = write(&cluster(true), "v1/pods", &Value::Null, &pod).await.unwrap();
    let expected = json!({"containers": [{"image": "a", "imagePullPolicy": "Always"}],
        "nodeSelector": {"team": "shop"}, "tolerations": [{"key": "team", "value": "shop"}]});
    assert_eq!(admitted.spec(), Some(&expected));
    assert_eq!(write(&cluster(true), "v1/pods", &pod, &pod).await.unwrap().into_value(), pod);
    assert_eq!(write(&cluster(false), "v1/pods", &Value::Null, &pod).await.unwrap().into_value(), pod);
}

#[tokio::test]
async fn plugins_refuse_only_while_they_are_on() {
    let on = cluster(true);
    let off = cluster(false);
    let external = json!({"spec": {"externalIPs": ["192.0.2.1"]}});
    let tolerant = json!({"spec": {"tolerations": [{"operator": "Exists"}]}});
    let owned = |blocks: bool| {
        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "1", "blockOwnerDeletion": blocks});
        json!({"metadata": {"ownerReferences": [owner]}})
    };

    for (resource, old, new, expected) in [
        ("v1/services", Value::Null, external.clone(), "Use of external IPs is denied"),
        ("v1/services", external.clone(), external, ""),
        ("v1/pods", Value::Null, json!({"spec": {"nodeSelector": {"team": "bank"}}}), "selector conflicts"),
        ("v1/pods", Value::Null, tolerant.clone(), "conflict with its namespace whitelist"),
        ("v1/pods", tolerant.clone(), tolerant, ""),
        ("v1/configmaps", Value::Null, owned(false), ""),
        ("v1/configmaps", Value::Null, owned(true), "you can't set finalizers on"),
        ("v1/configmaps", json!({}), owned(false), "a resource you can't delete"),
        ("v1/configmaps", owned(true), owned(true), ""),
        ("v1/events", Value::Null, json!({}), ""),
        ("v1/events", Value::Null, json!({}), "limit reached on type Namespace for key shop"),
    ] {
        assert_outcome(write(&on, resource, &old, &new).await, expected, &format!("{resource} {new}"));
        assert_outcome(write(&off, resource, &old, &new).await, "", &format!("{resource} {new}, off"));
    }
}

#[test]
fn buckets_refill_and_survive_a_clock_that_jumps_back() {
    let limiter = EventRateLimiter::new(EventScope::User, 1, 2);
    for (key, second, expected) in [
        ("a", 100, true),
        ("a", 100, true),
        ("a", 100, false),
        ("b", 100, true),
        ("a", 101, true),
        ("a", 5, false),
        ("a", 6, true),
    ] {
        assert_eq!(
            limiter.try_take(key, Timestamp::from_second(second).unwrap()),
            expected,
            "{key} at {second}"
        );
    }
}

#[tokio::test]
async fn pod_security_defaults_apply_to_namespaces_without_labels() {
    let cluster = cluster(false);
    let pod = Document::from_value(json!({"spec": {"hostPID": true}})).unwrap();
    for (namespace, expected) in
        [("shop", "violates PodSecurity \"baseline:latest\""), ("exempt", ""), ("open", "")]
    {
        let request = request(&cluster, AdmissionOperation::Create, "v1/pods", "", namespace, "a");
        assert_outcome(
            PodSecurity.validate(&request.attributes(), Some(&pod), None).await,
            expected,
            namespace,
        );
    }
}
