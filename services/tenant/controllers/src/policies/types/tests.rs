use super::*;
use crate::catalog::res::VALIDATING_POLICIES as POLICIES;
use crate::scene::Scene;

#[test]
fn each_generation_is_checked_once() {
    let mut scene = Scene::new(PolicyTypes);
    let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]});
    scene.put(POLICIES, "p", json!({"spec": {"matchConstraints": {"resourceRules": [rule]}}}));
    for (expression, wanted) in
        [("object.spec.nonsense > 1", json!("spec.validations[0].expression")), ("true", json!(null))]
    {
        scene.edit(POLICIES, "p", json!({"spec": {"validations": [{"expression": expression}]}}));
        scene.assert_written_once(
            POLICIES,
            "p",
            (POLICIES, "p"),
            "update validatingadmissionpolicies/status p",
        );
        assert_eq!(
            scene.read(POLICIES, "p")["status"]["typeChecking"]["expressionWarnings"][0]["fieldRef"],
            wanted
        );
    }
}
