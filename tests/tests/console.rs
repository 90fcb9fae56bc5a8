//! Tests the console in Debian's Chromium against the real binary, by running the scripts in `tests/console`.
//!
//! Requires Chromium, Node.js and the packages that `cargo xtask packages` installs. As root, the cluster has
//! a node and the test follows pod logs. Otherwise the same pages are tested without a node. A screenshot of a
//! failure is saved in `screenshots` in the target directory. `ROADSTEAD_SCREENSHOTS=1` saves one of every page.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, TestFleet, command_with_death_signal, output_of};
use nix::sys::signal::Signal;

#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn console_supports_the_main_user_journey() -> Result<()> {
    run_on_demo("journey.mjs", true)
}

#[test]
#[ignore = "needs Chromium; run `cargo xtask test --system`"]
fn console_finds_pages_and_objects() -> Result<()> {
    run_on_demo("navigation.mjs", false)
}

#[test]
#[ignore = "needs Chromium; run `cargo xtask test --system`"]
fn console_shows_and_undoes_changes() -> Result<()> {
    run_on_demo("history.mjs", false)
}

#[test]
#[ignore = "needs Chromium; run `cargo xtask test --system`"]
fn console_creates_shares_and_opens_links() -> Result<()> {
    run_on_demo("links.mjs", false)
}

#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn console_debugs_pods_and_edits_yaml() -> Result<()> {
    run_on_demo("pods.mjs", true)
}

#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn console_shows_and_changes_resources() -> Result<()> {
    run_on_demo("resources.mjs", true)
}

#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn console_creates_and_watches_clusters() -> Result<()> {
    run_on_demo("clusters.mjs", true)
}

#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn console_does_common_tasks_in_five_clicks() -> Result<()> {
    run_on_demo("tasks.mjs", true)
}

#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn console_offers_only_what_a_user_may_do() -> Result<()> {
    run_on_demo("rights.mjs", true)
}

#[test]
#[ignore = "needs Chromium; run `cargo xtask test --system`"]
fn console_serves_a_support_desk() -> Result<()> {
    run_on_demo("support.mjs", false)
}

#[test]
#[ignore = "needs Chromium; run `cargo xtask test --system`"]
fn console_has_the_operators_name_and_sign_in() -> Result<()> {
    let scripts = scripts()?;
    let extra_args = vec!["--egress-allow=127.0.0.1/32".to_owned()];
    let fleet = TestFleet::start(FleetOptions { extra_args, ..FleetOptions::default() })?;
    let issuer =
        crate::sso::RealIssuer::start(&format!("https://{}/api/v1/sso/_fleet/callback", fleet.manager))?;
    let settings = fleet.data().join("issuer.json");
    std::fs::write(&settings, issuer.settings().to_string())?;
    fleet.roadstead(&["fleet", "sso", "update", &format!("--settings-file={}", settings.display())])?;
    fleet.roadstead(&["fleet", "branding", "update", "--set=status_url=https://status.example.com/"])?;
    run_script(&scripts, "branding.mjs", &fleet, |_| ())
}

/// Adds a viewer, a billing member and the operator, and checks both widths in both themes.
#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn console_offers_only_what_a_user_may_do_long() -> Result<()> {
    run_on_demo_with("rights.mjs", true, &[("CONSOLE_LONG", "1")])
}

fn run_on_demo(script: &str, wants_node: bool) -> Result<()> {
    run_on_demo_with(script, wants_node, &[])
}

/// Runs a script on a new fleet with the cluster `demo`.
fn run_on_demo_with(script: &str, wants_node: bool, environment: &[(&str, &str)]) -> Result<()> {
    let scripts = scripts()?;
    let nodes = u8::from(wants_node);
    let fleet = TestFleet::start(FleetOptions { nodes, ..FleetOptions::default() })?;
    run_script(&scripts, script, &fleet, |command| {
        command.env("CONSOLE_KUBECONFIG", fleet.demo_kubeconfig());
        command.envs(environment.iter().copied());
    })
}

/// The script ends by stopping the fleet, so the restart must then find an incident.
#[test]
#[ignore = "needs Chromium; run `cargo xtask test --system`"]
fn all_clients_agree_on_a_bad_day() -> Result<()> {
    /// The managers record a gap from this length on.
    const MIN_DOWNTIME: std::time::Duration = std::time::Duration::from_secs(30);

    let scripts = scripts()?;
    let silent_server = std::net::TcpListener::bind("127.0.0.1:0")?;
    let silent_address = silent_server.local_addr()?.to_string();
    let extra_args = vec![format!("--egress-allow={silent_address}")];
    let mut fleet = TestFleet::start(FleetOptions { extra_args, ..FleetOptions::default() })?;

    // A cell can read only its own directory.
    let pressure_file = fleet.data().join("cells/cell-1/cpu.pressure");
    fleet.stop()?;
    fleet.set_env(vec![("ROADSTEAD_CPU_PRESSURE_FILE", pressure_file.display().to_string())]);
    fleet.restart()?;

    let up = fleet.pid()?;
    let cell = *fleet.children("cell")?.first().context("no cell")?;
    run_script(&scripts, "bad-day.mjs", &fleet, |command| {
        command
            .env("CONSOLE_KUBECONFIG", fleet.demo_kubeconfig())
            .env("CONSOLE_ROADSTEAD", fleet.binary())
            .env("CONSOLE_DATA", fleet.data())
            .env("CONSOLE_UP_PID", up.to_string())
            .env("CONSOLE_CELL_PID", cell.to_string())
            .env("CONSOLE_CPU_PRESSURE_FILE", &pressure_file)
            .env("CONSOLE_SILENT_SERVER", &silent_address);
    })?;

    fleet.stop()?;
    std::thread::sleep(MIN_DOWNTIME);
    fleet.restart()?;
    let wait = base_poll::Wait::up_to(2 * MIN_DOWNTIME);
    let list = || fleet.cli("fleet incidents --org demo --cluster demo");
    let has_both =
        |incidents: &String| incidents.contains("FleetDown") && incidents.contains("CellUnreachable");
    wait.blocking_until("both incidents to be listed", list, has_both).map(drop)
}

/// Tests the pages that need several cells or machines.
#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn console_manages_replicated_clusters_and_machines() -> Result<()> {
    let scripts = scripts()?;
    let extra_args = vec!["--local-machines-for=demo".to_owned()];
    let fleet =
        TestFleet::start(FleetOptions { cells: 3, demo: false, extra_args, ..FleetOptions::default() })?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let demo = "demo".parse().context("name")?;
    runtime.block_on(async { fleet.client()?.create_organization(&demo).await.context("demo") })?;
    run_script(&scripts, "machines.mjs", &fleet, |_| ())
}

/// Other tests create network interfaces while the browser runs.
#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn browser_ignores_network_changes() -> Result<()> {
    let mut script = command_with_death_signal("unshare", Signal::SIGKILL);
    script.args(["--net", "node"]).arg(scripts()?.join("network-change.mjs"));
    let finished = output_of(script)?;
    ensure!(finished.status.success(), "{}", String::from_utf8_lossy(&finished.stderr));
    Ok(())
}

/// If a prerequisite is missing, the error names it and the command that installs it.
#[test]
fn reports_missing_prerequisites() -> Result<()> {
    for (needs, expected) in [
        (["/nowhere/node_modules", "/"], "the browser tests' own packages"),
        (["/", "/nowhere/chromium"], "Chromium"),
    ] {
        let message = match check_prerequisites(needs.map(PathBuf::from)) {
            Ok(()) => "nothing".to_owned(),
            Err(error) => error.to_string(),
        };
        ensure!(message.starts_with(expected) && message.contains("cargo xtask packages"), "{message}");
    }
    Ok(())
}

/// Runs one of the browser scripts as the operator.
pub(crate) fn run_script(
    scripts: &Path,
    script: &str,
    fleet: &TestFleet,
    configure: impl FnOnce(&mut Command),
) -> Result<()> {
    let password = std::fs::read_to_string(fleet.data().join("admin.password"))
        .context("failed to read the admin password")?;
    let screenshots = screenshot_dir(script)?;
    // Chromium exits when the pipe from Node.js closes.
    let mut command = command_with_death_signal("node", Signal::SIGKILL);
    command
        .arg(scripts.join(script))
        .env("CONSOLE_URL", format!("https://{}", fleet.manager))
        .env("NODE_EXTRA_CA_CERTS", fleet.data().join("fleet-ca.pem"))
        .env("CONSOLE_EMAIL", "admin@roadstead.local")
        .env("CONSOLE_PASSWORD", password.trim())
        .env("CONSOLE_KUBECTL", Kubectl::program())
        .env("CONSOLE_PICTURES", &screenshots);
    configure(&mut command);
    let finished = output_of(command).context("failed to start node")?;
    let output = String::from_utf8_lossy(&finished.stdout);
    println!("{output}");
    // The script's error comes last, so that it survives when only the end of the output is kept.
    ensure!(
        finished.status.success(),
        "{}\nscreenshots: {}\n{output}{}",
        fleet.logs(),
        screenshots.display(),
        String::from_utf8_lossy(&finished.stderr)
    );
    Ok(())
}

/// Checks the time to first paint. The limit is generous, so that only a real regression fails. It measures
/// elapsed time, so `.config/nextest.toml` runs no other test beside it.
#[test]
#[ignore = "needs Chromium; run `cargo xtask test --system`"]
fn first_paint_is_fast_and_small() -> Result<()> {
    let scripts = scripts()?;
    let fleet = TestFleet::start(FleetOptions::default())?;
    let password = std::fs::read_to_string(fleet.data().join("admin.password"))?;
    let mut script = command_with_death_signal("node", Signal::SIGKILL);
    script.arg(scripts.join("first-paint.mjs")).env("CONSOLE_URL", format!("https://{}", fleet.manager));
    script.env("NODE_EXTRA_CA_CERTS", fleet.data().join("fleet-ca.pem"));
    script.env("CONSOLE_EMAIL", "admin@roadstead.local").env("CONSOLE_PASSWORD", password.trim());
    let measured = output_of(script)?;
    ensure!(measured.status.success(), "{}", String::from_utf8_lossy(&measured.stderr));
    let metrics: serde_json::Value = serde_json::from_slice(&measured.stdout)?;
    println!("console: {metrics}");
    let paint_ms = metrics["first_paint_ms"].as_u64().context("no first paint")?;
    ensure!(paint_ms < 3000, "the first paint took {paint_ms} ms");
    // Assets are precompressed and split, so the sign-in page does not load the code for clusters.
    let bytes = metrics["transferred_bytes"].as_u64().context("no size")?;
    ensure!((10_000..250_000).contains(&bytes), "the first page took {bytes} bytes");
    let bytes = metrics["cluster_list_bytes"].as_u64().context("no size of the cluster list")?;
    ensure!(bytes < 250_000, "the list of clusters took {bytes} bytes");
    Ok(())
}

/// Returns the scripts directory after checking the prerequisites.
pub(crate) fn scripts() -> Result<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
    check_prerequisites([dir.join("node_modules/playwright-core"), PathBuf::from("/usr/bin/chromium")])?;
    Ok(dir)
}

/// Checks that the npm packages and the browser are installed.
fn check_prerequisites([packages, chromium]: [PathBuf; 2]) -> Result<()> {
    for (needed, name) in [(packages, "the browser tests' own packages"), (chromium, "Chromium")] {
        ensure!(needed.exists(), "{name}: {} is missing; run `cargo xtask packages`", needed.display());
    }
    Ok(())
}

/// Returns an empty directory for the screenshots of this run of `script`.
fn screenshot_dir(script: &str) -> Result<PathBuf> {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().context("no target directory")?;
    let dir = target.join("screenshots").join(script.trim_end_matches(".mjs"));
    if dir.exists() {
        std::fs::remove_dir_all(&dir)?;
    }
    std::fs::create_dir_all(&dir)?;
    Ok(dir)
}
