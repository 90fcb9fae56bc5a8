//! Tests the operator's store commands with the real binary: keys, quotas and inspection.

mod plugin;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use base_poll::Wait;
use dev_testkit::{ApiClient, FleetOptions, TestFleet};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::store::plugin::{FakeKms, KmsPlugin};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a runtime"));

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn keys_migrate_to_a_kms_rotate_under_load_and_survive_an_outage() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    fleet.stop()?;

    let socket = fleet.data().join("kms.sock");
    let kms = Arc::new(Mutex::new(FakeKms::default()));
    let set_keys = |keys: &[&'static str]| kms.lock().expect("no panic").keys = keys.to_vec();
    set_keys(&["first"]);
    let plugin = KmsPlugin::start(&socket, &kms)?;
    fleet.add_args(&["--kms-plugin", &format!("unix://{}", socket.display())]);
    fleet.restart()?;

    let written = under_load(&fleet, || {
        check_contains(run(&fleet, "fleet rewrap-keys")?, "0 rewrapped, 1 up to date")?;
        fs::remove_file(cell_dir(&fleet).join("key-encryption.key"))?;
        run(&fleet, "fleet cluster rotate-key demo")?;

        set_keys(&["second", "first"]);
        check_contains(run(&fleet, "fleet rewrap-keys")?, "1 rewrapped")?;
        set_keys(&["second"]);

        drop(plugin);
        check_fails(run(&fleet, "fleet cluster rotate-key demo"), "the KMS plug-in at")?;
        check_fails(run(&fleet, "fleet rewrap-keys"), "keep the old key-encryption key")?;
        create(&fleet, "during-the-outage").map(drop)
    })?;

    fleet.stop()?;
    fleet.restart()?;
    check_waiting_for_key(&fleet, &["the key-encryption key for cluster", "kms.sock", "second"])?;

    let _plugin = KmsPlugin::start(&socket, &kms)?;
    check_all_writes_present(&fleet, written)?;
    run(&fleet, "cluster create later").map(drop)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn key_file_rotates_under_load_and_a_missing_key_is_reported() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    let kek_file = cell_dir(&fleet).join("key-encryption.key");
    let data_key = cell_dir(&fleet).join(format!("store/checkpoints/{}.key", demo_id(&fleet)?));
    let old = fs::read_to_string(&kek_file)?;
    let new = format!("{}\n", "5a".repeat(32));
    let written = under_load(&fleet, || {
        fs::write(&kek_file, format!("{new}{old}"))?;
        check_contains(run(&fleet, "fleet rewrap-keys")?, "1 rewrapped")
    })?;

    fleet.stop()?;
    fs::write(&kek_file, old)?;
    fleet.restart()?;
    check_waiting_for_key(&fleet, &["the key-encryption key for cluster", "key-encryption.key"])?;
    fs::write(&kek_file, new)?;
    check_all_writes_present(&fleet, written)?;

    fleet.stop()?;
    fs::rename(&data_key, fleet.data().join("away"))?;
    fleet.restart()?;
    check_waiting_for_key(&fleet, &["the data key of cluster", ".key: the file is missing"])?;
    fs::rename(fleet.data().join("away"), &data_key)?;
    check_all_writes_present(&fleet, written)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn cell_without_clusters_picks_up_a_new_backup_key() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    run(&fleet, "cluster delete demo --purge --yes")?;
    let key = fleet.data().join("backup.key");
    let new = format!("{}\n", "5a".repeat(32));
    fs::write(&key, format!("{new}{}", fs::read_to_string(&key)?))?;
    run(&fleet, "fleet rewrap-keys")?;
    fs::write(&key, new)?;
    run(&fleet, "cluster create demo")?;
    run(&fleet, "cluster kubeconfig demo --at latest")?;
    fleet.stop()?;
    fleet.restart()?;
    run(&fleet, "cluster kubeconfig demo --at latest").map(drop)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn history_stays_readable_after_backup_key_rotation() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    let created = create(&fleet, "early")?;
    let old_revision = created["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;
    let view = format!("cluster kubeconfig demo --at {old_revision}");
    run(&fleet, &view)?;
    let key = fleet.data().join("backup.key");
    let new = format!("{}\n", "5a".repeat(32));
    fs::write(&key, format!("{new}{}", fs::read_to_string(&key)?))?;
    run(&fleet, "fleet rewrap-keys")?;
    fleet.stop()?;
    fs::write(&key, new)?;
    fleet.restart()?;
    run(&fleet, &view).map(drop)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn all_replicas_get_new_data_keys_under_load() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { cells: 3, ..FleetOptions::default() })?;
    let id = demo_id(&fleet)?;
    let key = |cell| fs::read(fleet.data().join(format!("cells/cell-{cell}/store/checkpoints/{id}.key")));
    let before = [key(1)?, key(2)?, key(3)?];
    let written = under_load(&fleet, || run(&fleet, "fleet cluster rotate-key demo").map(drop))?;
    for (cell, before) in (1..).zip(before) {
        let after = key(cell)?;
        ensure!(after != before && after.len() == before.len(), "cell {cell} still has its old key");
    }
    check_all_writes_present(&fleet, written)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn over_its_quota_a_cluster_raises_an_alarm_and_still_reads_and_deletes() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    create(&fleet, "before")?;
    check_contains(run(&fleet, "cluster storage demo")?, "none")?;

    run(&fleet, "fleet cluster set-quota demo --keys 100")?;
    fleet.stop()?;
    fleet.restart()?;
    let status: Value = serde_json::from_str(&run(&fleet, "cluster storage demo -o json")?)?;
    ensure!(status["keys"]["alarm"] == true && status["bytes"]["alarm"] == false, "{status}");
    check_fails(create(&fleet, "refused"), "its quota is 100; deleting still works")?;

    let usage: Value = serde_json::from_str(&run(&fleet, "cluster usage demo -o json")?)?;
    ensure!(
        usage["storage"]["quota_keys"] == 100 && usage["memory"]["used_bytes"].as_u64() > Some(0),
        "{usage}"
    );
    check_contains(run(&fleet, "cluster usage demo")?, "USER-AGENT")?;

    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    let metrics =
        RUNTIME.block_on(async { api.request(Method::GET, "/metrics").send().await?.text().await })?;
    check_contains(metrics, "apiserver_storage_quota_alarm{unit=\"keys\"} 1")?;
    for method in [Method::GET, Method::DELETE] {
        ensure!(RUNTIME.block_on(api.call(method, &format!("{MAPS}/before"), None))?.0 == 200);
    }

    check_fails(run(&fleet, "fleet cluster set-quota demo --keys 0"), "between 1 and")?;
    check_fails(run(&fleet, "fleet cluster set-quota demo --memory-mib 1"), "at least 16")?;
    check_contains(run(&fleet, "fleet cluster set-quota demo --memory-mib 300")?, "use 300 MiB of memory")?;
    check_contains(run(&fleet, "fleet cluster set-quota demo --memory-mib 0")?, "use 1 GiB of memory")?;

    check_contains(run(&fleet, "fleet cluster set-quota demo --keys 10000 --mib 1")?, "1 MiB in 10000 keys")?;
    check_contains(run(&fleet, "cluster storage demo")?, "none")?;
    create(&fleet, "after")?;
    let large = json!({"metadata": {"name": "large"}, "data": {"x": "x".repeat(1_000_000)}});
    check_fails(RUNTIME.block_on(api.create(MAPS, &large)), "its quota is 1048576")?;

    run(&fleet, "fleet cluster set-quota demo --keys 100")?;
    run(&fleet, "cluster delete demo --yes --timeout 60s").map(drop)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_namespace_with_a_job_is_deleted_under_a_lowered_quota() -> Result<()> {
    const JOBS: &str = "/apis/batch/v1/namespaces/going/jobs";

    let fleet = TestFleet::start(FleetOptions::default())?;
    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    let create_object = |path: &str, object: Value| RUNTIME.block_on(api.create(path, &object));

    let wait_until = |path: &str, condition: fn(&Value) -> bool| -> Result<()> {
        let read = || Ok(RUNTIME.block_on(api.call(Method::GET, path, None))?.1);
        Wait::up_to(Duration::from_secs(90)).every_ms(100).blocking_until(path, read, condition).map(drop)
    };

    create_object(MAPS, json!({"metadata": {"name": "large"}, "data": {"x": "x".repeat(1_040_000)}}))?;
    create_object("/api/v1/namespaces", json!({"metadata": {"name": "going"}}))?;
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x"}]});
    create_object(JOBS, json!({"metadata": {"name": "j"}, "spec": {"template": {"spec": pod}}}))?;
    wait_until(&format!("{JOBS}/j"), |job| job["status"]["active"] == 1)?;

    run(&fleet, "fleet cluster set-quota demo --mib 1")?;
    let grown = json!({"metadata": {"name": "large"}, "data": {"x": "x".repeat(1_040_100)}});
    ensure!(RUNTIME.block_on(api.call(Method::PUT, &format!("{MAPS}/large"), Some(&grown)))?.0 == 403);

    RUNTIME.block_on(api.call(Method::DELETE, "/api/v1/namespaces/going", None))?;
    wait_until("/api/v1/namespaces/going", |response| response["code"] == 404)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn inspecting_a_stopped_cell_changes_nothing() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    let dir = cell_dir(&fleet);
    let id = demo_id(&fleet)?;
    let inspect = |fleet: &TestFleet, extra_args: &str| {
        run(fleet, &format!("cell inspect {} {extra_args}", dir.display()))
    };
    let deleted = create(&fleet, "gone")?;
    let old_revision = deleted["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;
    // Rotation writes a checkpoint, so the inspection reads both a checkpoint and the log.
    run(&fleet, "fleet cluster rotate-key demo")?;
    create(&fleet, "kept")?;
    RUNTIME.block_on(ApiClient::new(&fleet.kubeconfig()?)?.call(
        Method::DELETE,
        &format!("{MAPS}/gone"),
        None,
    ))?;
    check_fails(inspect(&fleet, ""), "is in use by process")?;
    fleet.stop()?;

    // Add a new key-encryption key. A normal start would now rewrap the data key.
    let key = dir.join("key-encryption.key");
    fs::write(&key, format!("{}\n{}", "5a".repeat(32), fs::read_to_string(&key)?))?;
    let before = modification_times(&dir.join("store"))?;
    let inspect_demo = |extra_args: &str| inspect(&fleet, &format!("--cluster {id} {extra_args}"));
    check_contains(inspect(&fleet, "")?, &id)?;
    let keys = inspect_demo("--prefix /registry/configmaps/default/")?;
    ensure!(
        keys.contains("/default/kept") && !keys.contains("gone") && !keys.contains("kube-system"),
        "{keys}"
    );
    check_contains(inspect_demo("--key /registry/configmaps/default/kept")?, "value of kept")?;
    check_fails(inspect_demo("--key /registry/configmaps/default/gone"), "there is no key")?;
    check_contains(
        inspect_demo(&format!("--key /registry/configmaps/default/gone --revision {old_revision}"))?,
        "value of gone",
    )?;
    check_fails(inspect_demo("--revision 999999"), "is ahead of")?;
    check_fails(inspect_demo("--key /registry/_keys/ca.key"), "private keys are not shown")?;
    fs::remove_file(&key)?;
    check_fails(inspect_demo(""), "the key-encryption key for cluster")?;
    check_fails(inspect(&fleet, ""), "1 of 1 replicas cannot be read")?;
    ensure!(modification_times(&dir.join("store"))? == before && !key.exists(), "something was written");
    Ok(())
}

/// Runs `work` while a writer creates objects, none of which may fail. Returns the number of objects created.
fn under_load(fleet: &TestFleet, work: impl FnOnce() -> Result<()>) -> Result<usize> {
    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    let done = Arc::new(AtomicBool::new(false));
    let stop = done.clone();
    let writer = RUNTIME.spawn(async move {
        let mut written = 0;
        while written == 0 || !stop.load(Ordering::Relaxed) {
            api.create(MAPS, &json!({"metadata": {"name": format!("w{written}"), "labels": {"load": ""}}}))
                .await?;
            written += 1;
        }
        anyhow::Ok(written)
    });
    let result = work();
    done.store(true, Ordering::Relaxed);
    fleet.with_diagnostics(result.and(RUNTIME.block_on(writer)?))
}

/// Checks that the operator learns which key is missing, that the tenant learns only that a key is missing,
/// and that no corruption is reported.
fn check_waiting_for_key(fleet: &TestFleet, expected: &[&str]) -> Result<()> {
    let output = fleet.startup_output.join("\n");
    expected.iter().try_for_each(|word| check_contains(output.clone(), word))?;
    ensure!(!output.contains("damage") && !output.contains("from a backup"), "{output}");
    check_fails(run(fleet, "cluster storage demo"), "encryption key is not available")
}

fn check_all_writes_present(fleet: &TestFleet, written: usize) -> Result<()> {
    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    let read = || RUNTIME.block_on(api.get(&format!("{MAPS}?labelSelector=load")));
    let wait = Wait::up_to(Duration::from_secs(60)).every_ms(100);
    let list = fleet.with_diagnostics(wait.blocking_until_ok("the cluster serves", read))?;
    let count = list["items"].as_array().map(Vec::len);
    ensure!(count == Some(written), "{count:?} of {written} objects");
    Ok(())
}

fn modification_times(store: &Path) -> Result<BTreeMap<PathBuf, SystemTime>> {
    let mut times = BTreeMap::new();
    for file in fs::read_dir(store)?
        .chain(fs::read_dir(store.join("log"))?)
        .chain(fs::read_dir(store.join("checkpoints"))?)
    {
        let file = file?;
        times.insert(file.path(), file.metadata()?.modified()?);
    }
    Ok(times)
}

fn create(fleet: &TestFleet, name: &str) -> Result<Value> {
    let body = json!({"metadata": {"name": name}, "data": {"x": format!("value of {name}")}});
    RUNTIME.block_on(ApiClient::new(&fleet.kubeconfig()?)?.create(MAPS, &body))
}

fn cell_dir(fleet: &TestFleet) -> PathBuf {
    fleet.data().join("cells/cell-1")
}

fn demo_id(fleet: &TestFleet) -> Result<String> {
    let cluster: Value = serde_json::from_str(&run(fleet, "cluster get demo -o json")?)?;
    Ok(cluster["id"].as_str().context("no id")?.to_owned())
}

fn run(fleet: &TestFleet, args: &str) -> Result<String> {
    fleet.roadstead(&args.split_whitespace().collect::<Vec<_>>()).with_context(|| args.to_owned())
}

fn check_contains(text: String, expected: &str) -> Result<()> {
    ensure!(text.contains(expected), "{expected:?} is not in {text}");
    Ok(())
}

fn check_fails(outcome: Result<impl Debug>, expected: &str) -> Result<()> {
    match outcome {
        Ok(response) => bail!("expected an error with {expected:?}, got {response:?}"),
        Err(error) => check_contains(format!("{error:#}"), expected),
    }
}
