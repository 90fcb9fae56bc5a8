//! Tests the manager's backups and recoveries with a directory as the bucket. No cell responds, so descriptors are
//! handed to the database directly. `tests/tests/recovery.rs` has real cells.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base_ids::{CellId, ClusterId, FleetMemberId, OrgId};
use dev_testkit::TestPostgres;
use fleet_model::Role;
use fleet_model::fleet::BackupSettings;
use fleet_model::replication::CellState;
use fleet_pki::FleetKey;
use manager_core::config::ManagerConfig;
use manager_db::{Adoption, CountRow, DatabaseUrl, ManagerDb, SqlStatement, dump, sql};
use manager_lifecycle::backup_store::BucketError;
use manager_lifecycle::{cell_resync, driver, routing};
use manager_operations::status;
use manager_recovery::disaster_recovery::backups;
use manager_recovery::disaster_recovery::restore::{RecoverOptions, recover_fleet, recover_into_new_store};
use manager_recovery::{RecoveryError, journal};
use serde_json::json;
use tempfile::TempDir;

use super::scaling::WAIT;
use super::sso::revoked_names;
use super::{Harness, PASSWORD, TestCredentials};

scenarios!(
    with_site:
    every_way_back_keeps_the_later_changes,
    recovery_refuses_what_it_cannot_restore,
    lost_cells_are_removed_and_their_clusters_wait,
    cells_restore_what_no_journal_has,
    a_removed_cell_leaves_with_its_last_replica,
    removed_cells_stay_removed_after_a_restore,
    removed_cells_stay_removed_after_adoption_and_restart,
);

const RED: &str = "/api/v1/organizations/red";
const NEW_PASSWORD: &str = "another long password";

/// A source of empty databases and buckets.
pub(super) struct Site {
    dir: TempDir,
    postgres: Option<TestPostgres>,
    count: u32,
}

impl Site {
    pub(super) fn new(postgres: Option<TestPostgres>) -> Site {
        Site { dir: tempfile::tempdir().unwrap(), postgres, count: 0 }
    }

    /// Returns an empty database.
    pub(super) fn database(&mut self) -> DatabaseUrl {
        self.count += 1;
        match &mut self.postgres {
            Some(postgres) => postgres.database().unwrap().parse().unwrap(),
            None => DatabaseUrl::Sqlite(self.dir.path().join(format!("{}.db", self.count))),
        }
    }

    /// Returns a configuration with an empty database, and with an empty bucket or a copy of the one of `source`.
    pub(super) fn config(&mut self, source: Option<&ManagerConfig>) -> ManagerConfig {
        self.count += 1;
        let path = self.dir.path().join(self.count.to_string());
        match source {
            Some(source) => assert!(
                Command::new("cp").arg("-r").arg(bucket(source)).arg(&path).status().unwrap().success()
            ),
            None => fs::create_dir(&path).unwrap(),
        }
        let database = self.database();
        let url = format!("file://{}", path.display());
        let backup = BackupSettings {
            url,
            options: Default::default(),
            retention_seconds: 3600,
            max_bytes_per_cluster: None,
            flush_interval_seconds: None,
            relay_dedicated_cells: false,
        };
        ManagerConfig { backup: Some(backup), ..Harness::config(database) }
    }
}

pub(super) fn bucket(config: &ManagerConfig) -> PathBuf {
    base_object_store::directory_of(&config.backup.as_ref().unwrap().url).unwrap()
}

/// Returns the dumps or the journal segments in a bucket, oldest first.
fn objects(config: &ManagerConfig, kind: &str) -> Vec<PathBuf> {
    let list = |dir: &Path| {
        fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path()).collect::<Vec<_>>()
    };
    let mut files: Vec<PathBuf> =
        list(&bucket(config).join("manager").join(kind)).iter().flat_map(|dir| list(dir)).collect();
    files.sort();
    files
}

/// Replaces all rows with a dump, as `pg_restore` would.
pub(super) async fn restore(database: &DatabaseUrl, bytes: &[u8]) {
    let db = ManagerDb::open(database).await.unwrap();
    let mut tx = db.begin().await.unwrap();
    for statement in [
        "DELETE FROM api_tokens",
        "DELETE FROM invitations",
        "DELETE FROM sessions",
        "DELETE FROM members",
        "DELETE FROM node_pools",
        "DELETE FROM stale_replicas",
        "DELETE FROM clusters",
        "DELETE FROM organizations",
    ] {
        tx.run(sql(statement)).await.unwrap();
    }
    if db.is_shared() {
        // PostgreSQL cannot alter a table whose triggers are still pending.
        tx.run(sql("SET CONSTRAINTS ALL IMMEDIATE")).await.unwrap();
    }
    assert_eq!(dump::load(&mut tx, bytes).await.unwrap(), Vec::<String>::new());
    tx.commit().await.unwrap();
    db.close().await;
}

async fn run(harness: &Harness, statement: SqlStatement) {
    harness.manager.state.db.run(statement).await.unwrap();
}

async fn add_pool(harness: &Harness, cluster: ClusterId, name: &str) {
    let insert = sql("INSERT INTO node_pools (id, cluster_id, name, size, provider, machine_type, labels, taints, created_ms)
         VALUES ($1, $2, $3, 2, '', '', '{}', '[]', 0)");
    run(harness, insert.bind(base_ids::NodePoolId::generate()).bind(cluster).bind(name)).await;
    harness.manager.state.db.bump_generation(cluster).await.unwrap();
}

/// Counts a quarantine against the organization, as a cluster does that has been purged since.
async fn count_quarantine(harness: &Harness, organization: OrgId, cluster: ClusterId) {
    let insert = sql("INSERT INTO quarantines (cluster_id, organization_id, since_ms) VALUES ($1, $2, 1)");
    run(harness, insert.bind(cluster).bind(organization)).await;
}

async fn pool_names(harness: &Harness, cluster: ClusterId) -> Vec<String> {
    harness.manager.state.db.desired_pools(cluster).await.unwrap().into_iter().map(|pool| pool.name).collect()
}

async fn purge(harness: &Harness, cluster: ClusterId) {
    let receipt = "INSERT INTO receipts (cluster_id, organization_id, document, deleted_ms)
         SELECT id, organization_id, '{}', 0 FROM clusters WHERE id = $1";
    for statement in [receipt, "DELETE FROM clusters WHERE id = $1"] {
        run(harness, sql(statement).bind(cluster)).await;
    }
}

/// Creates a cluster whose first assignment is confirmed.
async fn confirmed_cluster(harness: &Harness, organization: OrgId, name: &str) -> ClusterId {
    let id = harness.cluster(organization, name).await;
    harness.manager.state.db.confirm_assignment(id, 1, harness.now()).await.unwrap();
    id
}

async fn status_of(harness: &Harness, credentials: &TestCredentials) -> u16 {
    harness.send(credentials, "GET", "/api/v1/session", None).await.status.as_u16()
}

async fn token_id(harness: &Harness, token: &TestCredentials) -> String {
    harness.send(token, "GET", "/api/v1/session", None).await.body["token"]["id"].as_str().unwrap().to_owned()
}

/// Records a kubeconfig for the caller. No cell issues it.
async fn request_kubeconfig(harness: &Harness, credentials: &TestCredentials) {
    harness
        .send(credentials, "POST", &format!("{RED}/clusters/kept/kubeconfig"), None)
        .await
        .expect_status(503);
}

/// A fleet that has changed since its dump.
struct History {
    old_dump: Vec<u8>,
    red: OrgId,
    operator: TestCredentials,
    session: TestCredentials,
    deleted_token: TestCredentials,
    new_token: TestCredentials,
    kept: ClusterId,
    purged: ClusterId,
    new_clusters: [ClusterId; 2],
    removed_member: FleetMemberId,
}

impl History {
    async fn make(harness: &Harness) -> History {
        let state = &harness.manager.state;
        let operator = harness.operator_token().await;
        let red = harness.organization("red").await.id;
        let kept = confirmed_cluster(harness, red, "kept").await;
        let purged = confirmed_cluster(harness, red, "reused").await;
        let session = harness.member("red", "ann@red.example", "admin").await;
        let bob = harness.member("red", "bob@red.example", "admin").await;
        harness.member("red", "cy@red.example", "admin").await;
        let deleted_token = harness.token(Some(red), Role::Admin, None, None).await;
        let released = ClusterId::generate();
        count_quarantine(harness, red, released).await;
        harness.send(&operator, "POST", "/api/v1/fleet/backups", None).await.expect_status(201);
        let old_dump = state.db.dump().await.unwrap().bytes;

        request_kubeconfig(harness, &bob).await;
        let new_token = harness.token(Some(red), Role::Viewer, None, None).await;
        request_kubeconfig(harness, &new_token).await;
        add_pool(harness, kept, "workers").await;
        purge(harness, purged).await;
        state.db.release_cluster(released).await.unwrap();
        count_quarantine(harness, red, purged).await;
        let blue = harness.organization("blue").await.id;
        let new_clusters =
            [confirmed_cluster(harness, red, "reused").await, confirmed_cluster(harness, blue, "new").await];
        let removed_member = FleetMemberId::generate();
        state.db.remove_fleet_member(removed_member, true).await.unwrap();
        let member = async |email: &str| format!("{RED}/members/{}", harness.user_id(email).await);
        let password = json!({"current": PASSWORD, "new": NEW_PASSWORD});
        for (method, path, body) in [
            ("DELETE", format!("/api/v1/tokens/{}", token_id(harness, &deleted_token).await), None),
            ("DELETE", member("bob@red.example").await, None),
            ("PATCH", member("cy@red.example").await, Some(json!({"role": "viewer"}))),
            ("PUT", "/api/v1/session/password".to_owned(), Some(password)),
        ] {
            let response = harness.send(&session, method, &path, body).await;
            assert!(response.status.is_success(), "{path}: {response:?}");
        }
        journal::sync(state).await.unwrap();
        History {
            old_dump,
            red,
            operator,
            session,
            deleted_token,
            new_token,
            kept,
            purged,
            new_clusters,
            removed_member,
        }
    }

    async fn check(&self, harness: &Harness, case: &str) {
        let state = &harness.manager.state;
        for (credentials, expected) in
            [(&self.deleted_token, 401), (&self.session, 401), (&self.new_token, 200)]
        {
            assert_eq!(status_of(harness, credentials).await, expected, "{case}: {credentials:?}");
        }
        for (password, expected) in [(PASSWORD, 401), (NEW_PASSWORD, 201)] {
            let body = json!({"email": "ann@red.example", "password": password});
            let response =
                harness.send(&TestCredentials::Anonymous, "POST", "/api/v1/sessions", Some(body)).await;
            assert_eq!(response.status.as_u16(), expected, "{case}");
        }
        let members = state.db.members(self.red, "", 10).await.unwrap();
        let members: Vec<_> =
            members.iter().map(|member| (member.user.email.as_str(), member.role)).collect();
        assert_eq!(members, [("ann@red.example", Role::Admin), ("cy@red.example", Role::Viewer)], "{case}");
        assert_eq!(revoked_names(harness, self.red).await, ["bob@red.example"], "{case}");
        assert!(state.settings().removed_members.contains(&self.removed_member), "{case}");
        assert_eq!(pool_names(harness, self.kept).await, ["workers"], "{case}");
        assert_eq!(state.db.cluster_row(self.purged).await.unwrap(), None, "{case}");
        assert_eq!(state.db.deleted_quarantined_clusters(self.red).await.unwrap(), [self.purged], "{case}");
        routing::publish(state).await.unwrap();
        for (id, name) in self.new_clusters.into_iter().zip(["reused", "new"]) {
            assert_eq!(
                state.db.cluster_row(id).await.unwrap().unwrap().cluster.name.as_str(),
                name,
                "{case}"
            );
            assert!(!state.routes.addresses(id).is_empty(), "{case}: {name} has no route");
        }

        // The audit events and the usage since the dump are in no journal.
        let read =
            async |path: &str| harness.send(&self.operator, "GET", &format!("{RED}/{path}"), None).await.body;
        let log = read("audit-events?action=members.delete").await;
        assert!(log["gaps"][0].as_str().is_some_and(|gap| gap.contains("restored")), "{case}: {log}");
        assert_eq!(read("audit-events?since=2026-12-02T00:00:00Z").await["gaps"], json!([]), "{case}");
        assert_eq!(read("statements/2026-12").await["gaps"][0]["cause"], "database_restored", "{case}");

        // The record of this token's kubeconfig is newer than the dump.
        let id = token_id(harness, &self.new_token).await;
        harness
            .send(&self.operator, "DELETE", &format!("/api/v1/tokens/{id}"), None)
            .await
            .expect_status(202);
        assert!(revoked_names(harness, self.red).await.contains(&format!("token:{id}")), "{case}");
    }
}

async fn every_way_back_keeps_the_later_changes(site: &mut Site) {
    let config = site.config(None);
    let source = Harness::start_with(config.clone()).await;
    let history = History::make(&source).await;
    let [restarted, recovered] = [site.config(Some(&config)), site.config(Some(&config))];
    backups::back_up(&source.manager.state).await.unwrap();
    let expired = site.config(Some(&config));
    objects(&expired, "journal").iter().for_each(|segment| fs::remove_file(segment).unwrap());

    restore(&config.database, &history.old_dump).await;
    history.check(&source, "restored under a running manager").await;
    let now = source.now();
    let ca = source.manager.ca_bundle_pem();
    source.stop().await;

    restore(&restarted.database, &history.old_dump).await;
    restore(&expired.database, &history.old_dump).await;
    let outcome = recover_fleet(&recovered, RecoverOptions::default(), now).await.unwrap();
    assert_eq!((outcome.clusters, outcome.warnings), (3, Vec::new()));
    for (case, config) in
        [("an old dump", restarted), ("a dump older than the journal", expired), ("recovered", recovered)]
    {
        let harness = Harness::start_with(config).await;
        assert_eq!(harness.manager.ca_bundle_pem(), ca, "{case}");
        assert_eq!(harness.manager.accepts(&outcome.operator_token).await.unwrap(), case == "recovered");
        history.check(&harness, case).await;
        harness.stop().await;
    }
}

async fn recovery_refuses_what_it_cannot_restore(site: &mut Site) {
    let config = site.config(None);
    let now = "2026-12-02T00:00:00Z".parse().unwrap();
    let recover = async |config: &ManagerConfig| recover_fleet(config, RecoverOptions::default(), now).await;
    assert_matches!(recover(&config).await, Err(RecoveryError::NoDump));
    let harness = Harness::start_with(config.clone()).await;
    let state = &harness.manager.state;
    WAIT.assert("the manager writes its first dump", async || !objects(&config, "dumps").is_empty()).await;
    backups::back_up(state).await.unwrap();
    harness.organization("red").await;
    let dumps = objects(&config, "dumps").len();
    for (seconds, expected) in [(3599, dumps), (1, dumps + 1)] {
        harness.advance(seconds);
        backups::back_up_if_due(state).await.unwrap();
        assert_eq!(objects(&config, "dumps").len(), expected);
    }

    // An unreachable bucket fails no request and loses no change.
    let operator = harness.operator_token().await;
    let away = bucket(&config).with_extension("away");
    fs::rename(bucket(&config), &away).unwrap();
    let body = Some(json!({"name": "blue"}));
    harness.send(&operator, "POST", "/api/v1/organizations", body).await.expect_status(201);
    harness.send(&operator, "POST", "/api/v1/fleet/backups", None).await.expect_status(503);
    let status = harness.send(&operator, "GET", "/api/v1/fleet/recovery", None).await;
    assert!(status.body["journal_pending_since"].is_string(), "{status:?}");
    // Changes are timed by the database's clock, which the test does not control.
    let backdate =
        sql("UPDATE journal SET changed_ms = $1 WHERE segment IS NULL AND subject LIKE 'organizations/%'");
    run(&harness, backdate.bind(harness.now())).await;
    harness.advance(600);
    assert!(harness.metric("roadstead_fleet_journal_lag_seconds").await >= 600.0);
    fs::rename(&away, bucket(&config)).unwrap();
    journal::sync(state).await.unwrap();
    for name in ["roadstead_fleet_journal_lag_seconds", "roadstead_manager_acme_pending"] {
        assert_eq!(harness.metric(name).await, 0.0, "{name}");
    }
    let fleet = state.settings().fleet_id;
    harness.stop().await;

    assert_matches!(recover(&config).await, Err(RecoveryError::NotEmpty(_)));
    let target = site.config(Some(&config));
    let wrong_key = ManagerConfig { fleet_key: FleetKey::generate(), ..target.clone() };
    assert_matches!(recover(&wrong_key).await, Err(RecoveryError::WrongKey(_)));
    let segment = objects(&target, "journal").pop().unwrap();
    let intact = fs::read(&segment).unwrap();
    fs::write(&segment, &intact[1..]).unwrap();
    assert_matches!(recover(&target).await, Err(RecoveryError::Bucket(BucketError::Unreadable { .. })));
    fs::write(&segment, intact).unwrap();

    // The journal makes up for a damaged dump, and a fleet that was initialized by mistake hides nothing.
    fs::write(objects(&target, "dumps").pop().unwrap(), "damaged").unwrap();
    let mistake =
        Harness::start_with(ManagerConfig { backup: target.backup.clone(), ..site.config(None) }).await;
    backups::back_up(&mistake.manager.state).await.unwrap();
    mistake.stop().await;
    assert_matches!(recover(&target).await, Err(RecoveryError::SeveralFleets(_)));
    recover_fleet(&target, RecoverOptions { fleet, ..RecoverOptions::default() }, now).await.unwrap();
    let db = ManagerDb::open(&target.database).await.unwrap();
    assert_eq!(db.organizations("", 10).await.unwrap().len(), 2);
    db.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_names_a_gap_in_the_journal() {
    let mut site = Site::new(None);
    let config = site.config(None);
    let harness = Harness::start_with(config.clone()).await;
    let state = &harness.manager.state;
    WAIT.assert("the first dump", async || !objects(&config, "dumps").is_empty()).await;
    harness.organization("lost").await;
    journal::sync(state).await.unwrap();
    let lost = objects(&config, "journal").pop().unwrap();
    harness.organization("kept").await;
    journal::sync(state).await.unwrap();
    let now = harness.now();
    harness.stop().await;

    fs::remove_file(&lost).unwrap();
    let recovered = recover_fleet(&site.config(Some(&config)), RecoverOptions::default(), now).await.unwrap();
    let number: i64 = lost.file_name().unwrap().to_str().unwrap().parse().unwrap();
    let expected = format!("a gap between segments {} and {}.", number - 1, number + 1);
    assert!(recovered.warnings.concat().contains(&expected), "{:?}", recovered.warnings);
}

async fn lost_cells_are_removed_and_their_clusters_wait(site: &mut Site) {
    let config = site.config(None);
    let harness = Harness::start_with(config.clone()).await;
    let red = harness.organization("red").await.id;
    let now = harness.now();
    let id = confirmed_cluster(&harness, red, "shop").await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    run(&harness, sql("UPDATE cells SET rpc_address = $1").bind(listener.local_addr().unwrap().to_string()))
        .await;
    let old_cell = harness.manager.state.db.cells().await.unwrap()[0].id;
    backups::back_up(&harness.manager.state).await.unwrap();
    harness.stop().await;

    let target = site.config(Some(&config));
    let options = RecoverOptions {
        cells_lost: true,
        take_over: Some(std::time::Duration::ZERO),
        ..RecoverOptions::default()
    };
    assert_matches!(recover_fleet(&target, options, now).await, Err(RecoveryError::CellRunning { .. }));

    // The failed attempt has left the database empty. A compromised cell would not stop listening.
    let options = RecoverOptions { ignore_running_cells: true, ..options };
    assert_matches!(recover_fleet(&target, options, now).await, Err(RecoveryError::SharedStore));
    let in_place = recover_into_new_store(&target, &target, options, now).await;
    assert_matches!(in_place, Err(RecoveryError::SharedStore));

    // The fleet continues a copy of each backup, and deletes nothing yet.
    let target = ManagerConfig { backup: site.config(None).backup, ..target };
    let manifest = format!("{id}/manifest");
    fs::create_dir_all(bucket(&config).join(id.to_string())).unwrap();
    fs::write(bucket(&config).join(&manifest), "original").unwrap();
    let recovered = recover_into_new_store(&target, &config, options, now).await.unwrap();
    assert_eq!(fs::read_to_string(bucket(&target).join(&manifest)).unwrap(), "original");
    let operator = TestCredentials::Bearer(recovered.operator_token);
    let harness = Harness::start_with(target.clone()).await;
    let state = &harness.manager.state;
    assert_eq!(state.settings().backup, target.backup);
    assert!(state.settings().is_brake_applied() && !state.settings().is_drill);
    assert!(state.settings().removed_members.contains(&FleetMemberId::from_uuid(*old_cell.as_uuid())));
    let status = harness.send(&operator, "GET", "/api/v1/fleet/recovery", None).await.body;
    assert_eq!(
        status["clusters"],
        json!([{"id": id, "organization": "red", "name": "shop", "shard": "default", "placed": false, "error": null}])
    );
    let counts = status::without_cell_stats(state, &[]).await.unwrap().clusters;
    assert_eq!((counts.by_state["ready"], counts.by_state["recovering"], counts.unavailable), (0, 1, 1));

    let new_cell = CellId::generate();
    let nowhere = "127.0.0.1:1".parse().unwrap();
    state.db.upsert_cell(new_cell, &"nowhere".parse().unwrap(), nowhere, nowhere, 10).await.unwrap();
    state.db.insert_first_replicas(id, &[new_cell]).await.unwrap();
    let assignment = async || {
        let row = state.db.cluster_row(id).await.unwrap().unwrap();
        driver::prepare_assignment(state, &row).await.unwrap().1
    };
    let first = assignment().await;
    assert!(first.founding && first.recover_from_backup);
    state.db.confirm_assignment(id, first.generation, now).await.unwrap();
    let second = assignment().await;
    assert!(!second.founding && !second.recover_from_backup && second.generation > first.generation);
    harness.stop().await;
}

/// Returns the assignment that a cell would store now.
async fn send(harness: &Harness, id: ClusterId) -> fleet_rpc::Assignment {
    let mut assignment = fleet_rpc::Assignment::default();
    cell_resync::attach_descriptor(&harness.manager.state, id, &mut assignment).await.unwrap();
    assignment
}

async fn adopt(harness: &Harness, cell: CellId, held: &fleet_rpc::Assignment) -> Adoption {
    let descriptor = serde_json::from_str(&held.descriptor_json).unwrap();
    let db = &harness.manager.state.db;
    db.adopt_from_cell(cell, &descriptor, &held.descriptor_signature, true, harness.now()).await.unwrap()
}

async fn cells_restore_what_no_journal_has(site: &mut Site) {
    let before = Harness::start_with(ManagerConfig { backup: None, ..site.config(None) }).await;
    let db = &before.manager.state.db;
    let red = before.organization("red").await.id;
    let kept = confirmed_cluster(&before, red, "kept").await;
    let purged = confirmed_cluster(&before, red, "purged").await;
    add_pool(&before, kept, "old").await;
    let session = before.member("red", "ann@red.example", "admin").await;
    let token = before.token(Some(red), Role::Admin, None, None).await;
    let old_cell = db.cells().await.unwrap()[0].id;
    let held_purged = send(&before, purged).await;
    purge(&before, purged).await;
    run(&before, sql("UPDATE clusters SET deleted_name = name, deleted_ms = 1, purge_ms = 1900000000000"))
        .await;
    let old_dump = db.dump().await.unwrap().bytes;

    // After the dump, the deletion is undone, the cluster moves and gets another pool, and a token is deleted.
    let new_cell = CellId::generate();
    let nowhere = "127.0.0.1:1".parse().unwrap();
    db.upsert_cell(new_cell, &"second".parse().unwrap(), nowhere, nowhere, 10).await.unwrap();
    assert!(db.undelete_cluster(kept, &"kept".parse().unwrap(), before.now()).await.unwrap());
    run(&before, sql("UPDATE cluster_replicas SET cell_id = $1").bind(new_cell)).await;
    run(&before, sql("DELETE FROM node_pools")).await;
    add_pool(&before, kept, "new").await;
    request_kubeconfig(&before, &token).await;
    let revoked = token_id(&before, &token).await;
    before.send(&session, "DELETE", &format!("/api/v1/tokens/{revoked}"), None).await.expect_status(202);
    let blue = before.organization("blue").await.id;
    let namesake = confirmed_cluster(&before, red, "shop").await;
    let in_blue = confirmed_cluster(&before, blue, "shop").await;
    let held = [send(&before, kept).await, send(&before, namesake).await, send(&before, in_blue).await];
    assert_eq!(
        adopt(&before, new_cell, &held[0]).await,
        Adoption::Known,
        "an unconfirmed assignment is not adopted"
    );
    before.stop().await;

    let config = ManagerConfig { backup: None, ..site.config(None) };
    restore(&config.database, &old_dump).await;
    let after = Harness::start_with(config).await;
    let db = &after.manager.state.db;
    // While the cell is down, the restored database counts past it, and the names are used again.
    run(&after, sql("UPDATE clusters SET generation = 100")).await;
    after.advance(10);
    let newer_shop = confirmed_cluster(&after, red, "shop").await;
    let other_blue = after.organization("blue").await.id;
    let outdated = db.cluster_row(kept).await.unwrap().unwrap();
    for expected in [Adoption::Adopted, Adoption::Known] {
        for assignment in &held {
            assert_eq!(adopt(&after, new_cell, assignment).await, expected);
        }
    }
    let row = db.cluster_row(kept).await.unwrap().unwrap();
    assert_eq!((row.cluster.retention, row.cluster.cells), (None, vec![new_cell]));
    assert!(row.generation > 100 && row.assigned_generation < row.generation);
    assert_eq!(pool_names(&after, kept).await, ["new"]);
    // The old cell deletes its replica only if that is not newer than the adopted descriptor.
    let retired = db.stale_replicas(Some(kept)).await.unwrap()[0];
    assert_eq!((retired.cell, retired.generation), (old_cell, row.assigned_generation));
    // The new cell must still refuse an assignment that is built from the replaced row.
    let (_, late) = driver::prepare_assignment(&after.manager.state, &outdated).await.unwrap();
    assert!(late.confirmed_generation < row.assigned_generation, "{late:?}");
    assert_eq!(revoked_names(&after, red).await, [format!("token:{revoked}")]);
    assert_eq!((status_of(&after, &token).await, status_of(&after, &session).await), (401, 401));
    let name = async |id| db.cluster_row(id).await.unwrap().unwrap().cluster.name.to_string();
    assert_eq!(name(newer_shop).await, "shop");
    assert!(name(namesake).await.starts_with("shop-"));
    let adopted = db.cluster_row(in_blue).await.unwrap().unwrap();
    assert!(
        adopted.organization_id != other_blue && adopted.cluster.organization.as_str().starts_with("blue-")
    );

    assert_eq!(adopt(&after, old_cell, &held_purged).await, Adoption::Purged);
    let stale = sql("SELECT COUNT(*) AS n FROM stale_replicas WHERE cluster_id = $1").bind(purged);
    assert_eq!(
        (db.cluster_row(purged).await.unwrap(), db.one::<CountRow>(stale).await.unwrap().unwrap().0),
        (None, 1)
    );
    after.stop().await;
}

async fn listed_cells(harness: &Harness) -> Vec<(CellId, String, CellState)> {
    let cells = harness.manager.state.db.cells().await.unwrap();
    cells.into_iter().map(|cell| (cell.id, cell.name.to_string(), cell.state)).collect()
}

/// Returns the entry of [`listed_cells`] for a removed cell to which rows still refer.
fn retired_cell(cell: CellId) -> (CellId, String, CellState) {
    (cell, format!("removed-{}", cell.as_uuid().simple()), CellState::Lost)
}

async fn a_removed_cell_leaves_with_its_last_replica(site: &mut Site) {
    let harness = Harness::start(site.database()).await;
    let state = &harness.manager.state;
    let id = confirmed_cluster(&harness, harness.organization("red").await.id, "shop").await;
    let cell = listed_cells(&harness).await[0].0;
    state.db.remove_fleet_member(FleetMemberId::from_uuid(*cell.as_uuid()), true).await.unwrap();
    assert_eq!(listed_cells(&harness).await, [retired_cell(cell)]);
    manager_lifecycle::feed_reader::catch_up(state).await.unwrap();
    let mut events = state.observed.subscribe();

    // Nothing can ever delete this stale replica, because the cell's certificate is refused.
    state.db.mark_replica_stale(id, cell).await.unwrap();
    assert!(listed_cells(&harness).await.is_empty());
    assert!(state.db.cell_api_addresses().await.unwrap().is_empty());
    assert!(state.db.stale_replicas(None).await.unwrap().is_empty());

    let operator = harness.operator_token().await;
    let status = harness.send(&operator, "GET", "/api/v1/fleet/status", None).await.body;
    assert!(!status.to_string().contains("removed-"), "{status}");
    let event = tokio::time::timeout(std::time::Duration::from_secs(30), events.recv()).await;
    let unfollowed = manager_lifecycle::observe::CellEvent::Disconnected(cell);
    assert_eq!(event.expect("the manager still dials the cell").unwrap(), unfollowed);

    // A purge does not wait for the cell, and its receipt still lists the replica.
    let cluster = state.db.cluster_row(id).await.unwrap().unwrap().cluster;
    let before_removal = manager_lifecycle::replication::maintenance::before_removal(state, &cluster);
    assert!(!before_removal.await.unwrap());
    assert_eq!(state.db.stale_replicas(Some(id)).await.unwrap().len(), 1);
    harness.stop().await;
}

async fn removed_cells_stay_removed_after_a_restore(site: &mut Site) {
    for is_drained in [true, false] {
        let config = site.config(None);
        let source = Harness::start_with(config.clone()).await;
        let state = &source.manager.state;
        let red = source.organization("red").await.id;
        let id = confirmed_cluster(&source, red, "shop").await;
        let old_cell = state.db.cells().await.unwrap()[0].id;
        backups::back_up(state).await.unwrap();
        let old_dump = state.db.dump().await.unwrap().bytes;

        // After the dump, the cell is removed and another one takes its name.
        let new_cell = CellId::generate();
        let nowhere = "127.0.0.1:1".parse().unwrap();
        state.db.upsert_cell(new_cell, &"second".parse().unwrap(), nowhere, nowhere, 10).await.unwrap();
        if is_drained {
            run(&source, sql("UPDATE cluster_replicas SET cell_id = $1").bind(new_cell)).await;
            state.db.bump_generation(id).await.unwrap();
        }
        let member = FleetMemberId::from_uuid(*old_cell.as_uuid());
        assert!(state.db.remove_fleet_member(member, !is_drained).await.unwrap());
        state.db.upsert_cell(new_cell, &"nowhere".parse().unwrap(), nowhere, nowhere, 10).await.unwrap();
        journal::sync(state).await.unwrap();
        source.stop().await;

        let target = site.config(Some(&config));
        restore(&target.database, &old_dump).await;
        let restored = Harness::start_with(target).await;
        let mut expected = vec![(new_cell, "nowhere".to_owned(), CellState::Active)];
        expected.extend((!is_drained).then(|| retired_cell(old_cell)));
        assert_eq!(listed_cells(&restored).await, expected, "drained: {is_drained}");
        let row = restored.manager.state.db.cluster_row(id).await.unwrap().unwrap();
        assert!(row.cluster.cells.contains(if is_drained { &new_cell } else { &old_cell }), "{row:?}");
        restored.stop().await;
    }
}

async fn removed_cells_stay_removed_after_adoption_and_restart(site: &mut Site) {
    let before = Harness::start(site.config(None).database).await;
    let id = confirmed_cluster(&before, before.organization("red").await.id, "shop").await;
    let cell = listed_cells(&before).await[0].0;
    let held = send(&before, id).await;
    before.stop().await;

    let database = site.config(None).database;
    let after = Harness::start(database.clone()).await;
    let member = FleetMemberId::from_uuid(*cell.as_uuid());
    after.manager.state.db.remove_fleet_member(member, true).await.unwrap();
    assert_eq!(adopt(&after, CellId::generate(), &held).await, Adoption::Adopted);
    assert_eq!(listed_cells(&after).await, [retired_cell(cell)]);
    after.stop().await;
    let restarted = Harness::start(database).await;
    assert_eq!(listed_cells(&restarted).await, [retired_cell(cell)]);
    restarted.stop().await;
}
