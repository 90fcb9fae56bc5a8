//! Tests two managers on one PostgreSQL, with fake cells and a real gateway.
//!
//! Deadlines are generous, because the machine may be busy. Each is still shorter than the timeout that a blocked
//! change would have to wait for.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId, FleetMemberId, OrgId};
use base_net::pki::Ca;
use base_net::tasks::TaskGroup;
use base_poll::Wait;
use dev_fake_cell::{CAPACITY_BYTES, FakeCell, FakeResponse, connect_through};
use dev_testkit::TestPostgres;
use fleet_gateway::{Gateway, GatewayConfig};
use fleet_member::FleetLink;
use fleet_model::fleet::{FleetRole, FleetSettings};
use fleet_model::server_name;
use fleet_model::usage::{ClientUsage, ClusterUsage};
use fleet_rpc::{CloudReport, MachineReport, NodePoolReport};
use futures::future::join_all;
use manager_core::authority;
use manager_core::changefeed::{self, Topic};
use manager_db::{CellRegistration, DatabaseUrl, sql};
use manager_lifecycle::feed_reader;
use manager_operations::OperationsState;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::{Harness, TestCredentials};

scenarios!(feed_has_no_gaps_and_counts_follow_it);

const CLUSTERS: &str = "/api/v1/organizations/red/clusters";

/// Shorter than the 10 s after which a call to a cell times out.
const DEADLINE: Duration = Duration::from_secs(8);
pub(super) const WAIT: Wait = Wait::up_to(DEADLINE).every_ms(10);

async fn bind() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// Forwards TCP connections. While it is cut, connections stay open and carry nothing.
struct CuttableLink {
    address: SocketAddr,
    is_cut: watch::Sender<bool>,
}

impl CuttableLink {
    async fn to(target: SocketAddr, tasks: &TaskGroup) -> CuttableLink {
        let (listener, (is_cut, state)) = (bind().await, watch::channel(false));
        let address = listener.local_addr().unwrap();
        let connections = tasks.clone();
        tasks.spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut state = state.clone();
                connections.spawn(async move {
                    let Ok(mut server) = TcpStream::connect(target).await else { return };
                    drop((client.set_nodelay(true), server.set_nodelay(true)));
                    let mut copy = std::pin::pin!(tokio::io::copy_bidirectional(&mut client, &mut server));
                    loop {
                        let is_cut = *state.borrow_and_update();
                        tokio::select! {
                            _ = &mut copy, if !is_cut => return,
                            changed = state.changed() => if changed.is_err() { return },
                        }
                    }
                });
            }
        });
        CuttableLink { address, is_cut }
    }
}

/// Two managers, and one cell in each of three zones. The first manager holds the lease.
pub(super) struct TestFleet {
    pub(super) managers: [Harness; 2],
    /// The first manager's connection to the database.
    first_database_link: CuttableLink,
    pub(super) cells: Vec<(CellId, FakeCell)>,
    pub(super) operator: TestCredentials,
    pub(super) red: OrgId,
    ca: Ca,
    tasks: TaskGroup,
    dir: tempfile::TempDir,
    postgres: TestPostgres,
}

impl TestFleet {
    pub(super) async fn start() -> TestFleet {
        base_net::tls::install_crypto_provider();
        let mut postgres = TestPostgres::start().unwrap();
        let tasks = TaskGroup::new();
        let url = postgres.database().unwrap();
        let server = url.split(['@', '/']).nth(3).unwrap();
        let first_database_link = CuttableLink::to(server.parse().unwrap(), &tasks).await;
        let linked_url = url.replace(server, &first_database_link.address.to_string());
        let config = Harness::config(DatabaseUrl::Postgres(linked_url));

        let ca = Ca::generate("fleet").unwrap();
        authority::init_fleet(&config.database, &config.fleet_key, Some(&ca)).await.unwrap();
        let first = Harness::start_with(config).await;
        first.manager.state.lease.until(true).await;

        let mut cells = Vec::new();
        for zone in ["a", "b", "c"] {
            let id = CellId::generate();
            let identity =
                fleet_pki::test_identity(&ca, FleetRole::Cell, FleetMemberId::from_uuid(*id.as_uuid()))
                    .unwrap();
            let cell = FakeCell::start(&identity, bind().await, bind().await, &tasks).unwrap();
            let registration = CellRegistration {
                id,
                name: format!("cell-{zone}").parse().unwrap(),
                zone: zone.to_owned(),
                host: zone.to_owned(),
                rpc_address: cell.rpc_address,
                api_address: cell.api_address,
                capacity: 10_000,
                dedicated: false,
                shard: Default::default(),
            };
            first.manager.state.db.put_cell(&registration).await.unwrap();
            cells.push((id, cell));
        }

        let first_state = &first.manager.state;
        WAIT.assert("the holder has renewed the lease with its cells", async || {
            first_state.db.lease("background").await.unwrap().reachable_cells == 3
        })
        .await;

        let operator = first.operator_token().await;
        let red = first.organization("red").await.id;
        let managers = [first, Harness::start(DatabaseUrl::Postgres(url)).await];
        let dir = tempfile::tempdir().unwrap();
        let fleet =
            TestFleet { managers, first_database_link, cells, operator, red, ca, tasks, dir, postgres };
        WAIT.assert("the cells are connected", async || fleet.state(1).observed.connected_cells() == 3).await;
        fleet
    }

    pub(super) fn state(&self, manager: usize) -> &Arc<OperationsState> {
        &self.managers[manager].manager.state
    }

    async fn gateway(&self, managers: &[SocketAddr]) -> Gateway {
        let identity =
            fleet_pki::test_identity(&self.ca, FleetRole::Gateway, FleetMemberId::generate()).unwrap();
        let managers = managers.iter().map(|address| (*address).into()).collect();
        let config = GatewayConfig {
            whole_loopback: false,
            listen: vec![([127, 0, 0, 1], 0).into()],
            state_file: self.dir.path().join(FleetMemberId::generate().to_string()),
            proxy_protocol_from: Vec::new(),
            max_connections: 100,
        };
        let link = FleetLink::fixed(identity, FleetSettings { managers, ..FleetSettings::default() });
        Gateway::start(config, link, &self.tasks).await.unwrap()
    }

    /// Creates a ready cluster with three replicas through a manager.
    pub(super) async fn create(&self, manager: usize, name: &str) -> ClusterId {
        let request = Some(json!({"name": name, "replicas": 3}));
        let created =
            self.managers[manager].send(&self.operator, "POST", CLUSTERS, request).await.expect_status(201);
        assert_eq!(created.text("state"), "ready");
        created.text("id").parse().unwrap()
    }

    /// Waits until the gateway routes `cluster` to the cell with this index.
    async fn wait_for_route(&self, gateway: &Gateway, cluster: ClusterId, cell: usize) {
        let port = self.cells[cell].1.api_address.port();
        WAIT.assert("the gateway routes to the cell", async || {
            let routed = connect_through(gateway.addresses()[0], &server_name(&cluster)).await;
            routed.is_ok_and(|(_, actual)| actual == port)
        })
        .await;
    }

    /// Makes a cell the leader, and waits until the gateway routes to it.
    async fn elect(&self, gateway: &Gateway, cluster: ClusterId, cell: usize, term: u64) {
        self.cells[cell].1.lead(cluster, term, None);
        self.wait_for_route(gateway, cluster, cell).await;
    }

    /// Changes a cluster's row without telling any manager, like a manager that crashes after its commit.
    async fn rename_silently(&self, cluster: ClusterId, name: &str) {
        let rename = sql("UPDATE clusters SET name = $2, generation = generation + 1 WHERE id = $1");
        self.state(1).db.run(rename.bind(cluster).bind(name)).await.unwrap();
    }

    fn has_name(&self, cell: usize, cluster: ClusterId, name: &str) -> bool {
        self.cells[cell].1.assignment(cluster).is_some_and(|assignment| assignment.name == name)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn changes_through_one_manager_reach_the_other() {
    let fleet = TestFleet::start().await;
    let second = fleet.state(1);
    let gateway = fleet.gateway(&[fleet.managers[1].manager.rpc_address]).await;
    assert_eq!(second.observed.resources(fleet.cells[0].0).unwrap().disk_total_bytes, CAPACITY_BYTES);
    let red_stream = second.changes.subscribe(fleet.red);
    let other_stream = second.changes.subscribe(OrgId::generate());
    let cluster = fleet.create(0, "demo").await;
    WAIT.assert("the event stream is woken", async || red_stream.has_changed().unwrap()).await;
    assert!(!other_stream.has_changed().unwrap());
    fleet.elect(&gateway, cluster, 2, 1).await;

    let settings = second.feed.subscribe(Topic::Settings);
    changefeed::announce(fleet.state(0), Topic::Settings).await;
    WAIT.assert("the announcement arrives", async || settings.has_changed().unwrap()).await;

    // The holder of the lease stores the report of a pool that the other manager created.
    let pools = format!("{CLUSTERS}/demo/nodepools");
    let request = Some(json!({"name": "workers", "size": 1}));
    let pool = fleet.managers[1].send(&fleet.operator, "POST", &pools, request).await.expect_status(201);
    let leader = &fleet.cells[2].1;
    WAIT.assert("the pool is assigned", async || !leader.assignment(cluster).unwrap().node_pools.is_empty())
        .await;
    let machines =
        vec![MachineReport { name: "m".to_owned(), state: "joined".to_owned(), ..Default::default() }];
    let node_pools = vec![NodePoolReport { id: pool.text("id"), machines, ..Default::default() }];
    leader.lead(cluster, 1, Some(CloudReport { node_pools, ..Default::default() }));
    let operation = format!("/api/v1/organizations/red/operations/{}", pool.text("operation"));
    WAIT.assert("the operation succeeds", async || {
        fleet.managers[1].send(&fleet.operator, "GET", &operation, None).await.text("state") == "succeeded"
    })
    .await;

    let unannounced =
        sql("UPDATE clusters SET state = 'deleting', purge_requested = 1 WHERE id = $1").bind(cluster);
    fleet.state(0).db.run(unannounced).await.unwrap();
    WAIT.assert("the route is removed", async || gateway.stats().routes == 0).await;

    let TestFleet { managers: [first, second], postgres: _postgres, .. } = fleet;
    let first_id = first.manager.state.config.id.to_string();
    assert!(first.manager.state.lease.is_held() && !second.manager.state.lease.is_held());
    first.stop().await;
    assert_ne!(second.manager.state.db.lease("background").await.unwrap().holder, first_id, "released");
    WAIT.assert("the other manager takes over", async || second.manager.state.lease.is_held()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn a_lost_zone_delays_only_its_own_replicas() {
    let fleet = TestFleet::start().await;
    let gateway = fleet.gateway(&[0, 1].map(|index| fleet.managers[index].manager.rpc_address)).await;
    let cluster = fleet.create(0, "demo").await;
    fleet.elect(&gateway, cluster, 0, 1).await;

    // The zone has the cluster's leader, and the manager that holds the lease and feeds the gateway.
    let (second, (lost_id, lost_cell)) = (fleet.state(1), &fleet.cells[0]);
    lost_cell.set_frozen(true);
    fleet.first_database_link.is_cut.send_replace(true);
    for name in ["first-change", "second-change"] {
        fleet.rename_silently(cluster, name).await;
        WAIT.assert("the change arrives", async || {
            [1, 2].iter().all(|cell| fleet.has_name(*cell, cluster, name))
        })
        .await;
    }
    assert!(second.observed.is_reachable(*lost_id), "the changes waited until the outage was detected");
    let kubeconfig = format!("{CLUSTERS}/{cluster}/kubeconfig");
    fleet.managers[1].send(&fleet.operator, "POST", &kubeconfig, None).await.expect_status(200);
    let is_routed = || second.routes.addresses(cluster).contains(&lost_cell.api_address);
    WAIT.assert("the lagging replica is not routed", async || !is_routed()).await;

    WAIT.assert("the lease moves", async || second.lease.is_held()).await;
    assert!(!fleet.state(0).lease.is_held());
    let during_outage = fleet.create(1, "during-outage").await;
    fleet.elect(&gateway, during_outage, 1, 1).await;

    lost_cell.set_frozen(false);
    WAIT.assert("the returning cell catches up", async || fleet.has_name(0, cluster, "second-change")).await;
    WAIT.assert("the replica is routed again", async || is_routed()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn routes_outlive_the_database_and_a_silent_manager() {
    let mut fleet = TestFleet::start().await;
    let first_link = CuttableLink::to(fleet.managers[0].manager.rpc_address, &fleet.tasks).await;
    let gateway = fleet.gateway(&[first_link.address, fleet.managers[1].manager.rpc_address]).await;
    let cluster = fleet.create(1, "demo").await;
    fleet.elect(&gateway, cluster, 0, 1).await;
    first_link.is_cut.send_replace(true);
    fleet.elect(&gateway, cluster, 1, 2).await;

    fleet.postgres.kill().unwrap();
    WAIT.assert("the outage is noticed", async || !fleet.state(1).feed.is_current()).await;
    fleet.elect(&gateway, cluster, 2, 3).await;
    let new_gateway = fleet.gateway(&[fleet.managers[0].manager.rpc_address]).await;
    fleet.wait_for_route(&new_gateway, cluster, 2).await;

    fleet.postgres.restart().unwrap();
    let after = fleet.create(0, "after").await;
    fleet.elect(&gateway, after, 0, 1).await;
    WAIT.assert("a manager holds the lease", async || (0..2).any(|index| fleet.state(index).lease.is_held()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn stuck_changes_do_not_delay_another_organization() {
    const STUCK: usize = 1000;
    let fleet = TestFleet::start().await;
    let cluster = fleet.create(0, "demo").await;
    let (blue, (cell_id, cell)) = (fleet.managers[0].organization("blue").await.id, &fleet.cells[0]);
    cell.hang_on_organization("blue");
    // With as many settled clusters again, the routing table has two pages.
    let mut tx = fleet.state(1).db.begin().await.unwrap();
    for number in 0..2 * STUCK {
        let id = ClusterId::generate();
        cell.add_replica(id, 0);
        let insert = sql("WITH added AS (
                 INSERT INTO clusters (id, organization_id, name, state, kubernetes_version, created_ms,
                     generation, assigned_generation)
                 VALUES ($1, $2, $3, 'ready', 'v1.36.0', 0, $5, 1) RETURNING id)
             INSERT INTO cluster_replicas (cluster_id, number, cell_id) SELECT id, 1, $4 FROM added");
        let generation: i64 = if number < STUCK { 2 } else { 1 };
        tx.run(insert.bind(id).bind(blue).bind(format!("c{number}")).bind(*cell_id).bind(generation))
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    for manager in [0, 1] {
        feed_reader::catch_up(fleet.state(manager)).await.unwrap();
    }

    fleet.rename_silently(cluster, "renamed").await;
    WAIT.assert("the change arrives", async || (0..3).all(|cell| fleet.has_name(cell, cluster, "renamed")))
        .await;
    assert!(fleet.state(1).queue.unfinished_count() >= STUCK);
    let gateway = fleet.gateway(&[fleet.managers[1].manager.rpc_address]).await;
    assert_eq!(gateway.stats().routes, 2 * STUCK + 1);
}

async fn feed_has_no_gaps_and_counts_follow_it(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let first = harness.cluster(red.id, "first").await;
    let replicas = async || state.db.cells().await.unwrap()[0].clusters;
    assert_eq!(replicas().await, 1);
    let mut rolled_back = state.db.begin().await.unwrap();
    rolled_back.run(sql("DELETE FROM clusters WHERE id = $1").bind(first)).await.unwrap();
    drop(rolled_back);
    let names: Vec<String> = (0..20).map(|number| format!("c{number}")).collect();
    let added = join_all(names.iter().map(|name| harness.cluster(red.id, name))).await;
    let changes = state.db.changes_from(0, 1000).await.unwrap();
    assert!(changes.iter().zip(1..).all(|(change, expected)| change.revision == expected), "{changes:?}");
    assert_eq!(replicas().await, 21);
    feed_reader::catch_up(state).await.unwrap();
    assert!(added.iter().all(|id| state.routes.addresses(*id).len() == 1));

    // The manager misses a deletion, because the feed is trimmed past it.
    let mut tx = state.db.begin().await.unwrap();
    if state.db.is_shared() {
        tx.run(sql("SET CONSTRAINTS ALL IMMEDIATE")).await.unwrap();
    }
    tx.run(sql("DELETE FROM clusters WHERE id = $1").bind(first)).await.unwrap();
    tx.run(sql("INSERT INTO changes (revision, topic) VALUES (5000, 'settings')")).await.unwrap();
    tx.run(sql("DELETE FROM changes WHERE revision < 5000")).await.unwrap();
    tx.commit().await.unwrap();
    feed_reader::catch_up(state).await.unwrap();
    assert_eq!((state.routes.addresses(first).len(), state.routes.addresses(added[0]).len()), (0, 1));
    assert_eq!(replicas().await, 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn usage_is_merged_from_the_cells_that_report_it() {
    let fleet = TestFleet::start().await;
    let cluster = fleet.create(0, "demo").await;
    let path = format!("{CLUSTERS}/demo/usage");
    let get = async || fleet.managers[0].send(&fleet.operator, "GET", &path, None).await;
    get().await.expect_status(503);

    let clients = vec![ClientUsage { requests: 5, ..ClientUsage::default() }];
    let usage = serde_json::to_string(&ClusterUsage { clients, ..ClusterUsage::default() }).unwrap();
    for (_, cell) in &fleet.cells {
        cell.set_usage(cluster, usage.clone());
    }
    fleet.cells[0].1.set_response("GetUsage", FakeResponse::Error(tonic::Code::Unimplemented));
    let merged = get().await.expect_status(200).body;
    assert_eq!((&merged["clients"][0]["requests"], &merged["missing_replicas"]), (&json!(10), &json!(1)));

    // A developer who is limited to a namespace sees no other user among the clients.
    let manager = &fleet.managers[0];
    let admin = manager.token(Some(fleet.red), fleet_model::Role::Admin, None, None).await;
    let bob = manager.member("red", "bob@red.example", "developer").await;
    let clients = ["ann@red.example", "bob@red.example"]
        .map(|user| ClientUsage { user: user.to_owned(), ..ClientUsage::default() })
        .to_vec();
    let usage = serde_json::to_string(&ClusterUsage { clients, ..ClusterUsage::default() }).unwrap();
    for (_, cell) in &fleet.cells {
        cell.set_usage(cluster, usage.clone());
    }
    let entries = format!("{CLUSTERS}/demo/access-entries");
    for (name, namespaces, expected) in [
        ("web", json!(["web"]), vec!["bob@red.example"]),
        ("all", json!([]), vec!["ann@red.example", "bob@red.example"]),
    ] {
        let entry =
            json!({"name": name, "principal": "bob@red.example", "policy": "view", "namespaces": namespaces});
        assert!(manager.send(&admin, "POST", &entries, Some(entry)).await.status.is_success());
        let body = manager.send(&bob, "GET", &path, None).await.expect_status(200).body;
        let shown: ClusterUsage = serde_json::from_value(body).unwrap();
        let users: Vec<&str> = shown.clients.iter().map(|client| client.user.as_str()).collect();
        assert_eq!(users, expected, "{name}");
    }
}
