//! Tests an organization's own OpenStack project, with a fake cell and a fake provider.

use base_ids::{ClusterId, OrgId};
use cloud_interface::{AccountCheck, ApplicationCredential, CloudProvider, ClusterClaim, CredentialKind};
use fleet_model::{ClusterDirectives, Role};
use manager_db::DatabaseUrl;
use manager_lifecycle::cloud::accounts;
use manager_lifecycle::driver::prepare_assignment;
use serde_json::{Value, json};

use super::cloud::{CloudFleet, WAIT, volume_item};
use super::{Harness, TestCredentials, TestResponse};

const RED: &str = "/api/v1/organizations/red";
const ACCOUNTS: &str = "/api/v1/organizations/red/cloud-accounts";
/// The name is that of the fixture's only provider.
const ACCOUNT: &str = "/api/v1/organizations/red/cloud-accounts/aws";

/// A part of every secret in these tests.
const SECRET_MARK: &str = "hunter2";

/// The organization `red` with one cluster, and a provider that takes application credentials.
struct ProjectFixture {
    fleet: CloudFleet,
    red: OrgId,
    cluster: ClusterId,
    admin: TestCredentials,
    dir: tempfile::TempDir,
}

impl ProjectFixture {
    async fn start() -> ProjectFixture {
        let dir = tempfile::tempdir().unwrap();
        let config = Harness::config(DatabaseUrl::Sqlite(dir.path().join("db")));
        let fleet = Box::pin(CloudFleet::start(config)).await;
        let red = fleet.harness.organization("red").await.id;
        let cluster = fleet.harness.cluster(red, "demo").await;
        let admin = fleet.harness.token(Some(red), Role::Admin, None, None).await;

        let fixture = ProjectFixture { fleet, red, cluster, admin, dir };
        fixture.set_check("one", None);
        fixture
    }

    /// Makes the provider find `project` behind any credential.
    fn set_check(&self, project: &str, problem: Option<&str>) {
        self.fleet.provider.set_account_check(AccountCheck {
            credential_kind: CredentialKind::ApplicationCredential,
            project_id: project.to_owned(),
            problems: problem.map(str::to_owned).into_iter().collect(),
            ..AccountCheck::default()
        });
    }

    /// Sends a request as the admin, and checks that the response has no secret.
    async fn send(&self, method: &str, path: &str, body: Option<Value>) -> TestResponse {
        let response = self.fleet.harness.send(&self.admin, method, path, body).await;
        assert!(!format!("{response:?}").contains(SECRET_MARK), "{response:?}");
        response
    }

    /// Returns the credential with which the provider serves the cluster's cell, which itself gets no part of it.
    async fn granted_credential(&self) -> Option<ApplicationCredential> {
        let state = &self.fleet.harness.manager.state;
        let row = state.db.cluster_row(self.cluster).await.unwrap().unwrap();
        let assignment = prepare_assignment(state, &row).await.unwrap().1;
        let sent = format!("{assignment:?}");
        assert!(!sent.contains(SECRET_MARK) && !sent.contains("credential-"), "{sent}");

        let directives = ClusterDirectives::from_json(&assignment.directives_json).unwrap().cloud;
        let claim = ClusterClaim { cluster: self.cluster, accounts_revision: directives.accounts_revision };
        let cell = self.fleet.client_of(self.fleet.cell_id).for_cluster(claim);
        WAIT.assert("the grant is current", async || cell.list_machines(self.cluster).await.is_ok()).await;

        let credential = self.fleet.provider.last_scope().access.application_credential;
        assert_eq!(directives.own_accounts.contains("aws"), credential.is_some());
        credential
    }
}

fn credential(name: &str) -> ApplicationCredential {
    ApplicationCredential { id: format!("credential-{name}"), secret: format!("{SECRET_MARK}-{name}") }
}

fn patch(name: &str) -> Value {
    let ApplicationCredential { id, secret } = credential(name);
    json!({"application_credential_id": id, "application_credential_secret": secret})
}

fn new_account(mut fields: Value) -> Value {
    fields["name"] = json!("aws");
    fields
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_credential_can_be_rotated_but_its_project_stays_while_it_is_used() {
    let fixture = ProjectFixture::start().await;
    let CloudFleet { harness, provider, .. } = &fixture.fleet;
    let state = &harness.manager.state;
    let setup = fixture.send("GET", &format!("{RED}/cloud-account-setup"), None).await.body;
    let expected = json!([{"name": "aws", "credential_kind": "application_credential", "principal": ""}]);
    assert_eq!((&setup["providers"], &setup["principals"]), (&expected, &json!([])));

    let created = fixture.send("POST", ACCOUNTS, Some(new_account(patch("a")))).await.expect_status(201);
    assert_eq!(created.text("project_id"), "one");
    assert_eq!(fixture.granted_credential().await, Some(credential("a")));
    let check = fixture.send("POST", &format!("{ACCOUNT}/check"), None).await.expect_status(200);
    assert_eq!(check.text("project_id"), "one");

    // The sweep searches the project, and its resources are not billed.
    let volumes = vec![
        volume_item("used", fixture.cluster, false),
        volume_item("orphan", ClusterId::generate(), false),
    ];
    for name in ["a", "b"] {
        provider.set_inventory(Some(&credential(name).id), volumes.clone());
    }
    let operator = harness.operator_token().await;
    let sweep = harness.send(&operator, "GET", "/api/v1/fleet/cloud-orphans", None).await.body;
    assert_eq!(
        (&sweep["items"][0]["id"], &sweep["items"][0]["organization"]),
        (&json!("orphan"), &json!("red"))
    );
    let in_own_project = harness.now();
    assert!(!accounts::load(state, fixture.red).await.unwrap().is_billed("aws", in_own_project));

    // A patch without a secret keeps the stored one, but only for the same ID.
    fixture.send("PATCH", ACCOUNT, Some(json!({}))).await.expect_status(200);
    let only_id = json!({"application_credential_id": credential("b").id});
    fixture.send("PATCH", ACCOUNT, Some(only_id)).await.expect_status(422);
    assert_eq!(fixture.granted_credential().await, Some(credential("a")));

    fixture.send("PATCH", ACCOUNT, Some(patch("b"))).await.expect_status(200);
    fixture.set_check("two", None);
    let role = json!({"application_credential_id": null, "role_arn": "arn:aws:iam::1:role/r"});
    for (method, body) in [("PATCH", Some(patch("c"))), ("PATCH", Some(role)), ("DELETE", None)] {
        let refused = fixture.send(method, ACCOUNT, body).await.expect_status(409);
        assert!(refused.text("detail").contains("has the volume used"), "{refused:?}");
    }
    assert_eq!(fixture.granted_credential().await, Some(credential("b")));

    provider.set_inventory(Some(&credential("b").id), Vec::new());
    let moved = fixture.send("PATCH", ACCOUNT, Some(patch("c"))).await.expect_status(200);
    assert_eq!(moved.text("project_id"), "two");
    harness.advance(1);
    fixture.send("DELETE", ACCOUNT, None).await.expect_status(204);
    assert_eq!(fixture.granted_credential().await, None);
    let left = accounts::load(state, fixture.red).await.unwrap();
    assert_eq!([in_own_project, harness.now()].map(|at| left.is_billed("aws", at)), [false, true]);
    fixture.fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unusable_credential_is_refused() {
    let fixture = ProjectFixture::start().await;
    let with = |field: &str, value: Value| {
        let mut account = new_account(patch("a"));
        account[field] = value;
        account
    };
    let echo = format!("Keystone refused {}", credential("a").secret);

    for (account, project, problem, status, expected) in [
        (with("auth_url", json!("https://example.com")), "one", None, 400, "auth_url"),
        (with("project_id", json!("one")), "one", None, 400, "project_id"),
        (
            with("application_credential_secret", json!(SECRET_MARK.repeat(40))),
            "one",
            None,
            400,
            "at most 256",
        ),
        (with("application_credential_secret", json!("a\nb")), "one", None, 422, "printable"),
        (with("application_credential_secret", Value::Null), "one", None, 422, "is required"),
        (with("application_credential_id", Value::Null), "one", None, 422, "needs the ID"),
        (with("application_credential_id", json!("../users")), "one", None, 422, "letters, digits"),
        (with("role_arn", json!("arn:aws:iam::1:role/r")), "one", None, 422, "together"),
        (new_account(patch("a")), "", Some(echo.as_str()), 422, "Keystone refused [redacted]"),
        (new_account(patch("a")), "", None, 422, "does not take application credentials"),
        (with("subnet_ids", json!([ClusterId::generate()])), "one", None, 201, "subnet_ids"),
    ] {
        fixture.set_check(project, problem);
        let response = fixture.send("POST", ACCOUNTS, Some(account)).await.expect_status(status);
        assert!(response.body.to_string().contains(expected), "{expected}: {response:?}");
    }
    fixture.fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_secret_is_in_no_response_and_nowhere_in_the_database() {
    let fixture = ProjectFixture::start().await;
    let harness = &fixture.fleet.harness;

    // The stored hash of the request does not depend on the secret either, so the second request is a replay.
    for secret in [credential("a").secret, "other".to_owned()] {
        let mut account = new_account(patch("a"));
        account["application_credential_secret"] = json!(secret);
        let key = [("idempotency-key", "one")];
        let response =
            harness.send_with(&fixture.admin, "POST", ACCOUNTS, Some(account.to_string()), &key).await;
        assert!(!response.expect_status(201).body.to_string().contains(SECRET_MARK));
    }
    assert_eq!(fixture.granted_credential().await, Some(credential("a")));
    fixture.send("PATCH", ACCOUNT, Some(patch("b"))).await.expect_status(200);

    for path in [ACCOUNT, ACCOUNTS, format!("{RED}/audit-events").as_str()] {
        let response = fixture.send("GET", path, None).await.expect_status(200);
        assert!(response.body.to_string().contains("credential-b"), "{response:?}");
    }

    // The files include the write-ahead log, which still has every version of every row.
    let files = std::fs::read_dir(fixture.dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let content: Vec<u8> =
        files.filter(|path| path.is_file()).flat_map(|path| std::fs::read(path).unwrap()).collect();
    let content = String::from_utf8_lossy(&content);
    assert!(content.contains("credential-b") && !content.contains(SECRET_MARK));
    fixture.fleet.harness.stop().await;
}
