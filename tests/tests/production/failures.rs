//! Events that tenants must not notice: refused joins, a lost zone, killed processes, and upgrades.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dev_testkit::{check_time, time_limit};

use super::ProductionFleet;
use super::guide::wait_until_healthy;
use super::lab::{ZONES, eventually};
use super::probe::RECONNECT_DELAY;

/// The requirements for a lost zone.
const MAX_WRITE_PAUSE: Duration = Duration::from_secs(3);
const MAX_REVOCATION_DELAY: Duration = Duration::from_secs(1);

/// Time for which the probe keeps writing after a change, so that a late effect is noticed. It is longer than
/// the pause that is allowed.
const OBSERVATION_TIME: Duration = Duration::from_secs(4);

const OTHER_VERSION: &str = "ROADSTEAD_TEST_VERSION=9.0.0,9,9";

pub fn bad_joins_are_refused(fleet: &mut ProductionFleet) -> Result<()> {
    check_joins(fleet, true)
}

/// Like [`bad_joins_are_refused`], for a binary that must ignore the request to report another version.
pub fn bad_joins_are_refused_by_the_package(fleet: &mut ProductionFleet) -> Result<()> {
    let version = fleet.lab.run(&format!("{OTHER_VERSION} roadstead --version"))?;
    ensure!(version == fleet.lab.run("roadstead --version")?, "the binary claims to be {version}");
    check_joins(fleet, false)
}

fn check_joins(fleet: &ProductionFleet, is_debug_build: bool) -> Result<()> {
    let lab = &fleet.lab;
    let join = |role: &str| -> Result<String> {
        let command = lab.run(&format!("roadstead fleet token create --role {role} --zone a"))?;
        // The machine of a gateway has the cell's ports free.
        Ok(command.replace(" --install", " --config /etc/roadstead/spare.yaml --data /var/lib/spare"))
    };

    let valid = join("cell")?;
    let hash = valid.split(' ').find(|word| word.starts_with("sha256:")).context("no CA hash")?;
    let cases = [
        (join("gateway")?.replace("gateway join", "cell join"), "gateway"),
        (valid.replace(hash, &format!("sha256:{}", "0".repeat(64))), "hash"),
        (format!("{valid} --name cell-1"), "cell-1"),
        (format!("{valid} --advertise 10.77.0.99"), "10.77.0.99"),
        (format!("FAKETIME=+2h {valid}"), "clock"),
    ];
    let other_format = is_debug_build.then(|| (format!("{OTHER_VERSION} {valid}"), "format"));
    for (command, expected) in cases.into_iter().chain(other_format) {
        let output = lab.run_on("gateway-1", &format!("if {command} 2>&1; then exit 1; fi"))?;
        ensure!(output.contains(expected) && output.lines().count() == 1, "{command}: {output}");
    }

    // The refusals left nothing behind, and did not use up the token. One join does.
    lab.run_on("gateway-1", &format!("{valid} --name spare"))?;
    lab.run("roadstead cell remove spare --yes")?;
    let output = lab.run_on("gateway-2", &format!("if {valid} 2>&1; then exit 1; fi"))?;
    ensure!(output.contains("used"), "{output}");

    wait_until_healthy(lab)
}

/// Cuts off the zone that has a manager, a gateway, and one replica of every cluster.
pub fn zone_is_cut_off_and_returns(fleet: &mut ProductionFleet) -> Result<()> {
    let credential = fleet.create_credential("zone")?;
    let report = fleet.with_probe("zone", |fleet| {
        fleet.lab.point_api_at(&["manager-2"])?;
        fleet.lab.set_zone_connected("a", false)?;
        sleep(OBSERVATION_TIME);

        // The first request may still use a connection into the lost zone.
        fleet.wait_for_status(&credential.client, 200)?;
        let revoked = Instant::now();
        let message = fleet.revoke_during_outage(&credential)?;
        ensure!(message.contains("acme/shop in zone a on cell cell-"), "{message}");
        let limit = time_limit(MAX_REVOCATION_DELAY);
        while fleet.status_of(&credential.client)? != 401 && revoked.elapsed() <= limit {}
        check_time("the revocation", revoked.elapsed(), MAX_REVOCATION_DELAY)?;

        let created = fleet.create_cluster("during-outage")?;
        fleet.runtime.block_on(created.write("first"))?;
        fleet.lab.set_zone_connected("a", true)?;
        fleet.lab.point_api_at(&["manager-1", "manager-2"])?;
        wait_until_healthy(&fleet.lab)?;
        eventually(|| {
            let zones = fleet.zones_of("during-outage")?;
            ensure!(zones == ZONES, "the new cluster has replicas in {zones:?}");
            Ok(())
        })?;
        sleep(OBSERVATION_TIME);
        Ok(())
    })?;
    ensure!(report.longest_pause < MAX_WRITE_PAUSE, "{report:?}");
    ensure!(fleet.status_of(&credential.client)? == 401, "the revocation was lost");
    eventually(|| fleet.lab.run("roadstead cluster delete during-outage --org acme --purge --yes"))?;
    fleet.check_pod_kept_running()
}

pub fn processes_are_killed(fleet: &mut ProductionFleet) -> Result<()> {
    let report = fleet.with_probe("kills", |fleet| {
        fleet.lab.service("kill", ["manager-1"])?;
        let created = fleet.create_cluster("one-manager")?;

        // Only the other gateway is left, so both have been used for the new cluster by the end.
        for (stopped, started) in [("gateway-1", "manager-1"), ("gateway-2", "gateway-1")] {
            fleet.lab.service("start", [started])?;
            // A manager that is still starting would exit when PostgreSQL is killed, and nothing restarts it here.
            let port = if started == "manager-1" { 9440 } else { 9442 };
            eventually(|| {
                fleet.lab.run(&format!("curl --silent --fail http://{started}.internal:{port}/readyz"))
            })?;

            fleet.lab.service("kill", [stopped])?;
            fleet.runtime.block_on(created.write(stopped))?;
            // A write retries only once, so its retry must not meet the next kill.
            sleep(3 * RECONNECT_DELAY);
        }

        // A gateway starts, and tenants work, while the database is down.
        fleet.lab.postgres.kill()?;
        fleet.lab.service("start", ["gateway-2"])?;
        sleep(OBSERVATION_TIME);
        fleet.lab.postgres.restart()?;

        wait_until_healthy(&fleet.lab)?;
        eventually(|| fleet.lab.run("roadstead cluster delete one-manager --org acme --purge --yes"))
            .map(drop)
    })?;

    ensure!(report.failures.is_empty() && report.longest_pause < MAX_WRITE_PAUSE, "{report:?}");
    fleet.check_pod_kept_running()
}

/// Upgrades to a version that also supports the next format, and rolls back.
pub fn upgrade_and_rollback(fleet: &mut ProductionFleet) -> Result<()> {
    let current = fleet_model::version::BuildVersion::current();
    let version = &current.version;
    let min = current.min_format;
    let max = current.max_format;
    let report = fleet.with_probe("upgrade", |fleet| {
        for (to, max_format, direction) in [("99.0.0", max + 1, ""), (version, max, "--rollback")] {
            let install =
                format!("sh service.sh install $ROADSTEAD_MEMBER $ROADSTEAD_VERSION,{min},{max_format}");
            fleet.lab.run(&format!(
                "roadstead fleet upgrade --to {to} {direction} --observe 3s --timeout 60s --command '{install}'"
            ))?;
            let status = fleet.json("fleet status")?;
            let members = status["members"].as_array().context("no members")?;
            ensure!(members.iter().all(|member| member["build"]["version"] == to), "{status}");
            ensure!(status["format"] == max, "the format changed without `fleet finalize`");
        }
        Ok(())
    })?;
    ensure!(report.failures.is_empty(), "{report:?}");
    wait_until_healthy(&fleet.lab)?;
    fleet.check_pod_kept_running()
}

/// Installs a release whose cells fail every write, and runs the command that the upgrade prints.
pub fn bad_release_stops_at_the_first_cell(fleet: &mut ProductionFleet) -> Result<()> {
    let current = fleet_model::version::BuildVersion::current();
    let formats = format!("{},{}", current.min_format, current.max_format);
    let upgrade = format!(
        "if roadstead fleet upgrade --to 99.0.0-bad --observe 40s --timeout 60s \
         --command 'sh service.sh install $ROADSTEAD_MEMBER $ROADSTEAD_VERSION,{formats}' 2>&1; then exit 1; fi"
    );
    let upgraded = |fleet: &ProductionFleet| -> Result<Vec<String>> {
        let members = fleet.json("fleet members")?;
        let members = members["items"].as_array().context("no members")?.iter();
        let upgraded = members.filter(|member| member["build"]["version"] != current.version.as_str());
        Ok(upgraded.map(|member| member["name"].as_str().unwrap_or_default().to_owned()).collect())
    };

    let output = fleet.lab.run(&upgrade)?;
    ensure!(output.contains("of the probes of cell cell-1 failed"), "{output}");
    ensure!(upgraded(fleet)? == ["cell-1", "manager-1", "manager-2"], "{output}");
    let status = fleet.lab.run("roadstead fleet status")?;
    ensure!(status.contains("probes of cell cell-1 fail: writes fail with status 500"), "{status}");

    let rollback = output.lines().find(|line| line.ends_with("--rollback")).context(output.clone())?;
    fleet.lab.run(rollback)?;
    ensure!(upgraded(fleet)?.is_empty(), "{rollback} has not rolled back all members");
    wait_until_healthy(&fleet.lab)?;
    fleet.check_pod_kept_running()
}
