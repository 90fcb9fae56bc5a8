//! A follower applies a write a few milliseconds after the leader has acknowledged it. Its clients must not notice.

use anyhow::{Result, ensure};
use reqwest::Method;
use serde_json::json;

use super::cells::{others, with_cells};

#[test]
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
