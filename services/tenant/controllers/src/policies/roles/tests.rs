use super::*;
use serde_json::json;

use crate::catalog::res::CLUSTER_ROLES as ROLES;
use crate::test_fixture::ControllerFixture;

#[test]
fn aggregated_role_follows_selected_roles() {
    let mut fixture = ControllerFixture::new(ClusterRoleAggregationController::default());
    let labels = json!({"part": "yes"});
    let rule = |verb: &str| json!({"verbs": [verb]});
    let sum = json!({"metadata": {"labels": labels}, "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": labels}]}});
    fixture.put(ROLES, "sum", sum);
    fixture.put(ROLES, "a", json!({"metadata": {"labels": labels}, "rules": [rule("get")]}));
    fixture.put(ROLES, "b", json!({"metadata": {"labels": labels}, "rules": [rule("get"), rule("list")]}));
    fixture.assert_written_once(ROLES, "sum", (ROLES, "sum"), "update clusterroles sum");
    assert_eq!(fixture.read(ROLES, "sum")["rules"], json!([rule("get"), rule("list")]));
    fixture.edit(ROLES, "b", json!({"metadata": {"labels": null}}));
    fixture.reconcile_until_idle();
    assert_eq!(fixture.read(ROLES, "sum")["rules"], json!([rule("get")]), "a role must not aggregate itself");
}

#[test]
fn many_selectors_do_not_multiply_the_cost_of_a_role() {
    let mut fixture = ControllerFixture::new(ClusterRoleAggregationController::default());
    for index in 0..20 {
        let role =
            json!({"metadata": {"labels": {"part": "yes"}}, "rules": [{"verbs": [index.to_string()]}]});
        fixture.put(ROLES, &format!("{}{index}", "a".repeat(50_000)), role);
    }
    let selectors = vec![json!({}); 49_000];
    fixture.put(ROLES, "sum", json!({"aggregationRule": {"clusterRoleSelectors": selectors}}));

    let before = api_machinery::steps::total();
    fixture.reconcile(ROLES, "sum");
    let steps = api_machinery::steps::total() - before;
    assert!(steps < 200_000, "{steps} steps for 49,000 selectors and 20 roles");
    assert_eq!(fixture.read(ROLES, "sum")["rules"].as_array().map(Vec::len), Some(20));
}
