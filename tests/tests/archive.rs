//! Backup and history through the real binary: restore, fork, undo and view, and what they do when a cell dies or
//! the archive is damaged.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base_ids::Slug;
use dev_testkit::{ApiClient, Fleet, Kubeconfig, Kubectl, Options};
use fleet_model::archive::Point;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use reqwest::Method;
use serde_json::{Value, json};

const PATIENCE: Duration = Duration::from_secs(90);
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const WEBHOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_viewed_forked_and_restored_and_nobody_gets_back_in() -> Result<()> {
    let mut fleet = Fleet::start(Options::default())?;
    let demo = Cluster::open(&fleet, "demo")?;
    demo.api.create(ACCOUNTS, &named("robot")).await?;
    demo.bind("robot", "cluster-admin").await?;
    let token = demo.token("robot").await?;
    cli(&fleet, "join-command demo")?;
    demo.api.create("/api/v1/nodes", &named("machine")).await?;
    demo.api.create(WEBHOOKS, &named("hook")).await?;
    let then = demo.create("old").await?;
    let name: Slug = "demo".parse()?;
    let time = fleet.client()?.restore_point(&name, &name, Point::Revision(then)).await?.time;
    demo.delete(&format!("{CONFIG_MAPS}/old")).await?;
    let later = demo.create("new").await?;

    // The past is read with any client, by the rights of today.
    let view = fleet.data().join("view.kubeconfig");
    fs::write(&view, cli(&fleet, &format!("view demo --at {time}"))?)?;
    let listed = Kubectl::new(&view).ok("get configmaps")?;
    ensure!(listed.contains("old") && !listed.contains("new"), "{listed}");
    let past = format!("/history/{then}{CONFIG_MAPS}");
    assert_eq!(demo.api.call(Method::POST, &past, Some(&named("x"))).await?.0, 405);
    assert_eq!(demo.code(&format!("{past}?watch=1")).await?, 405);
    assert_eq!(demo.code(&format!("/history/99999999{CONFIG_MAPS}")).await?, 410);
    assert_eq!(demo.code_for(&token, &past).await?, 200);
    demo.delete(&format!("{BINDINGS}/cluster-admin-robot")).await?;
    demo.bind("robot", "system:kube-controller-manager").await?;
    assert_eq!((demo.code_for(&token, CONFIG_MAPS).await?, demo.code_for(&token, &past).await?), (200, 403));

    cli(&fleet, &format!("fork demo copy --at {then}"))?;
    let copy = Cluster::open(&fleet, "copy")?;
    assert_eq!(copy.names().await?, ["old"]);
    assert_ne!(copy.config.ca_pem, demo.config.ca_pem);
    assert_eq!(copy.code_for(&token, CONFIG_MAPS).await?, 401);
    for path in ["/api/v1/nodes", "/api/v1/secrets", WEBHOOKS] {
        assert_ne!(demo.api.get(path).await?["items"], json!([]), "{path}");
        assert_eq!(copy.api.get(path).await?["items"], json!([]), "{path}");
    }
    let root = format!("{CONFIG_MAPS}/kube-root-ca.crt");
    until("the fork to publish its own CA", async || {
        Ok(copy.api.get(&root).await?["data"]["ca.crt"] == *copy.config.ca_pem)
    })
    .await?;

    demo.delete(&format!("{ACCOUNTS}/robot")).await?;
    demo.delete("/api/v1/namespaces/kube-system/secrets").await?;
    let done = json(&fleet, &format!("restore demo --to {time}"))?;
    fleet.kill()?;
    fleet.start_again()?;
    let demo = Cluster::open(&fleet, "demo")?;
    assert_eq!(demo.names().await?, ["old"]);
    ensure!(revision(&demo.api.get(&format!("{CONFIG_MAPS}/old")).await?)? > later, "revisions decreased");
    let watched = format!("{CONFIG_MAPS}?watch=1&timeoutSeconds=1&resourceVersion={later}");
    let events = demo.api.request(Method::GET, &watched).send().await?.text().await?;
    ensure!(events.contains("DELETED") && events.contains("ADDED"), "{events}");
    assert_eq!(demo.code(&format!("{ACCOUNTS}/robot")).await?, 200);
    assert_eq!(demo.code(&format!("{BINDINGS}/cluster-admin-robot")).await?, 404);
    assert_eq!(demo.api.get("/api/v1/secrets").await?["items"], json!([]));
    cli(&fleet, &format!("restore demo --to {then} --with-rbac"))?;
    assert_eq!(demo.code_for(&demo.token("robot").await?, &past).await?, 200);
    assert_eq!(demo.code_for(&token, CONFIG_MAPS).await?, 401);

    // A restore is history like any other.
    cli(&fleet, &format!("restore demo --to {}", done["previous_revision"]))?;
    assert_eq!(demo.names().await?, ["new"]);
    a_deleted_namespace_comes_back(&fleet, &demo).await
}

async fn a_deleted_namespace_comes_back(fleet: &Fleet, demo: &Cluster) -> Result<()> {
    const SHOP: &str = "/api/v1/namespaces/shop";
    let kubectl = fleet.kubectl();
    kubectl.ok("create namespace shop")?;
    kubectl.ok("-n shop create deployment web --image=web --replicas=2")?;
    let services = format!("{SHOP}/services");
    let service = json!({"metadata": {"name": "web"}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    let service = demo.api.create(&services, &service).await?;
    let has_pods = async || Ok(demo.api.get(&format!("{SHOP}/pods")).await?["items"][1].is_object());
    until("pods", &has_pods).await?;
    refused(fleet, "undelete demo namespace shop", "no deletion to undo")?;
    demo.delete(SHOP).await?;
    until("the namespace to be deleted", async || Ok(demo.code(SHOP).await? == 404)).await?;
    demo.delete(&format!("{CONFIG_MAPS}/new")).await?;
    demo.create("since").await?;

    cli(fleet, "undelete demo namespace shop")?;
    until("new pods", &has_pods).await?;
    assert_eq!(demo.api.get(&format!("{services}/web")).await?["spec"], service["spec"]);
    let rival = json!({"metadata": {"name": "rival"}, "spec": service["spec"]});
    assert_eq!(
        demo.api.call(Method::POST, &services, Some(&rival)).await?.0,
        422,
        "its address must be allocated again"
    );
    assert_eq!(demo.names().await?, ["since"]);
    cli(fleet, "undelete demo cm new")?;
    assert_eq!(demo.names().await?, ["new", "since"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_archive_harms_nothing_and_a_good_one_outlives_the_cell() -> Result<()> {
    let mut fleet = Fleet::start(Options::default())?;
    let demo = Cluster::open(&fleet, "demo")?;
    let then = demo.create("first").await?;
    demo.create("second").await?;
    cli(&fleet, "fork demo other")?;
    let all_refused = |why: &str| {
        refused(&fleet, &format!("restore demo --to {then}"), why)?;
        refused(&fleet, &format!("fork demo never --at {then}"), why)
    };
    refused(&fleet, "restore demo --to 99999999", "is not in the backup, which contains revisions")?;
    refused(&fleet, "restore demo --to 3", "is not in the backup")?;
    refused(&fleet, "fork demo never --at 2001-01-01T00:00:00Z", "is not in the backup")?;
    refused(&fleet, "restore demo --to 2999-01-01T00:00:00Z", "is in the future")?;

    // Hibernating flushes, and then nothing writes to the files.
    let other = Cluster::open(&fleet, "other")?;
    let last = other.create("last").await?;
    cli(&fleet, "hibernate other")?;
    ensure!(archived(&fleet, "other")? >= last, "hibernated with changes that are not backed up");
    let (archive, other_archive) = (folder(&fleet, "demo")?, folder(&fleet, "other")?);
    let mut files = fs::read_dir(&archive)?.flatten().map(|file| file.path());
    let snapshot = files.find(|file| file.to_string_lossy().contains("snapshot")).context("no snapshot")?;
    let mut altered = fs::read(&snapshot)?;
    let truncated = altered[..altered.len() / 2].to_vec();
    altered[100] ^= 1;
    for (file, bytes, why) in [
        (&archive.join("key"), fs::read(other_archive.join("key"))?, "a key that this fleet does not have"),
        (&snapshot, altered, "was altered or truncated"),
        (&snapshot, truncated, "was altered or truncated"),
    ] {
        let whole = fs::read(file)?;
        fs::write(file, bytes)?;
        all_refused(why)?;
        fs::write(file, whole)?;
    }
    fs::rename(fleet.data().join("archive"), fleet.data().join("away"))?;
    all_refused("backup store is unreachable")?;
    demo.create("third").await?;
    fs::rename(fleet.data().join("away"), fleet.data().join("archive"))?;
    assert_eq!(demo.names().await?, ["first", "second", "third"]);
    refused(&fleet, "get never", "no such cluster")?;

    cli(&fleet, "delete other")?;
    let receipts = json(&fleet, "receipts")?;
    ensure!(
        !other_archive.exists() && receipts["items"][0]["resources"][1]["kind"] == "archive",
        "{receipts}"
    );

    let (last, written) = (demo.create("very-last").await?, Instant::now());
    until("the automatic backup", async || Ok(archived(&fleet, "demo")? >= last)).await?;
    // Twice what is promised, for a debug build on a busy machine; the bench has the figure.
    ensure!(written.elapsed() < Duration::from_secs(20), "backed up after {:?}", written.elapsed());
    fleet.kill()?;
    fs::remove_dir_all(fleet.data().join("cells/cell-1/store"))?;
    fs::remove_file(fleet.data().join("cells/cell-1/provider.key"))?;
    fleet.start_again()?;
    refused(&fleet, "restore demo --to latest", "fork it from its backup")?;
    cli(&fleet, "fork demo rescued")?;
    assert_eq!(Cluster::open(&fleet, "rescued")?.names().await?, ["first", "second", "third", "very-last"]);

    until("the cluster to be reported as unavailable", async || {
        Ok(cli(&fleet, "get demo")?.contains("unavailable"))
    })
    .await?;
    cli(&fleet, "delete demo --timeout 90s")?;
    let receipts = json(&fleet, "receipts")?.to_string();
    ensure!(!archive.exists() && receipts.contains("remain at the cloud provider"), "{receipts}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_its_cells_die_in_is_finished_by_the_next_leader() -> Result<()> {
    // Several commands' worth.
    const LARGE: usize = 24;
    let fleet = Fleet::start(Options { cells: 3, ..Options::default() })?;
    let demo = Cluster::open(&fleet, "demo")?;
    let empty = demo.create("small").await?;
    let mut full = empty;
    for number in 10..10 + LARGE {
        let large =
            json!({"metadata": {"name": format!("large-{number}")}, "data": {"x": "x".repeat(300_000)}});
        full = revision(&demo.api.create(CONFIG_MAPS, &large).await?)?;
    }
    let was_resumed = || {
        let log =
            |cell| fs::read_to_string(fleet.data().join(format!("logs/cell-{cell}.log"))).unwrap_or_default();
        (1..=3).any(|cell| log(cell).contains("finishing an interrupted restore"))
    };
    // Until a kill has come in time.
    for attempt in 0.. {
        until("a restore", async || cli(&fleet, &format!("restore demo --to {empty}")).map(|_| true)).await?;
        // Which also archives the deletions: rings have no room for both them and the restore.
        cli(&fleet, "view demo --at latest")?;
        let cells = fleet.children("cell")?;
        let first = format!("{CONFIG_MAPS}?watch=1&fieldSelector=metadata.name=large-10");
        let metadata_only = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
        let mut watch = demo.api.request(Method::GET, &first).header("accept", metadata_only).send().await?;
        let mut restore =
            fleet.command("cluster").args(["restore", "demo", "--to", &full.to_string()]).spawn()?;
        watch.chunk().await?;
        cells.into_iter().try_for_each(|cell| kill(Pid::from_raw(cell), Signal::SIGKILL))?;
        restore.wait()?;
        let last = format!("{CONFIG_MAPS}/large-{}", 9 + LARGE);
        fleet.explain(until("the restore to finish", async || Ok(demo.code(&last).await? == 200)).await)?;
        if was_resumed() {
            break;
        }
        ensure!(attempt < 5, "every restore finished before its cells were killed");
    }
    assert_eq!(demo.names().await?.len(), LARGE + 1);
    let last = revision(&demo.api.create("/api/v1/namespaces", &named("after")).await?)?;
    let account = "/api/v1/namespaces/after/serviceaccounts/default";
    until("the controllers", async || Ok(demo.code(account).await? == 200)).await?;
    until("the new leader's backup", async || Ok(archived(&fleet, "demo")? >= last)).await?;
    let windows = json(&fleet, "restore-points demo")?;
    ensure!(windows["items"][1].is_null(), "history has a gap: {windows}");
    cli(&fleet, &format!("fork demo copy --replicas 3 --at {empty}"))?;
    assert_eq!(Cluster::open(&fleet, "copy")?.names().await?, ["small"]);
    Ok(())
}

struct Cluster {
    config: Kubeconfig,
    api: ApiClient,
}

impl Cluster {
    fn open(fleet: &Fleet, name: &str) -> Result<Cluster> {
        let config = Kubeconfig::parse(&cli(fleet, &format!("kubeconfig {name}"))?)?;
        Ok(Cluster { api: ApiClient::new(&config)?, config })
    }

    /// The revision of a new ConfigMap.
    async fn create(&self, name: &str) -> Result<u64> {
        revision(&self.api.create(CONFIG_MAPS, &named(name)).await?)
    }

    async fn delete(&self, path: &str) -> Result<()> {
        let (code, body) = self.api.call(Method::DELETE, path, None).await?;
        ensure!(code == 200, "DELETE {path}: {body}");
        Ok(())
    }

    /// Of the ConfigMaps that the test has made.
    async fn names(&self) -> Result<Vec<String>> {
        let list =
            self.api.get(&format!("{CONFIG_MAPS}?fieldSelector=metadata.name!=kube-root-ca.crt")).await?;
        let items = list["items"].as_array().into_iter().flatten();
        Ok(items.filter_map(|item| item["metadata"]["name"].as_str().map(str::to_owned)).collect())
    }

    async fn code(&self, path: &str) -> Result<u16> {
        Ok(self.api.call(Method::GET, path, None).await?.0)
    }

    async fn code_for(&self, token: &str, path: &str) -> Result<u16> {
        let request = ApiClient::anonymous(&self.config)?.request(Method::GET, path);
        Ok(request.bearer_auth(token).send().await?.status().as_u16())
    }

    async fn bind(&self, account: &str, role: &str) -> Result<Value> {
        let binding = json!({"metadata": {"name": format!("{role}-{account}")},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": account}]});
        self.api.create(BINDINGS, &binding).await
    }

    async fn token(&self, account: &str) -> Result<String> {
        let made = self.api.create(&format!("{ACCOUNTS}/{account}/token"), &json!({"spec": {}})).await?;
        Ok(made["status"]["token"].as_str().context("no token")?.to_owned())
    }
}

/// `roadstead cluster WORDS`
fn cli(fleet: &Fleet, words: &str) -> Result<String> {
    fleet
        .roadstead(&["cluster"].into_iter().chain(words.split(' ')).collect::<Vec<_>>())
        .context(words.to_owned())
}

fn json(fleet: &Fleet, words: &str) -> Result<Value> {
    Ok(serde_json::from_str(&cli(fleet, &format!("{words} -o json"))?)?)
}

fn refused(fleet: &Fleet, words: &str, why: &str) -> Result<()> {
    match cli(fleet, words) {
        Err(error) if format!("{error:#}").contains(why) => Ok(()),
        outcome => bail!("`{words}` should fail with {why:?}: {outcome:?}"),
    }
}

/// The newest revision in a cluster's archive.
fn archived(fleet: &Fleet, name: &str) -> Result<u64> {
    let windows = json(fleet, &format!("restore-points {name}"))?;
    windows["items"]
        .as_array()
        .and_then(|all| all.last()?["last"]["revision"].as_u64())
        .context("nothing is backed up")
}

fn folder(fleet: &Fleet, name: &str) -> Result<PathBuf> {
    Ok(fleet
        .data()
        .join("archive")
        .join(json(fleet, &format!("get {name}"))?["id"].as_str().context("no id")?))
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn revision(object: &Value) -> Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?.parse()?)
}

async fn until(what: &str, holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match holds().await {
            Ok(true) => return Ok(()),
            last => ensure!(Instant::now() < deadline, "timed out waiting for {what}: {last:?}"),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
