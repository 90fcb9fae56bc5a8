//! Tests of a whole gateway on loopback, with listeners that stand in for cells.

mod authorization;

use std::assert_matches;
use std::collections::HashMap;
use std::path::Path;
use std::sync::LazyLock;

use base_net::tls::UNRECOGNIZED_NAME;
use base_poll::Wait;
use base_preamble::probe::{ProbeRequest, ProbeResponse};
use base_preamble::{HeaderSignature, PeekableStream, Preamble};
use fleet_model::fleet::{FleetRole, FleetSettings};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;

use super::*;
use crate::hello::tests::client_hello;

const TEST_TIMEOUT: Duration = Duration::from_secs(10);
const NAME: &str = "c1.k8s.example.com";
/// The only source address from which the test gateway accepts PROXY headers.
const LOAD_BALANCER: [u8; 4] = [127, 0, 0, 2];
const DIRECT: [u8; 4] = [127, 0, 0, 3];
const HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 10.0.0.1 99 443\r\n";

async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.expect("timed out")
}

fn config(max_connections: usize) -> GatewayConfig {
    GatewayConfig {
        listen: vec![SocketAddr::from(([127, 0, 0, 1], 0))],
        whole_loopback: false,
        state_file: "/nowhere/routes.json".into(),
        proxy_protocol_from: vec![std::net::IpAddr::from(LOAD_BALANCER).into()],
        max_connections,
    }
}

/// Starts a gateway that routes cluster `c1` to `cells`. It stops with the test's runtime.
fn gateway(cells: &[SocketAddr], max_connections: usize) -> Gateway {
    let routes = RouteTable::load(Path::new("/nowhere/routes.json")).unwrap();
    routes.replace(HashMap::from([("c1.roadstead.local".to_owned(), cells.to_vec())]));
    let config = config(max_connections);
    let listeners = base_listen::bind_all(&config.listen).unwrap();
    Gateway::serve(config, listeners, routes, &link(), &TaskGroup::new())
}

/// Returns the link of a gateway. All of them have one identity, with which the fake cells verify signatures.
fn link() -> FleetLink {
    static IDENTITY: LazyLock<TlsIdentity> = LazyLock::new(|| {
        let ca = base_net::pki::Ca::generate("fleet").unwrap();
        fleet_pki::test_identity(&ca, FleetRole::Gateway, base_ids::FleetMemberId::generate()).unwrap()
    });
    let mut settings = FleetSettings::default();
    settings.clusters.address_range = Some(fleet_model::AddressRange::LOOPBACK);
    FleetLink::fixed(IDENTITY.clone(), settings)
}

fn is_from_gateway(signature: &HeaderSignature) -> bool {
    signature.is_of(&link().identity, &[fleet_pki::GATEWAY_ROLE])
}

/// Connects from `source` and sends `parts` in one write.
async fn send(gateway: &Gateway, source: [u8; 4], parts: &[&[u8]]) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((source, 0).into()).unwrap();
    let mut stream = socket.connect(gateway.addresses()[0]).await.unwrap();
    stream.set_nodelay(true).unwrap();
    stream.write_all(&parts.concat()).await.unwrap();
    stream
}

async fn expect_bytes(stream: &mut (impl AsyncRead + Unpin), expected: &[u8]) {
    let mut actual = vec![0; expected.len()];
    soon(stream.read_exact(&mut actual)).await.unwrap();
    assert_eq!(actual, expected);
}

async fn expect_closed(stream: &mut TcpStream) {
    let read = soon(stream.read(&mut [0; 1])).await;
    assert_matches!(read, Ok(0) | Err(_));
}

async fn wait_for_stats(gateway: &Gateway, condition: impl Fn(&GatewayStats) -> bool) {
    let wait = Wait::up_to(TEST_TIMEOUT).every_ms(5);
    wait.until("the statistics match", async || Ok(gateway.stats()), condition).await.unwrap();
}

/// Responds to health checks, and passes all connections that the gateway has signed to the test.
struct FakeCell {
    address: SocketAddr,
    connections: mpsc::UnboundedReceiver<(Preamble, PeekableStream<TcpStream>)>,
    /// Once canceled, the cell keeps its connections open but responds to no probe.
    hang: CancellationToken,
}

impl FakeCell {
    async fn start() -> FakeCell {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (sender, connections) = mpsc::unbounded_channel();
        let cell =
            FakeCell { address: listener.local_addr().unwrap(), connections, hang: CancellationToken::new() };

        let hang = cell.hang.clone();
        tokio::spawn(async move {
            loop {
                let mut stream = PeekableStream::new(listener.accept().await.unwrap().0);
                let sender = sender.clone();
                let hang = hang.clone();
                tokio::spawn(async move {
                    match base_preamble::read(&mut stream).await {
                        Ok((Preamble::HealthCheck, _)) => {
                            while ProbeRequest::read(&mut stream).await.is_ok() {
                                if !hang.is_cancelled() {
                                    let _ = stream.write_all(&ProbeResponse::default().encode()).await;
                                }
                            }
                        }
                        Ok((preamble, signature)) if is_from_gateway(&signature) => {
                            drop(sender.send((preamble, stream)));
                        }
                        _ => {}
                    }
                });
            }
        });

        cell
    }

    async fn accept(&mut self) -> (Preamble, PeekableStream<TcpStream>) {
        soon(self.connections.recv()).await.unwrap()
    }
}

#[tokio::test]
async fn waits_for_manager_before_using_saved_table() {
    base_net::tls::install_crypto_provider();
    let manager = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let ca = base_net::pki::Ca::generate("fleet").unwrap();
    let identity =
        fleet_pki::test_identity(&ca, FleetRole::Gateway, base_ids::FleetMemberId::generate()).unwrap();
    let managers = vec![manager.local_addr().unwrap().into()];
    let link = FleetLink::fixed(identity, FleetSettings { managers, ..FleetSettings::default() });
    let tasks = TaskGroup::new();
    let mut serving = std::pin::pin!(Gateway::start(config(8), link, &tasks));
    tokio::select! {
        biased;
        _ = &mut serving => panic!("the gateway started before the manager responded"),
        accepted = manager.accept() => drop(accepted),
    }
    drop(manager);
    let served = tokio::time::timeout(INITIAL_SYNC_TIMEOUT / 2, serving).await;
    served.expect("the gateway starts once the manager closes the connection").unwrap();
    tasks.stop(Duration::from_secs(1)).await;
}

#[tokio::test]
async fn the_cell_learns_the_client_address() {
    let mut cell = FakeCell::start().await;
    let gateway = gateway(&[cell.address], 64);
    let hello = client_hello(NAME);
    let forwarded: SocketAddr = "192.0.2.7:99".parse().unwrap();
    let binary_header = base_preamble::proxy_protocol::header(forwarded).unwrap();
    for (source, header, expected) in [
        (LOAD_BALANCER, HEADER, Some(forwarded)),
        (LOAD_BALANCER, &binary_header, Some(forwarded)),
        (LOAD_BALANCER, b"PROXY UNKNOWN\r\n", None),
        (DIRECT, b"", None),
    ] {
        let client = send(&gateway, source, &[header, &hello]).await;
        let (preamble, mut stream) = cell.accept().await;
        assert_eq!(preamble, Preamble::Tls { client: expected.or(client.local_addr().ok()) });
        expect_bytes(&mut stream, &hello).await;
    }
}

#[tokio::test]
async fn connection_without_the_name_of_a_cluster_is_routed_by_its_address() {
    let mut cell = FakeCell::start().await;
    let cluster = base_ids::ClusterId::generate();
    let other = base_ids::ClusterId::generate();
    let routes = RouteTable::load(Path::new("/nowhere/routes.json")).unwrap();
    routes.replace([cluster, other].map(|id| (fleet_model::server_name(&id), vec![cell.address])).into());

    let mut listeners = base_listen::bind_all(&config(64).listen).unwrap();
    base_listen::add_whole_loopback(&mut listeners).unwrap();
    let gateway = Gateway::serve(config(64), listeners, routes, &link(), &TaskGroup::new());

    let address = fleet_model::AddressRange::LOOPBACK.address_of(cluster);
    for (name, by_address) in [
        (address.to_string(), true),
        ("kubernetes".to_owned(), true),
        (fleet_model::server_name(&other), false),
    ] {
        let hello = client_hello(&name);
        let mut sender = TcpStream::connect((address, gateway.addresses()[0].port())).await.unwrap();
        sender.write_all(&hello).await.unwrap();

        let client = sender.local_addr().unwrap();
        let expected = match by_address {
            true => Preamble::TlsForCluster { client, cluster },
            false => Preamble::Tls { client: Some(client) },
        };

        let (preamble, mut stream) = cell.accept().await;
        assert_eq!(preamble, expected, "{name}");
        expect_bytes(&mut stream, &hello).await;
    }
}

#[tokio::test]
async fn client_without_tls_is_told_so() {
    let gateway = gateway(&[], 64);
    let mut client = send(&gateway, DIRECT, &[b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".as_slice()]).await;
    expect_bytes(&mut client, explain::NOT_TLS_RESPONSE).await;
}

#[tokio::test]
async fn refusals_are_counted_and_never_reach_a_cell() {
    let mut cell = FakeCell::start().await;
    let gateway = gateway(&[cell.address], 64);
    let hello = client_hello(NAME);
    let forged = base_preamble::proxy_protocol::header("10.0.0.1:1".parse().unwrap()).unwrap();
    let unknown = client_hello("c2.k8s.example.com");
    let mut expected = gateway.stats().refused;
    // A load balancer's TCP health check is no refusal.
    drop(send(&gateway, LOAD_BALANCER, &[]).await);
    for (source, parts, reason) in [
        (LOAD_BALANCER, [&[][..], &[], &hello], RefusalReason::ProxyHeader),
        (DIRECT, [&[], HEADER, &hello], RefusalReason::InvalidHello),
        (DIRECT, [&[], &forged, &hello], RefusalReason::InvalidHello),
        (LOAD_BALANCER, [HEADER, &forged, &hello], RefusalReason::InvalidHello),
        (LOAD_BALANCER, [HEADER, base_preamble::CLOSE, &hello], RefusalReason::InvalidHello),
        (DIRECT, [&[], &[], &unknown], RefusalReason::UnknownName),
    ] {
        let _client = send(&gateway, source, &parts).await;
        expected.iter_mut().find(|(counted, _)| *counted == reason).unwrap().1 += 1;
        wait_for_stats(&gateway, |stats| stats.refused == expected).await;
    }
    assert!(cell.connections.try_recv().is_err());
}

#[tokio::test]
async fn silent_connections_do_not_block_others() {
    // Two of the eight connections may be pending.
    let gateway = gateway(&[], 8);
    let mut oldest = send(&gateway, DIRECT, &[]).await;
    let _second = send(&gateway, DIRECT, &[]).await;
    let mut third = send(&gateway, DIRECT, &[&client_hello("none.roadstead.local")]).await;
    expect_closed(&mut oldest).await;
    assert!(gateway.stats().refused.contains(&(RefusalReason::PendingLimit, 1)));
    expect_bytes(&mut third, &UNRECOGNIZED_NAME).await;
}

#[tokio::test]
async fn clients_of_a_silent_cell_move_to_the_next_one() {
    let mut first = FakeCell::start().await;
    let mut second = FakeCell::start().await;
    let refusing = SocketAddr::from(([127, 0, 0, 1], 1));
    let gateway = gateway(&[refusing, first.address, second.address], 8);
    let hello = client_hello(NAME);
    let mut client = send(&gateway, DIRECT, &[&hello]).await;
    let _stalled = first.accept().await;
    first.hang.cancel();
    let started = tokio::time::Instant::now();
    expect_closed(&mut client).await;
    let _client = send(&gateway, DIRECT, &[&hello]).await;
    second.accept().await;
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
    let stats = gateway.stats();
    assert_eq!((stats.routes, stats.backends, stats.backends_down), (1, 3, 2));
}

#[tokio::test]
async fn drain_lets_the_cell_finish_its_response_and_returns_early() {
    let mut cell = FakeCell::start().await;
    let gateway = gateway(&[cell.address], 8);
    let hello = client_hello(NAME);
    let mut client = send(&gateway, DIRECT, &[&hello]).await;
    let mut served = cell.accept().await.1;
    expect_bytes(&mut served, &hello).await;
    let finish = async {
        assert_eq!(cell.accept().await.0, Preamble::Close { client: client.local_addr().unwrap() });
        assert!(TcpStream::connect(gateway.addresses()[0]).await.is_err(), "the gateway still accepts");
        served.write_all(b"response").await.unwrap();
        drop(served);
        expect_bytes(&mut client, b"response").await;
        expect_closed(&mut client).await;
        drop(client);
    };
    tokio::join!(soon(gateway.drain(6 * TEST_TIMEOUT)), finish);
    assert_eq!(gateway.stats().open_connections, 0);
}

#[tokio::test]
async fn drain_closes_the_remaining_connections_at_its_timeout() {
    let mut cell = FakeCell::start().await;
    let gateway = gateway(&[cell.address], 8);
    let mut client = send(&gateway, DIRECT, &[&client_hello(NAME)]).await;
    let _served = cell.accept().await;
    let started = tokio::time::Instant::now();
    gateway.drain(Duration::from_millis(50)).await;
    expect_closed(&mut client).await;
    assert!(started.elapsed() < base_listen::CLOSE_GRACE_PERIOD);
}

/// The target is 20 KiB per connection for the whole process. This process also holds both other ends.
#[tokio::test]
#[ignore = "needs a process of its own; run `cargo xtask test`"]
async fn idle_connections_hold_no_buffers() {
    const CONNECTIONS: usize = 200;
    const MAX_KIB_PER_CONNECTION: usize = 12;

    let anonymous_kib = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap()
    };

    let mut cell = FakeCell::start().await;
    let gateway = gateway(&[cell.address], 8_000);
    let hello = client_hello(NAME);
    let payload = vec![7; 32 * 1024];

    let mut open = Vec::new();
    let mut before = 0;
    for number in 0..=CONNECTIONS {
        let mut client = send(&gateway, DIRECT, &[&hello]).await;
        let mut served = cell.accept().await.1;
        // Fill the buffers, so that they would be resident.
        served.write_all(&payload).await.unwrap();
        expect_bytes(&mut client, &payload).await;
        open.push((client, served));
        if number == 0 {
            before = anonymous_kib();
        }
    }

    let per_connection = anonymous_kib().saturating_sub(before) / CONNECTIONS;
    assert!(per_connection < MAX_KIB_PER_CONNECTION, "{per_connection} KiB per connection");
}
