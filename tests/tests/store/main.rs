//! What an operator does with clusters' stores, through the real binary: keys, quotas, looking inside.

mod plugin;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use dev_testkit::{ApiClient, Fleet, Options};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::plugin::{Kms, Plugin};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a runtime"));

#[test]
fn keys_move_into_a_kms_are_rotated_under_load_and_outlast_an_outage() -> Result<()> {
    let mut fleet = Fleet::start(Options::default())?;
    fleet.stop()?;
    let (socket, kms) = (fleet.data().join("kms.sock"), Arc::new(Mutex::new(Kms::default())));
    let set_keys = |keys: &[&'static str]| kms.lock().expect("no panic").keys = keys.to_vec();
    set_keys(&["first"]);
    let plugin = Plugin::start(&socket, &kms)?;
    fleet.add_words(&["--kms-plugin", &format!("unix://{}", socket.display())]);
    fleet.start_again()?;
    let written = under_load(&fleet, || {
        says(run(&fleet, "store rewrap")?, "0 rewrapped, 1 up to date")?;
        fs::remove_file(cell(&fleet).join("provider.key"))?;
        run(&fleet, "store rotate-key demo")?;
        set_keys(&["second", "first"]);
        says(run(&fleet, "store rewrap")?, "1 rewrapped")?;
        set_keys(&["second"]);
        drop(plugin);
        fails(run(&fleet, "store rotate-key demo"), "the KMS plug-in at")?;
        fails(run(&fleet, "store rewrap"), "keep the old key-encryption key")?;
        create(&fleet, "during-the-outage").map(drop)
    })?;
    fleet.stop()?;
    fleet.start_again()?;
    waits_for_a_key(&fleet, &["the key-encryption key for cluster", "kms.sock", "second"])?;
    let _plugin = Plugin::start(&socket, &kms)?;
    comes_back_with(&fleet, written)?;
    run(&fleet, "cluster create later").map(drop)
}

#[test]
fn a_key_file_is_rotated_under_load_and_a_missing_key_is_named() -> Result<()> {
    let mut fleet = Fleet::start(Options::default())?;
    let provider_key = cell(&fleet).join("provider.key");
    let data_key = cell(&fleet).join(format!("store/checkpoints/{}.key", demo_id(&fleet)?));
    let (old, new) = (fs::read_to_string(&provider_key)?, format!("{}\n", "5a".repeat(32)));
    let written = under_load(&fleet, || {
        fs::write(&provider_key, format!("{new}{old}"))?;
        says(run(&fleet, "store rewrap")?, "1 rewrapped")
    })?;

    fleet.stop()?;
    fs::write(&provider_key, old)?;
    fleet.start_again()?;
    waits_for_a_key(&fleet, &["the key-encryption key for cluster", "provider.key"])?;
    fs::write(&provider_key, new)?;
    comes_back_with(&fleet, written)?;

    fleet.stop()?;
    fs::rename(&data_key, fleet.data().join("away"))?;
    fleet.start_again()?;
    waits_for_a_key(&fleet, &["the data key of cluster", ".key: the file is missing"])?;
    fs::rename(fleet.data().join("away"), &data_key)?;
    comes_back_with(&fleet, written)
}

#[test]
fn a_cell_without_clusters_learns_of_a_new_archive_key() -> Result<()> {
    let mut fleet = Fleet::start(Options::default())?;
    run(&fleet, "cluster delete demo --wait")?;
    let (key, new) = (fleet.data().join("archive.key"), format!("{}\n", "5a".repeat(32)));
    fs::write(&key, format!("{new}{}", fs::read_to_string(&key)?))?;
    run(&fleet, "store rewrap")?;
    fs::write(&key, new)?;
    run(&fleet, "cluster create demo")?;
    run(&fleet, "cluster view demo --at latest")?;
    fleet.stop()?;
    fleet.start_again()?;
    run(&fleet, "cluster view demo --at latest").map(drop)
}

#[test]
fn history_outlives_the_archive_key_that_it_was_written_under() -> Result<()> {
    let mut fleet = Fleet::start(Options::default())?;
    let made = create(&fleet, "early")?;
    let then = made["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;
    let view = format!("cluster view demo --at {then}");
    run(&fleet, &view)?;
    let (key, new) = (fleet.data().join("archive.key"), format!("{}\n", "5a".repeat(32)));
    fs::write(&key, format!("{new}{}", fs::read_to_string(&key)?))?;
    run(&fleet, "store rewrap")?;
    fleet.stop()?;
    fs::write(&key, new)?;
    fleet.start_again()?;
    run(&fleet, &view).map(drop)
}

#[test]
fn all_replicas_get_new_data_keys_under_load() -> Result<()> {
    let fleet = Fleet::start(Options { cells: 3, ..Options::default() })?;
    let id = demo_id(&fleet)?;
    let key = |cell| fs::read(fleet.data().join(format!("cells/cell-{cell}/store/checkpoints/{id}.key")));
    let before = [key(1)?, key(2)?, key(3)?];
    let written = under_load(&fleet, || run(&fleet, "store rotate-key demo").map(drop))?;
    for (cell, before) in (1..).zip(before) {
        let after = key(cell)?;
        ensure!(after != before && after.len() == before.len(), "cell {cell} still has its old key");
    }
    comes_back_with(&fleet, written)
}

#[test]
fn over_its_quota_a_cluster_raises_an_alarm_and_still_reads_and_deletes() -> Result<()> {
    let mut fleet = Fleet::start(Options::default())?;
    create(&fleet, "before")?;
    says(run(&fleet, "store status demo")?, "none")?;
    run(&fleet, "store quota demo --keys 100")?;
    fleet.stop()?;
    fleet.start_again()?;
    let status: Value = serde_json::from_str(&run(&fleet, "store status demo -o json")?)?;
    ensure!(status["keys"]["alarm"] == true && status["bytes"]["alarm"] == false, "{status}");
    fails(create(&fleet, "refused"), "its quota is 100; deleting still works")?;
    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    let metrics =
        RUNTIME.block_on(async { api.request(Method::GET, "/metrics").send().await?.text().await })?;
    says(metrics, "apiserver_storage_quota_alarm{unit=\"keys\"} 1")?;
    for method in [Method::GET, Method::DELETE] {
        ensure!(RUNTIME.block_on(api.call(method, &format!("{MAPS}/before"), None))?.0 == 200);
    }
    fails(run(&fleet, "store quota demo --keys 0"), "between 1 and")?;
    says(run(&fleet, "store quota demo --keys 10000 --mib 1")?, "none")?;
    create(&fleet, "after")?;
    let large = json!({"metadata": {"name": "large"}, "data": {"x": "x".repeat(1_000_000)}});
    fails(RUNTIME.block_on(api.create(MAPS, &large)), "its quota is 1048576")?;
    run(&fleet, "store quota demo --keys 100")?;
    run(&fleet, "cluster delete demo --wait --timeout 60s").map(drop)
}

#[test]
fn a_namespace_with_a_job_is_deleted_under_a_lowered_quota() -> Result<()> {
    const JOBS: &str = "/apis/batch/v1/namespaces/going/jobs";
    let fleet = Fleet::start(Options::default())?;
    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    let make = |path: &str, object: Value| RUNTIME.block_on(api.create(path, &object));
    let until = |path: &str, holds: fn(&Value) -> bool| -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(90);
        loop {
            let (_, found) = RUNTIME.block_on(api.call(Method::GET, path, None))?;
            if holds(&found) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{found}");
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    make(MAPS, json!({"metadata": {"name": "large"}, "data": {"x": "x".repeat(1_040_000)}}))?;
    make("/api/v1/namespaces", json!({"metadata": {"name": "going"}}))?;
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x"}]});
    make(JOBS, json!({"metadata": {"name": "j"}, "spec": {"template": {"spec": pod}}}))?;
    until(&format!("{JOBS}/j"), |job| job["status"]["active"] == 1)?;
    run(&fleet, "store quota demo --mib 1")?;
    let grown = json!({"metadata": {"name": "large"}, "data": {"x": "x".repeat(1_040_100)}});
    ensure!(RUNTIME.block_on(api.call(Method::PUT, &format!("{MAPS}/large"), Some(&grown)))?.0 == 403);
    RUNTIME.block_on(api.call(Method::DELETE, "/api/v1/namespaces/going", None))?;
    until("/api/v1/namespaces/going", |answer| answer["code"] == 404)
}

#[test]
fn a_stopped_cell_is_inspected_and_left_as_it_was() -> Result<()> {
    let mut fleet = Fleet::start(Options::default())?;
    let (folder, id) = (cell(&fleet), demo_id(&fleet)?);
    let inspect =
        |fleet: &Fleet, more: &str| run(fleet, &format!("cell inspect {} {more}", folder.display()));
    let gone = create(&fleet, "gone")?;
    let then = gone["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;
    // So that both a checkpoint and the log are read.
    run(&fleet, "store rotate-key demo")?;
    create(&fleet, "kept")?;
    RUNTIME.block_on(ApiClient::new(&fleet.kubeconfig()?)?.call(
        Method::DELETE,
        &format!("{MAPS}/gone"),
        None,
    ))?;
    fails(inspect(&fleet, ""), "is in use by process")?;
    fleet.stop()?;

    // Where a start would wrap the data key anew.
    let key = folder.join("provider.key");
    fs::write(&key, format!("{}\n{}", "5a".repeat(32), fs::read_to_string(&key)?))?;
    let before = changed_at(&folder.join("store"))?;
    let of_demo = |more: &str| inspect(&fleet, &format!("--cluster {id} {more}"));
    says(inspect(&fleet, "")?, &id)?;
    let keys = of_demo("--prefix /registry/configmaps/default/")?;
    ensure!(
        keys.contains("/default/kept") && !keys.contains("gone") && !keys.contains("kube-system"),
        "{keys}"
    );
    says(of_demo("--key /registry/configmaps/default/kept")?, "value of kept")?;
    fails(of_demo("--key /registry/configmaps/default/gone"), "there is no key")?;
    says(of_demo(&format!("--key /registry/configmaps/default/gone --revision {then}"))?, "value of gone")?;
    fails(of_demo("--revision 999999"), "is ahead of")?;
    fails(of_demo("--key /registry/_keys/ca.key"), "private keys are not shown")?;
    fs::remove_file(&key)?;
    fails(of_demo(""), "the key-encryption key for cluster")?;
    fails(inspect(&fleet, ""), "1 of 1 replicas cannot be read")?;
    ensure!(changed_at(&folder.join("store"))? == before && !key.exists(), "something was written");
    Ok(())
}

/// Runs `work` beside a writer of which no request may fail; says how many it made.
fn under_load(fleet: &Fleet, work: impl FnOnce() -> Result<()>) -> Result<usize> {
    let (api, done) = (ApiClient::new(&fleet.kubeconfig()?)?, Arc::new(AtomicBool::new(false)));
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
    let worked = work();
    done.store(true, Ordering::Relaxed);
    fleet.explain(worked.and(RUNTIME.block_on(writer)?))
}

/// The operator is told which key, the tenant that it is a key, and nobody of damage.
fn waits_for_a_key(fleet: &Fleet, words: &[&str]) -> Result<()> {
    let said = fleet.said.join("\n");
    words.iter().try_for_each(|word| says(said.clone(), word))?;
    ensure!(!said.contains("damage") && !said.contains("from a backup"), "{said}");
    fails(run(fleet, "store status demo"), "encryption key is not available")
}

fn comes_back_with(fleet: &Fleet, written: usize) -> Result<()> {
    let (api, started) = (ApiClient::new(&fleet.kubeconfig()?)?, Instant::now());
    let list = loop {
        match RUNTIME.block_on(api.get(&format!("{MAPS}?labelSelector=load"))) {
            Err(_) if started.elapsed() < Duration::from_secs(60) => {
                std::thread::sleep(Duration::from_millis(100))
            }
            list => break fleet.explain(list)?,
        }
    };
    let found = list["items"].as_array().map(Vec::len);
    ensure!(found == Some(written), "{found:?} of {written} objects");
    Ok(())
}

fn changed_at(store: &Path) -> Result<BTreeMap<PathBuf, SystemTime>> {
    let mut all = BTreeMap::new();
    for file in fs::read_dir(store)?
        .chain(fs::read_dir(store.join("log"))?)
        .chain(fs::read_dir(store.join("checkpoints"))?)
    {
        let file = file?;
        all.insert(file.path(), file.metadata()?.modified()?);
    }
    Ok(all)
}

fn create(fleet: &Fleet, name: &str) -> Result<Value> {
    let body = json!({"metadata": {"name": name}, "data": {"x": format!("value of {name}")}});
    RUNTIME.block_on(ApiClient::new(&fleet.kubeconfig()?)?.create(MAPS, &body))
}

fn cell(fleet: &Fleet) -> PathBuf {
    fleet.data().join("cells/cell-1")
}

fn demo_id(fleet: &Fleet) -> Result<String> {
    let cluster: Value = serde_json::from_str(&run(fleet, "cluster get demo -o json")?)?;
    Ok(cluster["id"].as_str().context("no id")?.to_owned())
}

fn run(fleet: &Fleet, words: &str) -> Result<String> {
    fleet.roadstead(&words.split_whitespace().collect::<Vec<_>>()).with_context(|| words.to_owned())
}

fn says(text: String, words: &str) -> Result<()> {
    ensure!(text.contains(words), "{words:?} is not in {text}");
    Ok(())
}

fn fails(outcome: Result<impl Debug>, words: &str) -> Result<()> {
    match outcome {
        Ok(answer) => bail!("expected an error with {words:?}, got {answer:?}"),
        Err(error) => says(format!("{error:#}"), words),
    }
}
