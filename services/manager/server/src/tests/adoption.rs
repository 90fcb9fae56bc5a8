//! Tests what a manager does with fake cells when its rows are, or may be, outdated. `recovery` tests how the rows
//! are rebuilt.

use std::fs;
use std::time::Duration;

use base_ids::{CellId, ClusterId, FleetMemberId, OrgId};
use base_net::pki::Ca;
use base_net::tasks::TaskGroup;
use dev_fake_cell::{FakeCell, FakeResponse};
use dev_testkit::TestPostgres;
use fleet_model::ClusterState;
use fleet_model::fleet::FleetRole;
use manager_core::authority;
use manager_core::config::ManagerConfig;
use manager_db::{ClusterRow, sql};
use manager_lifecycle::driver::{self, DriveError};
use manager_lifecycle::plan::ClusterStep;
use manager_lifecycle::queue::Lane;
use manager_lifecycle::replication::maintenance;
use manager_lifecycle::{cell_calls, cell_resync};
use manager_operations::OperationsState;
use manager_recovery::journal;
use tokio::net::TcpListener;
use tonic::Code;

use super::Harness;
use super::cloud::WAIT;
use super::recovery::{Site, bucket, restore};

/// Leaves a cluster without a listed replica on the fake cell.
const MOVE_AWAY: &str = "UPDATE cluster_replicas SET cell_id = (SELECT id FROM cells WHERE name = 'nowhere') WHERE cluster_id = $1";

/// A manager with a bucket, an organization and one fake cell.
struct OneCellFleet {
    harness: Harness,
    config: ManagerConfig,
    red: OrgId,
    cell_id: CellId,
    cell: FakeCell,
    tasks: TaskGroup,
}

impl OneCellFleet {
    async fn start(site: &mut Site) -> OneCellFleet {
        base_net::tls::install_crypto_provider();
        let config = site.config(None);
        let ca = Ca::generate("fleet").unwrap();
        let tasks = TaskGroup::new();
        authority::init_fleet(&config.database, &config.fleet_key, Some(&ca)).await.unwrap();
        let harness = Box::pin(Harness::start_with(config.clone())).await;
        let cell_id = CellId::generate();
        let member = FleetMemberId::from_uuid(*cell_id.as_uuid());
        let identity = fleet_pki::test_identity(&ca, FleetRole::Cell, member).unwrap();
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let cell = FakeCell::start(&identity, bind().await, bind().await, &tasks).unwrap();
        let name = "fake".parse().unwrap();
        harness.manager.register_cell(cell_id, &name, cell.rpc_address, cell.api_address, 10).await.unwrap();
        let red = harness.organization("red").await.id;
        let fleet = OneCellFleet { harness, config, red, cell_id, cell, tasks };
        fleet.wait_for_cell().await;
        fleet
    }

    /// Stops the manager, and starts one with the configuration that `prepare` derives from the old one.
    async fn restart(self, prepare: impl AsyncFnOnce(ManagerConfig) -> ManagerConfig) -> OneCellFleet {
        self.harness.stop().await;
        let config = prepare(self.config).await;
        let fleet =
            OneCellFleet { harness: Box::pin(Harness::start_with(config.clone())).await, config, ..self };
        fleet.wait_for_cell().await;
        fleet
    }

    /// Restarts the manager on `dump`, with the journal or with an empty bucket.
    async fn go_back(self, site: &mut Site, dump: &[u8], has_journal: bool) -> OneCellFleet {
        journal::sync(self.state()).await.unwrap();
        let prepare = async |old: ManagerConfig| {
            let config = site.config(has_journal.then_some(&old));
            restore(&config.database, dump).await;
            config
        };
        let fleet = self.restart(prepare).await;
        // On a slow machine, the manager may have started without the cell's descriptors.
        let cell = fleet.state().db.cell(fleet.cell_id).await.unwrap().unwrap();
        cell_resync::reconcile(fleet.state(), &cell).await.unwrap();
        fleet
    }

    async fn stop(self) {
        self.harness.stop().await;
        self.tasks.stop(Duration::from_secs(5)).await;
    }

    fn state(&self) -> &OperationsState {
        &self.harness.manager.state
    }

    async fn wait_for_cell(&self) {
        WAIT.assert("the cell is reachable", async || self.state().observed.is_reachable(self.cell_id)).await;
    }

    async fn row(&self, id: ClusterId) -> ClusterRow {
        self.state().db.cluster_row(id).await.unwrap().unwrap()
    }

    /// Runs a statement whose only parameter is a cluster's ID.
    async fn run(&self, statement: &'static str, id: ClusterId) {
        self.state().db.run(sql(statement).bind(id)).await.unwrap();
    }

    /// Inserts a cluster, and keeps the driver away from it until `prepare` has finished.
    async fn insert_cluster(&self, prepare: impl AsyncFnOnce(ClusterId)) -> ClusterId {
        let id = ClusterId::generate();
        let insert = async {
            self.harness.cluster_as(id, self.red, "shop").await;
            prepare(id).await;
        };
        self.state().cluster_locks.run(id, insert).await;
        id
    }

    /// Takes steps until the cell has confirmed the cluster's current generation.
    async fn settle(&self, id: ClusterId) {
        WAIT.assert("the assignment is confirmed", async || {
            let outcome = driver::drive(self.state(), id).await;
            let row = self.row(id).await;
            outcome.is_ok() && row.assigned_generation == row.generation
        })
        .await;
    }

    /// Creates a cluster on the fake cell, and then registers the unreachable cell for [`MOVE_AWAY`].
    async fn running_cluster(&self) -> ClusterId {
        let id = self.insert_cluster(async |_| ()).await;
        self.settle(id).await;
        let name = "nowhere".parse().unwrap();
        let address = "127.0.0.1:1".parse().unwrap();
        self.state().db.upsert_cell(CellId::generate(), &name, address, address, 10).await.unwrap();
        id
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_destructive_step_waits_for_a_slow_cell_but_not_for_an_unreachable_one() {
    let mut site = Site::new(None);
    let fleet = OneCellFleet::start(&mut site).await;
    let row = fleet.row(fleet.running_cluster().await).await;
    let check = async || cell_resync::check_step(fleet.state(), &row, ClusterStep::Drain).await;
    fleet.cell.set_response("ListDescriptors", FakeResponse::Hang);
    WAIT.assert("the step is refused", async || {
        matches!(check().await, Err(DriveError::Cell(status)) if status.code() == Code::DeadlineExceeded)
    })
    .await;
    fleet.cell.set_frozen(true);
    WAIT.assert("the step is allowed", async || matches!(check().await, Ok(false))).await;
    fleet.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purge_waits_until_the_journal_has_been_read() {
    let mut site = Site::new(None);
    let fleet = OneCellFleet::start(&mut site).await;
    let id = fleet.running_cluster().await;
    fleet.run("UPDATE clusters SET created_ms = 0 WHERE id = $1", id).await;
    let directory = bucket(&fleet.config);
    let away = directory.with_extension("away");
    let hide_bucket = async |config: ManagerConfig| {
        fs::rename(&directory, &away).unwrap();
        config
    };
    let fleet = fleet.restart(hide_bucket).await;
    let row = fleet.row(id).await;
    let waits = async |step| {
        matches!(cell_resync::check_step(fleet.state(), &row, step).await, Err(DriveError::Backup { .. }))
    };
    for (step, expected) in
        [(ClusterStep::Retain, false), (ClusterStep::Drain, true), (ClusterStep::Remove, true)]
    {
        assert_eq!(waits(step).await, expected, "{step:?}");
    }
    fs::rename(&away, &directory).unwrap();
    journal::sync(fleet.state()).await.unwrap();
    assert!(!waits(ClusterStep::Drain).await);
    fleet.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_replica_stays_until_its_cluster_is_rebuilt() {
    let mut site = Site::new(None);
    let fleet = OneCellFleet::start(&mut site).await;
    let state = fleet.state();
    let id = fleet.running_cluster().await;
    fleet.cell.set_response("RemoveReplica", FakeResponse::Empty);
    fleet.run("UPDATE clusters SET recovery_generation = 1000 WHERE id = $1", id).await;
    fleet.run(MOVE_AWAY, id).await;
    state.db.mark_replica_stale(id, fleet.cell_id).await.unwrap();
    let replicas_left = async || {
        maintenance::before_removal(state, &fleet.row(id).await.cluster).await.unwrap();
        state.db.stale_replicas(Some(id)).await.unwrap().len()
    };
    assert_eq!(replicas_left().await, 1);
    fleet.run("UPDATE clusters SET recovery_generation = NULL WHERE id = $1", id).await;
    assert_eq!(replicas_left().await, 0);
    fleet.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cell_that_missed_a_purge_erases_its_copies_too() {
    let mut site = Site::new(None);
    let fleet = OneCellFleet::start(&mut site).await;
    let purged = ClusterId::generate();
    // A cell with a set-aside copy refuses `RemoveReplica`, as this one does.
    for method in ["RemoveCluster", "DestroyBackup"] {
        fleet.cell.set_response(method, FakeResponse::Empty);
    }

    let insert = "INSERT INTO stale_replicas (cluster_id, cell_id, generation)
         SELECT $1, id, 1 FROM cells WHERE name = 'fake'";
    fleet.run(insert, purged).await;
    maintenance::remove_stale(fleet.state(), Some(purged)).await.unwrap();
    assert!(fleet.state().db.stale_replicas(Some(purged)).await.unwrap().is_empty());
    fleet.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adopted_fork_becomes_ready_only_when_it_is_filled() {
    let mut site = Site::new(None);
    for has_journal in [true, false] {
        let fleet = OneCellFleet::start(&mut site).await;
        let dump = fleet.state().db.dump().await.unwrap().bytes;
        fleet.cell.set_response("RestoreCluster", FakeResponse::Error(Code::Aborted));
        let make_fork = async |id| {
            let origin =
                "INSERT INTO cluster_origins (cluster_id, source_id, generation, revision, changed_ms)
                 VALUES ($1, $1, 1, 1, 1)";
            fleet.run(origin, id).await;
            fleet.run("UPDATE clusters SET state = 'creating' WHERE id = $1", id).await;
        };
        let id = fleet.insert_cluster(make_fork).await;
        let fail_to_fill = async |fleet: &OneCellFleet| {
            WAIT.assert("the fork's data is requested", async || {
                matches!(driver::drive(fleet.state(), id).await, Err(DriveError::Backup { .. }))
            })
            .await;
        };
        fail_to_fill(&fleet).await;

        let fleet = fleet.go_back(&mut site, &dump, has_journal).await;
        fail_to_fill(&fleet).await;
        assert_eq!(fleet.row(id).await.cluster.state, ClusterState::Creating, "journal: {has_journal}");
        fleet.cell.set_response("RestoreCluster", FakeResponse::Empty);
        fleet.settle(id).await;

        // From now on, the cell's descriptor is enough, even if the source's backup is gone.
        fleet.cell.set_response("RestoreCluster", FakeResponse::Error(Code::OutOfRange));
        let fleet = fleet.go_back(&mut site, &dump, false).await;
        assert_eq!(fleet.row(id).await.cluster.state, ClusterState::Ready, "journal: {has_journal}");
        fleet.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn a_replayed_purge_of_an_unconfirmed_cluster_finishes() {
    for mut site in [Site::new(None), Site::new(Some(TestPostgres::start().unwrap()))] {
        for (is_received, drain_response) in
            [(false, FakeResponse::Error(Code::NotFound)), (true, FakeResponse::Empty)]
        {
            let fleet = OneCellFleet::start(&mut site).await;
            let state = fleet.state();
            let dump = state.db.dump().await.unwrap().bytes;
            let cancel_creation = async |id| {
                fleet.run("UPDATE clusters SET state = 'creating' WHERE id = $1", id).await;
                let (cells, assignment) =
                    driver::prepare_assignment(state, &fleet.row(id).await).await.unwrap();
                if is_received {
                    WAIT.assert("the cell has the cluster", async || {
                        cell_calls::assign_one(state, &cells[0], Lane::Backlog, &assignment).await.is_ok()
                    })
                    .await;
                }
                fleet
                    .run("UPDATE clusters SET state = 'deleting', purge_requested = 1 WHERE id = $1", id)
                    .await;
            };
            let id = fleet.insert_cluster(cancel_creation).await;

            // The purge cannot finish yet, because the cell does not implement its calls.
            let fleet = fleet.go_back(&mut site, &dump, true).await;
            assert_eq!(fleet.row(id).await.cluster.state, ClusterState::Deleting, "received: {is_received}");
            fleet.cell.set_response("DrainCluster", drain_response);
            fleet.cell.set_response("RemoveCluster", FakeResponse::Empty);
            fleet.cell.set_response("DestroyBackup", FakeResponse::Empty);
            WAIT.assert("the purge finishes", async || driver::drive(fleet.state(), id).await.is_ok()).await;
            assert_eq!(fleet.state().db.cluster_row(id).await.unwrap(), None);
            fleet.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unlisted_replica_is_reported_and_kept() {
    let mut site = Site::new(None);
    let fleet = OneCellFleet::start(&mut site).await;
    let state = fleet.state();
    let id = fleet.running_cluster().await;
    let cell = state.db.cell(fleet.cell_id).await.unwrap().unwrap();
    let unlisted = async || cell_resync::reconcile(state, &cell).await.unwrap().unlisted;
    assert!(unlisted().await.is_empty());
    fleet.run(MOVE_AWAY, id).await;
    assert_eq!(unlisted().await, [id]);
    assert!(state.db.stale_replicas(Some(id)).await.unwrap().is_empty());
    state.db.mark_replica_stale(id, cell.id).await.unwrap();
    assert!(unlisted().await.is_empty(), "a replica that is about to be deleted is not reported");
    fleet.run("UPDATE stale_replicas SET generation = 0 WHERE cluster_id = $1", id).await;
    assert_eq!(unlisted().await, [id], "the cell keeps a replica that is newer than the request");
    fleet.stop().await;
}

scenarios!(with_site: a_statement_by_hand_neither_purges_nor_hides_a_cluster);

async fn a_statement_by_hand_neither_purges_nor_hides_a_cluster(site: &mut Site) {
    let fleet = OneCellFleet::start(site).await;
    let state = fleet.state();
    let id = fleet.insert_cluster(async |_| {}).await;
    fleet.settle(id).await;

    for statement in
        ["UPDATE clusters SET state = 'deleting' WHERE id = $1", "DELETE FROM clusters WHERE id = $1"]
    {
        fleet.run(statement, id).await;
        driver::drive(state, id).await.unwrap();
        manager_lifecycle::manual_changes::restore_deleted_rows(state, 1).await.unwrap();

        assert_eq!(fleet.row(id).await.cluster.state, ClusterState::Ready, "{statement}");
        assert!(fleet.cell.assignment(id).is_some(), "{statement}");
        WAIT.assert("the brake is applied", async || state.settings().is_brake_applied()).await;
        manager_core::safeguards::release_brake(state).await.unwrap();
    }
    fleet.stop().await;
}
