//! A data directory and the backups that an older binary wrote must still open.
//!
//! `fixtures/data-directory-1d46eaa.tar.gz` was written by commit 1d46eaa. Never regenerate it with a newer
//! binary; add another file instead. Its keys and passwords were generated for this test and protect nothing.
//!
//! The fleet has three cells. Organization `demo` has the cluster `demo`, with three replicas, an empty node
//! pool and a load balancer. Organization `acme` has the clusters `single`, its fork `forked`, and `asleep`,
//! which the operator hibernated. The cluster CAs in it expire in December 2036.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, TestFleet};

/// Long enough for three replicas to elect a leader on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const GET_MARKER: &str = "get configmap marker -o jsonpath={.data.value}";
/// A revision of `single` at which the marker still had the value `first`.
const EARLY_REVISION: &str = "233";

#[test]
fn an_old_data_directory_is_served() -> Result<()> {
    let fleet = start_old_fleet()?;
    // Clients of the old fleet have this CA.
    let ca = std::fs::read_to_string(fleet.data().join("fleet-ca.pem"))?;
    base_net::pki::Ca::from_pem(&ca, &std::fs::read_to_string(fleet.data().join("fleet-ca.key"))?)?;
    let hibernated = cli(&fleet, "cluster get asleep --org acme -o json")?;
    ensure!(hibernated.contains("over budget"), "{hibernated}");
    cli(&fleet, "cluster wake asleep --org acme")?;
    for (organization, cluster, secret) in [
        ("demo", "demo", "secret-of-demo"),
        ("acme", "single", "secret-of-single"),
        ("acme", "forked", "secret-of-single"),
        ("acme", "asleep", "secret-of-asleep"),
    ] {
        let kubectl = kubectl(&fleet, organization, cluster)?;
        kubectl.wait_for_output(GET_MARKER, "second", TIMEOUT)?;
        let template = "--template={{.data.value|base64decode}}";
        ensure!(kubectl.ok(&format!("get secret password {template}"))?.trim() == secret);
        kubectl.ok("create configmap written-by-the-new-binary")?;
    }
    kubectl(&fleet, "acme", "single")?.ok("get widgets.example.com")?;
    for (command, expected) in [
        ("member list --org acme", "ann@example.com"),
        ("nodepool list --cluster demo --org demo", "workers"),
        ("cluster storage single --org acme", "209715200"),
    ] {
        let output = cli(&fleet, command)?;
        ensure!(output.contains(expected), "{command}: {output}");
    }
    Ok(())
}

#[test]
fn an_old_backup_can_be_forked_and_restored() -> Result<()> {
    let fleet = start_old_fleet()?;
    grant_access(&fleet, "acme", "single")?;
    cli(&fleet, &format!("cluster fork single early --org acme --at {EARLY_REVISION}"))?;
    kubectl(&fleet, "acme", "early")?.wait_for_output(GET_MARKER, "first", TIMEOUT)?;

    let single = kubectl(&fleet, "acme", "single")?;
    single.wait_for_output(GET_MARKER, "second", TIMEOUT)?;
    cli(&fleet, "cluster undelete single configmap deleted -n default --org acme")?;
    single.wait_for_output("get configmap deleted -o jsonpath={.data.value}", "restored", TIMEOUT)?;
    cli(&fleet, &format!("cluster restore single --org acme --to {EARLY_REVISION}"))?;
    single.wait_for_output(GET_MARKER, "first", TIMEOUT).map(drop)
}

fn start_old_fleet() -> Result<TestFleet> {
    let tarball = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/data-directory-1d46eaa.tar.gz");
    TestFleet::start(FleetOptions { cells: 3, initial_data: Some(tarball), ..FleetOptions::default() })
}

fn cli(fleet: &TestFleet, command: &str) -> Result<String> {
    fleet.roadstead(&command.split(' ').collect::<Vec<_>>())
}

/// The operator needs a grant, because the old organization has a member.
fn grant_access(fleet: &TestFleet, organization: &str, cluster: &str) -> Result<()> {
    cli(fleet, &format!("org grant create {cluster} --org {organization} --reason test")).map(drop)
}

fn kubectl(fleet: &TestFleet, organization: &str, cluster: &str) -> Result<Kubectl> {
    grant_access(fleet, organization, cluster)?;
    let path = fleet.data().join(format!("{organization}-{cluster}.kubeconfig"));
    std::fs::write(
        &path,
        cli(fleet, &format!("cluster kubeconfig --certificate {cluster} --org {organization}"))?,
    )?;
    Ok(Kubectl::new(&path))
}
