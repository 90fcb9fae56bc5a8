//! Cases with steps and checks of their own, in addition to those of every case.

use std::net::TcpStream;
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dev_testkit::spawn_child;
use reqwest::{Method, StatusCode};
use serde_json::json;

use super::cases::{AimedFault, Script, Target};
use super::clients::{ClusterLoad, Connection, GATEWAY_PORT};
use super::inject::CELL_API_PORT;
use super::model::{LinkFault, MachineFault};
use super::trial::{Trial, connect_to};
use super::{admin_port, metric};
use crate::production::lab::{WAIT_TIMEOUT, address_of, eventually, machines};
use crate::production::probe::CONFIG_MAPS;

const FROZEN_LEADER: AimedFault = AimedFault::Machine(MachineFault::Freeze, Target::Leader);

pub const ALL: [(&str, AimedFault, Script); 6] = [
    (
        "isolated-gateway",
        AimedFault::Link(LinkFault::Drop, Target::AllCells, Target::LeaderGateway),
        isolated_gateway_is_not_ready_but_accepts,
    ),
    (
        "revocation-without-managers",
        AimedFault::Link(LinkFault::Drop, Target::AllManagers, Target::Follower),
        revocation_reaches_a_cell_that_no_manager_reaches,
    ),
    ("all-disks-frozen", AimedFault::Machine(MachineFault::Freeze, Target::AllCells), nobody_is_sent_away),
    ("frozen-revocation", FROZEN_LEADER, revocation_holds_and_stop_check_refuses),
    ("frozen-memory", FROZEN_LEADER, memory_stays_bounded),
    ("frozen-drain", FROZEN_LEADER, creation_and_drain_finish),
];

const CLIENTS_SENT_AWAY: &str = "roadstead_cell_clients_sent_away_total";

/// Time for a revocation to pass from one replica to another.
const MAX_REVOCATION_DELAY: Duration = Duration::from_secs(5);

const HEALTHY_TIME: Duration = Duration::from_secs(600);

fn isolated_gateway_is_not_ready_but_accepts(trial: &mut Trial<'_>) -> Result<()> {
    let lab = &trial.fleet.lab;
    let gateway = trial.roles.leader_gateway;
    let url = format!("http://{gateway}.internal:{}/readyz", admin_port(gateway));
    let readiness =
        || lab.run(&format!("curl --silent --output /dev/null --write-out '%{{http_code}}' {url}"));

    trial.inject()?;
    trial.hold();
    ensure!(readiness()? == "503", "{gateway} is still ready");
    TcpStream::connect((address_of(gateway), GATEWAY_PORT))
        .context("the gateway does not accept connections")?;

    trial.heal()?;
    ensure!(readiness()? == "200", "{gateway} is not ready again");
    Ok(())
}

fn revocation_reaches_a_cell_that_no_manager_reaches(trial: &mut Trial<'_>) -> Result<()> {
    let fleet = trial.fleet;
    let cell = trial.roles.follower;
    let credential = fleet.create_credential("without-managers")?;
    let cells = &trial.model.replicas["shop"];
    let open = connect_to(fleet, &credential.client, trial.roles.follower_gateway, cell, cells)?;
    let direct = Connection::new(&credential.client, cell, CELL_API_PORT)?;
    ensure!(local_read(trial, &direct)? == StatusCode::OK, "the credential does not work on {cell}");

    trial.inject()?;
    let message = fleet.revoke_during_outage(&credential)?;
    ensure!(message.contains(cell), "{cell} is not named: {message}");
    let revoked = Instant::now();
    for connection in [&open, &direct] {
        while local_read(trial, connection)? != StatusCode::UNAUTHORIZED {
            ensure!(revoked.elapsed() < MAX_REVOCATION_DELAY, "{cell} accepts a revoked credential");
            sleep(Duration::from_millis(100));
        }
    }
    trial.report(format!("revoked after {:.1?}", revoked.elapsed()));
    trial.hold();
    Ok(())
}

fn nobody_is_sent_away(trial: &mut Trial<'_>) -> Result<()> {
    let fleet = trial.fleet;
    let placements = || -> Result<Vec<_>> {
        let cells = fleet.json("cell list")?["items"].take();
        let states = cells.as_array().into_iter().flatten().map(|cell| cell["state"].clone());
        let clusters = fleet.json("cluster list --org acme")?["items"].take();
        let clusters = clusters.as_array().into_iter().flatten();
        Ok(states.chain(clusters.map(|cluster| json!([cluster["state"], cluster["cells"]]))).collect())
    };
    let placements_before = placements()?;
    let sent_away = sum_over_cells(trial, CLIENTS_SENT_AWAY)?;

    trial.inject()?;
    trial.hold();
    ensure!(placements()? == placements_before, "a cell or a cluster has changed: {:?}", placements()?);

    trial.heal()?;
    ensure!(placements()? == placements_before, "a cell or a cluster has changed: {:?}", placements()?);
    ensure!(sum_over_cells(trial, CLIENTS_SENT_AWAY)? == sent_away, "a cell has sent clients away");
    check_no_watch_ended(trial)
}

fn revocation_holds_and_stop_check_refuses(trial: &mut Trial<'_>) -> Result<()> {
    let fleet = trial.fleet;
    let cell = trial.roles.leader;
    let credential = fleet.create_credential("frozen")?;
    let cells = &trial.model.replicas["shop"];
    let open = connect_to(fleet, &credential.client, trial.roles.leader_gateway, cell, cells)?;
    ensure!(local_read(trial, &open)? == StatusCode::OK, "the credential does not work on {cell}");

    // The cell has not noticed the stall yet, so the connection is still open.
    trial.inject()?;
    let message = fleet.revoke_during_outage(&credential)?;
    ensure!(message.contains(cell), "{cell} is not named: {message}");

    // The first connection may be sent away at any time. The direct one can end nowhere else.
    let direct = Connection::new(&credential.client, cell, CELL_API_PORT)?;
    for connection in [&open, &direct] {
        let status = local_read(trial, connection).or_else(|_| local_read(trial, connection))?;
        ensure!(status == StatusCode::UNAUTHORIZED, "a revoked credential got {status}");
    }

    trial.hold();
    let check =
        fleet.runtime.block_on(trial.manager.get(&format!("cells/{}/stop-check", trial.roles.follower)))?;
    ensure!(check["without_quorum"].as_u64() > Some(0), "a second replica may be stopped: {check}");
    Ok(())
}

fn memory_stays_bounded(trial: &mut Trial<'_>) -> Result<()> {
    const WRITES: usize = 64;
    const WRITE_BYTES: usize = 512 << 10;

    let fleet = trial.fleet;
    let cell = trial.roles.leader;
    let resident_bytes = || metric(&fleet.lab, cell, "roadstead_cell_memory_resident_bytes");
    let before = resident_bytes()?;
    trial.inject()?;
    trial.hold();

    fleet.runtime.block_on(async { trial.loads[0].start_replay() });
    let connection = Connection::new(&fleet.clients[0], trial.roles.follower_gateway, GATEWAY_PORT)?;
    let path = format!("{CONFIG_MAPS}/large");
    let send = |request: reqwest::RequestBuilder| {
        let response = fleet.runtime.block_on(async { request.timeout(WAIT_TIMEOUT).send().await })?;
        anyhow::Ok(response.error_for_status()?)
    };
    send(connection.request(Method::POST, CONFIG_MAPS).json(&json!({"metadata": {"name": "large"}})))?;
    for _ in 0..WRITES {
        // Random, so that compression does not help.
        let mut bytes = vec![0; WRITE_BYTES / 2];
        rand::fill(&mut bytes[..]);
        let object = json!({"metadata": {"name": "large"}, "data": {"value": hex::encode(bytes)}});
        send(connection.request(Method::PUT, &path).json(&object))?;
    }
    send(connection.request(Method::DELETE, &path))?;

    let growth_mib = (resident_bytes()? - before) / f64::from(1 << 20);
    let written_mib = ((WRITES * WRITE_BYTES) >> 20) as f64;
    trial.report(format!("grew by {growth_mib:.1} MiB while {written_mib} MiB were written"));
    ensure!(growth_mib < written_mib / 4.0, "{cell} has grown by {growth_mib:.1} MiB");
    Ok(())
}

fn creation_and_drain_finish(trial: &mut Trial<'_>) -> Result<()> {
    let fleet = trial.fleet;
    let cell = trial.roles.leader;
    let create_and_drain = |trial: &mut Trial<'_>| {
        // The manager does not know of the stall yet, so it may choose the frozen cell.
        let started = Instant::now();
        let created = fleet.create_cluster("during-freeze")?;
        fleet.runtime.block_on(created.write("first"))?;
        trial.report(format!("created after {:.1?}", started.elapsed()));
        trial.hold();

        let started = Instant::now();
        fleet.lab.run(&format!("roadstead cell drain {cell} --timeout 30s"))?;
        trial.report(format!("drained after {:.1?}", started.elapsed()));
        let cells = fleet.runtime.block_on(trial.manager.replicas("shop"))?;
        ensure!(!cells.contains(&cell), "{cell} still has a replica");
        Ok(())
    };

    trial.inject()?;
    let outcome = create_and_drain(trial);
    fleet.lab.run(&format!("roadstead cell resume {cell}"))?;
    trial.heal()?;
    eventually(|| fleet.lab.run("roadstead cluster delete during-freeze --org acme --purge --yes"))?;
    outcome
}

/// Shows that a busy machine is not mistaken for a fault.
pub fn nothing_happens_beside_busy_loops(trial: &mut Trial<'_>) -> Result<()> {
    let counters = |trial: &Trial<'_>| -> Result<_> {
        Ok((
            sum_over_cells(trial, CLIENTS_SENT_AWAY)?,
            sum_over_cells(trial, "roadstead_cell_leader_changes_total")?,
        ))
    };
    let before = counters(trial)?;

    // The case outlasts the watch history, so the replay cannot wait for its end.
    trial.fleet.runtime.block_on(async { trial.loads.iter_mut().for_each(ClusterLoad::start_replay) });

    let started = Instant::now();
    let busy_loops = [BusyLoop::start()?, BusyLoop::start()?];
    sleep(HEALTHY_TIME);
    drop(busy_loops);

    let after = counters(trial)?;
    ensure!(
        after == before,
        "the clients sent away and the leader changes went from {before:?} to {after:?}"
    );
    check_no_watch_ended(trial)?;

    let timeline = trial.observer.timeline.lock();
    if let Some((at, alerts)) =
        timeline.alerts.iter().find(|(at, alerts)| *at > started && !alerts.is_empty())
    {
        bail!("after {:.0?}, these alerts were active: {alerts:?}", *at - started);
    }
    let mut statuses = timeline.problems.values().flatten();
    if let Some((at, problems)) = statuses.find(|(at, problems)| *at > started && !problems.is_empty()) {
        bail!("after {:.0?}, the status had these problems: {problems:?}", *at - started);
    }
    Ok(())
}

/// A process that uses one core until it is dropped.
struct BusyLoop(Child);

impl BusyLoop {
    fn start() -> Result<BusyLoop> {
        let mut command = Command::new("sh");
        command.args(["-c", "while :; do :; done"]);
        Ok(BusyLoop(spawn_child(command)?))
    }
}

impl Drop for BusyLoop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends a read that a replica serves without its leader or its disk.
fn local_read(trial: &Trial<'_>, connection: &Connection) -> Result<StatusCode> {
    let request =
        connection.request(Method::GET, &format!("{CONFIG_MAPS}/kube-root-ca.crt?resourceVersion=0"));
    Ok(trial.fleet.runtime.block_on(async { request.timeout(WAIT_TIMEOUT).send().await })?.status())
}

fn sum_over_cells(trial: &Trial<'_>, name: &str) -> Result<f64> {
    machines("cell").map(|cell| metric(&trial.fleet.lab, cell, name)).sum()
}

fn check_no_watch_ended(trial: &Trial<'_>) -> Result<()> {
    for client in trial.clients() {
        ensure!(client.activity.watch_ends.is_empty(), "the watch of {} has ended", client.name());
    }
    Ok(())
}
