//! Tests of store-only replicas, of the notice between cells, and of peers in other shards. The watchdog ends its
//! process, so the end-to-end tests cover it.

use std::time::Duration;

use base_ids::{CellId, ClusterId};
use base_mtls::TlsIdentity;
use fleet_model::fleet::FleetRole;
use fleet_pki::MemberSubject;
use fleet_rpc::peer_client::PeerClient;
use fleet_rpc::replica::Role;
use fleet_rpc::{
    Assignment, ClusterFault, DrainClusterRequest, ListJoinTokensRequest, Replica, ReportFaultRequest,
    WatchHealthRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

use crate::{TestCell, cell_subject, identity, start_cell};

/// A cell with one cluster.
struct TestCluster {
    fixture: TestCell,
    id: ClusterId,
    ca_pem: String,
}

impl TestCluster {
    async fn start() -> TestCluster {
        let mut cluster =
            TestCluster { fixture: start_cell().await, id: ClusterId::generate(), ca_pem: String::new() };
        cluster.ca_pem = cluster.assign(1, Assignment { founding: true, ..crate::empty_assignment() }).await;
        cluster
    }

    /// Returns the CA certificate of the cluster.
    async fn assign(&self, generation: i64, fields: Assignment) -> String {
        self.fixture.assign(self.id, Assignment { generation, ..fields }).await
    }

    /// Returns an assignment in which `peer` joins this cell.
    fn joined_by(&self, peer: CellId) -> Assignment {
        let replica = |cell: CellId, role: Role| Replica {
            cell_id: cell.to_string(),
            cell_address: "127.0.0.1:1".to_owned(),
            role: role.into(),
            ..Replica::default()
        };
        let replicas = vec![replica(self.fixture.id, Role::Member), replica(peer, Role::Joining)];
        Assignment { replicas, ..crate::empty_assignment() }
    }

    /// Sends a request with an invalid token, and tells from the response how the cell treats the cluster.
    async fn state(&self) -> &'static str {
        let config = base_net::tls::client(&self.ca_pem, None, &["http/1.1"]).unwrap();
        let name = fleet_model::server_name(&self.id).try_into().unwrap();
        let tcp = TcpStream::connect(self.fixture.cell.api_address).await.unwrap();
        let mut stream = tokio_rustls::TlsConnector::from(config).connect(name, tcp).await.unwrap();
        let request = b"GET /api HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer x\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut response = Vec::new();
        // The server may close the connection without a TLS alert.
        let _ = stream.read_to_end(&mut response).await;
        match String::from_utf8_lossy(&response).to_lowercase() {
            text if text.starts_with("http/1.1 401") => "served",
            text if text.starts_with("http/1.1 503") && text.contains("is hibernated") => "hibernated",
            text if text.starts_with("http/1.1 503")
                && text.contains("retry-after: ")
                && text.contains("is quarantined") =>
            {
                "quarantined"
            }
            text => panic!("{text}"),
        }
    }

    async fn reported_fault(&self) -> Option<ClusterFault> {
        let mut manager = self.fixture.manager();
        let mut health = manager.watch_health(WatchHealthRequest {}).await.unwrap().into_inner();
        health.message().await.unwrap().unwrap().replicas.pop()?.fault
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn assignment_starts_and_ends_a_quarantine_in_every_state() {
    let cluster = TestCluster::start().await;
    let steps = [
        (false, false, "served"),
        (true, false, "quarantined"),
        (false, false, "served"),
        (false, true, "hibernated"),
        (true, true, "quarantined"),
        (false, true, "hibernated"),
        (true, false, "quarantined"),
    ];
    for (generation, (quarantined, is_hibernated, expected)) in (2..).zip(steps) {
        let hibernated = is_hibernated.then(String::new);
        cluster.assign(generation, Assignment { quarantined, hibernated, ..crate::empty_assignment() }).await;
        assert_eq!(cluster.state().await, expected, "generation {generation}");
    }

    let cluster_id = cluster.id.to_string();
    let list = ListJoinTokensRequest { cluster_id: cluster_id.clone() };
    let mut manager = cluster.fixture.manager();
    assert_eq!(manager.list_join_tokens(list).await.unwrap_err().code(), Code::Unavailable);
    let drain = DrainClusterRequest { cluster_id, generation: 0 };
    let drained = async {
        while !manager.drain_cluster(drain.clone()).await.is_ok_and(|done| done.get_ref().left == 0) {}
    };
    tokio::time::timeout(Duration::from_secs(60), drained)
        .await
        .expect("a quarantined cluster can be deleted");
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_shared_replica_can_report_a_fault_and_a_release_forgets_it() {
    let cluster = TestCluster::start().await;
    let fixture = &cluster.fixture;
    let peer = CellId::generate();
    let assignment = cluster.joined_by(peer);
    cluster.assign(2, assignment.clone()).await;

    let fault = ClusterFault { cause: 1, activity: "GET /api".to_owned(), unix_ms: 5, generation: 2 };
    let report = async |caller: &TlsIdentity| {
        let cluster_id = cluster.id.as_uuid().as_bytes().to_vec().into();
        let request = ReportFaultRequest { cluster_id, fault: Some(fault.clone()) };
        let outcome = PeerClient::new(fixture.channel(caller)).report_fault(request).await;
        outcome.map_or_else(|status| status.code(), |_| Code::Ok)
    };
    let subject = MemberSubject { dedicated: true, ..cell_subject(peer) };
    let dedicated = TlsIdentity::new(fixture.ca.cert_pem(), &fixture.ca.issue(&subject.profile()).unwrap());
    for (case, caller) in [
        ("a cell without a replica", identity(&fixture.ca, FleetRole::Cell, CellId::generate())),
        ("a gateway", identity(&fixture.ca, FleetRole::Gateway, peer)),
        ("a dedicated cell", dedicated.unwrap()),
    ] {
        assert_eq!(
            (report(&caller).await, cluster.state().await),
            (Code::PermissionDenied, "served"),
            "{case}"
        );
    }

    let shared = identity(&fixture.ca, FleetRole::Cell, peer);
    assert_eq!((report(&shared).await, cluster.state().await), (Code::Ok, "quarantined"));
    cluster.assign(3, assignment.clone()).await;
    assert_eq!((cluster.reported_fault().await, cluster.state().await), (Some(fault.clone()), "quarantined"));

    cluster.assign(4, Assignment { released_generation: 4, ..assignment }).await;
    assert_eq!(report(&shared).await, Code::Ok, "a late notice is ignored");
    assert_eq!((cluster.reported_fault().await, cluster.state().await), (None, "served"));
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cell_of_another_shard_is_served_only_while_it_shares_a_cluster() {
    let cluster = TestCluster::start().await;
    let fixture = &cluster.fixture;
    let peer = CellId::generate();
    let subject = MemberSubject { shard: "other".parse().unwrap(), ..cell_subject(peer) };
    let foreign =
        TlsIdentity::new(fixture.ca.cert_pem(), &fixture.ca.issue(&subject.profile()).unwrap()).unwrap();
    let refusals = async || {
        let mut client = PeerClient::new(fixture.channel(&foreign));
        let exchange = crate::first_response(&mut client, crate::hello(&peer.to_string())).await.err();
        let shared = client.share_access(fleet_rpc::ShareAccessRequest::default()).await;
        (exchange, shared.err().map(|status| status.code()))
    };
    let refused = (Some(Code::PermissionDenied), Some(Code::PermissionDenied));
    assert_eq!(refusals().await, refused);

    cluster.assign(2, cluster.joined_by(peer)).await;
    assert_eq!(refusals().await, (None, None));
    cluster.fixture.stop().await;
}
