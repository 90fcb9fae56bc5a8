//! A follower applies a write a few milliseconds after the leader has acknowledged it. Its clients must not notice.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::ApiClient;
use reqwest::Method;
use serde_json::json;

use super::WAIT;
use super::cells::{TestCells, others, with_cells};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_follower_accepts_a_write_that_depends_on_the_previous_one() -> Result<()> {
    with_cells(async |cells| {
        let leader_cell = cells.leader().await?;
        let leader = cells.api(leader_cell)?;
        for cell in others(leader_cell) {
            let follower = cells.api(cell)?;
            for round in 0..10 {
                let name = format!("lag-{cell}-{round}");
                let object = json!({"metadata": {"name": name}});
                leader.create("/api/v1/namespaces", &object).await?;
                follower.create(&format!("/api/v1/namespaces/{name}/configmaps"), &object).await?;

                // A PUT creates a missing Lease, and refuses to do so if the request has a UID.
                let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{name}/leases");
                let lease = leader.create(&leases, &object).await?;
                let path = format!("{leases}/{name}");
                let (code, body) = follower.call(Method::PUT, &path, Some(&lease)).await?;
                ensure!(code == 200, "{code}: {body}");

                leader.call(Method::DELETE, &path, None).await?;
                let (code, body) = follower.call(Method::PUT, &path, Some(&object)).await?;
                ensure!(code == 201, "{code}: {body}");
            }
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_lagging_follower_refuses_a_user_whose_binding_was_deleted() -> Result<()> {
    with_cells(async |cells| check_revocation(cells, &format!("{BINDINGS}/eve"), 403).await)
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_lagging_follower_refuses_the_token_of_a_deleted_account() -> Result<()> {
    with_cells(async |cells| check_revocation(cells, &format!("{ACCOUNTS}/eve"), 401).await)
}

/// Deletes `revoked` while a follower gets no entries. The requests that arrive there meanwhile must get `expected`.
async fn check_revocation(cells: &TestCells, revoked: &str, expected: u16) -> Result<()> {
    let leader_cell = cells.leader().await?;
    let follower_cell = others(leader_cell)[0];
    let leader = cells.api(leader_cell)?;
    register_aggregated_api(&leader).await?;
    let eve = cells.api_with_token(follower_cell, &create_admin_account(&leader, "eve").await?)?;
    WAIT.until_ok("the follower knows the account", async || eve.get(SECRETS).await).await?;

    cells.filter(leader_cell, follower_cell, "drop")?;
    let (code, body) = leader.call(Method::DELETE, revoked, None).await?;
    ensure!(code == 200, "{code}: {body}");
    let secret = leader.create(SECRETS, &json!({"metadata": {"name": "later"}})).await?;
    let version = secret["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;

    let requests = [
        (Method::GET, format!("{SECRETS}/later"), None),
        (Method::GET, SECRETS.to_owned(), None),
        (Method::GET, format!("{SECRETS}?resourceVersion={version}"), None),
        (Method::GET, format!("{SECRETS}?watch=true&timeoutSeconds=1"), None),
        (Method::GET, "/apis/example.com/v1/widgets?resourceVersion=0".to_owned(), None),
        (Method::POST, SECRETS.to_owned(), Some(json!({"metadata": {"name": "planted"}}))),
    ];
    let is_healed = Cell::new(false);
    let responses = requests.iter().map(|(method, path, body)| {
        WAIT.until_ok("the follower decides", async || {
            let (code, _) = eve.call(method.clone(), path, body.as_ref()).await?;
            // The aggregated API has no server, so an immediate 503 means that the request was allowed.
            ensure!(code < 500 || !is_healed.get(), "the status is {code}");
            Ok(code)
        })
    });
    let heal = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        is_healed.set(true);
        cells.heal_links()
    };

    let (codes, ()) = tokio::try_join!(futures::future::try_join_all(responses), heal)?;
    ensure!(codes == [expected; 6], "{codes:?}");
    Ok(())
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_watch_on_a_lagging_follower_is_authorized_again_before_it_gets_newer_events() -> Result<()> {
    with_cells(async |cells| {
        let leader_cell = cells.leader().await?;
        let follower_cell = others(leader_cell)[0];
        let leader = cells.api(leader_cell)?;
        let mut users = Vec::new();
        for (name, expected) in
            [("unbound", r#""code":403"#), ("deleted", r#""code":401"#), ("kept", "later")]
        {
            let user = cells.api_with_token(follower_cell, &create_admin_account(&leader, name).await?)?;
            WAIT.until_ok("the follower knows the account", async || user.get(SECRETS).await).await?;
            users.push((name, user, expected));
        }

        cells.filter(leader_cell, follower_cell, "drop")?;
        for revoked in [format!("{BINDINGS}/unbound"), format!("{ACCOUNTS}/deleted")] {
            let (code, body) = leader.call(Method::DELETE, &revoked, None).await?;
            ensure!(code == 200, "{code}: {body}");
        }
        let mut watches = Vec::new();
        for (name, user, expected) in users {
            let watch = user.request(Method::GET, &format!("{SECRETS}?watch=true&resourceVersion=0"));
            watches.push((name, watch.send().await?.error_for_status()?, expected));
        }

        leader.create(SECRETS, &json!({"metadata": {"name": "later"}})).await?;
        cells.heal_links()?;
        for (name, mut watch, expected) in watches {
            let chunk = watch.chunk().await?.with_context(|| format!("the watch of {name} has ended"))?;
            let event = String::from_utf8_lossy(&chunk);
            ensure!(
                event.contains(expected) && event.contains("later") == (name == "kept"),
                "{name}: {event}"
            );
        }
        Ok(())
    })
}

async fn register_aggregated_api(api: &ApiClient) -> Result<()> {
    let api_service = json!({
        "metadata": {"name": "v1.example.com"},
        "spec": {
            "group": "example.com",
            "version": "v1",
            "groupPriorityMinimum": 100,
            "versionPriority": 100,
            "service": {"namespace": "default", "name": "missing"},
        },
    });
    api.create("/apis/apiregistration.k8s.io/v1/apiservices", &api_service).await.map(drop)
}

/// Creates a service account and its binding to `cluster-admin`, and returns a token.
async fn create_admin_account(api: &ApiClient, name: &str) -> Result<String> {
    api.create(ACCOUNTS, &json!({"metadata": {"name": name}})).await?;
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": name}],
    });
    api.create(BINDINGS, &binding).await?;

    let response = api.create(&format!("{ACCOUNTS}/{name}/token"), &json!({"spec": {}})).await?;
    Ok(response["status"]["token"].as_str().context("no token")?.to_owned())
}
