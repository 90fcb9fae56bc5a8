//! Moves an organization to another shard while a client writes to its cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dev_testkit::{ApiClient, check_time};
use fleet_model::shard::OrganizationShard;

use super::WAIT;
use super::fleet::{CONFIG_MAPS, ShardedFleet, TestCluster, new_config_map};
use super::keys::KeyRing;

/// It includes three restarts of the manager on a busy machine.
const MOVE_TIMEOUT: Duration = Duration::from_secs(240);

/// A change of leader and a new connection fit into this time.
const MAX_WRITE_PAUSE: Duration = Duration::from_secs(5);

/// The state of a cluster before a move, from which [`MoveOrigin::check_arrival`] checks the result.
pub(super) struct MoveOrigin {
    shard: String,
    replicas: usize,
    keys: KeyRing,
    /// A ConfigMap in the old shard's backup, and its revision.
    config_map: String,
    revision: u64,
}

impl MoveOrigin {
    pub(super) async fn record(fleet: &ShardedFleet, cluster: &TestCluster) -> Result<MoveOrigin> {
        let written = fleet.write(cluster).await?;
        let cells = fleet.cells_of(cluster).await?;
        let cell = cells.first().context("the cluster has no cell")?;
        let shard = cell.shard.to_string();

        // A follower saves a new generation some seconds after the leader.
        let manifest = fleet.bucket.read(&cluster.prefix(&shard), "manifest")?;
        let keys = WAIT
            .until_ok("the current backup key", async || {
                let keys = KeyRing::saved_by(fleet, cell.name.as_str(), cluster.id).await?;
                ensure!(
                    keys.decrypts_manifest(cluster.id, &manifest),
                    "the saved key does not decrypt the manifest"
                );
                Ok(keys)
            })
            .await?;
        Ok(MoveOrigin {
            shard,
            replicas: cells.len(),
            keys,
            config_map: written.name,
            revision: written.revision,
        })
    }

    /// Checks that the cluster is in `shard` with its data and restore points, and has a new backup key.
    pub(super) async fn check_arrival(
        &self,
        fleet: &ShardedFleet,
        cluster: &TestCluster,
        shard: &str,
    ) -> Result<()> {
        let cells = fleet.cells_of(cluster).await?;
        ensure!(
            cells.len() == self.replicas && cells.iter().all(|cell| cell.shard.as_str() == shard),
            "{cells:?}"
        );
        ensure!(cluster.config_maps().await?.contains(&self.config_map), "a ConfigMap is lost");
        fleet.bucket.ensure_empty(&cluster.prefix(&self.shard))?;

        fleet.write(cluster).await?;
        let manifest = fleet.bucket.read(&cluster.prefix(shard), "manifest")?;
        ensure!(!self.keys.decrypts_manifest(cluster.id, &manifest), "the old cells can read the new backup");
        fleet.run(&format!("cluster kubeconfig {} --at {}", cluster.args, self.revision)).map(drop)
    }
}

/// Moves the cluster's organization. With `kill_delay`, the manager is killed that long after the start of each phase.
pub(super) async fn move_while_serving(
    fleet: &ShardedFleet,
    cluster: &TestCluster,
    shard: &str,
    kill_delay: Option<Duration>,
) -> Result<()> {
    let origin = MoveOrigin::record(fleet, cluster).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(keep_writing(cluster.api.clone(), stop.clone()));

    let moved = async {
        fleet.run(&format!("fleet org move {} --shard {shard} --wait=false", cluster.organization))?;
        follow_move(fleet, &cluster.organization, kill_delay).await
    };
    let outcome = moved.await;
    stop.store(true, Ordering::Relaxed);
    outcome?;

    let (mut acknowledged, longest_pause) = writer.await?;
    ensure!(!acknowledged.is_empty(), "no write succeeded");
    check_time("the longest pause of the writes", longest_pause, MAX_WRITE_PAUSE)?;
    let stored = cluster.config_maps().await?;
    acknowledged.retain(|name| !stored.contains(name));
    ensure!(acknowledged.is_empty(), "acknowledged and lost: {acknowledged:?}");
    origin.check_arrival(fleet, cluster, shard).await
}

/// Waits until the organization's only cluster has moved.
pub(super) async fn follow_move(
    fleet: &ShardedFleet,
    organization: &str,
    kill_delay: Option<Duration>,
) -> Result<()> {
    let client = fleet.client()?;
    let path = format!("/api/v1/organizations/{organization}/shard");
    let started = Instant::now();
    let mut interrupted_phases = Vec::new();
    loop {
        let status = WAIT
            .until_ok("the move's status", async || Ok(client.get::<OrganizationShard>(&path).await?))
            .await?;
        let Some(cluster) = status.clusters.first() else { break };
        ensure!(started.elapsed() < MOVE_TIMEOUT, "the move does not end: {status:?}");

        if let Some(delay) = kill_delay.filter(|_| !interrupted_phases.contains(&cluster.phase)) {
            interrupted_phases.push(cluster.phase);
            tokio::time::sleep(delay).await;
            fleet.kill("manager")?;
            fleet.start_manager().await?;
            println!("killed the manager {delay:?} after it reported the phase {:?}", cluster.phase);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    ensure!(kill_delay.is_none() || !interrupted_phases.is_empty(), "the move ended before the first kill");
    Ok(())
}

/// Creates ConfigMaps until `stop` is set. Returns the acknowledged ones, and the longest time without one.
async fn keep_writing(api: ApiClient, stop: Arc<AtomicBool>) -> (Vec<String>, Duration) {
    let config_map = new_config_map();
    let mut acknowledged = Vec::new();
    let mut longest_pause = Duration::ZERO;
    let mut last_write = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let response = tokio::time::timeout(MAX_WRITE_PAUSE, api.create(CONFIG_MAPS, &config_map)).await;
        longest_pause = longest_pause.max(last_write.elapsed());
        if let Ok(Ok(created)) = response {
            acknowledged.extend(created["metadata"]["name"].as_str().map(str::to_owned));
            last_write = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    (acknowledged, longest_pause)
}
