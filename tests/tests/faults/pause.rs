//! Pauses a leader while its controllers are working. It resumes 30 seconds later and still believes that it
//! is the leader.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::ApiClient;
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::faults::WAIT;
use crate::faults::cells::{ALL_CELLS, others, with_cells};
use crate::faults::clients::{ClientLoad, revision};

const PAUSE: Duration = Duration::from_secs(30);
const REPLICA_SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
const PODS: &str = "/api/v1/namespaces/default/pods";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
/// More pods than the leader can create before it is paused.
const DESIRED_PODS: usize = 2_000;

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_leader_stopped_for_30_s_changes_nothing_it_no_longer_owns() -> Result<()> {
    with_cells(async |cells| {
        let mut load = ClientLoad::start(cells, 0).await?;
        let old_leader = cells.leader().await?;
        let api = cells.api(others(old_leader)[0])?;
        scale(&api, DESIRED_PODS).await?;
        WAIT.until_ok("the leader creates pods", async || {
            api.get(PODS).await?["items"].get(0).map(drop).context("none")
        })
        .await?;
        let log_offset = cells.log(old_leader).len();
        let resume_at = Instant::now() + PAUSE;
        cells.signal(old_leader, Signal::SIGSTOP)?;

        scale(&api, 0).await?;
        load.wait_for_progress(&others(old_leader)).await?;
        tokio::time::sleep_until(resume_at).await;
        let before = WAIT
            .until_ok("the new leader has deleted the pods", async || {
                let set = api.get(&format!("{REPLICA_SETS}/web")).await?;
                ensure!(set["status"]["replicas"] == 0 && set["status"]["observedGeneration"] == 2, "{set}");
                let pods = api.get(PODS).await?;
                ensure!(pods["items"] == json!([]), "some are left");
                revision(&pods)
            })
            .await?;
        let terms = cells.terms().len();

        cells.signal(old_leader, Signal::SIGCONT)?;
        cells.wait_for_log(old_leader, log_offset, &["leadership lost"]).await?;
        // The old leader's clients have been waiting during the whole pause. Its responses to them become
        // part of the history.
        load.wait_for_progress(&ALL_CELLS).await?;
        load.check(cells).await?;
        let (pods, sets, leases) = tokio::try_join!(
            events(&api, PODS, before),
            events(&api, REPLICA_SETS, before),
            events(&api, LEASES, before)
        )?;
        ensure!(
            pods.is_empty() && sets.is_empty(),
            "the old leader made changes after it resumed: {pods}{sets}"
        );
        // On a busy machine the old leader may have won a new election, and then it rightly holds the Leases
        // again.
        let elected = cells.terms()[terms..].iter().any(|(_, cell)| *cell == old_leader);
        let holder = format!(r#""holderIdentity":"{}""#, cells.files(old_leader).member_field("id")?);
        ensure!(elected || !leases.contains(&holder), "the old leader took a Lease back: {leases}");
        Ok(())
    })
}

async fn scale(api: &ApiClient, replicas: usize) -> Result<()> {
    let labels = json!({"app": "web"});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}});
    let set: Value = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "web"},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template},
    });
    WAIT.until_ok("the ReplicaSet is applied", async || {
        let request = api.request(Method::PATCH, &format!("{REPLICA_SETS}/web?fieldManager=test"));
        let request = request.header("content-type", "application/apply-patch+yaml").body(set.to_string());
        Ok(request.send().await?.error_for_status().map(drop)?)
    })
    .await
}

/// Returns all events since `after`, which reveals a change even if it was undone.
async fn events(api: &ApiClient, path: &str, after: u64) -> Result<String> {
    let request =
        api.request(Method::GET, &format!("{path}?watch=1&timeoutSeconds=1&resourceVersion={after}"));
    Ok(request.send().await?.error_for_status()?.text().await?)
}
