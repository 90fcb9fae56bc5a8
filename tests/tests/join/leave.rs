//! `roadstead node leave`.

use anyhow::{Result, ensure};
use dev_testkit::{Fleet, Machine};

use crate::{JoinCommand, Joined, SOON};

/// One pod to be evicted, which a budget protects, and one that stays to the end with a port of the host.
const WORKLOADS: &str = r#"
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      nodeSelector: {kubernetes.io/hostname: second}
      containers: [{name: main, image: "roadstead.local/demo:1"}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: daemon}
spec:
  selector: {matchLabels: {app: daemon}}
  template:
    metadata: {labels: {app: daemon}}
    spec:
      nodeSelector: {kubernetes.io/hostname: second}
      containers: [{name: main, image: "roadstead.local/demo:1", ports: [{containerPort: 8080, hostPort: 18080}]}]
"#;

const WEB_IS_READY: &str = "get replicaset web -o jsonpath={.status.readyReplicas}";
const WEB_ON_SECOND: &str = "get pods -l app=web --field-selector spec.nodeName=second -o name";

pub fn drains_and_cleans(fleet: &Fleet, machine: &Machine, agent: Joined) -> Result<()> {
    let kubectl = fleet.kubectl();
    let cordoned = || kubectl.ok("get node second -o jsonpath={.spec.unschedulable}");
    let copy = machine.folder("copy");
    std::fs::create_dir(&copy)?;
    std::fs::copy(machine.folder("data/node.yaml"), copy.join("node.yaml"))?;
    let ran =
        machine.command(fleet.binary()).args(["node", "leave", "--no-drain", "--data"]).arg(copy).output()?;
    ensure!(
        String::from_utf8(ran.stderr)?.contains("no node has joined"),
        "a copy of the configuration was treated as the node"
    );
    leave(fleet, machine, &[], Err("pod default/there has no controller"))?;
    ensure!(cordoned()?.is_empty());
    kubectl.ok_with(&["apply", "-f", "-"], WORKLOADS)?;
    kubectl.ok("delete pod there --timeout=60s")?;
    kubectl.until(WEB_IS_READY, "1", SOON)?;
    kubectl.until("get daemonset daemon -o jsonpath={.status.numberReady}", "1", SOON)?;
    kubectl.until("get pdb web -o jsonpath={.status.currentHealthy}", "1", SOON)?;

    leave(fleet, machine, &["--timeout", "1s"], Err("disruption budget"))?;
    ensure!(cordoned()? == "true" && !kubectl.ok(WEB_ON_SECOND)?.is_empty());

    let volume = machine.folder("data/kubelet/local-path/pvc-1");
    std::fs::create_dir_all(&volume)?;
    kubectl.ok("delete pdb web")?;
    traces(machine, true)?;
    leave(fleet, machine, &[], Ok("node second has left"))?;
    agent.ends()?;
    ensure!(kubectl.ok(WEB_ON_SECOND)?.is_empty());
    traces(machine, false)?;
    ensure!(volume.exists(), "a persistent volume was deleted with the node");
    leave(fleet, machine, &[], Err("no node has joined"))?;
    kubectl.ok("delete daemonset/daemon node/second").map(drop)
}

/// The machine is fit to join again, and can leave after a Ctrl-C too.
pub fn without_an_agent(fleet: &Fleet, machine: &Machine, join: &JoinCommand) -> Result<()> {
    let kubectl = fleet.kubectl();
    crate::bear_a_full_disk(&machine.folder("data"))?;
    let command = join.on(machine, fleet.binary(), &machine.folder("data"), &[]);
    let agent = Joined::start(command, &machine.folder("log-3"))?;
    kubectl.until(WEB_IS_READY, "1", SOON)?;
    agent.stop()?;
    let on_disk = |script| {
        machine.command("sh").args(["-c", script]).arg(machine.folder("data/kubelet/local-path")).status()
    };
    ensure!(on_disk("mount -t tmpfs disk $0")?.success());
    leave(fleet, machine, &[], Ok("node second has left"))?;
    ensure!(on_disk("umount $0")?.success(), "the owner's disk was unmounted");
    ensure!(kubectl.ok(WEB_ON_SECOND)?.is_empty());
    traces(machine, false)
}

fn leave(fleet: &Fleet, machine: &Machine, options: &[&str], expected: Result<&str, &str>) -> Result<()> {
    let mut command = machine.command(fleet.binary());
    let ran = command.args(["node", "leave", "--data"]).arg(machine.folder("data")).args(options).output()?;
    let said = String::from_utf8([ran.stdout, ran.stderr].concat())?;
    let (Ok(words) | Err(words)) = expected;
    ensure!(ran.status.success() == expected.is_ok() && said.contains(words), "not {expected:?}: {said}");
    Ok(())
}

/// Each trace of a node is on the machine, or none is.
fn traces(machine: &Machine, present: bool) -> Result<()> {
    let data = machine.folder("data").display().to_string();
    for (look, trace) in [
        ("cat /proc/[0-9]*/cmdline", "containerd"),
        ("cat /proc/[0-9]*/cmdline", "httpd"),
        ("cat /proc/mounts", data.as_str()),
        ("nft list tables", "roadstead"),
        ("nft list ruleset; iptables-save", "18080"),
        ("ip route", "10.244."),
        ("ip link", "veth"),
        ("ls $0", "pki"),
    ] {
        let seen = machine.command("sh").args(["-c", look, &data]).output()?.stdout;
        let seen = String::from_utf8_lossy(&seen);
        ensure!(seen.contains(trace) == present, "{trace} in `{look}` should be {present}:\n{seen}");
    }
    Ok(())
}
