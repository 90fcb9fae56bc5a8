use super::*;
use crate::catalog::res::VALIDATING_POLICIES as POLICIES;
use crate::test_fixture::ControllerFixture;

#[test]
fn each_generation_is_checked_once() {
    let mut fixture = ControllerFixture::new(PolicyStatusController);
    let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]});
    fixture.put(POLICIES, "p", json!({"spec": {"matchConstraints": {"resourceRules": [rule]}}}));
    for (expression, expected) in
        [("object.spec.nonsense > 1", json!("spec.validations[0].expression")), ("true", json!(null))]
    {
        fixture.edit(POLICIES, "p", json!({"spec": {"validations": [{"expression": expression}]}}));
        fixture.assert_written_once(
            POLICIES,
            "p",
            (POLICIES, "p"),
            "update validatingadmissionpolicies/status p",
        );
        assert_eq!(
            fixture.read(POLICIES, "p")["status"]["typeChecking"]["expressionWarnings"][0]["fieldRef"],
            expected
        );
    }
}
