//! Runs a carrier against an edge on the loopback interface. Its control plane never responds, so it serves from the
//! stored state, as a restarted dataplane does during an outage.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api_helpers::links::{TARGETS_CONFIG_MAP, TUNNELS_CONFIG_MAP};
use base_edge_tunnel::{ALPN, OpenError, Refusal, Tunnel, TunnelStream, cluster_of};
use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR, certs_from_pem, public_key_hash};
use base_net::tls::ClientAuth;
use node_client::{ApiConnector, HttpProxy, RotatingIdentity, ServerTarget};
use node_links::{CarrierConfig, LinkCarrier, PodConnector};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

const CLUSTER: &str = "0198f0c2-7d3e-7a11-8c55-3f2b9d6e4a10";
const TARGET: &str = "web/api:80";
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The port of a pod that refuses connections. It is never dialed.
const DEAD_PORT: u16 = 1;

struct Lab {
    ca: Ca,
    dir: tempfile::TempDir,
    api_server: TcpListener,
    edge: TcpListener,
    edge_identity: CertificateAndKey,
    identity: Arc<RotatingIdentity>,
    carrier: LinkCarrier,
    replaced: CancellationToken,
}

async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

fn issue(ca: &Ca, name: &str) -> CertificateAndKey {
    let profile = CertificateProfile {
        common_name: name.to_owned(),
        client: true,
        lifetime: YEAR,
        ..Default::default()
    };
    ca.issue(&profile).unwrap()
}

async fn start_echo_pod() -> SocketAddr {
    let listener = listen().await;
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut reader, mut writer) = stream.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
        }
    });
    address
}

fn real_pods() -> Option<PodConnector> {
    Some(Arc::new(|address: SocketAddr| {
        Box::pin(async move {
            match address.port() {
                DEAD_PORT => Err(std::io::ErrorKind::ConnectionRefused.into()),
                _ => TcpStream::connect(address).await,
            }
        })
    }))
}

impl Lab {
    async fn new() -> Lab {
        let ca = Ca::generate("cluster").unwrap();
        let identity = Arc::new(RotatingIdentity::default());
        identity.set(&issue(&ca, "system:node:n1")).unwrap();
        let lab = Lab {
            dir: tempfile::tempdir().unwrap(),
            api_server: listen().await,
            edge: listen().await,
            edge_identity: issue(&ca, "edge"),
            ca,
            identity,
            carrier: LinkCarrier::default(),
            replaced: CancellationToken::new(),
        };

        let key_hash = public_key_hash(&lab.edge_identity.cert_pem).unwrap();
        let edges = json!([{"address": lab.edge.local_addr().unwrap(), "key_hash": key_hash}]);
        let tunnels = json!({"cluster_id": CLUSTER, "edges": edges, "carriers": ["n1"]});
        let live_pod = start_echo_pod().await;
        let pods = json!([{"address": SocketAddr::new(live_pod.ip(), DEAD_PORT)}, {"address": live_pod}]);
        let targets = json!({"links": [{"id": "web", "target": TARGET, "pods": pods}], "revision": 7});
        for (name, content) in [(TUNNELS_CONFIG_MAP, tunnels), (TARGETS_CONFIG_MAP, targets)] {
            std::fs::write(lab.dir.path().join(format!("{name}.json")), content.to_string()).unwrap();
        }
        lab
    }

    fn start_node(&self, pods: Option<PodConnector>, proxy: Option<HttpProxy>) -> JoinHandle<()> {
        let server = format!("https://{}", self.api_server.local_addr().unwrap());
        let target = ServerTarget::new(&server, None, proxy).unwrap();
        let connector =
            ApiConnector::with_ca(target, self.ca.cert_pem(), Some(self.identity.clone())).unwrap();
        let state_dir = Some(self.dir.path().to_owned());
        let config = CarrierConfig { node_name: "n1".to_owned(), connector, state_dir, pods };
        tokio::spawn(self.carrier.run(config, self.replaced.clone()))
    }

    /// Accepts the node's next connection with `edge_identity`, and checks its cluster and certificate.
    async fn accept_as(&self, edge_identity: &CertificateAndKey) -> std::io::Result<Tunnel> {
        let client_ca = Some((self.ca.cert_pem(), ClientAuth::Required));
        let config =
            base_net::tls::server(edge_identity, client_ca, &[str::from_utf8(ALPN).unwrap()]).unwrap();
        let (tcp, _) = timeout(TEST_TIMEOUT, self.edge.accept()).await.unwrap().unwrap();
        let stream = TlsAcceptor::from(config).accept(tcp).await?;

        let session = stream.get_ref().1;
        assert_eq!(session.server_name().and_then(cluster_of), Some(CLUSTER));
        let expected = certs_from_pem(&self.identity.cert_pem().unwrap()).unwrap();
        assert_eq!(session.peer_certificates().unwrap()[0], expected[0]);
        let (tunnel, running) = Tunnel::new(stream);
        tokio::spawn(running);
        Ok(tunnel)
    }

    async fn accept(&self) -> Tunnel {
        self.accept_as(&self.edge_identity).await.unwrap()
    }
}

async fn open(tunnel: &Tunnel) -> TunnelStream {
    let (mut stream, _) = tunnel.open("web", TARGET).await.unwrap();
    echo(&mut stream).await;
    stream
}

async fn echo(stream: &mut TunnelStream) {
    stream.write_u32(42).await.unwrap();
    assert_eq!(stream.read_u32().await.unwrap(), 42);
}

#[tokio::test]
async fn a_carrier_serves_only_its_links_and_skips_a_dead_pod() {
    let lab = Lab::new().await;
    lab.start_node(real_pods(), None);
    let tunnel = lab.accept().await;
    // The second stream tries the other pod first, if the first stream did not.
    let _streams = [open(&tunnel).await, open(&tunnel).await];
    assert_eq!(tunnel.open("other", TARGET).await.unwrap_err(), OpenError::Refused(Refusal::UnknownLink));
    assert_eq!(tunnel.revision(), 7);
}

#[tokio::test]
async fn a_simulated_node_says_so() {
    let lab = Lab::new().await;
    lab.start_node(None, None);
    let error = lab.accept().await.open("web", TARGET).await.unwrap_err();
    assert_eq!(error, OpenError::Refused(Refusal::Simulated));
}

#[tokio::test]
async fn the_node_refuses_an_edge_with_another_key() {
    let lab = Lab::new().await;
    lab.start_node(real_pods(), None);
    assert!(lab.accept_as(&issue(&lab.ca, "edge")).await.is_err());
    open(&lab.accept().await).await;
}

#[tokio::test]
async fn the_node_dials_again_when_the_edge_drains_or_closes() {
    let lab = Lab::new().await;
    lab.start_node(real_pods(), None);
    let first = lab.accept().await;
    let mut stream = open(&first).await;
    first.drain();

    let second = lab.accept().await;
    open(&second).await;
    echo(&mut stream).await;
    second.close();
    open(&lab.accept().await).await;
}

#[tokio::test]
async fn a_renewed_certificate_gets_a_new_tunnel_before_the_old_one_drains() {
    let lab = Lab::new().await;
    lab.start_node(real_pods(), None);
    let old = lab.accept().await;
    let mut stream = open(&old).await;

    lab.identity.set(&issue(&lab.ca, "system:node:n1")).unwrap();
    let new = lab.accept().await;
    assert!(old.is_usable());
    timeout(TEST_TIMEOUT, old.unusable()).await.unwrap();
    echo(&mut stream).await;
    open(&new).await;
}

#[tokio::test]
async fn a_draining_or_replaced_carrier_finishes_its_requests() {
    let lab = Lab::new().await;
    let node = lab.start_node(real_pods(), None);
    let tunnel = lab.accept().await;
    let mut stream = open(&tunnel).await;
    lab.carrier.set_draining(true);
    timeout(TEST_TIMEOUT, tunnel.unusable()).await.unwrap();
    echo(&mut stream).await;

    lab.carrier.set_draining(false);
    let tunnel = lab.accept().await;
    drop(stream);
    lab.replaced.cancel();
    // The successor needs a moment to connect, so the tunnel still takes new requests.
    let mut stream = open(&tunnel).await;
    timeout(TEST_TIMEOUT, tunnel.unusable()).await.unwrap();
    echo(&mut stream).await;
    assert!(lab.carrier.has_tunnels() && !node.is_finished());

    drop(stream);
    timeout(TEST_TIMEOUT, node).await.unwrap().unwrap();
    assert!(lab.dir.path().join(format!("{TARGETS_CONFIG_MAP}.json")).exists());
}

#[tokio::test]
async fn the_node_dials_through_its_proxy() {
    let lab = Lab::new().await;
    let proxy = listen().await;
    lab.start_node(real_pods(), Some(proxy.local_addr().unwrap().to_string().parse().unwrap()));

    let edge = lab.edge.local_addr().unwrap();
    let (proxied, mut has_proxied) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((client, _)) = proxy.accept().await {
            let mut client = BufReader::new(client);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n")
                && client.read_line(&mut head).await.is_ok_and(|count| count > 0)
            {}
            if head.starts_with(&format!("CONNECT {edge} ")) {
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                proxied.send(()).unwrap();
                tokio::spawn(base_net::relay(client, TcpStream::connect(edge).await.unwrap()));
            }
        }
    });

    open(&lab.accept().await).await;
    has_proxied.try_recv().unwrap();
}
