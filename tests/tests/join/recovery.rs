//! Tests a joined machine under slow faults: a network that needs the relay, processes that crash or hang, and a full
//! disk.
//!
//! The firewall, the small disk and the stopped process exist only in the machine's namespaces, and end with them.

use std::path::Path;

use anyhow::{Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, Scenarios, TestFleet, TestMachine, is_root};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::join::chaos::eventually;
use crate::join::continuity::{self, end, kill_processes, processes, signal_processes, wait_for_new};
use crate::join::{AgentProcess, JoinCommand, WAIT_TIMEOUT, tolerate_full_disk};

/// Blocks both of the kernel's transports for pod traffic between nodes.
const FIREWALL: &str = r#"nft 'table ip firewall {
    chain in { type filter hook prerouting priority -400
        iifname eth0 ip daddr 10.244.0.0/16 drop; iifname eth0 udp dport 4789 drop; }
    chain out { type filter hook postrouting priority 400
        oifname eth0 ip daddr 10.244.0.0/16 drop; oifname eth0 udp dport 4789 drop; }
}'"#;

/// Enters the emptyDir `$VOLUME`, checks that it is on the small disk, and uses up that disk's bytes.
const FILL_BYTES: &str = r#"
    cd "$0"/kubelet/pods/*/volumes/kubernetes.io~empty-dir/"$VOLUME"
    [ "$(stat -f -c '%T %c' .)" = 'tmpfs 3000' ]
    cat /dev/zero > bytes || [ "$(stat -f -c %a .)" = 0 ]
"#;
const FILL_INODES: &str = r#"seq 3000 | xargs touch || [ "$(stat -f -c %d .)" = 0 ]"#;

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn relayed_traffic_outlives_the_agent_and_the_dataplane_is_replaced_long() -> Result<()> {
    let (fleet, join, machine) = start_fleet("relayed")?;
    let kubectl = fleet.kubectl();
    let data = machine.dir_path("data");
    sh(&machine, FIREWALL, &data)?;
    copy_image(&fleet, &machine, &data)?;
    tolerate_full_disk(&data)?;
    let mut agent = start_agent(&fleet, &machine, &join, &data)?;
    run_pod(&kubectl, "there", machine.name(), json!([]))?;
    run_pod(&kubectl, "remote", "node-1", json!([]))?;

    let scenarios = Scenarios::from_env();
    scenarios.run("continuity", || {
        continuity::pods_do_not_notice_the_agent(&fleet, &machine, &join, &mut agent, "remote")
    });
    for (scenario, process, signal) in [
        ("killed_containerd", "containerd", Signal::SIGKILL),
        ("killed_dataplane", "dataplane", Signal::SIGKILL),
        ("hung_dataplane", "dataplane", Signal::SIGSTOP),
    ] {
        scenarios.run(scenario, || is_replaced(&kubectl, &machine, process, signal));
    }
    scenarios.finish()
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn an_agent_starts_on_a_full_disk_and_frees_it_long() -> Result<()> {
    let (fleet, join, machine) = start_fleet("small-disk")?;
    let kubectl = fleet.kubectl();
    let disk = machine.dir_path("disk");
    let data = disk.join("data");
    sh(&machine, r#"mkdir "$0"; mount -t tmpfs -o size=128m,nr_inodes=3000 tmpfs "$0""#, &disk)?;
    copy_image(&fleet, &machine, &data)?;
    let mut agent = start_agent(&fleet, &machine, &join, &data)?;
    run_pod(&kubectl, "there", machine.name(), json!([]))?;
    let bystander = || kubectl.ok("get pod there -o jsonpath={..containerID}{..restartCount}{..phase}");
    let before = bystander()?;

    // Each scenario has a pod and a volume with its name. A node with disk pressure admits no pods, so all start now.
    let cases = [("running-containerd", true, false), ("no-bytes", false, true), ("no-inodes", true, true)];
    for (name, ..) in cases {
        run_pod(&kubectl, name, machine.name(), json!([{"name": name, "emptyDir": {}}]))?;
    }

    let scenarios = Scenarios::from_env();
    for (name, fills_inodes, kills_containerd) in cases {
        scenarios.run(name, || {
            let containerd = processes(&machine, "containerd")?;
            end(&mut agent, Signal::SIGKILL)?;
            kill_processes(&machine, "dataplane")?;
            let inodes = if fills_inodes { FILL_INODES } else { "" };
            sh(&machine, &format!("VOLUME={name}{FILL_BYTES}{inodes}"), &data)?;
            if kills_containerd {
                kill_processes(&machine, "containerd")?;
            }
            agent = start_agent(&fleet, &machine, &join, &data)?;

            let reason = format!("get pod {name} -o jsonpath={{.status.reason}}");
            kubectl.wait_for_output(&reason, "Evicted", WAIT_TIMEOUT)?;
            let is_half_free = r#"[ $(($(stat -f -c '%a * 2 > %b && %d * 2 > %c' "$0"))) = 1 ]"#;
            eventually(|| sh(&machine, is_half_free, &disk))?;
            check_lookup(&kubectl)?;
            ensure!(bystander()? == before, "an unrelated pod was evicted or started again");
            ensure!(
                kills_containerd || processes(&machine, "containerd")? == containerd,
                "containerd was restarted"
            );
            Ok(())
        });
    }
    scenarios.finish()
}

/// Sends `signal` to the process `name`. Checks that another one takes its place, and that pods reach names and the
/// other node again.
fn is_replaced(kubectl: &Kubectl, machine: &TestMachine, name: &str, signal: Signal) -> Result<()> {
    let signaled = signal_processes(machine, name, signal)?;
    wait_for_new(machine, name, &signaled)?;
    eventually(|| {
        ensure!(
            processes(machine, name)?.iter().all(|pid| !signaled.contains(pid)),
            "the old {name} remains"
        );
        Ok(())
    })?;

    check_lookup(kubectl)?;
    let address = kubectl.ok("get pod remote -o jsonpath={.status.podIP}")?;
    let request = format!("exec there -- timeout 5 wget -qO- http://{}:8080", address.trim());
    kubectl.wait_for_output(&request, "remote", WAIT_TIMEOUT).map(drop)
}

fn check_lookup(kubectl: &Kubectl) -> Result<()> {
    let lookup = "exec there -- nslookup -type=a kubernetes.default.svc.cluster.local";
    kubectl.wait_for_output(lookup, "Address: 10.96.0.1", WAIT_TIMEOUT).map(drop)
}

/// Starts a fleet with one node, and a machine that has not joined. Machines share the kernel's cgroups, so each test
/// needs another `name`.
fn start_fleet(name: &str) -> Result<(TestFleet, JoinCommand, TestMachine)> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let fleet = TestFleet::start(FleetOptions { nodes: 1, ..FleetOptions::default() })?;
    fleet.kubectl().wait_for_output("get nodes", " Ready ", WAIT_TIMEOUT)?;
    let join = JoinCommand::print(&fleet)?;
    let machine = TestMachine::create(join.gateway()?, name)?;
    Ok((fleet, join, machine))
}

fn copy_image(fleet: &TestFleet, machine: &TestMachine, data: &Path) -> Result<()> {
    let image = fleet.data().join("nodes/node-1/images/demo-1.tar");
    sh(machine, &format!(r#"install -D -t "$0/images" '{}'"#, image.display()), data)
}

fn start_agent(
    fleet: &TestFleet,
    machine: &TestMachine,
    join: &JoinCommand,
    data: &Path,
) -> Result<AgentProcess> {
    AgentProcess::start(join.command_on(machine, &fleet.node_binary(), data, &[]), &machine.dir_path("log"))
}

/// Runs the demo server. Each of `volumes` is mounted at a directory with its name.
fn run_pod(kubectl: &Kubectl, name: &str, node: &str, volumes: Value) -> Result<()> {
    let names = volumes.as_array().into_iter().flatten().filter_map(|volume| volume["name"].as_str());
    let mounts: Vec<Value> =
        names.map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    let container = json!({"name": "main", "image": "roadstead.local/demo:1", "volumeMounts": mounts});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes},
    });
    kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &pod.to_string())?;
    let phase = format!("get pod {name} -o jsonpath={{.status.phase}}");
    kubectl.wait_for_output(&phase, "Running", WAIT_TIMEOUT).map(drop)
}

/// Runs `script` on the machine, with `dir` as `$0`.
fn sh(machine: &TestMachine, script: &str, dir: &Path) -> Result<()> {
    let mut command = machine.command("sh");
    let output =
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").args(["-ec", script]).arg(dir).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{script}: {}", stderr.lines().last().unwrap_or("it has failed"));
    Ok(())
}
