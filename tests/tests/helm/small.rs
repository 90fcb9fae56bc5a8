//! Installs the chart with only the image named, and follows its notes.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{Kubectl, command_with_death_signal, free_port, spawn_child, stdout_of};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::{CHART, HostCluster, TIMEOUT};

const INSTALL: [&str; 4] = ["install", "fleet", CHART, "--set=image=roadstead.local/roadstead:1"];

/// A running `kubectl port-forward`.
struct PortForward(Child);

impl PortForward {
    fn start(host: &HostCluster, service: &str, local: SocketAddr, port: u16) -> Result<PortForward> {
        let log = host.path(&format!("forward-{port}.log"));
        let mut command = command_with_death_signal(Kubectl::program(), Signal::SIGKILL);
        command.args(["-n", "fleet", "port-forward", service, &format!("{}:{port}", local.port())]);
        command.env("KUBECONFIG", host.outer.demo_kubeconfig()).env("KUBECACHEDIR", host.path("cache"));
        command.stdout(File::create(&log)?);
        let forward = PortForward(spawn_child(command)?);

        let read = || Ok(fs::read_to_string(&log)?);
        Wait::up_to(TIMEOUT)
            .blocking_until("the port is forwarded", read, |log| log.contains("Forwarding"))?;
        Ok(forward)
    }
}

impl Drop for PortForward {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
#[ignore = "needs root, Helm and jq; run `cargo xtask test --system`"]
fn the_default_values_give_a_fleet_that_outlives_its_release() -> Result<()> {
    let host = HostCluster::start(1)?;
    host.with_diagnostics(install_twice(&host))
}

fn install_twice(host: &HostCluster) -> Result<()> {
    let notes = host.helm(&INSTALL)?;
    host.wait_until_ready()?;

    // The notes' own ports may be in use on this machine.
    let manager = free_port()?;
    let gateway = free_port()?;
    let forwards = [
        PortForward::start(host, "service/fleet-manager", manager, 8443)?,
        PortForward::start(host, "service/fleet-gateway", gateway, 6443)?,
    ];
    follow_notes(host, &notes, manager, gateway)?;
    drop(forwards);

    check_cell(host)?;
    check_network_policy(host)?;

    let key = "get secret fleet-fleet-key -o jsonpath={.data}";
    let before = (host.kubectl(key)?, host.cell("fleet-cell-0")?["id"].clone());
    let restore_points = || host.cli("cluster restore-points shop --org acme -o json");
    Wait::up_to(TIMEOUT).blocking_until("a backup", restore_points, |points| points.contains("revision"))?;

    host.uninstall()?;
    host.helm(&INSTALL)?;
    host.wait_until_ready()?;
    recover_the_database(host)?;
    ensure!((host.kubectl(key)?, host.cell("fleet-cell-0")?["id"].clone()) == before);

    let _forward = PortForward::start(host, "service/fleet-gateway", gateway, 6443)?;
    let issue = || host.cli("cluster kubeconfig shop --org acme --certificate");
    let kubeconfig = Wait::up_to(TIMEOUT).blocking_until_ok("the manager reaches the cell", issue)?;
    fs::write(host.path("again.kubeconfig"), kubeconfig.replace("127.0.0.1:6443", &gateway.to_string()))?;
    Kubectl::new(&host.path("again.kubeconfig")).wait_for_output("get configmaps", "marker", TIMEOUT)?;

    roll_back_a_wrong_setting(host)
}

/// Runs the commands of the notes, except those that forward ports, and then writes to the new cluster.
fn follow_notes(host: &HostCluster, notes: &str, manager: SocketAddr, gateway: SocketAddr) -> Result<()> {
    let is_command = |line: &&str| line.starts_with("  ") && !line.contains("port-forward");
    let mut script = notes.lines().filter(is_command).collect::<Vec<_>>().join("\n");
    script = script.replace("127.0.0.1:8443", &manager.to_string());
    script = script
        .replace(" > shop.kubeconfig", &format!(" | sed s/127.0.0.1:6443/{gateway}/ > shop.kubeconfig"));
    script += "\nkubectl --kubeconfig shop.kubeconfig create configmap marker";

    // A failed command must not leave an empty file that passes for a copy of the key.
    let save_key = script.lines().find(|line| line.contains("> fleet.key")).context("no key is saved")?;
    ensure!(run_script(host, &save_key.replace("-n fleet ", "-n mistyped ")).is_err());
    ensure!(!host.path("home/fleet.key").exists());

    let output = run_script(host, &script)?;
    ensure!(output.contains("kube-system") && output.contains("marker created"), "{output}");
    ensure!(fs::read(host.path("home/fleet.key"))?.len() == 64);
    Ok(())
}

/// Deletes SQLite's volume, and runs the guide's commands.
fn recover_the_database(host: &HostCluster) -> Result<()> {
    host.delete_volume("fleet-manager-0")?;
    host.kubectl.wait_for_output("-n fleet logs fleet-manager-0 -c prepare", "fleet recover", TIMEOUT)?;

    let guide = include_str!("../../../docs/operations/helm.md");
    let section = guide.split("## Recover the database").nth(1);
    let script = section.and_then(|section| section.split("```").nth(1)?.strip_prefix("sh"));
    run_script(host, script.context("the guide has no commands for a recovery")?)?;
    host.wait_until_ready()
}

/// Runs a user's shell script, in the directory `home`.
fn run_script(host: &HostCluster, script: &str) -> Result<String> {
    let home = host.path("home");
    fs::create_dir_all(&home)?;
    let programs = [host.outer.binary().to_owned(), Kubectl::program()];
    let directories = programs.iter().filter_map(|program| program.parent());
    let path = std::env::join_paths(directories.chain(["/usr/bin".as_ref()]))?;

    let mut shell = Command::new("bash");
    shell.args(["-e", "-o", "pipefail", "-c", script]).current_dir(&home).env_clear();
    shell.env("HOME", &home).env("PATH", path).env("KUBECONFIG", host.outer.demo_kubeconfig());
    stdout_of(&mut shell)
}

/// The cell is confined, follows its container's memory limit, and has no token.
fn check_cell(host: &HostCluster) -> Result<()> {
    let cell = host.cell("fleet-cell-0")?;
    ensure!(cell["resources"]["memory_total_bytes"] == 2_u64 << 30, "{cell}");

    // The outer fleet's cell shows whether this kernel can confine a process at all.
    let is_unconfined = |members: String| members.contains(r#""unconfined": true"#);
    let expected = is_unconfined(host.outer.cli("fleet members -o json")?);
    ensure!(is_unconfined(host.cli("fleet members -o json")?) == expected);

    let pod: Value = serde_json::from_str(&host.kubectl("get pod fleet-cell-0 -o json")?)?;
    let mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array().context("the cell has no mounts")?;
    let names: Vec<&str> = mounts.iter().filter_map(|mount| mount["name"].as_str()).collect();
    ensure!(names == ["data", "config", "backups"], "{names:?}");
    Ok(())
}

/// A setting that stops a rollout does not reach the pods that still run.
fn roll_back_a_wrong_setting(host: &HostCluster) -> Result<()> {
    let upgrade = |value| host.helm(&["upgrade", "fleet", CHART, "--reuse-values", "--set", value]);
    upgrade("cell.replicas=2")?;
    host.wait_until_ready()?;
    let statuses = "-n fleet get pod fleet-cell-1 -o jsonpath={.status.initContainerStatuses}";
    upgrade("cell.config.bogus=1")?;
    host.kubectl.wait_for_output(statuses, "unknown key `bogus`", TIMEOUT)?;

    // A second process in the other pod accepts its file, and gets as far as the lock.
    let refusal = host.kubectl("exec fleet-cell-0 -- /usr/bin/roadstead cell run").err();
    ensure!(format!("{refusal:?}").contains("is in use by"), "{refusal:?}");

    host.helm(&["rollback", "fleet"])?;
    host.wait_until_ready()
}

/// Another pod reaches the public ports, and no private one.
fn check_network_policy(host: &HostCluster) -> Result<()> {
    host.kubectl.ok("run stranger --image=roadstead.local/demo:1")?;
    host.kubectl.ok("wait --for=condition=Ready pod/stranger --timeout=240s")?;

    for (role, port, expected) in [
        ("manager", 8443, true),
        ("gateway", 6443, true),
        ("manager", 8444, false),
        ("manager", 9440, false),
        ("cell", 7000, false),
        ("cell", 7001, false),
        ("cell", 9441, false),
    ] {
        let address = host.kubectl(&format!("get pod fleet-{role}-0 -o jsonpath={{.status.podIP}}"))?;
        let connect = format!("busybox nc -w 2 {address} {port} -e busybox true");
        let output = host.kubectl.run_with(&["exec", "stranger", "--", "sh", "-c", &connect], "")?;
        ensure!(output.success == expected, "{role}:{port}: {output:?}");
    }
    Ok(())
}
