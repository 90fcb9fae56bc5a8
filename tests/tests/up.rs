//! Tests `up` with mismatched or corrupt data directories and databases, and how it stops.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use base_poll::Wait;
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, TestEdges, TestFleet, free_port};
use fleet_model::{ClusterState, CreateCluster};
use nix::sys::signal::{Signal, killpg};

/// Runs `up` on the fleet's directory, expects it to fail, and returns its error output.
fn expect_up_to_fail(fleet: &TestFleet, args: &[&str]) -> Result<String> {
    let output = fleet
        .bare_command("up")
        .args(["--no-demo", "--nodes", "0", "--data"])
        .arg(fleet.data())
        .args(["--gateway", &fleet.gateway.to_string(), "--manager", &fleet.manager.to_string()])
        .args(args)
        .stdin(Stdio::null())
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.code() == Some(1), "{:?}: {stderr}", output.status);
    ensure!(!String::from_utf8_lossy(&output.stdout).contains("ready in"), "`up` started unexpectedly");
    Ok(stderr)
}

fn sign_in(fleet: &TestFleet) -> Result<()> {
    let ca = std::fs::read_to_string(fleet.data().join("fleet-ca.pem"))?;
    let password = std::fs::read_to_string(fleet.data().join("admin.password"))?;
    let server = format!("https://{}", fleet.manager);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let password = fleet_model::SecretString::new(password.trim());
    let session = client_rest::ManagerClient::sign_in(&server, &ca, "admin@roadstead.local", password);
    runtime.block_on(session)?;
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn fleet_starts_only_with_its_own_database() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    fleet.roadstead(&["fleet", "org", "create", "acme"])?;
    fleet.roadstead(&["cluster", "create", "blue", "--org", "acme"])?;
    let password = std::fs::read(fleet.data().join("admin.password"))?;
    fleet.stop()?;

    let database = fleet.data().join("manager.db");
    let moved_database = fleet.data().join("away.db");
    std::fs::rename(&database, &moved_database)?;
    let check_contains_all = |output: &str, expected: &[&str]| -> Result<()> {
        for word in expected {
            ensure!(output.contains(word), "{word:?} is not in {output:?}");
        }
        Ok(())
    };
    let names = ["manager.db", "has no record of the fleet", "--adopt-database", "--database"];
    check_contains_all(&expect_up_to_fail(&fleet, &[])?, &names)?;
    std::fs::write(&database, "")?;
    check_contains_all(&expect_up_to_fail(&fleet, &[])?, &names)?;
    std::fs::remove_file(&database)?;

    // The database of another fleet, which has its own cells.
    let mut other = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    other.stop()?;
    let other_database = format!("sqlite:{}", other.data().join("manager.db").display());
    let output = expect_up_to_fail(&fleet, &["--database", &other_database])?;
    check_contains_all(&output, &["is the database of another fleet", &other.data().display().to_string()])?;
    // The second fleet's database with a data directory that looks new.
    std::fs::remove_file(other.data().join("fleet.json"))?;
    std::fs::remove_dir_all(other.data().join("cells"))?;
    check_contains_all(
        &expect_up_to_fail(&other, &[])?,
        &["is the database of another fleet", "is not its data directory"],
    )?;

    ensure!(std::fs::read(fleet.data().join("admin.password"))? == password, "the password changed");
    std::fs::rename(&moved_database, &database)?;
    fleet.restart()?;
    sign_in(&fleet)?;
    ensure!(fleet.roadstead(&["cluster", "list", "--org", "acme"])?.contains("blue"));
    fleet.stop()
}

/// `--adopt-database` overrides the check, and the stored credentials stay valid.
#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn fleet_adopts_another_database_on_request() -> Result<()> {
    let mut adopting = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    adopting.stop()?;
    let password = std::fs::read(adopting.data().join("admin.password"))?;
    std::fs::remove_file(adopting.data().join("manager.db"))?;

    let mut child = adopting
        .bare_command("up")
        .args(["--no-demo", "--nodes", "0", "--adopt-database", "--data"])
        .arg(adopting.data())
        .args(["--gateway", &adopting.gateway.to_string(), "--manager", &adopting.manager.to_string()])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("stdout")?).lines();
    let came_up = lines.any(|line| line.is_ok_and(|line| line.starts_with("ready in ")));
    let signed_in = if came_up { sign_in(&adopting) } else { Ok(()) };
    let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id())?);
    // The process may have exited. The checks below report that.
    let _ = nix::sys::signal::kill(pid, Signal::SIGINT);
    child.wait()?;

    ensure!(came_up, "`up` did not start with --adopt-database");
    signed_in?;
    ensure!(std::fs::read(adopting.data().join("admin.password"))? == password, "the password changed");
    adopting.restart()?;
    sign_in(&adopting)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn members_enroll_again_after_their_certificates_have_expired() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    fleet.kubectl().ok("create configmap kept")?;
    fleet.stop()?;
    let cell = fleet.cell_files(1);
    let gateway_record = fleet.data().join("gateway/member/member.json");
    let id = cell.member_field("id")?;
    let address = cell.address("api")?;
    let profile = CertificateProfile { lifetime: YEAR, client: true, ..CertificateProfile::default() };
    let expired = Ca::generate("fleet")?.issue_at(&profile, std::time::SystemTime::now() - 2 * YEAR)?;
    cell.set_credentials(&(expired.cert_pem, expired.key_pem))?;
    std::fs::write(gateway_record, "{")?;

    let output = fleet.bare_command("cell").args(["run", "--config"]).arg(cell.config_path()).output()?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(78) && message.contains("fleet token create"), "{message}");
    fleet.restart()?;

    // A start with a clock that was ahead leaves such a certificate.
    fleet.stop()?;
    let future = Ca::generate("fleet")?.issue_at(&profile, std::time::SystemTime::now() + YEAR)?;
    cell.set_credentials(&(future.cert_pem.clone(), future.key_pem))?;
    fleet.restart()?;
    ensure!(cell.member_field("certificate_pem")? != future.cert_pem, "the cell has not enrolled again");
    ensure!((cell.member_field("id")?, cell.address("api")?) == (id, address), "the cell has changed");
    fleet.with_diagnostics(fleet.kubectl().ok("get configmap kept").map(drop))
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn fleet_starts_on_a_full_disk_and_recovers_when_space_is_freed() -> Result<()> {
    // Temporary directories, and so the fleet's, are then on a small file system.
    let setup_script = "ip link set lo up && mount -t tmpfs -o size=300m disk /mnt && export TMPDIR=/mnt && ";
    if let Some(status) = dev_testkit::rerun_in_namespaces(&["--net"], setup_script)? {
        ensure!(status.success(), "{status}");
        return Ok(());
    }
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    fleet.kubectl().ok("create configmap kept")?;
    let filled = std::io::copy(&mut std::io::repeat(1), &mut std::fs::File::create("/mnt/filler")?);
    ensure!(filled.is_err_and(|error| error.kind() == std::io::ErrorKind::StorageFull));
    fleet.stop()?;
    fleet.restart()?;
    fleet.kubectl().ok("get configmap kept")?;
    // This transaction may or may not fit into the space that the stop has freed.
    let _ = fleet.roadstead(&["fleet", "org", "create", "early"]);
    std::fs::remove_file("/mnt/filler")?;
    fleet.roadstead(&["fleet", "org", "create", "acme"])?;
    fleet.roadstead(&["token", "create", "ci", "--role", "admin", "--org", "acme"])?;
    fleet.roadstead(&["fleet", "org", "delete", "acme", "--yes"]).map(drop)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn one_corrupt_cluster_does_not_affect_others() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    let outcome = corrupt_files_and_restart(&mut fleet);
    fleet.with_diagnostics(outcome)
}

fn corrupt_files_and_restart(fleet: &mut TestFleet) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let client = fleet.client()?;
    let org: base_ids::Slug = "demo".parse()?;
    let demo = runtime.block_on(client.cluster(&org, &org))?;
    runtime.block_on(client.create_cluster(&org, &CreateCluster::named("fine".parse()?)))?;
    let ready = |fleet: &TestFleet, name: &str| -> Result<bool> {
        let cluster = runtime.block_on(fleet.client()?.cluster(&org, &name.parse::<base_ids::Slug>()?))?;
        Ok(cluster.state == ClusterState::Ready)
    };
    let wait = Wait::up_to(std::time::Duration::from_secs(30)).every_ms(50);
    wait.blocking_until("the second cluster is ready", || ready(fleet, "fine"), |is_ready| *is_ready)?;
    let serves = |fleet: &TestFleet, name: &str| -> Result<()> {
        let text = fleet.roadstead(&["cluster", "kubeconfig", "--certificate", name, "--org", "demo"])?;
        let api = ApiClient::new(&Kubeconfig::parse(&text)?)?;
        runtime.block_on(api.get("/api/v1/namespaces/default"))?;
        Ok(())
    };
    serves(fleet, "demo")?;
    fleet.stop()?;

    // The manager resends a cell's assignments and a gateway's route table, so their loss is harmless.
    let cell = fleet.data().join("cells").join("cell-1");
    let assignment = cell.join("assignments").join(format!("{}.json", demo.id));
    for content in [Some("{"), None] {
        match content {
            Some(content) => std::fs::write(&assignment, content)?,
            None => std::fs::remove_file(&assignment)?,
        }
        std::fs::write(fleet.data().join("gateway").join("routes.json"), "{")?;
        fleet.restart()?;
        serves(fleet, "demo").with_context(|| format!("assignment {content:?}"))?;
        serves(fleet, "fine")?;
        fleet.stop()?;
    }

    // A checkpoint cannot be recovered that way, because only the cell has the cluster's data.
    let checkpoint = cell.join("store").join("checkpoints").join(format!("{}.checkpoint", demo.id));
    let stored = checkpoint.exists().then(|| std::fs::read(&checkpoint)).transpose()?;
    std::fs::write(&checkpoint, "x")?;
    fleet.restart()?;
    let output = fleet.startup_output.join("\n");
    for word in ["cluster demo of demo", &demo.id.to_string(), ".checkpoint", "from a backup"] {
        ensure!(output.contains(word), "{word:?} is not in {output}");
    }
    serves(fleet, "fine")?;
    let message = serves(fleet, "demo").map_err(|error| format!("{error:#}")).err().unwrap_or_default();
    ensure!(message.contains("damaged") && !message.contains(&cell.display().to_string()), "{message:?}");
    fleet.stop()?;
    match stored {
        Some(content) => std::fs::write(&checkpoint, content)?,
        None => std::fs::remove_file(&checkpoint)?,
    }
    fleet.restart()?;
    serves(fleet, "demo")?;
    serves(fleet, "fine")
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn links_keep_their_port_while_it_is_free() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    let origin = |fleet: &TestFleet| -> Result<String> {
        let status: serde_json::Value = serde_json::from_str(&fleet.cli("fleet status -o json")?)?;
        Ok(status["link_origin"].as_str().context("the fleet has no origin for links")?.to_owned())
    };
    let first = fleet.links_address()?;
    let first_origin = origin(&fleet)?;
    ensure!(first_origin == format!("http://links.localhost:{}", first.port()), "{first_origin}");

    fleet.kill()?;
    fleet.restart()?;
    ensure!(origin(&fleet)? == first_origin, "the links have moved");
    std::net::TcpStream::connect(first)?;

    fleet.stop()?;
    let _taken = std::net::TcpListener::bind(first)?;
    fleet.restart()?;
    ensure!(origin(&fleet)? != first_origin && fleet.startup_output.concat().contains("links move to port"));
    std::net::TcpStream::connect(fleet.links_address()?)?;

    // The fleet's own edge leaves when the operator brings others.
    fleet.stop()?;
    fleet.add_args(&["--link-origin", "https://apps.example.test"]);
    fleet.restart()?;
    ensure!(fleet.children("edge")?.is_empty() && !fleet.cli("fleet members")?.contains("edge"));
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_confined_edge_follows_its_certificate_and_the_status_reports_its_expiry() -> Result<()> {
    let mut edges = TestEdges::new(1)?;
    let fleet =
        TestFleet::start(edges.fleet_options(FleetOptions { demo: false, ..FleetOptions::default() }))?;
    ensure!(fleet.cli("fleet status")?.contains("the fleet has no edge"));
    edges.start(&fleet)?;

    let wait = Wait::up_to(std::time::Duration::from_secs(90)).every_ms(200);
    let status = || fleet.cli("fleet status");
    let is_healthy = |text: &String| {
        text.contains("1 of 1 edges") && !text.contains("RoadsteadEdge") && !text.contains("has no edge")
    };
    fleet.with_diagnostics(wait.blocking_until("the edge is healthy", status, is_healthy))?;

    edges.renew_certificates(std::time::Duration::from_hours(24))?;
    let is_expiring = |text: &String| text.contains("RoadsteadEdgeCertificateExpiring");
    fleet.with_diagnostics(wait.blocking_until("the new certificate is reported", status, is_expiring))?;
    edges.edges[0].stop()
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn ctrl_c_stops_the_fleet_without_a_warning() -> Result<()> {
    let data = tempfile::tempdir()?;
    let (output, terminal) = std::io::pipe()?;
    let mut command =
        dev_testkit::command_with_death_signal(dev_testkit::binary_under_test()?, Signal::SIGTERM);
    command.args(["up", "--nodes", "0", "--data"]).arg(data.path());
    command.args(["--gateway", &free_port()?.to_string(), "--manager", &free_port()?.to_string()]);
    command.env_remove("ROADSTEAD_LOG").process_group(0).stdout(terminal.try_clone()?).stderr(terminal);
    let mut child = dev_testkit::spawn_child(command)?;

    let mut lines = Vec::new();
    for line in BufReader::new(output).lines() {
        let line = line?;
        if line.starts_with("ready in ") {
            killpg(nix::unistd::Pid::from_raw(i32::try_from(child.id())?), Signal::SIGINT)?;
        }
        lines.push(line);
    }

    let output = lines.join("\n");
    ensure!(child.wait()?.success() && output.ends_with("· stopping\n· stopped"), "{output}");
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn fleet_starts_while_the_demo_cluster_is_hibernated() -> Result<()> {
    let mut fleet =
        TestFleet::start(FleetOptions { nodes: 1, unprivileged: true, ..FleetOptions::default() })?;
    for (commands, expected) in [
        (&["fleet org suspend demo --yes"][..], "organization demo is suspended"),
        (&["fleet org resume demo", "cluster hibernate demo --yes"], "cluster demo is hibernated"),
        (&["cluster wake demo"], "node-1 ready"),
    ] {
        for command in commands {
            fleet.cli(command)?;
        }
        fleet.stop()?;
        fleet.restart()?;

        let output = fleet.startup_output.join(
            "
",
        );
        ensure!(output.contains(expected), "{output}");
    }
    Ok(())
}
