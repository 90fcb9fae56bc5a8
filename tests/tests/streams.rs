//! Tests exec and port-forward streams with more data than any buffer on the path holds, and with peers that
//! do not read.
//!
//! Requires root and Debian's packages (`cargo xtask packages`).

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use base_poll::Wait;
use dev_testkit::{FleetOptions, Kubectl, Scenarios, TestFleet, check_time, is_root};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Far more than all sockets, flow control windows and pipes on the path hold together.
const LARGE_TRANSFER_BYTES: usize = 48 << 20;

/// Time limit for a round trip of [`LARGE_TRANSFER_BYTES`] through a debug build on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(100);

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn streams_deliver_all_data_intact() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let fleet = TestFleet::start(FleetOptions { nodes: 1, ..FleetOptions::default() })?;
    let kubectl = fleet.kubectl();
    let manifest = r#"
apiVersion: v1
kind: Pod
metadata: {name: box}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: roadstead.local/demo:1
    command: [sh, -c, "exec nc -ll -p 9000 -e cat"]
"#;
    kubectl.ok_with(&["apply", "-f", "-"], manifest)?;
    kubectl.wait_for_output("get pod box -o jsonpath={.status.phase}", "Running", WAIT_TIMEOUT)?;

    let scenarios = Scenarios::from_env();
    for (prefix, protocol) in [("websocket", StreamProtocol::WebSocket), ("spdy", StreamProtocol::Spdy)] {
        scenarios.run(&format!("{prefix}_cat"), || through_cat(&kubectl, protocol));
        scenarios.run(&format!("{prefix}_early_exit"), || command_exits_early(&kubectl, protocol));
        scenarios.run(&format!("{prefix}_exit_code"), || exit_code_after_large_output(&kubectl, protocol));
        scenarios.run(&format!("{prefix}_port_forward"), || forwarded_both_ways(&kubectl, protocol));
    }
    scenarios.run("stalled_clients", || stalled_clients_do_not_block_others(&fleet, &kubectl));
    scenarios.finish()
}

/// The streaming protocol. kubectl used SPDY before 1.31, and older clients still do.
#[derive(Debug, Clone, Copy)]
enum StreamProtocol {
    WebSocket,
    Spdy,
}

fn start(kubectl: &Kubectl, protocol: StreamProtocol, args: &[&str]) -> Result<Child> {
    let websockets = matches!(protocol, StreamProtocol::WebSocket).to_string();
    Ok(kubectl
        .command(args)
        .env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", &websockets)
        .env("KUBECTL_PORT_FORWARD_WEBSOCKETS", &websockets)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?)
}

/// Returns pseudorandom bytes, so that reordered or repeated data is detected.
fn pattern(len: usize) -> Vec<u8> {
    // In a debug build, an iterator over single bytes would take seconds.
    let mut bytes = Vec::with_capacity(len + 8);
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    while bytes.len() < len {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

/// `cat` stops reading while its output is not consumed, so both directions must progress independently.
fn through_cat(kubectl: &Kubectl, protocol: StreamProtocol) -> Result<()> {
    let sent = pattern(LARGE_TRANSFER_BYTES);
    let mut child = start(kubectl, protocol, &["exec", "-i", "box", "--", "cat"])?;
    let started = Instant::now();
    let (received, status) = communicate(&mut child, sent.clone(), TIMEOUT)?;
    ensure!(status.success(), "{status}");
    ensure!(received.len() == sent.len(), "{} of {} bytes came back", received.len(), sent.len());
    ensure!(received == sent, "the returned bytes differ");
    let rate = LARGE_TRANSFER_BYTES as f64 / f64::from(1 << 20) / started.elapsed().as_secs_f64();
    println!("cat, {protocol:?}: {rate:.0} MiB/s");
    Ok(())
}

/// The command exits without reading all input. Its output and exit code must still arrive.
///
/// The input must fit in the pipes. containerd 1.6 keeps the read end of the command's standard input open,
/// so a larger write blocks forever and the exit status is never reported.
fn command_exits_early(kubectl: &Kubectl, protocol: StreamProtocol) -> Result<()> {
    let sent = pattern(60_000);
    for _ in 0..5 {
        let args = ["exec", "-i", "box", "--", "sh", "-c", "head -c 1000; exit 7"];
        let mut child = start(kubectl, protocol, &args)?;
        let (received, status) = communicate(&mut child, sent.clone(), TIMEOUT)?;
        ensure!(received == sent[..1000], "{} of 1000 bytes came back", received.len());
        ensure!(status.code() == Some(7), "{status}");
    }
    Ok(())
}

fn exit_code_after_large_output(kubectl: &Kubectl, protocol: StreamProtocol) -> Result<()> {
    let args = ["exec", "box", "--", "sh", "-c", "head -c 20000000 /dev/zero; exit 3"];
    let mut child = start(kubectl, protocol, &args)?;
    let (received, status) = communicate(&mut child, Vec::new(), TIMEOUT)?;
    ensure!(received.len() == 20_000_000, "received {} bytes", received.len());
    ensure!(status.code() == Some(3), "{status}");
    Ok(())
}

/// The pod echoes, so both directions of one connection are full at the same time.
fn forwarded_both_ways(kubectl: &Kubectl, protocol: StreamProtocol) -> Result<()> {
    let mut forward = PortForward::start(kubectl, protocol)?;
    let sent = pattern(LARGE_TRANSFER_BYTES / 2);
    for round in 0..2 {
        let mut stream = TcpStream::connect(forward.address.as_str())?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut writer = stream.try_clone()?;
        let bytes = sent.clone();
        let writing = std::thread::spawn(move || -> Result<()> {
            writer.write_all(&bytes)?;
            Ok(())
        });
        let mut received = vec![0; sent.len()];
        stream.read_exact(&mut received).with_context(|| format!("round {round}"))?;
        writing.join().map_err(|_| anyhow!("the writer panicked"))??;
        ensure!(received == sent, "the returned bytes differ in round {round}");
    }
    forward.child.kill()?;
    forward.child.wait()?;
    Ok(())
}

struct PortForward {
    child: Child,
    address: String,
}

impl PortForward {
    fn start(kubectl: &Kubectl, protocol: StreamProtocol) -> Result<PortForward> {
        let mut child = start(kubectl, protocol, &["port-forward", "pod/box", ":9000"])?;
        let stdout = child.stdout.take().ok_or_else(|| anyhow!("no output"))?;
        let mut stdout = BufReader::new(stdout);
        let mut line = String::new();
        stdout.read_line(&mut line)?;
        // Keep draining the output, because kubectl exits if its pipe is closed.
        std::thread::spawn(move || std::io::copy(&mut stdout, &mut std::io::sink()));
        // Forwarding from 127.0.0.1:40000 -> 9000
        let address = line.strip_prefix("Forwarding from ").and_then(|rest| rest.split(' ').next());
        let address = address.ok_or_else(|| anyhow!("port-forward printed {line:?}"))?.to_owned();
        Ok(PortForward { child, address })
    }
}

impl Drop for PortForward {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sessions whose client does not read are stalled. Other sessions continue, and the stalled ones end when
/// their clients exit.
fn stalled_clients_do_not_block_others(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    let mut stalled = Vec::new();
    for number in 0..8 {
        let name = format!("cat /dev/zero # {number}");
        let mut child = start(kubectl, StreamProtocol::WebSocket, &["exec", "box", "--", "sh", "-c", &name])?;
        let stdout: ChildStdout = child.stdout.take().ok_or_else(|| anyhow!("no output"))?;
        stalled.push((child, stdout));
    }

    // Wait until every session has produced output.
    for (_, stdout) in &mut stalled {
        stdout.read_exact(&mut [0; 1])?;
    }
    ensure!(sessions(fleet)? >= stalled.len(), "only {} sessions are open", sessions(fleet)?);

    let started = Instant::now();
    for _ in 0..5 {
        ensure!(kubectl.ok("exec box -- echo here")?.trim() == "here");
    }
    check_time("five other sessions", started.elapsed(), Duration::from_secs(15))?;
    through_cat(kubectl, StreamProtocol::WebSocket).context("with stalled sessions")?;

    for (child, _) in &mut stalled {
        child.kill()?;
        child.wait()?;
    }
    drop(stalled);

    // The node must close the sessions. containerd keeps their processes, which stay blocked on their output.
    Wait::up_to(WAIT_TIMEOUT).blocking_until("all sessions end", || sessions(fleet), |count| *count == 0)?;
    Ok(())
}

/// Returns the number of connections to the kubelet's port on the node.
fn sessions(fleet: &TestFleet) -> Result<usize> {
    let node = fleet.children("node")?.first().copied().ok_or_else(|| anyhow!("no node is running"))?;
    let table = std::fs::read_to_string(format!("/proc/{node}/net/tcp"))?;
    // Local address, remote address, state 1: established.
    let is_session = |line: &&str| {
        let mut fields = line.split_whitespace().skip(1);
        fields.next().is_some_and(|local| local.ends_with(":280A")) && fields.nth(1) == Some("01")
    };
    Ok(table.lines().filter(is_session).count())
}

/// Writes `sent` to the child and closes its input, reads all output, and waits for the child to exit.
fn communicate(
    child: &mut Child,
    sent: Vec<u8>,
    timeout: Duration,
) -> Result<(Vec<u8>, std::process::ExitStatus)> {
    let mut stdin = child.stdin.take().ok_or_else(|| anyhow!("no input"))?;
    let mut stdout = child.stdout.take().ok_or_else(|| anyhow!("no output"))?;
    let mut stderr = child.stderr.take().ok_or_else(|| anyhow!("no stderr stream"))?;

    // The child may exit before it has read everything. Its output then shows the reason.
    std::thread::spawn(move || drop(stdin.write_all(&sent)));
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut received = Vec::new();
        let read = stdout.read_to_end(&mut received).map(|_| received);
        let _ = sender.send(read);
    });
    let stderr_reader = std::thread::spawn(move || {
        let mut text = String::new();
        let _ = stderr.read_to_string(&mut text);
        text
    });

    let read = receiver.recv_timeout(timeout);
    if read.is_err() {
        child.kill()?;
    }
    let status = child.wait()?;
    let errors = stderr_reader.join().unwrap_or_default();

    let received = read.map_err(|_| anyhow!("the output did not end within {timeout:?}: {errors}"))??;
    if !status.success() && !errors.contains("exit code") {
        return Err(anyhow!("kubectl: {errors}"));
    }
    Ok((received, status))
}
