use super::*;
use crate::catalog::res::{CLAIMS, PODS, QUOTAS, SECRETS};
use crate::scene::Scene;

fn scene(spec: Value) -> Scene<Quotas> {
    let mut scene = Scene::new(Quotas::default());
    scene.put(QUOTAS, "q", json!({"spec": spec}));
    // No watch has shown any of these.
    let cpu = json!({"containers": [{"resources": {"requests": {"cpu": "250m"}}}]});
    scene.put_unseen(PODS, "running", json!({"spec": cpu}));
    scene.put_unseen(PODS, "ended", json!({"spec": cpu, "status": {"phase": "Failed"}}));
    scene.put_unseen(PODS, "modest", json!({"spec": {"containers": [{}]}}));
    scene.put_unseen(
        CLAIMS,
        "c",
        json!({"spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "1Gi"}}}}),
    );
    scene.put_unseen(SECRETS, "s", json!({}));
    scene.put_unseen(SECRETS, "elsewhere/s", json!({}));
    scene
}

#[test]
fn what_the_api_has_is_counted_however_stale_the_cache() {
    for (name, scope, wanted) in [
        ("pods", None, json!("2")),
        ("pods", Some("BestEffort"), json!("1")),
        ("count/pods", None, json!("3")),
        ("cpu", None, json!("250m")),
        ("requests.example.com/gpu", None, json!("0")),
        ("gold.storageclass.storage.k8s.io/requests.storage", None, json!("1Gi")),
        ("secrets", None, json!("1")),
        ("count/jobs.batch", None, json!("0")),
        ("count/unknown.example.com", None, Value::Null),
    ] {
        let mut scene = scene(json!({"hard": {name: "9"}, "scopes": Vec::from_iter(scope)}));
        scene.round_unseen(QUOTAS, "q");
        scene.round_unseen(QUOTAS, "q");
        assert_eq!(scene.read(QUOTAS, "q")["status"]["used"][name], wanted, "{name}");
    }
}

#[test]
fn neither_half_a_count_nor_one_older_than_a_charge_is_written() {
    let mut scene = scene(json!({"hard": {"pods": "9", "secrets": "9"}}));
    scene.refuse("list", SECRETS);
    assert_eq!(scene.round(QUOTAS, "q"), "count, count, failed 403");
    assert_eq!(scene.round(QUOTAS, "q"), "count, count");
    scene.edit_unseen(QUOTAS, "q", json!({}));
    assert_eq!(scene.round(QUOTAS, "q"), "update resourcequotas/status q, failed 409");
    assert_eq!(scene.round(QUOTAS, "q"), "again in 1.2ms");
    scene.advance(1);
    assert_eq!(scene.round(QUOTAS, "q"), "count, count");
    scene.edit(QUOTAS, "q", json!({}));
    assert_eq!(scene.round(QUOTAS, "q"), "again in 1.2ms");
}

#[test]
fn a_large_quota_is_counted_resource_by_resource() {
    let mut scene = scene(json!({"hard": {"pods": "9", "secrets": "9"}, "padding": "x".repeat(1 << 20)}));
    for wanted in ["count", "count", "update resourcequotas/status q"] {
        assert_eq!(scene.round_unseen(QUOTAS, "q"), wanted);
    }
    assert_eq!(scene.read(QUOTAS, "q")["status"]["used"], json!({"pods": "2", "secrets": "1"}));
}
