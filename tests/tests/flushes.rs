//! Tests when changes and audit events reach the backup store, and that waiting loses none of them.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::Slug;
use base_poll::Wait;
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, TestFleet};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use reqwest::Method;
use serde_json::{Value, json};

use crate::faults::revision;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WAIT: Wait = Wait::up_to(Duration::from_secs(120));
/// A flush that is not spaced starts after 4 s, and one that is after 30 s.
const PROMPT: Wait = Wait::up_to(Duration::from_secs(20));
const LONGER_THAN_PROMPT: Duration = Duration::from_secs(7);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries; run `cargo xtask test`"]
async fn audit_events_outlast_the_process_while_the_store_is_away() -> Result<()> {
    let mut demo = DemoCluster::start(FleetOptions::default()).await?;
    WAIT.until_ok("the first backup", async || demo.backed_up_revision().await).await?;
    let store = demo.fleet.data().join("backups");
    let away = store.with_extension("away");

    for (name, is_crash) in [("before-a-stop", false), ("before-a-crash", true)] {
        WAIT.until_true("earlier events are stored", async || Ok(demo.spooled_bytes().is_empty())).await?;
        fs::rename(&store, &away)?;
        demo.create(name).await?;
        WAIT.until_true("the event is on the disk", async || Ok(!demo.spooled_bytes().is_empty())).await?;
        ensure!(!String::from_utf8_lossy(&demo.spooled_bytes()).contains(name), "the event is not encrypted");

        if is_crash {
            let with_old_key = demo.spooled_bytes();
            demo.fleet.cli("fleet cluster rotate-key demo")?;
            PROMPT
                .until_true("the event is encrypted again", async || {
                    Ok(!demo.spooled_bytes().starts_with(&with_old_key))
                })
                .await?;
        }

        if is_crash { demo.fleet.kill() } else { demo.fleet.stop() }?;
        fs::rename(&away, &store)?;
        demo.fleet.restart()?;

        demo.wait_for_one_event(name).await?;
    }

    // A read leaves the backup current, so only its event is a reason to open the cluster again.
    let written = demo.create("last").await?;
    WAIT.until_true("the backup is current", async || Ok(demo.backed_up_revision().await? >= written))
        .await?;
    WAIT.until_true("earlier events are stored", async || Ok(demo.spooled_bytes().is_empty())).await?;
    fs::rename(&store, &away)?;
    demo.api.call(Method::GET, "/api/v1/namespaces/default/secrets/read", None).await?;
    WAIT.until_true("the event is on the disk", async || Ok(!demo.spooled_bytes().is_empty())).await?;
    demo.fleet.cli("cluster hibernate demo --yes")?;
    demo.fleet.stop()?;
    fs::rename(&away, &store)?;
    demo.fleet.restart()?;
    WAIT.until_true("the event of a hibernated cluster is stored", async || {
        Ok(demo.spooled_bytes().is_empty())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn only_a_healthy_cluster_in_three_zones_spaces_its_flushes() -> Result<()> {
    let extra_args = vec!["--zones=3".to_owned()];
    let mut demo =
        DemoCluster::start(FleetOptions { cells: 3, extra_args, ..FleetOptions::default() }).await?;

    // A change that waits is in the history, with the user whose event another replica has queued.
    demo.write_until_a_change_waits().await?;
    demo.create_through(demo.follower()?, "lost").await?;
    let changes = demo.json("history list cm/lost --cluster demo -n default")?;
    ensure!(changes["items"][0]["user"].is_string(), "{changes}");

    // So is it for an undelete, and for a fork.
    demo.api.call(Method::DELETE, &format!("{CONFIG_MAPS}/lost"), None).await?;
    demo.fleet.cli("history undelete configmap lost --cluster demo -n default --yes")?;
    demo.create("forked").await?;
    demo.fleet.cli("cluster fork demo --name copy")?;
    let copy = Kubeconfig::parse(&demo.fleet.cli("cluster kubeconfig --certificate copy")?)?;
    for name in ["lost", "forked"] {
        ApiClient::new(&copy)?.get(&format!("{CONFIG_MAPS}/{name}")).await?;
    }

    let waiting = demo.write_until_a_change_waits().await?;
    demo.fleet.cli("cluster rotation start --cluster demo --target ca --hold")?;
    PROMPT
        .until_true("the new key is backed up", async || Ok(demo.backed_up_revision().await? > waiting))
        .await?;

    let waiting = demo.write_until_a_change_waits().await?;
    let stopped = demo.cell_pid(demo.follower()?)?;
    kill(stopped, Signal::SIGSTOP)?;
    let outcome = PROMPT.until_true("the degraded cluster is backed up", async || {
        Ok(demo.backed_up_revision().await? >= waiting)
    });
    let outcome = outcome.await;
    kill(stopped, Signal::SIGCONT)?;
    outcome?;

    let waiting = demo.write_until_a_change_waits().await?;
    demo.fleet.cli("cluster hibernate demo --yes")?;
    PROMPT
        .until_true("the hibernated cluster is backed up", async || {
            Ok(demo.backed_up_revision().await? >= waiting)
        })
        .await?;
    demo.fleet.cli("cluster wake demo")?;

    demo.write_until_a_change_waits().await?;
    let manifest = demo.fleet.data().join("backups").join(&demo.id).join("manifest");
    let before_stop = fs::read(&manifest)?;
    demo.fleet.stop()?;
    ensure!(fs::read(&manifest)? != before_stop, "a clean stop has not flushed");
    ensure!(demo.spooled_bytes().is_empty(), "a clean stop has left audit events");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn audit_events_outlast_their_replica_and_a_disk_that_refuses_them() -> Result<()> {
    let extra_args = vec!["--zones=3".to_owned()];
    let demo = DemoCluster::start(FleetOptions { cells: 3, extra_args, ..FleetOptions::default() }).await?;
    demo.write_until_a_change_waits().await?;

    // After a search, the next events would wait for the whole interval. A file cannot replace a directory.
    let follower = demo.follower()?;
    for cell in 1..=demo.cells {
        demo.create_through(cell, &format!("first-{cell}")).await?;
        demo.wait_for_one_event(&format!("first-{cell}")).await?;
    }
    let spool = demo.cell_dir(follower).join("audit-spool").join(&demo.id);
    WAIT.until_ok("the file is gone", async || Ok(fs::create_dir(&spool)?)).await?;
    let store = demo.fleet.data().join("backups");
    let read_head = || fs::read(store.join(&demo.id).join("audit.head"));
    let earlier_head = read_head()?;
    demo.create_through(follower, "only-in-memory").await?;
    PROMPT.until_true("the event is stored", async || Ok(read_head()? != earlier_head)).await?;
    fs::remove_dir(&spool)?;

    let away = store.with_extension("away");
    fs::rename(&store, &away)?;
    for cell in 1..=demo.cells {
        demo.create_through(cell, &format!("through-{cell}")).await?;
    }
    demo.fleet.cli("cluster update demo --replicas 1 --yes")?;
    let has_spool = |cell: &u8| demo.cell_dir(*cell).join("audit-spool").join(&demo.id).exists();
    WAIT.until_true("two replicas are removed", async || Ok((1..=demo.cells).filter(has_spool).count() <= 1))
        .await?;
    fs::rename(&away, &store)?;
    for cell in 1..=demo.cells {
        demo.wait_for_one_event(&format!("through-{cell}")).await?;
    }
    Ok(())
}

struct DemoCluster {
    fleet: TestFleet,
    api: ApiClient,
    id: String,
    cells: u8,
}

impl DemoCluster {
    async fn start(options: FleetOptions) -> Result<DemoCluster> {
        let cells = options.cells;
        let fleet = TestFleet::start(options)?;
        let demo: Slug = "demo".parse()?;
        let id = fleet.client()?.cluster(&demo, &demo).await?.id.to_string();
        Ok(DemoCluster { api: ApiClient::new(&fleet.kubeconfig()?)?, fleet, id, cells })
    }

    /// Creates a ConfigMap, and returns its revision.
    async fn create(&self, name: &str) -> Result<u64> {
        revision(
            &self.api.create(CONFIG_MAPS, &json!({"metadata": {"generateName": "c", "name": name}})).await?,
        )
    }

    /// Creates a ConfigMap through the replica on the cell `number`, which then queues the audit event.
    async fn create_through(&self, number: u8, name: &str) -> Result<()> {
        let address = self.fleet.cell_files(number).address("api")?;
        let api = ApiClient::new(&Kubeconfig { address, ..self.fleet.kubeconfig()? })?;
        api.create(CONFIG_MAPS, &json!({"metadata": {"name": name}})).await.map(drop)
    }

    /// Waits until the audit log has an event for the object `name`, and fails if it has two.
    async fn wait_for_one_event(&self, name: &str) -> Result<()> {
        let path = format!("/api/v1/organizations/demo/clusters/demo/audit-events?name={name}");
        let search = async || Ok(self.fleet.client()?.get::<Value>(&path).await?);
        let log = WAIT.until("the event is stored", search, |log| log["items"][0].is_object()).await?;
        ensure!(log["items"][1].is_null(), "the event was stored twice: {log}");
        Ok(())
    }

    /// Returns the revision of a change that is made right after a flush, and that a prompt flush would have backed up.
    /// It tries again, because a busy machine can make a link look slow.
    async fn write_until_a_change_waits(&self) -> Result<u64> {
        let attempt = async || {
            self.fleet.cli("history list --cluster demo --limit 1")?;
            let written = self.create("").await?;
            let started = Instant::now();
            while started.elapsed() < LONGER_THAN_PROMPT {
                tokio::time::sleep(Duration::from_millis(500)).await;
                ensure!(
                    self.backed_up_revision().await? < written,
                    "the change was flushed after {:?}",
                    started.elapsed()
                );
            }
            Ok(written)
        };
        WAIT.until_ok("a change waits for its flush", attempt).await
    }

    async fn backed_up_revision(&self) -> Result<u64> {
        let demo: Slug = "demo".parse()?;
        let points = self.fleet.client()?.restore_points(&demo, &demo).await?;
        Ok(points.windows.last().context("nothing is backed up")?.last.revision)
    }

    /// Returns the audit events that wait on the cells' disks.
    fn spooled_bytes(&self) -> Vec<u8> {
        let file = |number| self.cell_dir(number).join("audit-spool").join(&self.id);
        (1..=self.cells).flat_map(|number| fs::read(file(number)).unwrap_or_default()).collect()
    }

    fn cell_dir(&self, number: u8) -> PathBuf {
        self.fleet.data().join(format!("cells/cell-{number}"))
    }

    /// Returns the number of a cell that does not lead the cluster.
    fn follower(&self) -> Result<u8> {
        let routes: Value =
            serde_json::from_slice(&fs::read(self.fleet.data().join("gateway/routes.json"))?)?;
        let last = routes[self.fleet.kubeconfig()?.server_name][2].as_str().context("no route")?.parse()?;
        (1..=self.cells)
            .find(|number| self.fleet.cell_files(*number).address("api").ok() == Some(last))
            .context("no cell")
    }

    fn cell_pid(&self, number: u8) -> Result<Pid> {
        let config = self.fleet.cell_files(number).config_path();
        Ok(Pid::from_raw(
            *self.fleet.children(&config.to_string_lossy())?.first().context("the cell is not running")?,
        ))
    }

    fn json(&self, command: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.fleet.cli(&format!("{command} -o json"))?)?)
    }
}
