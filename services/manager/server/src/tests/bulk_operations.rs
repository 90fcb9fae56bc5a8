//! Tests the drain of a zone, and the recovery of clusters without a quorum, with fake cells.

use std::net::SocketAddr;
use std::time::Duration;

use base_ids::{CellId, ClusterId, FleetMemberId, OrgId};
use base_net::pki::Ca;
use base_net::tasks::TaskGroup;
use base_poll::Wait;
use dev_fake_cell::{FakeCell, FakeResponse};
use fleet_model::fleet::FleetRole;
use manager_core::authority;
use manager_db::{CellRegistration, sql};
use manager_lifecycle::feed_reader;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tonic::Code;

use super::recovery::Site;
use super::scaling::WAIT;
use super::{Harness, TestCredentials};

const RECOVERY: &str = "/api/v1/fleet/quorum-recovery";

pub(super) struct FakeFleet {
    pub(super) harness: Harness,
    pub(super) operator: TestCredentials,
    pub(super) organization: OrgId,
    ca: Ca,
    tasks: TaskGroup,
    _site: Site,
}

impl FakeFleet {
    pub(super) async fn start() -> FakeFleet {
        base_net::tls::install_crypto_provider();
        let mut site = Site::new(None);
        let config = site.config(None);
        let ca = Ca::generate("fleet").unwrap();
        authority::init_fleet(&config.database, &config.fleet_key, Some(&ca)).await.unwrap();

        let harness = Box::pin(Harness::start_with(config)).await;
        let operator = harness.operator_token().await;
        let organization = harness.organization("red").await.id;
        FakeFleet { harness, operator, organization, ca, tasks: TaskGroup::new(), _site: site }
    }

    /// The first letter of a cell's name is its zone.
    async fn register(&self, id: CellId, name: &str, address: SocketAddr) {
        let state = &self.harness.manager.state;
        let registration = CellRegistration {
            id,
            name: name.parse().unwrap(),
            zone: name[..1].to_owned(),
            host: name.to_owned(),
            rpc_address: address,
            api_address: address,
            capacity: 100,
            dedicated: false,
            shard: Default::default(),
        };
        state.db.put_cell(&registration).await.unwrap();
        feed_reader::catch_up(state).await.unwrap();
    }

    pub(super) async fn add_cell(&self, name: &str) -> (CellId, FakeCell) {
        let id = CellId::generate();
        let member = FleetMemberId::from_uuid(*id.as_uuid());
        let identity = fleet_pki::test_identity(&self.ca, FleetRole::Cell, member).unwrap();
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let cell = FakeCell::start(&identity, bind().await, bind().await, &self.tasks).unwrap();
        self.register(id, name, cell.rpc_address).await;

        let is_connected = async || self.harness.manager.state.observed.connected().contains(&id);
        Wait::up_to(Duration::from_secs(60)).every_ms(10).assert("the cell connects", is_connected).await;
        (id, cell)
    }

    pub(super) async fn add_unreachable_cell(&self, name: &str) -> CellId {
        let id = CellId::generate();
        self.register(id, name, SocketAddr::from(([127, 0, 0, 1], 1))).await;
        self.harness.manager.state.observed.lost(id).await;
        id
    }

    pub(super) async fn add_cluster(&self, name: &str, cells: &[CellId]) -> ClusterId {
        let id = ClusterId::generate();
        let mut tx = self.harness.manager.state.db.begin().await.unwrap();
        let insert = sql("INSERT INTO clusters
                 (id, organization_id, name, state, kubernetes_version, created_ms, replicas, assigned_generation)
             VALUES ($1, $2, $3, 'ready', 'v1.36.0', 1, $4, 1)");
        let replicas = i64::try_from(cells.len()).unwrap();
        tx.run(insert.bind(id).bind(self.organization).bind(name).bind(replicas)).await.unwrap();
        for (number, cell) in (1_i64..).zip(cells) {
            let insert =
                sql("INSERT INTO cluster_replicas (cluster_id, number, cell_id) VALUES ($1, $2, $3)");
            tx.run(insert.bind(id).bind(number).bind(*cell)).await.unwrap();
        }
        tx.commit().await.unwrap();
        id
    }

    pub(super) async fn send(&self, method: &str, path: &str, body: Option<Value>) -> Value {
        self.harness.send(&self.operator, method, path, body).await.expect_status(200).body
    }

    pub(super) async fn set_cell_state(&self, name: &str, state: &str) {
        self.send("PATCH", &format!("/api/v1/cells/{name}"), Some(json!({"state": state}))).await;
    }

    /// Returns the reason why the recovery from `survivor` has failed, or an empty text.
    async fn recover(&self, survivor: &Value) -> String {
        let result = self.send("POST", RECOVERY, Some(json!({"survivors": [survivor]}))).await;
        result["failures"][0]["reason"].as_str().unwrap_or_default().to_owned()
    }
}

pub(super) fn links_down(cells: &[CellId]) -> Vec<fleet_rpc::PeerLinkReport> {
    let down = |cell: &CellId| fleet_rpc::PeerLinkReport {
        cell_id: cell.as_uuid().as_bytes().to_vec().into(),
        ..Default::default()
    };
    cells.iter().map(down).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_is_recovered_only_from_the_previewed_survivor_of_lost_cells() {
    let fleet = Box::pin(FakeFleet::start()).await;
    let db = &fleet.harness.manager.state.db;
    let (longer_id, longer) = fleet.add_cell("a1").await;
    let (newer_id, newer) = fleet.add_cell("b1").await;
    let mut dead = Vec::new();
    for name in ["a2", "b2", "c1", "c2"] {
        dead.push(fleet.add_unreachable_cell(name).await);
    }
    for survivor in [&longer, &newer] {
        survivor.set_links(links_down(&dead));
    }

    let five = fleet.add_cluster("five", &[longer_id, newer_id, dead[0], dead[1], dead[2]]).await;
    let unknown = fleet.add_cluster("unknown", &[newer_id, dead[0], dead[1], dead[2], dead[3]]).await;
    longer.set_log_position(2, 90);
    newer.set_log_position(3, 80);

    let preview = async || fleet.send("GET", RECOVERY, None).await["clusters"].clone();
    let survivor = |cluster: ClusterId| json!({"cluster": cluster, "epoch": 0, "cell": "b1", "revision": 80});
    for name in ["a1", "a2", "b2"] {
        fleet.set_cell_state(name, "lost").await;
    }
    assert_eq!(preview().await, json!([]), "a cell that is only unreachable, or only marked, is not lost");
    assert!(fleet.recover(&survivor(five)).await.contains("changed"));

    // The replicas of a running cell would go on when its disk returns.
    let observed = &fleet.harness.manager.state.observed;
    longer.set_disk_stalled(true);
    WAIT.assert("the stall is reported", async || observed.is_disk_stalled(longer_id)).await;
    assert_eq!(preview().await, json!([]), "a cell that still responds is not lost");
    longer.set_disk_stalled(false);
    WAIT.assert("the disk is back", async || observed.can_write(longer_id)).await;

    fleet.set_cell_state("a1", "active").await;
    fleet.set_cell_state("c1", "lost").await;
    let clusters = preview().await;
    assert_eq!(clusters[0]["survivor"], survivor(five), "a later term beats a longer log");
    assert!(clusters[1]["obstacle"].as_str().unwrap().contains("cell c2"), "{clusters}");
    assert!(fleet.recover(&survivor(unknown)).await.contains("cell c2"), "it may have newer writes");

    for (case, cell, position, restored) in
        [("another survivor", &longer, (4, 91), (2, 90)), ("another revision", &newer, (3, 81), (3, 80))]
    {
        cell.set_log_position(position.0, position.1);
        assert!(fleet.recover(&survivor(five)).await.contains("changed"), "{case}");
        assert_eq!((longer.recovered_epoch(), newer.recovered_epoch()), (0, 0), "{case}");
        cell.set_log_position(restored.0, restored.1);
    }

    assert_eq!(fleet.recover(&survivor(five)).await, "");
    let placement = db.placement(five).await.unwrap().unwrap();
    assert_eq!((placement.epoch, placement.replicas.members), (1, vec![newer_id]));
    assert_eq!(fleet.harness.manager.state.routes.addresses(five).len(), 1, "no old replica has a route");
    assert_eq!(db.cluster_ids_lacking_replicas().await.unwrap(), [five], "too few cells are left");
    assert!(fleet.recover(&survivor(five)).await.contains("changed"), "a replayed request");
    assert_eq!((longer.recovered_epoch(), newer.recovered_epoch()), (0, 1));

    // A request whose outcome is unknown keeps the next one from choosing a second survivor.
    let second = fleet.add_cluster("second", &[longer_id, newer_id, dead[0], dead[1], dead[2]]).await;
    newer.set_log_position(3, 80);
    newer.set_response("ForceNewGroup", FakeResponse::Error(Code::Unavailable));
    assert!(fleet.recover(&survivor(second)).await.contains("cell b1"));
    longer.set_log_position(4, 91);
    let other = json!({"cluster": second, "epoch": 0, "cell": "a1", "revision": 91});
    assert!(fleet.recover(&other).await.contains("another attempt"));
    assert_eq!(longer.recovered_epoch(), 0);
    fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_is_drained_and_resumed_except_for_its_lost_cells() {
    let fleet = Box::pin(FakeFleet::start()).await;
    fleet.send("PATCH", "/api/v1/fleet/rebalance", Some(json!({"paused": true}))).await;
    let mut cells = Vec::new();
    for name in ["a1", "a2", "b1", "c1"] {
        cells.push(fleet.add_cell(name).await.0);
    }
    let lost = fleet.add_unreachable_cell("a3").await;
    fleet.set_cell_state("a3", "lost").await;
    fleet.add_cluster("moves", &[cells[0]]).await;
    fleet.add_cluster("stays", &[cells[1], cells[2], cells[3]]).await;
    fleet.add_cluster("stuck", &[lost]).await;
    fleet.add_cluster("elsewhere", &[cells[2]]).await;

    let zone = fleet.send("GET", "/api/v1/zones/a", None).await;
    assert_eq!(zone["drain"], json!({"moving_replicas": 1, "staying_replicas": 2, "dependent_clusters": 1}));
    assert_eq!(zone["active_cells"], json!(["a1", "a2"]));

    for state in ["draining", "active"] {
        fleet.send("PATCH", "/api/v1/zones/a", Some(json!({"state": state}))).await;
        let rows = fleet.harness.manager.state.db.cells().await.unwrap();
        let actual: Vec<&str> = rows.iter().map(|cell| cell.state.as_str()).collect();
        assert_eq!(actual, [state, state, "lost", "active", "active"]);
    }
    fleet.harness.send(&fleet.operator, "GET", "/api/v1/zones/z", None).await.expect_status(404);
    fleet.harness.stop().await;
}
