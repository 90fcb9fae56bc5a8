//! Tests the local provider with the conformance suite and with real traffic through its load balancers.

use std::assert_matches;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use base_clock::SystemClock;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use base_poll::Wait;
use cloud_interface::suite::{self, SuiteHarness};
use cloud_interface::{
    CloudError, CloudLoadBalancer, CloudProvider, HealthCheck, LoadBalancerListener, LoadBalancerSpec,
    LoadBalancerTarget, Machine, MachineSpec, MachineState, Protocol,
};
use cloud_local::{LocalProvider, LocalProviderConfig};
use node_network::host::{DEFAULT_RANGE, HostNetwork};
use node_network::{RunId, run};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

mod balancer_options;
mod snapshots;

const TIMEOUT: Duration = Duration::from_secs(10);

fn config(data: &Path, pool: &str) -> LocalProviderConfig {
    LocalProviderConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        any_port_if_taken: true,
        data_dir: data.to_owned(),
        bridge_of: None,
        simulate_machines: false,
        gateway: "127.0.0.1:1".parse().unwrap(),
        edge: None,
        machines_max: 4,
        machine_types: cloud_local::default_machine_types(),
        balancer_pool: pool.parse().unwrap(),
        allowed_host_ports: Vec::new(),
    }
}

async fn start(config: &LocalProviderConfig, binary: &Path, tasks: &TaskGroup) -> LocalProvider {
    LocalProvider::start(config, binary.to_owned(), SystemClock::shared(), tasks).await.unwrap()
}

/// Starts a provider without machines, whose load balancers may forward to the addresses of their own pool.
async fn balancers_only(data: &Path, pool: &str, tasks: &TaskGroup) -> LocalProvider {
    let config = config(data, pool);
    let nodes = (0..256).filter_map(|offset| config.balancer_pool.address_at(offset)).collect();
    start(&config, Path::new("/bin/false"), tasks).await.with_self_joined_nodes(nodes)
}

/// Starts a server that reads each connection to its end, and then responds with its own IP address and the
/// received text.
async fn server(address: &str) -> (SocketAddr, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind(address).await.unwrap();
    let local_address = listener.local_addr().unwrap();
    let task = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let mut received = String::new();
                stream.read_to_string(&mut received).await.unwrap();
                let _ = stream.write_all(format!("{} {received}", local_address.ip()).as_bytes()).await;
            });
        }
    });
    (local_address, task)
}

async fn send_request(to: SocketAddr, message: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(to).await?;
    stream.write_all(message.as_bytes()).await?;
    stream.shutdown().await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

fn target(address: IpAddr) -> LoadBalancerTarget {
    LoadBalancerTarget { name: format!("node-{address}"), address, machine_id: None }
}

fn spec(
    cluster: ClusterId,
    listener: LoadBalancerListener,
    targets: Vec<LoadBalancerTarget>,
) -> LoadBalancerSpec {
    LoadBalancerSpec {
        cluster,
        client_token: "web".parse().unwrap(),
        name: "default/web".to_owned(),
        listeners: vec![listener],
        targets,
        source_ranges: Vec::new(),
        health_check: HealthCheck {
            port: listener.node_port,
            http_path: None,
            interval_ms: 100,
            timeout_ms: 100,
            unhealthy_after: 1,
            healthy_after: 1,
        },
        tags: [].into(),
        requested_address: None,
        options: Default::default(),
    }
}

fn tcp(port: u16, node_port: u16) -> LoadBalancerListener {
    LoadBalancerListener { port, protocol: Protocol::Tcp, node_port }
}

fn address(balancer: &CloudLoadBalancer, port: u16) -> SocketAddr {
    SocketAddr::new(balancer.addresses[0], port)
}

#[tokio::test]
async fn load_balancers_pass_conformance_suite() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.1.0/24", &tasks).await;
    let harness = SuiteHarness::new(std::sync::Arc::new(local));
    suite::balancers(&harness).await;
}

#[tokio::test]
async fn unverified_targets_get_no_traffic() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.21.0/24", &tasks).await;
    let (node, _node_task) = server("127.78.21.201:0").await;
    let (operator, _operator_task) = server(&format!("127.78.22.1:{}", node.port())).await;
    let false_machine = LoadBalancerTarget { machine_id: Some("m-1".to_owned()), ..target(operator.ip()) };
    let targets = vec![target(operator.ip()), false_machine, target(node.ip())];
    let desired = spec(ClusterId::generate(), tcp(8080, node.port()), targets);
    let web = address(&local.ensure_balancer(&desired).await.unwrap(), 8080);
    for _ in 0..3 {
        assert_eq!(send_request(web, "hello").await.unwrap(), format!("{} hello", node.ip()));
    }
}

#[tokio::test]
async fn connections_are_balanced_and_survive_updates() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.2.0/24", &tasks).await;
    let (first, first_task) = server("127.78.2.201:0").await;
    let (second, _task) = server(&format!("127.78.2.202:{}", first.port())).await;
    let cluster = ClusterId::generate();
    let mut desired = spec(cluster, tcp(8080, first.port()), vec![target(first.ip()), target(second.ip())]);
    let balancer = local.ensure_balancer(&desired).await.unwrap();
    let web = address(&balancer, 8080);

    let mut received: Vec<String> = Vec::new();
    for _ in 0..4 {
        received.push(send_request(web, "hello").await.unwrap());
    }
    for item in [first.ip(), second.ip()] {
        assert_eq!(
            received.iter().filter(|response| **response == format!("{item} hello")).count(),
            2,
            "{received:?}"
        );
    }

    // An open connection survives an update of the listeners.
    let mut open = TcpStream::connect(web).await.unwrap();
    open.write_all(b"still ").await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    desired.listeners = vec![tcp(8081, first.port())];
    let changed = local.ensure_balancer(&desired).await.unwrap();
    assert_eq!(changed.addresses, balancer.addresses);
    assert!(TcpStream::connect(web).await.is_err(), "the old port is closed");
    open.write_all(b"here").await.unwrap();
    open.shutdown().await.unwrap();
    let mut response = String::new();
    open.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("still here"), "{response:?}");

    // Connections skip a dead target immediately, and the health check then excludes it.
    first_task.abort();
    let web = address(&balancer, 8081);
    for _ in 0..6 {
        assert_eq!(send_request(web, "x").await.unwrap(), format!("{} x", second.ip()));
    }

    // Only the source ranges may connect.
    desired.source_ranges = vec!["10.0.0.0/8".to_owned()];
    local.ensure_balancer(&desired).await.unwrap();
    assert!(
        !send_request(web, "x").await.is_ok_and(|response| !response.is_empty()),
        "127.0.0.1 is not in 10.0.0.0/8"
    );
    desired.source_ranges.push("127.0.0.0/8".to_owned());
    local.ensure_balancer(&desired).await.unwrap();
    assert_eq!(send_request(web, "x").await.unwrap(), format!("{} x", second.ip()));

    // Without targets, connections are closed.
    desired.targets.clear();
    local.ensure_balancer(&desired).await.unwrap();
    assert_eq!(send_request(web, "").await.unwrap_or_default(), "");

    local.delete_balancer(cluster, &balancer.id).await.unwrap();
    assert!(TcpStream::connect(web).await.is_err(), "nothing listens any more");
}

#[tokio::test]
async fn a_restart_keeps_addresses_and_ports() {
    let data = tempfile::tempdir().unwrap();
    let (server_at, _task) = server("127.78.3.201:0").await;
    let cluster = ClusterId::generate();
    let mut desired = spec(cluster, tcp(8080, server_at.port()), vec![target(server_at.ip())]);

    let mut assignments = Vec::new();
    for run in 0..2 {
        let tasks = TaskGroup::new();
        let local = balancers_only(data.path(), "127.78.3.0/24", &tasks).await;
        if run == 0 {
            for token in ["one", "two", "web"] {
                desired.client_token = token.parse().unwrap();
                local.ensure_balancer(&desired).await.unwrap();
            }
        }

        let mut balancers = local.list_balancers(cluster).await.unwrap();
        balancers.sort_by_key(|item| item.client_token.clone());
        for item in &balancers {
            assert_eq!(
                send_request(address(item, 8080), "x").await.unwrap(),
                format!("{} x", server_at.ip())
            );
        }
        assignments
            .push(balancers.iter().map(|item| (item.id.clone(), item.addresses.clone())).collect::<Vec<_>>());

        local.stop().await;
        tasks.stop(TIMEOUT).await;
    }

    assert_eq!(assignments[0].len(), 3);
    assert_eq!(assignments[0], assignments[1]);
    let mut addresses: Vec<_> = assignments[0].iter().map(|(_, addresses)| addresses[0]).collect();
    addresses.dedup();
    assert_eq!(addresses.len(), 3, "each load balancer has its own address");
}

#[tokio::test]
async fn allocates_unique_addresses_from_the_pool() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.4.0/30", &tasks).await;
    let mut desired = spec(ClusterId::generate(), tcp(8080, 1), Vec::new());
    let mut ensure = async |token: &str, address: Option<&str>| {
        desired.client_token = token.parse().unwrap();
        desired.requested_address = address.map(|text| text.parse().unwrap());
        local.ensure_balancer(&desired).await.map(|item| item.addresses[0].to_string())
    };
    assert_eq!(ensure("a", Some("127.78.4.2")).await.as_deref(), Ok("127.78.4.2"));
    assert_matches!(ensure("b", Some("127.78.4.2")).await, Err(CloudError::Exhausted(_)));
    assert_matches!(ensure("b", Some("10.0.0.1")).await, Err(CloudError::Invalid(_)));
    assert_eq!(ensure("b", None).await.as_deref(), Ok("127.78.4.1"));
    assert_eq!(ensure("c", None).await.as_deref(), Ok("127.78.4.3"));
    assert_matches!(ensure("d", None).await, Err(CloudError::Exhausted(_)));
}

#[tokio::test]
async fn reports_port_in_use_and_serves_it_once_free() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.5.0/24", &tasks).await;
    let occupier = TcpListener::bind("127.78.5.1:8080").await.unwrap();
    let cluster = ClusterId::generate();
    let desired = spec(cluster, tcp(8080, 1), Vec::new());
    let error = local.ensure_balancer(&desired).await.unwrap_err();
    assert!(error.to_string().contains("127.78.5.1:8080"), "{error}");
    let listed = local.list_balancers(cluster).await.unwrap();
    assert_eq!(listed.len(), 1, "it is recorded, so that it can be deleted or retried: {listed:?}");
    drop(occupier);
    assert_eq!(local.ensure_balancer(&desired).await.unwrap().id, listed[0].id);
}

#[tokio::test]
async fn forwards_datagrams_in_both_directions() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.6.0/24", &tasks).await;

    let echo = UdpSocket::bind("127.78.6.201:0").await.unwrap();
    let node_port = echo.local_addr().unwrap().port();
    let echo_at = echo.local_addr().unwrap().ip();
    tokio::spawn(async move {
        let mut buffer = [0; 2000];
        loop {
            let (length, peer) = echo.recv_from(&mut buffer).await.unwrap();
            echo.send_to(&buffer[..length], peer).await.unwrap();
        }
    });

    // The same port can serve both TCP and UDP.
    let udp = LoadBalancerListener { port: 5353, protocol: Protocol::Udp, node_port };
    let mut desired = spec(ClusterId::generate(), udp, vec![target(echo_at)]);
    desired.listeners.push(tcp(5353, node_port));
    let balancer = local.ensure_balancer(&desired).await.unwrap();

    let (first, second) = tokio::join!(UdpSocket::bind("127.0.0.1:0"), UdpSocket::bind("127.0.0.1:0"));
    for (client, message) in [(first.unwrap(), "one"), (second.unwrap(), "two")] {
        client.connect(address(&balancer, 5353)).await.unwrap();
        let mut buffer = [0; 100];
        for index in 0..3 {
            let message = format!("{message} {index}");
            client.send(message.as_bytes()).await.unwrap();
            let received = tokio::time::timeout(TIMEOUT, client.recv(&mut buffer)).await.unwrap().unwrap();
            assert_eq!(&buffer[..received], message.as_bytes());
        }
    }
}

#[tokio::test]
async fn unhealthy_target_gets_no_connections() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.7.0/24", &tasks).await;

    // With `externalTrafficPolicy: Local`, every node listens, but only those with a pod respond with 200.
    let (first, first_task) = server("127.78.7.201:0").await;
    let (second, _two) = server(&format!("127.78.7.202:{}", first.port())).await;
    let health = TcpListener::bind("127.78.7.201:0").await.unwrap();
    let health_port = health.local_addr().unwrap().port();
    let refusing = TcpListener::bind(("127.78.7.202", health_port)).await.unwrap();

    for (listener, status) in [(health, "200 OK"), (refusing, "503 Service Unavailable")] {
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut buffer = [0; 1000];
                let length = stream.read(&mut buffer).await.unwrap();
                assert!(buffer[..length].starts_with(b"GET /healthz HTTP/1.1\r\nHost: "));
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
    }

    let mut desired =
        spec(ClusterId::generate(), tcp(8080, first.port()), vec![target(first.ip()), target(second.ip())]);
    desired.health_check.port = health_port;
    desired.health_check.http_path = Some("/healthz".to_owned());
    let web = address(&local.ensure_balancer(&desired).await.unwrap(), 8080);

    let deadline = Instant::now() + TIMEOUT;
    let mut in_a_row = 0;
    while in_a_row < 10 {
        let response = send_request(web, "x").await.unwrap();
        in_a_row = if response == format!("{} x", first.ip()) { in_a_row + 1 } else { 0 };
        assert!(Instant::now() < deadline, "the second still gets connections");
    }

    // A new target gets no connections before its first check, which here runs into its timeout.
    let (third, _three) = server(&format!("127.78.7.203:{}", first.port())).await;
    let _silent = TcpListener::bind(("127.78.7.203", health_port)).await.unwrap();
    desired.targets.push(target(third.ip()));
    desired.health_check.timeout_ms = 5000;
    local.ensure_balancer(&desired).await.unwrap();
    for _ in 0..4 {
        assert_eq!(send_request(web, "x").await.unwrap(), format!("{} x", first.ip()));
    }

    // The health checks lag behind a pod's move, so the unhealthy targets are the last resort.
    first_task.abort();
    let _ = first_task.await;
    assert!(send_request(web, "x").await.unwrap().ends_with(" x"));
}

#[tokio::test]
async fn a_removed_target_drains_until_its_connections_end() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.41.0/24", &tasks).await;
    let node = TcpListener::bind("127.78.41.201:0").await.unwrap();
    let node_address = node.local_addr().unwrap();
    let mut desired =
        spec(ClusterId::generate(), tcp(8080, node_address.port()), vec![target(node_address.ip())]);
    desired.health_check.port = 1;
    let web = address(&local.ensure_balancer(&desired).await.unwrap(), 8080);
    let connection = (TcpStream::connect(web).await.unwrap(), node.accept().await.unwrap());

    desired.targets.clear();
    for _ in 0..2 {
        assert_eq!(local.ensure_balancer(&desired).await.unwrap().draining_targets, [node_address.ip()]);
    }

    drop(connection);
    let is_drained = async || local.ensure_balancer(&desired).await.unwrap().draining_targets.is_empty();
    Wait::up_to(TIMEOUT).every_ms(10).assert("the target is drained", is_drained).await;
}

#[tokio::test]
async fn a_udp_session_leaves_a_removed_target() {
    let data = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::new();
    let local = balancers_only(data.path(), "127.78.42.0/24", &tasks).await;
    let first = UdpSocket::bind("127.78.42.201:0").await.unwrap();
    let node_port = first.local_addr().unwrap().port();
    let second = UdpSocket::bind(("127.78.42.202", node_port)).await.unwrap();
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let listener = LoadBalancerListener { port: 5353, protocol: Protocol::Udp, node_port };
    let mut desired = spec(ClusterId::generate(), listener, Vec::new());

    for node in [&first, &second] {
        desired.targets = vec![target(node.local_addr().unwrap().ip())];
        let balancer = local.ensure_balancer(&desired).await.unwrap();
        client.send_to(b"x", address(&balancer, 5353)).await.unwrap();
        tokio::time::timeout(TIMEOUT, node.recv_from(&mut [0; 8])).await.unwrap().unwrap();
    }
}

/// The machines run a script instead of the node agent, but their namespaces and network are real.
#[tokio::test]
#[ignore = "needs root; run `cargo xtask test --system`"]
async fn machines_pass_conformance_suite_and_leave_nothing() {
    assert!(is_root(), "this test creates network namespaces: run it as root");
    let data = tempfile::tempdir().unwrap();
    let bridge = HostNetwork::create(&RunId::from_data_dir(data.path()), DEFAULT_RANGE.parse().unwrap())
        .await
        .unwrap();
    let script = data.path().join("machine");
    std::fs::write(
        &script,
        "#!/bin/sh\nseq 20000 >&2\necho $$ >> \"$4.boots\"\necho '{}'\nsleep 1000 & wait\n",
    )
    .unwrap();
    run("chmod", &["755", script.to_str().unwrap()], None).await.unwrap();
    let mut config = config(&data.path().join("cloud"), "127.78.8.0/24");
    config.bridge_of = Some(data.path().to_owned());
    let name = format!("rs{}n", bridge.run_id());

    let tasks = TaskGroup::new();
    let local = start(&config, &script, &tasks).await;
    let harness = SuiteHarness {
        timeout: Duration::from_secs(30),
        ..SuiteHarness::new(std::sync::Arc::new(local.clone()))
    };
    suite::machines(&harness).await;
    suite::volumes(&harness).await;
    suite::snapshot_sets(&harness).await;
    suite::forked_volumes(&harness).await;
    let handed_over = config.data_dir.join("handed-over").join(suite::handover(&harness).await);
    assert_eq!(std::fs::read_dir(config.data_dir.join("volumes")).unwrap().count(), 0);
    assert_eq!(namespaces(&name).await, 0, "after the suite");

    // A restarted provider finds its machines again, and they count toward its limit.
    let cluster = ClusterId::generate();
    let machine_spec = |token: &str| MachineSpec {
        cluster,
        client_token: token.parse().unwrap(),
        name: format!("pool-{token}"),
        machine_type: "medium".to_owned(),
        join: Default::default(),
        tags: [("pool".to_owned(), "p".to_owned())].into(),
        options: Default::default(),
    };
    let retained = machine_spec("kept");
    let removed = machine_spec("gone");
    let before = local.create_machine(&retained).await.unwrap();
    let to_delete = local.create_machine(&removed).await.unwrap();
    until_running(&local, cluster, 2).await;
    assert_eq!(namespaces(&name).await, 2);

    // A reboot ends the machine's process, and starts another one with the same files.
    let boots = config.data_dir.join("machines").join(&before.id).join("node/run.yaml.boots");
    until_booted(&boots, 1).await;
    let log = local.boot_log(cluster, &before.id).await.unwrap();
    assert!(log.len() == 64 << 10 && log.ends_with("\n19999\n20000\n"), "the end of the node's log");
    local.reboot_machine(cluster, &before.id).await.unwrap();
    let pids = until_booted(&boots, 2).await;
    let is_alive = |pid: &String| std::path::Path::new("/proc").join(pid).exists();
    assert_eq!(pids.iter().map(is_alive).collect::<Vec<_>>(), [false, true]);

    // Simulate `kill -9` in the middle of a deletion: nothing is cleaned up.
    let record = config.data_dir.join("machines").join(&to_delete.id).join("machine.json");
    let text = std::fs::read_to_string(&record).unwrap().replace("\"deleting\":false", "\"deleting\":true");
    std::fs::write(&record, text).unwrap();
    std::mem::forget(local);
    std::mem::forget(tasks);

    let tasks = TaskGroup::new();
    let local = start(&config, &script, &tasks).await;
    let after = until_running(&local, cluster, 1).await;
    assert_eq!(
        (&after[0].id, &after[0].addresses, &after[0].tags, after[0].created_at),
        (&before.id, &before.addresses, &before.tags, before.created_at)
    );
    assert_eq!(local.create_machine(&retained).await.unwrap().id, before.id);
    for number in 0..3 {
        local.create_machine(&machine_spec(&format!("more-{number}"))).await.unwrap();
    }
    let result = local.create_machine(&machine_spec("too-many")).await;
    assert_matches!(result, Err(CloudError::Exhausted(_)));
    for machine in local.list_machines(cluster).await.unwrap() {
        local.delete_machine(cluster, &machine.id).await.unwrap();
    }
    until_running(&local, cluster, 0).await;
    assert_eq!(namespaces(&name).await, 0, "after deletion");
    assert_eq!(
        std::fs::read_dir(config.data_dir.join("machines")).unwrap().count(),
        0,
        "no directory is left"
    );
    assert!(handed_over.join("data.img").exists(), "a restart must keep a volume that was handed over");
    local.stop().await;
    bridge.remove().await.unwrap();
}

fn is_root() -> bool {
    std::os::unix::fs::MetadataExt::uid(&std::fs::metadata("/proc/self").unwrap()) == 0
}

async fn namespaces(prefix: &str) -> usize {
    run("ip", &["netns", "list"], None).await.unwrap().lines().filter(|line| line.starts_with(prefix)).count()
}

/// Waits until a machine has recorded `count` boots in `file`, and returns the process ID of each.
async fn until_booted(file: &std::path::Path, count: usize) -> Vec<String> {
    let wait = Wait::up_to(Duration::from_secs(30)).every_ms(50);
    let read = async || Ok(std::fs::read_to_string(file).unwrap_or_default());
    let text = wait.until(&format!("{count} boots"), read, |text| text.lines().count() == count).await;
    text.unwrap().lines().map(str::to_owned).collect()
}

async fn until_running(local: &LocalProvider, cluster: ClusterId, count: usize) -> Vec<Machine> {
    let wait = Wait::up_to(Duration::from_secs(30)).every_ms(50);
    let read = async || Ok(local.list_machines(cluster).await.unwrap());
    let is_running = |machine: &Machine| machine.state == MachineState::Running;
    wait.until("the machines run", read, |all| all.len() == count && all.iter().all(is_running))
        .await
        .unwrap()
}
