//! Nodes that exist only as API objects. Their pods become ready immediately, and pods of Jobs succeed.

use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use serde_json::{Value, json};

use super::{CORE, SoakClient, is_deleting, name};
use crate::faults::WAIT;

pub const NODES: usize = 3;

pub async fn run(api: &SoakClient) -> Result<()> {
    tokio::try_join!(report_node_status(api), sync_pods(api)).map(drop)
}

async fn report_node_status(api: &SoakClient) -> Result<()> {
    for year in 2000.. {
        let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": format!("{year}-01-01T00:00:00Z")});
        let status = json!({"status": {"capacity": {"cpu": "8", "pods": "110"}, "allocatable": {"cpu": "8", "pods": "110"}, "conditions": [ready]}});
        for index in 0..NODES {
            WAIT.until_ok("a node reports", async || {
                api.create("/api/v1/nodes", &json!({"metadata": {"name": format!("n{index}")}})).await?;
                api.patch(&format!("/api/v1/nodes/n{index}/status"), &status).await
            })
            .await?;
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    Ok(())
}

async fn sync_pods(api: &SoakClient) -> Result<()> {
    loop {
        let pods =
            api.list(&format!("{CORE}/pods?fieldSelector=spec.nodeName!%3D")).await.unwrap_or_default();
        // Failed updates are retried in the next iteration.
        join_all(pods.iter().map(|pod| sync_pod(api, pod))).await;
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
}

async fn sync_pod(api: &SoakClient, pod: &Value) -> Result<()> {
    let path = format!("{CORE}/pods/{}", name(pod));
    let metadata = &pod["metadata"];
    if is_deleting(pod) {
        return api
            .delete(&path, json!({"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}))
            .await;
    }
    let status = match pod["status"]["phase"].as_str() {
        Some("Pending") => {
            let [.., high, low] = crate::faults::clients::revision(pod)?.to_be_bytes();
            json!({"phase": "Running", "podIP": format!("10.1.{high}.{low}"), "conditions": [{"type": "Ready", "status": "True"}]})
        }
        Some("Running") if pod["spec"]["restartPolicy"] == "Never" => {
            json!({"phase": "Succeeded", "conditions": []})
        }
        _ => return Ok(()),
    };
    let patch = json!({"metadata": {"resourceVersion": metadata["resourceVersion"]}, "status": status});
    api.patch(&format!("{path}/status"), &patch).await
}
