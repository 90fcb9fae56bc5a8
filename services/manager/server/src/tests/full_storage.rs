//! Tests a manager whose storage is full.

use axum::response::IntoResponse;
use dev_testkit::{S3Server, TestPostgres};
use fleet_model::fleet::BackupSettings;
use manager_core::config::ManagerConfig;
use manager_core::problem::ApiError;
use manager_db::{DatabaseUrl, ManagerDb, sql};
use manager_lifecycle::driver::DriveError;
use manager_recovery::disaster_recovery::backups;
use manager_recovery::disaster_recovery::restore::{RecoverOptions, recover_fleet};
use manager_recovery::journal;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use serde_json::json;

use super::Harness;

const ORGANIZATIONS: &str = "/api/v1/organizations";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server; run `cargo xtask test --system`"]
async fn a_full_bucket_fails_only_backups_and_loses_no_change() {
    base_net::tls::install_crypto_provider();
    let s3 = S3Server::start([127, 0, 0, 1].into(), &[]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let config = |name: &str| ManagerConfig {
        backup: Some(BackupSettings {
            url: s3.url(),
            options: s3.options(),
            retention_seconds: 3600,
            max_bytes_per_cluster: None,
            flush_interval_seconds: None,
            relay_dedicated_cells: false,
        }),
        backup_credentials: s3.credentials(),
        ..Harness::config(DatabaseUrl::Sqlite(dir.path().join(name)))
    };
    let harness = Harness::start_with(config("first.db")).await;
    let state = &harness.manager.state;
    let operator = harness.operator_token().await;
    let dump_path = backups::back_up(state).await.unwrap().path;
    // With 24 more dumps, the oldest one has expired. They are older than the real one, and are never read.
    let mut options = s3.options();
    options.extend(s3.credentials());
    let store = base_object_store::open(&s3.url(), &options).unwrap();
    let old_dump = |created_ms: u32| {
        Path::from(format!("{}/{:020}-{created_ms}", dump_path.rsplit_once('/').unwrap().0, 0))
    };

    for (name, error) in
        [("red", "QuotaExceeded 403 Forbidden"), ("blue", "XMinioStorageFull 507 Insufficient Storage")]
    {
        for created_ms in 1..=24 {
            store.put(&old_dump(created_ms), "old".into()).await.unwrap();
        }
        s3.set_put_error(Some(error)).unwrap();
        harness.send(&operator, "POST", ORGANIZATIONS, Some(json!({"name": name}))).await.expect_status(201);
        let refusal = harness.send(&operator, "POST", "/api/v1/fleet/backups", None).await.expect_status(409);
        assert!(refusal.text("detail").starts_with("the bucket is full; free up space"), "{refusal:?}");
        assert!(store.head(&old_dump(1)).await.is_err(), "the expired dump still takes space");
        s3.set_put_error(None).unwrap();
    }
    journal::sync(state).await.unwrap();
    let now = harness.now();
    harness.stop().await;

    // The failed writes have left gaps between the numbers of the segments, but no change is missing.
    recover_fleet(&config("second.db"), RecoverOptions::default(), now).await.unwrap();
    let db = ManagerDb::open(&config("second.db").database).await.unwrap();
    assert_eq!(db.organizations("", 10).await.unwrap().len(), 2);
    db.close().await;
}

/// Makes writes to the tables whose names match a pattern in `test.full_tables` fail as they do on a full disk.
const SIMULATE_FULL_DISK: &str = r"
    CREATE SCHEMA test;
    CREATE TABLE test.full_tables (pattern TEXT);
    CREATE FUNCTION test.check_space() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF EXISTS (SELECT 1 FROM test.full_tables WHERE TG_TABLE_NAME::text LIKE pattern) THEN
            RAISE disk_full;
        END IF;
        RETURN NULL;
    END $$;
    SELECT format('CREATE TRIGGER check_space AFTER INSERT OR UPDATE OR DELETE ON %I
        FOR EACH ROW EXECUTE FUNCTION test.check_space()', tablename) FROM pg_tables WHERE schemaname = 'public'
    \gexec
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn a_full_postgresql_refuses_whole_changes_and_serves_reads() {
    let mut postgres = TestPostgres::start().unwrap();
    let url = postgres.database().unwrap();
    let harness = Harness::start(url.parse().unwrap()).await;
    let db = &harness.manager.state.db;
    let red = harness.organization("red").await.id;
    let id = harness.cluster(red, "shop").await;
    let session = harness.member("red", "ann@red.example", "admin").await;
    postgres.run_script(&url, SIMULATE_FULL_DISK).unwrap();
    let path = format!("{ORGANIZATIONS}/red/clusters/shop");

    // First the disk fills up at the last statement of the deletion, and then no write succeeds.
    for pattern in ["operations", "%"] {
        db.run(sql("INSERT INTO test.full_tables VALUES ($1)").bind(pattern)).await.unwrap();
        // The session is due to be extended.
        harness.advance(600);
        let refusal = harness.send(&session, "DELETE", &path, None).await.expect_status(507);
        assert!(refusal.text("detail").ends_with("the operator must free up space"), "{refusal:?}");
        let cluster = harness.send(&session, "GET", &path, None).await.expect_status(200);
        assert_eq!(cluster.text("state"), "ready", "{pattern}");
    }
    let failed_step = DriveError::Db(db.bump_generation(id).await.unwrap_err());
    assert_eq!(ApiError::from(failed_step).into_response().status().as_u16(), 507);

    db.run(sql("DELETE FROM test.full_tables")).await.unwrap();
    let deletion = harness.send(&session, "DELETE", &path, None).await;
    assert!(deletion.status.is_success(), "{deletion:?}");
    harness.stop().await;
}
