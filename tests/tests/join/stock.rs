//! Our side of a node with stock kubeadm and kubelet; neither program runs here.

use anyhow::{Context, Result, ensure};
use dev_testkit::{Fleet, Kubectl, Machine};
use serde_json::{Value, json};

use crate::{JoinCommand, Joined, SOON};

pub fn kubeadm_finds_what_it_reads(fleet: &Fleet, machine: &Machine) -> Result<()> {
    let printed = fleet.roadstead(&["cluster", "join-command", "demo", "--kubeadm"])?;
    let command = JoinCommand { words: printed.split_whitespace().map(str::to_owned).collect() };
    let mut config: Value = serde_yaml::from_str(&std::fs::read_to_string(fleet.demo_kubeconfig())?)?;
    config["users"][0]["user"] = json!({"token": command.value("--token")?});
    std::fs::write(machine.folder("token.conf"), config.to_string())?;
    let with_token = Kubectl::new(&machine.folder("token.conf"));
    let read = |kubectl: &Kubectl, map: &str, key: &str| -> Result<Value> {
        Ok(serde_yaml::from_str(&kubectl.ok(&format!("get configmap {map} -o jsonpath={{.data.{key}}}"))?)?)
    };
    let cluster = read(&with_token, "-n kube-system kubeadm-config", "ClusterConfiguration")?;
    ensure!(cluster["networking"]["serviceSubnet"] == "10.96.0.0/16", "{cluster}");
    ensure!(read(&with_token, "-n kube-system kubelet-config", "kubelet")?["serverTLSBootstrap"] == true);

    // The kubelet is given this server and no other name for it.
    let name = config["clusters"][0]["cluster"]["tls-server-name"].as_str().context("no name")?;
    let endpoint = command.value("join")?;
    let info = read(&fleet.kubectl(), "-n kube-public cluster-info", "kubeconfig")?;
    ensure!(endpoint.starts_with(name), "{printed}");
    ensure!(info["clusters"][0]["cluster"]["server"] == format!("https://{endpoint}"), "{info}");
    Ok(())
}

/// The agent is stopped and has left what a kubelet would have: a Node, a certificate, a running pod.
pub fn a_companion_carries_the_tunnel(fleet: &Fleet, machine: &Machine, join: &JoinCommand) -> Result<()> {
    let (kubectl, pod) = (fleet.kubectl(), "get --raw /api/v1/namespaces/default/pods/there:8080/proxy/");
    let identity = "data/pki/client.pem";
    let kubeconfig = json!({
        "current-context": "a",
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "clusters": [{"name": "a", "cluster": {
            "server": join.value("--server")?,
            "tls-server-name": join.value("--tls-server-name")?,
            "certificate-authority": "data/pki/ca.crt",
        }}],
        "users": [{"name": "a", "user": {"client-certificate": identity, "client-key": identity}}],
    });
    std::fs::write(machine.folder("kubelet.conf"), kubeconfig.to_string())?;
    ensure!(kubectl.ok(pod).is_err(), "the pod is reachable without a tunnel");
    let start = || {
        let mut command = machine.command(fleet.binary());
        command.args(["node", "companion", "--cni-bin-dir", "/usr/lib/cni"]);
        for (option, path) in
            [("--kubeconfig", "kubelet.conf"), ("--cni-conf-dir", "net.d"), ("--data", "beside")]
        {
            command.arg(option).arg(machine.folder(path));
        }
        Joined::start(command, &machine.folder("companion.log"))
    };
    let companion = start()?;
    kubectl.until(pod, "there", SOON)?;
    let began = std::time::Instant::now();
    while !machine.folder("net.d/10-roadstead.conflist").exists() {
        ensure!(began.elapsed() < SOON, "the companion wrote no CNI configuration");
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    companion.stop()?;
    it_leaves(fleet, machine, start()?)
}

fn it_leaves(fleet: &Fleet, machine: &Machine, companion: Joined) -> Result<()> {
    for (option, words) in [
        ("--timeout=1s", "pod default/there has no controller"),
        ("--no-drain", "node second has left"),
        ("--no-drain", "no node has joined"),
    ] {
        let mut command = machine.command(fleet.binary());
        let ran = command.args(["node", "leave", option, "--data"]).arg(machine.folder("beside")).output()?;
        let said = String::from_utf8([ran.stdout, ran.stderr].concat())?;
        ensure!(said.contains(words), "{option}: {said}");
    }
    companion.ends()?;
    let look = "nft list tables; ip link; ip route show protocol 82; ls $0";
    let seen = machine.command("sh").args(["-ec", look]).arg(machine.folder("net.d")).output()?.stdout;
    let seen = String::from_utf8(seen)?;
    ensure!(seen.contains("veth") && !seen.contains("roadstead") && !seen.contains("10.244."), "{seen}");
    ensure!(machine.folder("kubelet.conf").exists(), "the kubelet's kubeconfig was deleted too");
    Ok(())
}
