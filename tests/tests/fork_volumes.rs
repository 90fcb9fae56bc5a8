//! Tests forks, restores and undeletes with data, on the `local` cloud provider.
//!
//! Requires root, loop devices and Debian's packages (`cargo xtask packages`). No images are pulled.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::postgres_pod::{self, first_query, kubectl_for, query};
use dev_testkit::{FleetOptions, Kubectl, TestFleet, guest};
use serde_json::Value;

use crate::cluster_copies::{purge, revision, set_snapshots, stored_ids};

const TIMEOUT: Duration = Duration::from_secs(240);

/// Commits one row after the other, until the server ends it.
const WRITER: &str =
    "DO $$ BEGIN LOOP INSERT INTO orders DEFAULT VALUES; COMMIT; PERFORM pg_sleep(0.002); END LOOP; END $$";

fn wait_for_stored(fleet: &TestFleet, count: usize) -> Result<()> {
    let goal = format!("the provider has {count} volumes and snapshots");
    Wait::up_to(TIMEOUT).blocking_until(&goal, || stored_ids(fleet), |ids| ids.len() == count).map(drop)
}

fn volume_id(kubectl: &Kubectl) -> Result<String> {
    let claim = "-n shop get pvc data-db-0 -o jsonpath={.status.phase}";
    kubectl.wait_for_output(claim, "Bound", TIMEOUT)?;
    let volume = kubectl.ok("-n shop get pvc data-db-0 -o jsonpath={.spec.volumeName}")?;
    kubectl.ok(&format!("get pv {} -o jsonpath={{.spec.csi.volumeHandle}}", volume.trim()))
}

/// Starts PostgreSQL with the table `orders` in the cluster `demo`.
fn start_shop(fleet: &TestFleet) -> Result<Kubectl> {
    postgres_pod::load_image(fleet, "demo")?;
    fleet.cli("nodepool create workers --org demo --cluster demo --size 1 --wait")?;
    let kubectl = fleet.kubectl();
    kubectl.wait_for_output("get csidrivers", "disk.roadstead.dev", TIMEOUT)?;
    kubectl.ok_with(&["apply", "-f", "-"], postgres_pod::MANIFEST)?;
    first_query(&kubectl, "CREATE TABLE IF NOT EXISTS orders (id serial PRIMARY KEY, note text)")?;
    Ok(kubectl)
}

fn add_order(kubectl: &Kubectl, note: &str) -> Result<()> {
    query(kubectl, &format!("INSERT INTO orders (note) VALUES ('{note}')")).map(drop)
}

fn expect_notes(kubectl: &Kubectl, expected: &str) -> Result<()> {
    let actual = first_query(kubectl, "SELECT string_agg(note, ' ' ORDER BY id) FROM orders")?;
    ensure!(actual == expected, "the orders are {actual:?} instead of {expected:?}");
    Ok(())
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_fork_has_every_committed_row_and_outlives_its_source() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { cells: 3, ..FleetOptions::default() })?;
    fleet.with_diagnostics(fork_while_writing(&fleet))
}

fn fork_while_writing(fleet: &TestFleet) -> Result<()> {
    let source = start_shop(fleet)?;
    let background = r#"busybox setsid psql -c "$0" > /dev/null 2>&1 &"#;
    source.ok_with(&["-n", "shop", "exec", "db-0", "--", "sh", "-c", background, WRITER], "")?;
    let count = |kubectl: &Kubectl| -> Result<u64> {
        Ok(first_query(kubectl, "SELECT count(*) FROM orders")?.parse()?)
    };

    let command = "cluster fork demo --org demo --name pr-123 --with-volumes --nodes 1 --ttl 8h --replicas 3";
    let preview = fleet.cli(&format!("{command} --dry-run"))?;
    ensure!(
        ["shop/data-db-0: 512 MiB from a new snapshot", "crash-consistent"]
            .iter()
            .all(|part| preview.contains(part)),
        "{preview}"
    );
    let refusal = fleet
        .cli(&format!("{command} --at {}", revision(fleet)?))
        .err()
        .context("there is no earlier snapshot")?;
    ensure!(refusal.to_string().contains("no snapshot from before that point: shop/data-db-0"), "{refusal}");
    ensure!(stored_ids(fleet)?.len() == 1, "a preview or a refusal has created something");

    let committed =
        Wait::up_to(TIMEOUT).blocking_until("rows are written", || count(&source), |rows| *rows > 100)?;
    let created: Value = serde_json::from_str(&fleet.cli(&format!("{command} -o json"))?)?;
    ensure!(created["cluster"]["expires_at"].is_string(), "{created}");
    let fork = kubectl_for(fleet, "pr-123")?;
    let copied = first_query(&fork, &format!("SELECT count(*) FROM orders WHERE id <= {committed}"))?;
    ensure!(copied == committed.to_string(), "the fork has {copied} of {committed} rows");
    ensure!(count(&source)? > count(&fork)?, "the source has stopped writing");

    add_order(&source, "source")?;
    add_order(&fork, "fork")?;
    expect_notes(&source, "source")?;
    expect_notes(&fork, "fork")?;

    // The snapshot is gone, and the fork has no object that names the source's volume.
    wait_for_stored(fleet, 2)?;
    ensure!(!fork.ok("get pv,volumeattachments -o json")?.contains(&volume_id(&source)?));

    purge(fleet, "demo")?;
    ensure!(stored_ids(fleet)? == [volume_id(&fork)?].into());
    fork.ok("-n shop delete pod db-0 --timeout=240s")?;
    expect_notes(&fork, "fork")?;
    purge(fleet, "pr-123")?;
    wait_for_stored(fleet, 0)
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn snapshots_bring_back_earlier_rows_and_a_deleted_namespace() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    fleet.with_diagnostics(restore_and_undelete(&fleet))
}

fn restore_and_undelete(fleet: &TestFleet) -> Result<()> {
    let kubectl = start_shop(fleet)?;
    add_order(&kubectl, "early")?;
    fleet.cli("fleet prices update --set volume_gib_hour=0.5 --set snapshot_gib_hour=0.25")?;
    set_snapshots(fleet, "interval_seconds=86400")?;
    let preview = Wait::up_to(TIMEOUT).blocking_until_ok("a snapshot is ready", || preview_restore(fleet))?;
    ensure!(
        preview.contains("from the snapshot of 20") && preview.contains(", 0.2500 USD an hour"),
        "{preview}"
    );
    set_snapshots(fleet, "interval_seconds=null")?;
    expect_snapshot_in_bill_and_quota(fleet)?;
    let point = revision(fleet)?;
    add_order(&kubectl, "late")?;

    fleet.cli(&format!("cluster fork demo --org demo --name past --with-volumes --nodes 1 --at {point}"))?;
    expect_notes(&kubectl_for(fleet, "past")?, "early")?;
    purge(fleet, "past")?;
    ensure!(stored_ids(fleet)?.len() == 2, "the fork's purge must leave the source's volume and snapshot");

    // A restore keeps the replaced volume, so it can be undone.
    let original = volume_id(&kubectl)?;
    let restored =
        fleet.cli(&format!("cluster restore demo --org demo --to {point} --with-volumes --yes -o json"))?;
    expect_notes(&kubectl, "early")?;
    ensure!(volume_id(&kubectl)? != original && stored_ids(fleet)?.contains(&original));

    let undone = kubectl.ok("-n shop get pvc data-db-0 -o jsonpath={.spec.volumeName}")?;
    let undo = serde_json::from_str::<Value>(&restored)?["previous_revision"].clone();
    fleet.cli(&format!("cluster restore demo --org demo --to {undo} --yes"))?;
    expect_notes(&kubectl, "early late")?;
    ensure!(volume_id(&kubectl)? == original);

    // The volume of the undone restore keeps its object, through which an admin deletes it.
    let state = kubectl.ok(&format!("get pv {undone} --no-headers"))?;
    ensure!(state.contains("Released") && state.contains("Retain"), "{state}");
    kubectl
        .ok(&format!(r#"patch pv {undone} -p {{"spec":{{"persistentVolumeReclaimPolicy":"Delete"}}}}"#))?;
    let goal = "the volume of the undone restore is deleted";
    Wait::up_to(TIMEOUT).blocking_until(
        goal,
        || kubectl.ok("get pv"),
        |volumes| !volumes.contains(&undone),
    )?;

    // The last snapshot has the rows that the scheduled one lacks.
    let volume = kubectl.ok("-n shop get pvc data-db-0 -o jsonpath={.spec.volumeName}")?;
    kubectl
        .ok(&format!(r#"patch pv {volume} -p {{"spec":{{"persistentVolumeReclaimPolicy":"Delete"}}}}"#))?;
    add_order(&kubectl, "last")?;
    kubectl.ok("delete namespace shop --timeout=240s")?;
    kubectl.ok(&format!("wait --for=delete pv/{volume} --timeout=240s"))?;
    ensure!(!stored_ids(fleet)?.contains(&original));

    fleet.cli("history undelete namespace shop --org demo --cluster demo --yes")?;
    expect_notes(&kubectl, "early late last")?;

    purge(fleet, "demo")?;
    wait_for_stored(fleet, 0)
}

fn preview_restore(fleet: &TestFleet) -> Result<String> {
    fleet.cli("cluster restore demo --org demo --to latest --with-volumes --dry-run")
}

/// The cluster `demo` must have one volume of 0.5 GiB, and one snapshot of it.
fn expect_snapshot_in_bill_and_quota(fleet: &TestFleet) -> Result<()> {
    let statement = || fleet.cli("billing statement --org demo --csv");
    let has_snapshot = |csv: &String| csv.contains("snapshot_mib_seconds");
    Wait::up_to(TIMEOUT).blocking_until("the snapshot is billed", statement, has_snapshot)?;

    // A second volume would fit if the snapshot did not count.
    fleet.cli("fleet plan set small --set clusters=1 --set volume_gib=1")?;
    fleet.cli("fleet org update demo --plan small --yes")?;
    let is_refused = |outcome: &Result<String>| {
        outcome.as_ref().is_err_and(|error| error.to_string().contains("quota for volume_gib"))
    };
    Wait::up_to(TIMEOUT)
        .blocking_until("the quota applies", || Ok(preview_restore(fleet)), is_refused)
        .map(drop)?;

    fleet.cli("fleet org update demo --plan unlimited")?;
    Wait::up_to(TIMEOUT).blocking_until_ok("the quota is lifted", || preview_restore(fleet)).map(drop)
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_crash_at_any_step_of_a_copy_loses_nothing_and_leaves_nothing() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    let outcome = crash_at_each_step(&mut fleet);
    fleet.with_diagnostics(outcome)
}

fn crash_at_each_step(fleet: &mut TestFleet) -> Result<()> {
    let source = start_shop(fleet)?;
    add_order(&source, "precious")?;
    source.ok_with(
        &[
            "-n",
            "shop",
            "exec",
            "db-0",
            "--",
            "sh",
            "-c",
            "echo precious > /data/marker; busybox sync /data/marker /data",
        ],
        "",
    )?;

    // A step is given by the number of directories and of records that the provider has created for the copy.
    let steps = [
        ("requested", 0, 0),
        ("snapshot-begun", 1, 0),
        ("snapshot-taken", 1, 1),
        ("volume-begun", 2, 1),
        ("volume-made", 2, 2),
    ];
    for (index, (name, directories, records)) in steps.into_iter().enumerate() {
        let before = stored_ids(fleet)?;
        let mut command = fleet.command("cluster");
        command.args(["fork", "demo", "--org", "demo", "--name", name, "--with-volumes", "--wait=false"]);
        let mut client = dev_testkit::spawn_child(command)?;
        if directories == 0 {
            ensure!(client.wait()?.success());
        }

        let has_record =
            |id: &&String| fleet.data().join("cloud-local/volumes").join(id).join("record.json").exists();
        let is_reached = |ids: &BTreeSet<String>| {
            ids.difference(&before).count() >= directories
                && ids.difference(&before).filter(has_record).count() >= records
        };
        Wait::up_to(TIMEOUT).every_ms(1).blocking_until(name, || stored_ids(fleet), is_reached)?;
        fleet.kill()?;
        fleet.restart()?;
        client.wait()?;

        let fork = Wait::up_to(TIMEOUT).blocking_until_ok(name, || kubectl_for(fleet, name))?;
        let id = volume_id(&fork).context(name)?;
        wait_for_stored(fleet, index + 2).context(name)?;
        let image = fleet.data().join("cloud-local/volumes").join(id).join("data.img");
        ensure!(guest::debugfs(&image.to_string_lossy(), "cat /marker")?.contains("precious"), "{name}");
        expect_notes(&source, "precious").context(name)?;
    }

    // The same for the last snapshot of a deleted namespace, and for the volume that is made from it.
    let original = volume_id(&source)?;
    crash_after_new_resource(fleet, |_| source.ok("delete namespace shop --wait=false"))?;
    Wait::up_to(TIMEOUT).blocking_until(
        "the volume is deleted",
        || stored_ids(fleet),
        |ids| !ids.contains(&original),
    )?;
    source.ok("wait --for=delete namespace/shop --timeout=240s")?;
    crash_after_new_resource(fleet, |fleet| {
        fleet.cli("history undelete namespace shop --org demo --cluster demo --yes")
    })?;
    expect_notes(&source, "precious")?;
    wait_for_stored(fleet, steps.len() + 2)?;

    // The same for a restore, which keeps the volume that it replaces.
    set_snapshots(fleet, "interval_seconds=86400")?;
    wait_for_stored(fleet, steps.len() + 3)?;
    Wait::up_to(TIMEOUT).blocking_until_ok("a snapshot is ready", || preview_restore(fleet))?;
    set_snapshots(fleet, "interval_seconds=null")?;
    let replaced = volume_id(&source)?;
    add_order(&source, "late")?;
    crash_after_new_resource(fleet, |fleet| {
        fleet.cli("cluster restore demo --org demo --to latest --with-volumes --yes")
    })?;
    Wait::up_to(TIMEOUT).blocking_until_ok("the claim has a new volume", || {
        ensure!(volume_id(&source)? != replaced);
        Ok(())
    })?;
    expect_notes(&source, "precious")?;
    ensure!(stored_ids(fleet)?.contains(&replaced));
    wait_for_stored(fleet, steps.len() + 4)?;

    for name in steps.map(|(name, ..)| name).into_iter().chain(["demo"]) {
        purge(fleet, name)?;
    }

    // The replaced volume has the policy Retain, so it outlives the purge.
    wait_for_stored(fleet, 1)?;
    ensure!(stored_ids(fleet)? == [replaced].into());
    Ok(())
}

/// Kills the fleet as soon as `action` has made the provider begin a volume or a snapshot, and starts it again.
fn crash_after_new_resource(
    fleet: &mut TestFleet,
    action: impl FnOnce(&TestFleet) -> Result<String>,
) -> Result<()> {
    let before = stored_ids(fleet)?;
    action(fleet)?;
    Wait::up_to(TIMEOUT).every_ms(1).blocking_until(
        "a copy begins",
        || stored_ids(fleet),
        |ids| !ids.is_subset(&before),
    )?;
    fleet.kill()?;
    fleet.restart()
}
