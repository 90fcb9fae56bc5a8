//! Tests a machine in a company's network, with a proxy, a private registry, a default-deny firewall and a greedy
//! namespace. At the end, the machine is revoked.

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::process::{Child, Stdio};

use anyhow::{Context, Result, ensure};
use base_net::pki::{Ca, CertificateProfile, YEAR};
use dev_testkit::{
    FleetOptions, Kubectl, Scenarios, TestFleet, TestMachine, command_with_death_signal, free_port, is_root,
    spawn_child, stdout_of, tool,
};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::join::chaos::eventually;
use crate::join::http_proxy::{PASSWORD, via_proxy_with_registry};
use crate::join::{AgentProcess, JoinCommand, WAIT_TIMEOUT, tolerate_full_disk};

/// The user `ann` with [`PASSWORD`].
const HTPASSWD: &str = "ann:$2b$04$abcdefghijklmnopqrstuuXcjcm5avyCiJoD2uS24xa2lb6fjMB3G\n";
const DEMO_IMAGE: &str = "roadstead.local/demo:1";
const RESOLVE: &str = "exec modest -- nslookup kubernetes.default.svc.cluster.local";
const BLOCKED: &str =
    r#"get node office -o jsonpath={.status.conditions[?(@.type=="PodTrafficBlocked")].status}"#;

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_machine_works_behind_a_proxy_and_a_firewall_until_it_is_revoked() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let fleet = TestFleet::start(FleetOptions { nodes: 1, ..FleetOptions::default() })?;
    let kubectl = fleet.kubectl();
    let join = JoinCommand::print(&fleet)?;
    let machine = TestMachine::create(join.gateway()?, "office")?;
    let registry = Registry::start(&machine, &join)?;
    let join = via_proxy_with_registry(&join, PASSWORD, registry.address.clone())?;

    let data = machine.dir_path("data");
    std::fs::create_dir_all(data.join("images"))?;
    std::fs::copy(fleet.data().join("nodes/node-1/images/demo-1.tar"), data.join("images/demo-1.tar"))?;
    tolerate_full_disk(&data)?;
    let credentials = json!({"auths": {"registry.invalid": {"username": "ann", "password": PASSWORD}}});
    sh(&machine, &format!("echo '{credentials}' > /var/lib/kubelet/config.json"))?;

    let start = |log| {
        AgentProcess::start(
            join.command_on(&machine, &fleet.node_binary(), &data, &[]),
            &machine.dir_path(log),
        )
    };
    let agent = start("log")?;
    kubectl.ok("create namespace greedy")?;
    run_pod(&kubectl, "default", "modest", DEMO_IMAGE)?;
    run_pod(&kubectl, "greedy", "greedy", DEMO_IMAGE)?;

    let scenarios = Scenarios::from_env();
    scenarios.run("registry", || pulls_through_the_proxy(&kubectl, &machine, &registry));
    scenarios.run("logs", || followed_logs_leave_room_for_others(&kubectl));
    scenarios.run("connections", || a_namespace_has_one_share_of_api_connections(&kubectl));
    scenarios.run("conntrack", || a_full_conntrack_table_is_trimmed(&kubectl, &machine));
    scenarios.run("firewall", || pods_pass_the_firewall(&kubectl, &machine));
    scenarios.run("revocation", || {
        is_revoked_for_good(&fleet, &machine)?;
        agent.stop()?;
        let _agent = start("log-2").context("a new join")?;
        kubectl.wait_for_output("exec modest -- hostname", "modest", WAIT_TIMEOUT).map(drop)
    });
    scenarios.finish()
}

fn sh(machine: &TestMachine, script: &str) -> Result<String> {
    stdout_of(machine.command("sh").args(["-ec", script]))
}

fn run_pod(kubectl: &Kubectl, namespace: &str, name: &str, image: &str) -> Result<()> {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace},
        "spec": {"nodeName": "office", "containers": [{"name": "main", "image": image}]},
    });
    // The namespace's service account may not exist yet.
    eventually(|| kubectl.ok_with(&["apply", "-f", "-"], &pod.to_string()).map(drop))?;
    kubectl.wait_for_output(&format!("-n {namespace} get pod {name}"), "Running", WAIT_TIMEOUT).map(drop)
}

/// A process that is killed when it is dropped.
struct Background(Child);

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Debian's docker-registry, with TLS and a password.
struct Registry {
    address: String,
    ca_pem: String,
    _process: Background,
}

impl Registry {
    fn start(machine: &TestMachine, join: &JoinCommand) -> Result<Registry> {
        let address = format!("{}:{}", join.gateway()?, free_port()?.port());
        let ca = Ca::generate("registry")?;
        let identity = ca.issue(&CertificateProfile {
            common_name: "registry".to_owned(),
            dns_names: vec!["registry.invalid".to_owned()],
            server: true,
            lifetime: YEAR,
            ..CertificateProfile::default()
        })?;

        let config = json!({
            "version": "0.1",
            "storage": {"inmemory": {}},
            "auth": {"htpasswd": {"realm": "office", "path": "htpasswd"}},
            "http": {"addr": address, "tls": {"certificate": "tls.crt", "key": "tls.key"}},
        });
        let dir = machine.dir_path("registry");
        std::fs::create_dir(&dir)?;
        for (name, text) in [
            ("config.yaml", config.to_string().as_str()),
            ("htpasswd", HTPASSWD),
            ("tls.crt", &identity.cert_pem),
            ("tls.key", &identity.key_pem),
        ] {
            std::fs::write(dir.join(name), text)?;
        }

        let mut command =
            command_with_death_signal(tool("docker-registry", "docker-registry")?, Signal::SIGKILL);
        command.args(["serve", "config.yaml"]).current_dir(&dir).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Registry {
            address,
            ca_pem: ca.cert_pem().to_owned(),
            _process: Background(spawn_child(command)?),
        })
    }
}

/// The pull needs the proxy of the join, the node's `config.json`, and a CA at the stock path.
fn pulls_through_the_proxy(kubectl: &Kubectl, machine: &TestMachine, registry: &Registry) -> Result<()> {
    let Registry { address, ca_pem, .. } = registry;
    sh(
        machine,
        &format!(
            "ctr -n k8s.io images push --skip-verify --user ann:{PASSWORD} {address}/team/app:latest {DEMO_IMAGE}
             mkdir /etc/containerd/certs.d/registry.invalid
             echo '{ca_pem}' > /etc/containerd/certs.d/registry.invalid/ca.crt"
        ),
    )?;
    run_pod(kubectl, "default", "private", "registry.invalid/team/app:latest")
}

fn check_api_is_reachable(kubectl: &Kubectl) -> Result<()> {
    // A rejected connection closes at once. A forwarded one stays open, and waits for the TLS handshake.
    let script = "timeout 2 nc 10.96.0.1 443 -e cat; echo $?";
    let output = kubectl.ok_with(&["exec", "modest", "--", "sh", "-c", script], "")?;
    ensure!(output.trim() == "143", "the pod's connection was closed: {output}");
    Ok(())
}

fn followed_logs_leave_room_for_others(kubectl: &Kubectl) -> Result<()> {
    let port = free_port()?.port();
    let mut proxy =
        Background(kubectl.command(&["proxy", &format!("--port={port}")]).stdout(Stdio::piped()).spawn()?);
    proxy.0.stdout.as_mut().context("no output")?.read_exact(&mut [0])?;

    let mut followers = Vec::new();
    let refusal = loop {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let path = "/api/v1/namespaces/greedy/pods/greedy/log?follow=true";
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        let mut status = String::new();
        BufReader::new(&stream).read_line(&mut status)?;
        if !status.contains(" 200 ") {
            break status;
        }
        followers.push(stream);
    };

    ensure!(followers.len() == 256 && refusal.contains(" 429 "), "{} logs, then {refusal}", followers.len());
    check_api_is_reachable(kubectl)?;
    kubectl.wait_for_output("-n greedy get events", "TooManySessions", WAIT_TIMEOUT).map(drop)
}

/// One pod opens 250 connections, as some operators do for their watches. A second one tries to take the rest.
fn a_namespace_has_one_share_of_api_connections(kubectl: &Kubectl) -> Result<()> {
    run_pod(kubectl, "greedy", "accomplice", DEMO_IMAGE)?;
    let networks = [pod_network(kubectl, "greedy")?, pod_network(kubectl, "accomplice")?];
    let count_open = |streams: &[TcpStream]| {
        let is_open = |stream: &&TcpStream| {
            stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        };
        streams.iter().filter(is_open).count()
    };

    // The API server waits ten seconds for the TLS handshake, so a busy machine may need another attempt.
    eventually(|| {
        let streams = [connect_to_api(&networks[0], 250)?, connect_to_api(&networks[1], 250)?];
        std::thread::sleep(std::time::Duration::from_secs(2));
        let open = streams.each_ref().map(|streams| count_open(streams));
        ensure!(open == [250, 70], "the pods have {open:?} of the namespace's 320 connections");
        Ok(())
    })?;
    check_api_is_reachable(kubectl)?;
    kubectl.wait_for_output("-n greedy get events", "TooManyAPIConnections", WAIT_TIMEOUT).map(drop)
}

/// Opens the network namespace of a pod in the namespace `greedy`.
fn pod_network(kubectl: &Kubectl, pod: &str) -> Result<File> {
    let wanted = kubectl.ok(&format!("-n greedy exec {pod} -- readlink /proc/self/ns/net"))?;
    let mut links = std::fs::read_dir("/proc")?.flatten().map(|process| process.path().join("ns/net"));
    let link = links.find(|link| link.read_link().is_ok_and(|target| target.as_os_str() == wanted.trim()));
    Ok(File::open(link.context("no process is in the pod's network")?)?)
}

/// Opens connections to the `kubernetes` Service from a pod's network. A process for each would be too slow.
fn connect_to_api(network: &File, count: usize) -> Result<Vec<TcpStream>> {
    let open = |_| -> Result<TcpStream> {
        let stream = TcpStream::connect("10.96.0.1:443")?;
        stream.set_nonblocking(true)?;
        Ok(stream)
    };
    in_network(network, || (0..count).map(open).collect())
}

fn in_network<T: Send>(network: &File, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let enter = || {
        nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET)?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(enter).join().expect("the thread does not panic"))
}

/// The table's capacity is a setting of the whole kernel, so a mount only makes it look small to this machine.
fn a_full_conntrack_table_is_trimmed(kubectl: &Kubectl, machine: &TestMachine) -> Result<()> {
    const SETTINGS: &str = "/proc/sys/net/netfilter";
    sh(
        machine,
        &format!(
            "echo 600 > {SETTINGS}/nf_conntrack_udp_timeout
             echo 5000 > /run/capacity; mount --bind /run/capacity {SETTINGS}/nf_conntrack_max"
        ),
    )?;

    let neighbor = kubectl.ok("get pod modest -o jsonpath={.status.podIP}")?;
    in_network(&pod_network(kubectl, "greedy")?, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        Ok((10_000..15_000).try_for_each(|port| socket.send_to(b"?", (neighbor.as_str(), port)).map(drop))?)
    })?;

    kubectl.wait_for_output("-n greedy get events", "TooManyTrackedConnections", WAIT_TIMEOUT)?;
    eventually(|| {
        let count: usize = sh(machine, &format!("cat {SETTINGS}/nf_conntrack_count"))?.trim().parse()?;
        ensure!(count < 4500, "the table has {count} entries");
        Ok(())
    })?;
    sh(machine, &format!("nft list table inet roadstead-conntrack; umount {SETTINGS}/nf_conntrack_max"))?;
    check_api_is_reachable(kubectl)
}

fn pods_pass_the_firewall(kubectl: &Kubectl, machine: &TestMachine) -> Result<()> {
    sh(
        machine,
        "iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -i eth0 -j ACCEPT
         iptables -P INPUT DROP; iptables -P FORWARD DROP",
    )?;
    kubectl.wait_for_output(RESOLVE, "10.96.0.1", WAIT_TIMEOUT)?;
    check_api_is_reachable(kubectl)?;
    let address = kubectl.ok("get pod modest -o jsonpath={.status.podIP}")?;
    kubectl.ok(&format!("-n greedy exec greedy -- timeout 5 wget -qO- http://{address}:8080"))?;

    // The agent does not override an explicit rule, and reports it.
    sh(machine, "iptables -I INPUT -i veth+ -j REJECT")?;
    for (expected, repair) in [("True", "iptables -D INPUT 1"), ("False", "true")] {
        eventually(|| {
            kubectl.run(RESOLVE)?;
            ensure!(kubectl.ok(BLOCKED)? == expected, "the condition is not {expected}");
            Ok(())
        })?;
        sh(machine, repair)?;
    }
    Ok(())
}

/// Revokes the node, and restores the cluster to the time before that.
fn is_revoked_for_good(fleet: &TestFleet, machine: &TestMachine) -> Result<()> {
    let kubectl = fleet.kubectl();
    let thief = crate::cloud::kubectl_with_copied_key(fleet, &machine.dir_path("data"))?;
    thief.ok("get node office")?;
    let revoke = |node| fleet.roadstead(&["cluster", "revoke-node", "demo", "--node", node, "--yes"]);
    let error = revoke("offfice").err().context("a mistyped name was revoked")?;
    ensure!(format!("{error:#}").contains("--allow-missing"), "{error:#}");

    let before = jiff::Timestamp::now().to_string();
    kubectl.ok("create configmap later")?;
    revoke("office")?;
    crate::cloud::check_is_unauthorized(&thief)?;
    eventually(|| {
        let output = kubectl.run("exec modest -- hostname")?;
        ensure!(output.stderr.contains("no tunnel"), "the tunnel is still open: {output:?}");
        Ok(())
    })?;

    fleet.roadstead(&["cluster", "restore", "demo", "--to", &before, "--yes"])?;
    ensure!(kubectl.run("get configmap later")?.stderr.contains("NotFound"), "nothing was restored");
    crate::cloud::check_is_unauthorized(&thief)
}
