//! Tests the authentication and authorization of a cell's peer service.

use std::time::Duration;

use base_clock::SystemClock;
use base_ids::{CellId, ClusterId};
use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR};
use base_net::tasks::TaskGroup;
use fleet_cell::{Cell, CellConfig, certificate_name};
use fleet_rpc::peer_client::PeerClient;
use fleet_rpc::relay_chunk::Message;
use fleet_rpc::{Hello, PeerCall, PeerFrame, RelayChunk, RelayOpen};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

struct TestCell {
    ca: Ca,
    cell: Cell,
    id: CellId,
    tasks: TaskGroup,
    _dir: tempfile::TempDir,
}

async fn start_cell() -> TestCell {
    base_net::tls::install_crypto_provider();
    let ca = Ca::generate("fleet").unwrap();
    let (id, dir, tasks) = (CellId::generate(), tempfile::tempdir().unwrap(), TaskGroup::new());
    let identity = identity(&ca, "cell", &[&certificate_name(id)]);
    let any_port = "127.0.0.1:0".parse().unwrap();
    let config = CellConfig {
        id,
        data_dir: dir.path().to_owned(),
        rpc_listen: any_port,
        api_listen: any_port,
        any_port_if_taken: true,
        egress: Default::default(),
        key_encryption_key: None,
        kms_plugin: None,
        backup: None,
        activity: Default::default(),
        ca_pem: ca.cert_pem().to_owned(),
        cert_pem: identity.cert_pem,
        key_pem: identity.key_pem,
        providers: Vec::new(),
    };
    let cell = Cell::start(config, SystemClock::shared(), &tasks).await.unwrap();
    TestCell { ca, cell, id, tasks, _dir: dir }
}

fn identity(ca: &Ca, name: &str, extra_names: &[&str]) -> CertificateAndKey {
    let names = [name, "localhost"].into_iter().chain(extra_names.iter().copied());
    ca.issue(&CertificateProfile {
        common_name: name.to_owned(),
        dns_names: names.map(str::to_owned).collect(),
        server: true,
        client: true,
        lifetime: YEAR,
        ..CertificateProfile::default()
    })
    .unwrap()
}

impl TestCell {
    async fn client(
        &self,
        credentials: &CertificateAndKey,
    ) -> Result<PeerClient<Channel>, tonic::transport::Error> {
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(self.ca.cert_pem()))
            .identity(Identity::from_pem(&credentials.cert_pem, &credentials.key_pem))
            .domain_name(certificate_name(self.id));
        let channel = Endpoint::from_shared(format!("https://{}", self.cell.rpc_address))?
            .connect_timeout(Duration::from_secs(5))
            .tls_config(tls)?
            .connect()
            .await?;
        Ok(PeerClient::new(channel))
    }

    async fn stop(self) {
        self.cell.stop().await;
        self.tasks.stop(Duration::from_secs(5)).await;
    }
}

fn hello(cell: &str) -> PeerFrame {
    let hello = Hello { cell_id: cell.to_owned(), boot: 1, address: "127.0.0.1:1".to_owned() };
    PeerFrame { hello: Some(hello), ..PeerFrame::default() }
}

/// Opens a stream with `first` and returns the first response frame or the status code.
async fn first_response(client: &mut PeerClient<Channel>, first: PeerFrame) -> Result<PeerFrame, Code> {
    let (frames, outbound) = mpsc::channel(1);
    frames.send(first).await.unwrap();
    let exchange = client.exchange(ReceiverStream::new(outbound)).await.map_err(|status| status.code())?;
    let frame = exchange.into_inner().message().await.map_err(|status| status.code())?;
    Ok(frame.expect("a frame"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_certificate_must_match_announced_cell_id() {
    let fixture = start_cell().await;
    let (other, third) = (CellId::generate(), CellId::generate());
    let name = certificate_name(other);
    let rows = [
        ("its own certificate", identity(&fixture.ca, "cell", &[&name]), other.to_string(), None),
        (
            "another cell's",
            identity(&fixture.ca, "cell", &[&name]),
            third.to_string(),
            Some(Code::PermissionDenied),
        ),
        (
            "a gateway's",
            identity(&fixture.ca, "gateway", &[]),
            other.to_string(),
            Some(Code::PermissionDenied),
        ),
        (
            "a manager's",
            identity(&fixture.ca, "manager", &[]),
            other.to_string(),
            Some(Code::PermissionDenied),
        ),
        (
            "no id",
            identity(&fixture.ca, "cell", &[&name]),
            "../../etc".to_owned(),
            Some(Code::InvalidArgument),
        ),
    ];
    for (case, credentials, claimed_id, refused) in rows {
        let mut client = fixture.client(&credentials).await.unwrap();
        let response = first_response(&mut client, hello(&claimed_id)).await;
        match refused {
            Some(code) => assert_eq!(response.err(), Some(code), "{case}"),
            None => {
                let hello = response.expect(case).hello.expect("the cell sends a Hello");
                assert_eq!(hello.cell_id, fixture.id.to_string());
                assert_eq!(hello.address, fixture.cell.rpc_address.to_string());
            }
        }
    }
    let mut client = fixture.client(&identity(&fixture.ca, "cell", &[&name])).await.unwrap();
    assert_eq!(first_response(&mut client, PeerFrame::default()).await.err(), Some(Code::InvalidArgument));
    // A certificate from another CA fails the handshake.
    let foreign_ca = Ca::generate("another fleet").unwrap();
    let credentials = identity(&foreign_ca, "cell", &[&name]);
    let refused = match fixture.client(&credentials).await {
        Err(_) => true,
        Ok(mut client) => first_response(&mut client, hello(&other.to_string())).await.is_err(),
    };
    assert!(refused);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cell_without_replica_cannot_access_cluster() {
    let fixture = start_cell().await;
    let other = CellId::generate();
    let credentials = identity(&fixture.ca, "cell", &[&certificate_name(other)]);
    let mut client = fixture.client(&credentials).await.unwrap();
    let (frames, outbound) = mpsc::channel(4);
    frames.send(hello(&other.to_string())).await.unwrap();
    let mut inbound = client.exchange(ReceiverStream::new(outbound)).await.unwrap().into_inner();
    inbound.message().await.unwrap().expect("its Hello");
    let cluster_id: bytes::Bytes = ClusterId::generate().as_uuid().as_bytes().to_vec().into();
    let call = |id, cluster_id, message: &'static [u8]| PeerCall { id, cluster_id, message: message.into() };
    let calls = vec![
        // A read-index request for a cluster that this cell does not host.
        call(1, cluster_id.clone(), &[3, 1, 2, 7]),
        call(2, cluster_id.clone(), b"\xff\xff\xff"),
        call(3, bytes::Bytes::from_static(b"short"), &[3, 1, 2, 7]),
    ];
    frames.send(PeerFrame { calls, beat: 5, ..PeerFrame::default() }).await.unwrap();
    let (mut responses, mut beat) = (Vec::new(), 0);
    while responses.len() < 3 || beat == 0 {
        let frame = tokio::time::timeout(Duration::from_secs(5), inbound.message()).await;
        let frame = frame.expect("in time").unwrap().expect("a frame");
        beat = beat.max(frame.beat);
        responses.extend(frame.answers);
    }
    assert_eq!(beat, 5, "the same number comes back");
    responses.sort_by_key(|response| response.id);
    let response_text = |index: usize| String::from_utf8_lossy(&responses[index].message).into_owned();
    assert!(response_text(0).contains("no replica"), "{}", response_text(0));
    assert!(response_text(1).contains("format 255 is unknown, this build reads 3"), "{}", response_text(1));
    assert_eq!(response_text(2), "");

    let open = RelayOpen { cluster_id, node: "n1".to_owned(), address: "127.0.0.1:10250".to_owned() };
    let request = RelayChunk { message: Some(Message::Open(open)) };
    let relayed = client.relay(tokio_stream::iter([request])).await;
    assert_eq!(relayed.err().map(|status| status.code()), Some(Code::NotFound));
    fixture.stop().await;
}
