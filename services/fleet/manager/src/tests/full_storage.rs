//! Tests a manager whose storage is full.

use dev_testkit::S3Server;
use fleet_model::fleet::BackupSettings;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use serde_json::json;

use super::Harness;
use crate::db::ManagerDb;
use crate::recovery::{backups, journal};
use crate::{DatabaseUrl, ManagerConfig, RecoverOptions, recover_fleet};

const ORGANIZATIONS: &str = "/api/v1/organizations";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_bucket_fails_only_backups_and_loses_no_change() {
    base_net::tls::install_crypto_provider();
    let (s3, dir) = (S3Server::start([127, 0, 0, 1].into(), &[]).unwrap(), tempfile::tempdir().unwrap());
    let config = |name: &str| ManagerConfig {
        backup: Some(BackupSettings {
            url: s3.url(),
            options: s3.options(),
            retention_seconds: 3600,
            max_bytes_per_cluster: None,
        }),
        backup_credentials: s3.credentials(),
        ..Harness::config(DatabaseUrl::Sqlite(dir.path().join(name)))
    };
    let harness = Harness::start_with(config("first.db")).await;
    let (state, operator) = (&harness.manager.state, harness.operator_token().await);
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
        let refusal = harness.send(&operator, "POST", "/api/v1/fleet/backups", None).await.expect_status(503);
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
