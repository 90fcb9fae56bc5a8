//! A data directory and the backups that an earlier binary wrote must still open if their format is supported, and
//! must be refused and left untouched otherwise.
//!
//! `write_missing_data_directory` describes the fleet in each supported fixture. Never regenerate the file of a
//! release; add another one instead. The keys and passwords in the fixtures were generated for these tests and protect
//! nothing. Their CAs expire ten years after they were written.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{FleetOptions, Kubectl, TestFleet, TestPostgres, binary_under_test, stdout_of};
use fleet_model::version::CURRENT_FORMAT;
use serde_json::Value;

/// Long enough for three replicas to elect a leader on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const GET_MARKER: &str = "get configmap marker -o jsonpath={.data.value}";
/// The file in the fixture with a revision of `single` at which the marker still had the value `first`.
const EARLY_REVISION_FILE: &str = "early-revision";
/// Written by release 0.1.0.
const OLDEST_FIXTURE: &str = "formats/2/data-directory.tar.gz";
/// Written by release 0.2.0.
const NEWEST_FIXTURE: &str = "formats/3/data-directory.tar.gz";
/// Written by commit 1d46eaa, in format 1.
const UNSUPPORTED_FIXTURE: &str = "data-directory-1d46eaa.tar.gz";

#[test]
fn released_fixtures_and_migrations_are_unchanged() -> Result<()> {
    let mut check = Command::new("sha256sum");
    let output = check.args(["--check", "--quiet", "released.sha256"]).current_dir(fixture(".")).output()?;
    let changed = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success(),
        "a released file has changed; see docs/contributing/formats.md:\n{changed}"
    );
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn an_unsupported_data_directory_is_refused_and_left_untouched() -> Result<()> {
    let dir = tempfile::tempdir()?;
    unpack(UNSUPPORTED_FIXTURE, dir.path())?;

    for has_fleet_record in [true, false] {
        if !has_fleet_record {
            std::fs::remove_file(dir.path().join("fleet.json"))?;
        }
        let before = read_tree(dir.path())?;

        let mut up = Command::new(binary_under_test()?);
        let output =
            up.args(["up", "--nodes", "0", "--data"]).arg(dir.path()).stdin(Stdio::null()).output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(1), "{:?}: {error}", output.status);
        ensure!(error.contains("has data format 1") && error.lines().count() == 1, "{error}");
        ensure!(read_tree(dir.path())? == before, "the directory has changed");
    }
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn an_old_data_directory_is_served() -> Result<()> {
    let fleet = start_old_fleet(OLDEST_FIXTURE)?;

    // Release 0.2.0 can still run in the fleet.
    check_outputs(&fleet, &[("fleet status", "(format 3)")])?;
    fleet.with_diagnostics(check_contents(&fleet))
}

#[test]
#[ignore = "slow; run `cargo xtask test --system`"]
fn an_old_data_directory_of_the_newest_format_is_served() -> Result<()> {
    let fleet = start_old_fleet(NEWEST_FIXTURE)?;
    // This operator has only an invitation, which a recovery from the bucket would void.
    check_outputs(&fleet, &[("fleet operator list", "support")])?;
    fleet.with_diagnostics(check_newest_contents(&fleet))
}

#[test]
#[ignore = "slow; run `cargo xtask test --system`"]
fn an_old_data_directory_gets_an_edge_only_when_it_is_finalized() -> Result<()> {
    let fleet = start_old_fleet(NEWEST_FIXTURE)?;
    let config = std::fs::read_to_string(fleet.data().join("manager.yaml"))?;
    ensure!(!config.contains("linkOrigin"), "release 0.2.0 could not read manager.yaml");
    ensure!(!fleet.cli("fleet members")?.contains("edge"), "release 0.2.0 could not read the members");

    let wait = Wait::up_to(TIMEOUT).every_ms(200);
    wait.blocking_until_ok("the upgrade is finalized", || fleet.cli("fleet finalize --yes"))?;
    let connect = || Ok(std::net::TcpStream::connect(fleet.links_address()?)?);
    fleet.with_diagnostics(wait.blocking_until_ok("the edge listens", connect).map(drop))
}

#[test]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
fn an_old_bucket_brings_back_the_whole_fleet() -> Result<()> {
    recover_from_bucket(OLDEST_FIXTURE, check_contents)
}

#[test]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
fn an_old_bucket_of_the_newest_format_brings_back_the_whole_fleet() -> Result<()> {
    recover_from_bucket(NEWEST_FIXTURE, check_newest_contents)
}

/// Recovers a fixture's fleet from its backups alone. The database becomes PostgreSQL, although SQLite wrote its dump.
fn recover_from_bucket(name: &str, check: fn(&TestFleet) -> Result<()>) -> Result<()> {
    let mut postgres = TestPostgres::start()?;
    let database = postgres.database()?;
    let mut fleet = TestFleet::start(FleetOptions { cells: 3, demo: false, ..FleetOptions::default() })?;
    fleet.stop()?;

    // The new binary must not open the old database or cells, because it would add to their backups.
    let data = fleet.data().to_owned();
    std::fs::remove_dir_all(&data)?;
    std::fs::create_dir(&data)?;
    unpack(name, &data)?;
    std::fs::remove_dir_all(data.join("cells"))?;
    std::fs::remove_file(data.join("manager.db"))?;

    let config = data.join("manager.yaml");
    let text = std::fs::read_to_string(&config)?;
    let old_data = text.lines().find_map(|line| line.strip_prefix("dataDir: ")).context("no dataDir")?;
    let text = text.replace(&format!("sqlite:{old_data}/manager.db"), &database);
    std::fs::write(&config, text.replace(old_data, &data.to_string_lossy()))?;
    fleet.cli(&format!("fleet recover --cells-lost --take-over --yes --config {}", config.display()))?;

    fleet.add_args(&["--database", &database]);
    fleet.restart()?;
    wait_for_recovery_status(&fleet, |status| status["clusters"].as_array().is_some_and(Vec::is_empty))?;
    fleet.with_diagnostics(check(&fleet))
}

/// Like [`check_contents`], and also checks what only `NEWEST_FIXTURE` has.
fn check_newest_contents(fleet: &TestFleet) -> Result<()> {
    check_contents(fleet)?;
    check_outputs(
        fleet,
        &[
            ("member list --org acme", "guest"),
            ("fleet branding get", "Example-Cloud"),
            ("fleet safeguard list", "report-only"),
            ("fleet prices get --plan team", "0.25"),
            ("cluster settings get --cluster single --org acme -o json", r#""before_deletion": true"#),
            ("cluster settings get --cluster forked --org acme -o json", r#""block_outbound": true"#),
        ],
    )
}

/// Checks that the fleet has the contents that all supported fixtures share.
fn check_contents(fleet: &TestFleet) -> Result<()> {
    let hibernated = fleet.cli("cluster get asleep --org acme -o json")?;
    ensure!(hibernated.contains("over budget"), "{hibernated}");
    fleet.cli("cluster wake asleep --org acme")?;

    for (organization, cluster, secret) in [
        ("demo", "demo", "secret-of-demo"),
        ("acme", "single", "secret-of-single"),
        ("acme", "forked", "secret-of-single"),
        ("acme", "asleep", "secret-of-asleep"),
    ] {
        let kubectl = kubectl(fleet, organization, cluster)?;
        kubectl.wait_for_output(GET_MARKER, "second", TIMEOUT)?;
        let template = "--template={{.data.value|base64decode}}";
        ensure!(kubectl.ok(&format!("get secret password {template}"))?.trim() == secret);
        kubectl.ok("create configmap written-by-the-new-binary")?;
    }
    kubectl(fleet, "acme", "single")?.ok("get widgets.example.com")?;

    check_outputs(
        fleet,
        &[
            ("member list --org acme", "ann@example.com"),
            ("member list --org acme", "late@example.com"),
            ("nodepool list --cluster demo --org demo", "workers"),
            ("cluster storage single --org acme", "of 200 MiB"),
            ("service-account list --org acme", "ci"),
            ("access list --cluster single --org acme", "bob@example.com"),
            ("org webhook list --org acme", "https://alerts.invalid/"),
            ("billing subscription --org acme", "team"),
            ("billing prices --org acme", "0.5"),
        ],
    )
}

/// Checks that the output of each command contains the given text.
fn check_outputs(fleet: &TestFleet, cases: &[(&str, &str)]) -> Result<()> {
    for (command, expected) in cases {
        let output = fleet.cli(command)?;
        ensure!(output.contains(expected), "{command}: {output}");
    }
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn an_old_backup_can_be_forked_and_restored() -> Result<()> {
    let fleet = start_old_fleet(OLDEST_FIXTURE)?;
    let early_revision = std::fs::read_to_string(fleet.data().join(EARLY_REVISION_FILE))?;
    grant_access(&fleet, "acme", "single")?;

    fleet.cli(&format!("cluster fork single --name early --org acme --at {early_revision}"))?;
    kubectl(&fleet, "acme", "early")?.wait_for_output(GET_MARKER, "first", TIMEOUT)?;

    let single = kubectl(&fleet, "acme", "single")?;
    single.wait_for_output(GET_MARKER, "second", TIMEOUT)?;
    fleet.cli("history undelete configmap deleted --cluster single -n default --org acme --yes")?;
    single.wait_for_output("get configmap deleted -o jsonpath={.data.value}", "restored", TIMEOUT)?;
    fleet.cli(&format!("cluster restore single --org acme --to {early_revision} --yes"))?;
    single.wait_for_output(GET_MARKER, "first", TIMEOUT).map(drop)
}

/// Writes the data directory of the current format with the binary under test, unless the file exists. A release runs it.
///
/// The fleet has three cells. Organization `demo` has the cluster `demo`, with three replicas, a checkpoint and an empty node pool.
/// Organization `acme` has the clusters `single`, its fork `forked`, and `asleep`, which the operator hibernated.
#[test]
#[ignore = "writes a fixture; see docs/contributing/formats.md"]
fn write_missing_data_directory() -> Result<()> {
    let archive = fixture(&format!("formats/{CURRENT_FORMAT}/data-directory.tar.gz"));
    if archive.exists() {
        return Ok(());
    }
    let extra_args = ["--backup-retention", "36500d"].map(str::to_owned).to_vec();
    let mut fleet = TestFleet::start(FleetOptions { cells: 3, extra_args, ..FleetOptions::default() })?;
    for command in [
        "fleet org create acme",
        "cluster create single --org acme --replicas 1",
        "cluster create asleep --org acme --replicas 1",
        "fleet cluster set-quota single --org acme --mib 200",
        "nodepool create workers --cluster demo --org demo --size 0",
        "fleet prices update --set machine_hour=0.5",
        "fleet plan set team --set clusters=20",
        "fleet org update acme --plan team --yes",
        "fleet grant create --org acme --reason test",
        "service-account create ci --org acme --role viewer",
        "org webhook create alerts --org acme --url https://alerts.invalid/",
        "access create bob --cluster single --org acme --principal bob@example.com --policy edit --yes",
        "member create ann@example.com --org acme --role developer",
        "member create eve@example.com --org acme --role guest",
        "fleet operator create sam@example.com --role support",
        "fleet branding update --set name=Example-Cloud",
        "fleet safeguard set replica-digest --mode report-only",
        "fleet prices update --plan team --set replicated_active_hour=0.25",
        "cluster settings update --cluster single --org acme --set volume_snapshots.before_deletion=true",
    ] {
        fleet.cli(command)?;
    }

    for (organization, cluster) in [("demo", "demo"), ("acme", "single"), ("acme", "asleep")] {
        let kubectl = kubectl(&fleet, organization, cluster)?;
        kubectl.ok(&format!("create secret generic password --from-literal=value=secret-of-{cluster}"))?;
        kubectl.ok("create configmap marker --from-literal=value=first")?;
        if cluster == "single" {
            let revision = kubectl.ok("get configmap marker -o jsonpath={.metadata.resourceVersion}")?;
            std::fs::write(fleet.data().join(EARLY_REVISION_FILE), revision.trim())?;
            kubectl.ok_with(&["create", "-f", "-"], WIDGETS)?;
            kubectl.ok("create configmap deleted --from-literal=value=restored")?;
            kubectl.ok("delete configmap deleted")?;
        }
        if cluster == "demo" {
            // A rotation writes a checkpoint, and the next change is in the log after it.
            fleet.cli("fleet cluster rotate-key demo --org demo")?;
        }
        // Reading the history flushes the backup, so the next change is in a segment of its log.
        fleet.cli(&format!("history list --cluster {cluster} --org {organization}"))?;
        kubectl.ok(r#"patch configmap marker -p {"data":{"value":"second"}}"#)?;
    }
    fleet.cli("cluster fork single --name forked --org acme")?;
    kubectl(&fleet, "acme", "forked")?.wait_for_output(GET_MARKER, "second", TIMEOUT)?;
    // A first backup needs the manager, which stops before the cells do.
    fleet.cli("history list --cluster forked --org acme")?;
    fleet.roadstead(&[
        "cluster",
        "hibernate",
        "asleep",
        "--org",
        "acme",
        "--reason",
        "over budget",
        "--yes",
    ])?;

    // The second member is only in the journal of the database's dump.
    fleet.cli("fleet backup")?;
    fleet.cli("member create late@example.com --org acme --role viewer")?;
    wait_for_recovery_status(&fleet, |status| status["journal_pending_since"].is_null())?;
    fleet.stop()?;
    let store = read_tree(&fleet.data().join("cells/cell-1/store/checkpoints"))?;
    ensure!(
        store.keys().any(|path| path.extension().is_some_and(|end| end == "checkpoint")),
        "no checkpoint"
    );

    let mut tar = Command::new("tar");
    tar.args([
        "--exclude=./logs",
        "--exclude=./clients",
        "--exclude=*.kubeconfig",
        "--exclude=*.cache",
        "--exclude=*.spare",
        "--owner=0",
        "--group=0",
        "-czf",
    ]);
    ensure!(tar.arg(archive).arg("-C").arg(fleet.data()).arg(".").status()?.success());
    Ok(())
}

const WIDGETS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(name)
}

fn wait_for_recovery_status(fleet: &TestFleet, is_done: fn(&Value) -> bool) -> Result<()> {
    let read = || Ok(serde_json::from_str(&fleet.cli("fleet recovery-status -o json")?)?);
    let status = Wait::up_to(TIMEOUT).blocking_until("the recovery status matches", read, is_done);
    status.map(drop).with_context(|| fleet.logs())
}

fn unpack(name: &str, dir: &Path) -> Result<()> {
    stdout_of(Command::new("tar").arg("-xzf").arg(fixture(name)).arg("-C").arg(dir)).map(drop)
}

/// Returns the content of each file below `dir`. A directory has no content.
fn read_tree(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut tree = BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let content = if path.is_dir() {
            tree.extend(read_tree(&path)?);
            Vec::new()
        } else {
            std::fs::read(&path)?
        };
        tree.insert(path, content);
    }
    Ok(tree)
}

fn start_old_fleet(name: &str) -> Result<TestFleet> {
    let initial_data = Some(fixture(name));
    TestFleet::start(FleetOptions { cells: 3, initial_data, ..FleetOptions::default() })
}

/// The operator needs a grant, because the old organization has a member.
fn grant_access(fleet: &TestFleet, organization: &str, cluster: &str) -> Result<()> {
    fleet.cli(&format!("fleet grant create --cluster {cluster} --org {organization} --reason test")).map(drop)
}

fn kubectl(fleet: &TestFleet, organization: &str, cluster: &str) -> Result<Kubectl> {
    grant_access(fleet, organization, cluster)?;
    let path = fleet.data().join(format!("{organization}-{cluster}.kubeconfig"));
    std::fs::write(
        &path,
        fleet.cli(&format!("cluster kubeconfig --certificate {cluster} --org {organization}"))?,
    )?;
    Ok(Kubectl::new(&path))
}
