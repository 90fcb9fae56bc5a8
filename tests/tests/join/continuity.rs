//! Checks that a pod notices nothing while the agent is stopped, killed or reconfigured, also in a hibernated cluster.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, ensure};
use dev_testkit::{Kubectl, TestFleet, TestMachine};
use nix::sys::signal::{Signal, kill};
use serde_json::json;

use crate::join::chaos::eventually;
use crate::join::{AgentProcess, JoinCommand, WAIT_TIMEOUT};

/// A request that the API server sends through the tunnel, as it does to a webhook.
const THROUGH_THE_TUNNEL: &str = "get --raw /api/v1/namespaces/default/pods/there:8080/proxy/";

const ALL_REQUESTS: &str = "dns=ok service=ok api=ok kept=ok";
const WITHOUT_THE_API: &str = "dns=ok service=ok";

/// The machine must run the pod `there`. The client reaches the pod `server` through a Service.
pub fn pods_do_not_notice_the_agent(
    fleet: &TestFleet,
    machine: &TestMachine,
    join: &JoinCommand,
    agent: &mut AgentProcess,
    server: &str,
) -> Result<()> {
    let kubectl = fleet.kubectl();
    let start = || {
        let command = join.command_on(machine, &fleet.node_binary(), &machine.dir_path("data"), &[]);
        AgentProcess::start(command, &machine.dir_path("log-continuity"))
    };
    let client = ClientPod::start(&kubectl, machine, server)?;
    let containerd = processes(machine, "containerd")?;
    let dataplanes = processes(machine, "dataplane")?;

    let end_and_check = |agent: &mut AgentProcess, signal: Signal| {
        end(agent, signal)?;
        client.check(ALL_REQUESTS).with_context(|| format!("after {signal}"))?;
        kubectl.ok(THROUGH_THE_TUNNEL)?;
        check_health_port(machine)
    };

    end_and_check(agent, Signal::SIGKILL)?;
    *agent = start()?;
    let adopted = processes(machine, "dataplane")?;
    ensure!(adopted.iter().all(|pid| dataplanes.contains(pid)), "the dataplane was replaced");
    let metrics = format!("get --raw /api/v1/nodes/{}/proxy/metrics", machine.name());
    kubectl.wait_for_output(&metrics, "coredns_dns_", WAIT_TIMEOUT)?;

    // A new setting replaces the dataplane, as an update does. The old one keeps the pod's open connection.
    end_and_check(agent, Signal::SIGTERM)?;
    set_kubelet_port(machine, 10251)?;
    let takeovers = count_takeovers(machine)?;
    *agent = start()?;
    eventually(|| {
        ensure!(count_takeovers(machine)? > takeovers, "no dataplane has taken over");
        Ok(())
    })?;
    client.check(ALL_REQUESTS).context("after a handover")?;
    kubectl.ok(THROUGH_THE_TUNNEL)?;
    eventually(|| check_health_port(machine))?;

    // Without a control plane, the next successor must not take over.
    let earlier = processes(machine, "dataplane")?;
    std::fs::write(machine.dir_path("outage"), "")?;
    fleet.roadstead(&["cluster", "hibernate", "demo", "--yes"])?;
    end(agent, Signal::SIGKILL)?;
    set_kubelet_port(machine, 10252)?;
    let hibernated = std::thread::scope(|scope| -> Result<Result<()>> {
        let starting = scope.spawn(start);
        let checked = wait_for_new(machine, "dataplane", &earlier)
            .and_then(|()| client.check(WITHOUT_THE_API))
            .and_then(|()| check_health_port(machine));
        fleet.roadstead(&["cluster", "wake", "demo"])?;
        *agent = starting.join().map_err(|_| anyhow!("the agent's start has panicked"))??;
        Ok(checked)
    })?;
    hibernated.context("in the hibernated cluster")?;
    client.check(WITHOUT_THE_API).context("after waking")?;
    ensure!(processes(machine, "containerd")? == containerd, "containerd was restarted");

    kubectl.ok("delete pod/client service/there --timeout=60s")?;
    eventually(|| {
        let left = processes(machine, "dataplane")?;
        ensure!(left.len() == 1 && !earlier.contains(&left[0]), "retired dataplanes remain: {left:?}");
        Ok(())
    })
}

/// The pod that runs `continuity.py`. Its log is read from the machine's disk, which needs no agent.
struct ClientPod {
    log: PathBuf,
}

impl ClientPod {
    fn start(kubectl: &Kubectl, machine: &TestMachine, server: &str) -> Result<ClientPod> {
        kubectl.ok(&format!("label pod {server} app=there"))?;
        kubectl.ok(&format!(
            "expose pod {server} --name=there --selector=app=there --port=80 --target-port=8080"
        ))?;
        kubectl.wait_for_output(
            "exec there -- timeout 5 wget -qO- http://there.default",
            server,
            WAIT_TIMEOUT,
        )?;
        let service_ip = kubectl.ok("get service there -o jsonpath={.spec.clusterIP}")?;

        // busybox does not support the API server's TLS, so the pod uses the host's Python.
        let script = r#"cd /var/run/secrets/kubernetes.io/serviceaccount
            TOKEN=$(cat token) CA=$(cat ca.crt) exec chroot /machine /usr/bin/python3 -c "$0""#;
        let container = json!({
            "name": "main", "image": "roadstead.local/demo:1",
            "command": ["sh", "-c", script, include_str!("continuity.py")],
            "env": [{"name": "SERVICE_IP", "value": service_ip.trim()}, {"name": "OUTAGE_FILE", "value": machine.dir_path("outage")}],
            "volumeMounts": [{"name": "machine", "mountPath": "/machine", "readOnly": true}],
        });
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"},
            "spec": {
                "nodeName": machine.name(), "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
                "containers": [container], "volumes": [{"name": "machine", "hostPath": {"path": "/"}}],
            },
        });
        kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &pod.to_string())?;
        kubectl.wait_for_output("logs client", "dns=", WAIT_TIMEOUT)?;

        let uid = kubectl.ok("get pod client -o jsonpath={.metadata.uid}")?;
        let log = format!("data/kubelet/logs/pods/default_client_{}/main/0.log", uid.trim());
        Ok(ClientPod { log: machine.dir_path(&log) })
    }

    /// Returns the complete lines, without containerd's prefix and the padding.
    fn lines(&self) -> Result<Vec<String>> {
        let text = std::fs::read_to_string(&self.log)?;
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        Ok(lines.map(|line| line.splitn(4, ' ').last().unwrap_or_default().trim_end().to_owned()).collect())
    }

    /// Waits for five more lines. Then checks that no line is missing, and that all begin with the `expected` results.
    fn check(&self, expected: &str) -> Result<()> {
        let count = self.lines()?.len() + 5;
        eventually(|| {
            let lines = self.lines()?;
            ensure!(lines.len() >= count, "the log has stopped at {:?}", lines.last());
            Ok(())
        })?;
        for (number, line) in self.lines()?.iter().enumerate() {
            ensure!(line.starts_with(&format!("{number} {expected}")), "line {number} is {line:?}");
        }
        Ok(())
    }
}

pub fn end(agent: &mut AgentProcess, signal: Signal) -> Result<()> {
    kill(agent.pid()?, signal)?;
    agent.child.wait()?;
    Ok(())
}

/// The port is one of the settings that a running dataplane cannot change.
fn set_kubelet_port(machine: &TestMachine, port: u16) -> Result<()> {
    let file = machine.dir_path("data/node.yaml");
    let mut config: serde_json::Value = base_yaml::from_str(&std::fs::read_to_string(&file)?)?;
    config["kubeletPort"] = json!(port);
    Ok(std::fs::write(file, config.to_string())?)
}

fn count_takeovers(machine: &TestMachine) -> Result<usize> {
    Ok(std::fs::read_to_string(machine.dir_path("data/dataplane.log"))?.matches("has taken over").count())
}

fn check_health_port(machine: &TestMachine) -> Result<()> {
    let request = ["--fail", "--silent", "--noproxy", "*", "http://127.0.0.1:10256/healthz"];
    ensure!(machine.command("curl").args(request).output()?.status.success(), "the health check fails");
    Ok(())
}

/// Returns the IDs of the machine's processes that have the argument `name`.
pub fn processes(machine: &TestMachine, name: &str) -> Result<Vec<String>> {
    // The parentheses keep grep from finding its own argument.
    let script = format!("grep -lsxzE '({name})' /proc/[0-9]*/cmdline | cut -d/ -f3");
    let output = machine.command("sh").args(["-c", &script]).output()?;
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

/// Kills those processes, and returns their IDs.
pub fn kill_processes(machine: &TestMachine, name: &str) -> Result<Vec<String>> {
    signal_processes(machine, name, Signal::SIGKILL)
}

pub fn signal_processes(machine: &TestMachine, name: &str, signal: Signal) -> Result<Vec<String>> {
    let pids = processes(machine, name)?;
    ensure!(!pids.is_empty(), "no {name} is running");
    machine.command("sh").args(["-c", &format!("kill -{} {}", signal as i32, pids.join(" "))]).output()?;
    Ok(pids)
}

pub fn wait_for_new(machine: &TestMachine, name: &str, known: &[String]) -> Result<()> {
    eventually(|| {
        ensure!(
            processes(machine, name)?.iter().any(|pid| !known.contains(pid)),
            "no new {name} has started"
        );
        Ok(())
    })
}
