//! Tests the types and request IDs of errors.

use std::collections::BTreeSet;
use std::fmt::Write;

use fleet_model::{Problem, ProblemType, REQUEST_ID_HEADER, Role};
use serde_json::json;

use super::Harness;
use super::TestCredentials::Anonymous;

scenarios!(every_error_has_a_type_and_its_own_request_id);

async fn every_error_has_a_type_and_its_own_request_id(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "shop").await;
    let admin = harness.token(Some(red.id), Role::Admin, None, None).await;
    let clusters = "/api/v1/organizations/red/clusters";
    let shop = &format!("{clusters}/shop");
    harness.send(&admin, "PATCH", shop, Some(json!({"deletion_protection": true}))).await.expect_status(200);
    let accounts = "/api/v1/organizations/red/service-accounts";
    let account = Some(json!({"name": "ci", "role": "viewer"}));
    harness.send(&admin, "POST", accounts, account.clone()).await.expect_status(201);

    let mut ids = BTreeSet::new();
    for (caller, method, path, body, expected) in [
        (&admin, "POST", accounts, account, ProblemType::NameTaken),
        (&admin, "DELETE", shop, None, ProblemType::DeletionProtected),
        (&admin, "POST", clusters, Some(json!({})), ProblemType::InvalidRequest),
        (&admin, "PUT", clusters, None, ProblemType::MethodNotAllowed),
        (&admin, "GET", "/api/v1/nothing", None, ProblemType::NotFound),
        (&Anonymous, "GET", clusters, None, ProblemType::NotSignedIn),
    ] {
        let headers = [(REQUEST_ID_HEADER, "forged"), ("idempotency-key", expected.name())];
        let response =
            harness.send_with(caller, method, path, body.map(|body| body.to_string()), &headers).await;
        let problem: Problem = serde_json::from_value(response.body.clone()).unwrap();
        assert_eq!(problem.problem_type(), Some(expected), "{method} {path}: {problem}");
        assert_eq!(problem.request_id.as_deref(), response.header(REQUEST_ID_HEADER));
        assert!(ids.insert(problem.request_id.unwrap()), "{method} {path}");
    }
    assert!(!ids.contains("forged"));
}

/// The page is also the record that keeps released types stable.
#[test]
fn the_reference_lists_every_type() {
    let mut page = "# Error types\n\n\
        This page is generated. It lists the `type` of each error of the [REST API](../guides/rest-api.md#read-errors). \
        A type keeps its name and status. A later release may add types, so treat an unknown one by its status.\n\n\
        | type | status | meaning |\n|---|---|---|\n"
        .to_owned();
    for problem_type in ProblemType::ALL {
        writeln!(
            page,
            "| `{}` | {} | {} |",
            problem_type.uri(),
            problem_type.status(),
            problem_type.meaning()
        )
        .unwrap();
    }
    expectorate::assert_contents(
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/errors.md"),
        &page,
    );
}
