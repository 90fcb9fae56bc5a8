//! Tests audit logs with the real binary: a deletion is found in the CLI, also after hibernation.

use anyhow::{Result, ensure};
use dev_testkit::{ApiClient, FleetOptions, TestFleet};
use reqwest::Method;
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_shows_who_deleted_an_object() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { demo: true, ..FleetOptions::default() })?;
    let cli = |command: &str| fleet.roadstead(&command.split(' ').collect::<Vec<_>>());
    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    api.create(MAPS, &json!({"metadata": {"name": "web"}})).await?;
    api.call(Method::DELETE, &format!("{MAPS}/web"), None).await?;
    cli("cluster hibernate demo --org demo")?;

    // A search waits for queued events only briefly.
    let mut log = Value::Null;
    for _ in 0..120 {
        log = serde_json::from_str(&cli(
            "cluster audit demo --org demo --resource configmaps --name web -o json",
        )?)?;
        if log["items"][1].is_object() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
    let deletion = &log["items"][0];
    ensure!(deletion["verb"] == "delete" && deletion["responseStatus"]["code"] == 200, "{log}");
    ensure!(deletion["user"]["username"].is_string() && deletion["sourceIPs"][0].is_string(), "{log}");
    ensure!(deletion["annotations"]["audit.roadstead.dev/hash"].is_string(), "{log}");
    let changes = cli("org audit --org demo --cluster demo")?;
    ensure!(changes.contains("clusters.hibernate.create"), "{changes}");
    Ok(())
}
