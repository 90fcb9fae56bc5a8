use super::*;
use serde_json::json;

use crate::catalog::res::CLUSTER_ROLES as ROLES;
use crate::scene::Scene;

#[test]
fn a_sum_follows_its_parts() {
    let mut scene = Scene::new(AggregatedRoles);
    let (labels, rule) = (json!({"part": "yes"}), |verb: &str| json!({"verbs": [verb]}));
    let sum = json!({"metadata": {"labels": labels}, "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": labels}]}});
    scene.put(ROLES, "sum", sum);
    scene.put(ROLES, "a", json!({"metadata": {"labels": labels}, "rules": [rule("get")]}));
    scene.put(ROLES, "b", json!({"metadata": {"labels": labels}, "rules": [rule("get"), rule("list")]}));
    scene.assert_written_once(ROLES, "sum", (ROLES, "sum"), "update clusterroles sum");
    assert_eq!(scene.read(ROLES, "sum")["rules"], json!([rule("get"), rule("list")]));
    scene.edit(ROLES, "b", json!({"metadata": {"labels": null}}));
    scene.settle();
    assert_eq!(scene.read(ROLES, "sum")["rules"], json!([rule("get")]), "a role must not aggregate itself");
}
