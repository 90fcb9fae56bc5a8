//! Stress tests of the real agent process: it is killed while pods start and stop, handles many `kubectl cp`
//! calls, and is flooded with connections.
//!
//! Set `ROADSTEAD_KILL_ROUNDS=20` and `ROADSTEAD_COPIES=1000` for a thorough run.

use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{Kubectl, TestFleet, TestMachine, children_of, command_line_of};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::join::{AgentProcess, JoinCommand, WAIT_TIMEOUT};

/// Delay between the pods of a round, so that one kill hits each pod in a different phase.
const STAGGER: Duration = Duration::from_millis(120);
const PODS_PER_ROUND: usize = 3;

/// Each round starts pods, deletes those of the previous round and kills the agent. The pod `there` must not
/// be affected.
pub fn agent_survives_kills(
    fleet: &TestFleet,
    machine: &TestMachine,
    join: &JoinCommand,
    agent: &mut AgentProcess,
) -> Result<()> {
    let kubectl = fleet.kubectl();
    let bystander = || kubectl.ok("get pod there -o jsonpath={..containerID}{..restartCount}{..podIP}");
    let before = bystander()?;
    let resources_before = pod_resources(machine)?;

    for round in 0..env_or_default("ROADSTEAD_KILL_ROUNDS", 3)? {
        for index in 0..PODS_PER_ROUND {
            std::thread::sleep(STAGGER);
            kubectl.ok(&format!("delete pods -l victim={index} --wait=false"))?;
            kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &victim(round, index).to_string())?;
        }

        std::thread::sleep(Duration::from_millis(round * 170 % 700));
        kill(agent.pid()?, Signal::SIGKILL)?;
        agent.child.wait()?;
        let log = machine.dir_path("log-killed");
        *agent = AgentProcess::start(
            join.command_on(machine, &fleet.node_binary(), &machine.dir_path("data"), &[]),
            &log,
        )?;

        eventually(|| check_victims_run(&kubectl)).with_context(|| {
            format!("round {round}:\n{}", std::fs::read_to_string(&log).unwrap_or_default())
        })?;

        for index in 0..PODS_PER_ROUND {
            let steps = format!("exec victim-{round}-{index} -c main -- cat /work/steps");
            kubectl.wait_for_output(&steps, "init\nmain\n", WAIT_TIMEOUT)?;
            let restarts =
                kubectl.ok(&format!("get pod victim-{round}-{index} -o jsonpath={{..restartCount}}"))?;
            let steps = kubectl.ok(&steps)?;
            let counted = 2 + restarts.matches('1').count();
            ensure!(
                steps.lines().count() <= counted,
                "a container ran again without a higher restart count: {steps}"
            );
        }
    }

    kubectl.ok("delete pods -l victim --timeout=60s")?;
    eventually(|| {
        let resources = pod_resources(machine)?;
        ensure!(
            resources == resources_before,
            "the machine's resources changed from\n{resources_before}to\n{resources}"
        );
        Ok(())
    })?;

    ensure!(bystander()? == before, "an unrelated pod was affected");
    Ok(())
}

/// Checks that `kubectl cp` leaks no memory or file descriptors in the agent, or in the dataplane or the cell, the
/// two ends of the tunnel.
pub fn copies_do_not_leak(fleet: &TestFleet, machine: &TestMachine, agent: &AgentProcess) -> Result<()> {
    /// Allowed memory growth. It is less than the data of the shortest run, and 16 KiB per copy in a run of
    /// 1,000.
    const GROWTH_KIB: u64 = 16 << 10;
    const SPARE_DESCRIPTORS: usize = 4;

    let kubectl = fleet.kubectl();
    let sent = machine.dir_path("sent");
    let received = machine.dir_path("back");

    let copy = |copies: u64| {
        for round in 0..copies / 2 {
            let bytes = round.to_be_bytes().repeat(1 << 17);
            std::fs::write(&sent, &bytes)?;
            kubectl.ok(&format!("cp {} there:/dev/shm/copy", sent.display()))?;
            kubectl.ok(&format!("cp there:/dev/shm/copy {}", received.display()))?;
            ensure!(std::fs::read(&received)? == bytes, "copy {round} differs");
        }
        Ok(())
    };

    let cell = Pid::from_raw(*fleet.children("cell")?.first().context("no cell")?);
    let is_dataplane = |pid: &i32| command_line_of(*pid).iter().any(|argument| argument == "dataplane");
    let dataplane = children_of(agent.pid()?.as_raw())?.into_iter().find(is_dataplane);
    let dataplane = Pid::from_raw(dataplane.context("the agent has started no dataplane")?);
    copy(6)?;
    let ends = [("agent", agent.pid()?), ("dataplane", dataplane), ("cell", cell)]
        .map(|(name, pid)| (name, pid, usage(pid)));
    copy(env_or_default("ROADSTEAD_COPIES", 20)?)?;

    for (name, pid, before) in ends {
        let before = before?;
        eventually(|| {
            let after = usage(pid)?;
            let summary = format!("the {name}'s descriptors and KiB went from {before:?} to {after:?}");
            ensure!(after.0 <= before.0 + SPARE_DESCRIPTORS && after.1 <= before.1 + GROWTH_KIB, summary);
            eprintln!("{summary}");
            Ok(())
        })?;
    }
    Ok(())
}

/// The host opens more connections to the `kubernetes` Service than the tunnel allows. A pod must still get
/// one.
pub fn one_client_cannot_exhaust_the_tunnel(kubectl: &Kubectl, machine: &TestMachine) -> Result<()> {
    let script = "for _ in {1..700}; do exec {one}<>/dev/tcp/10.96.0.1/443; done; echo; read";
    let mut greedy =
        machine.command("bash").args(["-ec", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    greedy.stdout.take().context("no output")?.read_exact(&mut [0])?;
    // A rejected connection closes immediately. A forwarded one stays open and waits for the TLS handshake.
    let script = "timeout 2 nc 10.96.0.1 443 -e cat; echo $?";
    let output = kubectl.ok_with(&["exec", "there", "--", "sh", "-c", script], "")?;
    greedy.wait()?;
    ensure!(output.trim() == "143", "the pod's connection was closed: {output}");
    Ok(())
}

/// Checks that all pods run without restarts. One restart is allowed if the kill hit while the container's
/// process was being started, because that process may have run.
fn check_victims_run(kubectl: &Kubectl) -> Result<()> {
    let list: Value = serde_json::from_str(&kubectl.ok("get pods -l victim -o json")?)?;
    let pods = list["items"].as_array().context("no list")?;
    ensure!(pods.len() == PODS_PER_ROUND, "{}", kubectl.ok("get pods")?);
    for pod in pods {
        for status in ["initContainerStatuses", "containerStatuses"].map(|list| &pod["status"][list][0]) {
            let last = status["lastState"]["terminated"]["message"].as_str().unwrap_or_default();
            let restarts = u64::from(last.starts_with("failed to start containerd task"));
            ensure!(status["ready"] == true && status["restartCount"] == restarts, "{}", pod["status"]);
        }
    }
    Ok(())
}

fn victim(round: u64, index: usize) -> Value {
    let container = |name: &str, next_command: &str| {
        json!({
            "name": name, "image": "roadstead.local/demo:1",
            "command": ["sh", "-c", format!("echo {name} >> /work/steps; {next_command}")],
            "volumeMounts": [{"name": "work", "mountPath": "/work"}],
        })
    };
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": format!("victim-{round}-{index}"), "labels": {"victim": index.to_string()}},
        "spec": {
            "nodeName": "second", "terminationGracePeriodSeconds": 1,
            "initContainers": [container("init", "true")], "containers": [container("main", "exec sleep 4242")],
            "volumes": [{"name": "work", "emptyDir": {"medium": "Memory"}}],
        },
    })
}

/// Lists the machine's resources that pods use: processes, links, addresses, mounts and directories.
fn pod_resources(machine: &TestMachine) -> Result<String> {
    let script = r#"
        grep -hE '\((pause|sleep|containerd|containerd-shim|runc.*)\) [^Z]' /proc/[0-9]*/stat | cut -d' ' -f2 | sort
        ip -o link | cut -d' ' -f2
        # The namespaces of other tests are inherited from the host, and vanish when those tests end.
        cut -d' ' -f2 /proc/mounts | grep -e "$0" -e ^/run/ | grep -v ^/run/netns/rs
        ls "$0/kubelet/pods" "$0/cni/state/roadstead"
    "#;
    Ok(String::from_utf8(
        machine.command("sh").args(["-c", script]).arg(machine.dir_path("data")).output()?.stdout,
    )?)
}

/// Returns the number of open file descriptors and the anonymous memory in KiB.
fn usage(pid: Pid) -> Result<(usize, u64)> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let memory = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
    Ok((std::fs::read_dir(format!("/proc/{pid}/fd"))?.count(), memory.context("no RssAnon")?.parse()?))
}

/// Repeats `check` until it passes. The interval grows, because most checks start a process.
pub fn eventually(check: impl Fn() -> Result<()>) -> Result<()> {
    Wait::up_to(WAIT_TIMEOUT).every_ms(200).blocking_until_ok("the check passes", check)
}

fn env_or_default(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |value| value.parse().with_context(|| format!("{name}={value}")))
}
