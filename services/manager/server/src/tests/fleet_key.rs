//! Tests the rotation of the fleet key with two managers, and a recovery from the bucket after each of its steps.
//! `tests/tests/fleet_key.rs` kills real processes.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base_ids::{CellId, ClusterId, OrgId};
use fleet_pki::{BackupKeyWrapper, FleetKey, add_fleet_key, remove_old_fleet_keys};
use manager_core::config::ManagerConfig;
use manager_core::error::ManagerError;
use manager_core::{authority, settings};
use manager_db::{DatabaseUrl, DocumentOwner, ManagerDb};
use manager_events::webhooks::{StoredWebhook, secret_context};
use manager_lifecycle::receipts::ReceiptSigner;
use manager_lifecycle::routing::canary_id;
use manager_operations::fleet_key;
use manager_recovery::disaster_recovery::backups;
use manager_recovery::disaster_recovery::restore::{RecoverOptions, recover_fleet};
use manager_recovery::{RecoveryError, journal};
use serde_json::json;
use tempfile::TempDir;

use super::recovery::{Site, bucket};
use super::{Harness, TestCredentials, TestResponse};

scenarios!(with_site: the_bucket_can_be_recovered_after_each_step_of_a_rotation);

const BACKUP_KEY: [u8; 32] = [7; 32];

struct RotatingFleet {
    /// The key files. The first one also stands for the operator's copy.
    files: [PathBuf; 2],
    managers: [Harness; 2],
    operator: TestCredentials,
    admin: TestCredentials,
    organization: OrgId,
    cluster: ClusterId,
    dir: TempDir,
}

impl RotatingFleet {
    async fn start(site: &mut Site) -> RotatingFleet {
        let dir = tempfile::tempdir().unwrap();
        let files = ["first.key", "second.key"].map(|name| dir.path().join(name));
        let first = ManagerConfig {
            fleet_key: FleetKey::create(&files[0]).unwrap(),
            backup_version_retention: Some(Duration::from_secs(30 * 86_400)),
            ..site.config(None)
        };
        fs::copy(&files[0], &files[1]).unwrap();
        let second = ManagerConfig {
            fleet_key: FleetKey::load(&files[1]).unwrap(),
            backup: first.backup.clone(),
            ..Harness::config(first.database.clone())
        };
        let managers =
            [Box::pin(Harness::start_with(first)).await, Box::pin(Harness::start_with(second)).await];

        let harness = &managers[0];
        let operator = harness.operator_token().await;
        let organization = harness.organization("red").await.id;
        let admin = harness.member("red", "ann@example.com", "admin").await;
        let webhook =
            json!({"name": "hook", "url": "https://127.0.0.1:1/", "events": ["operation.succeeded"]});
        harness
            .send(&admin, "POST", "/api/v1/organizations/red/webhooks", Some(webhook))
            .await
            .expect_status(201);

        let cluster = harness.cluster(organization, "shop").await;
        let config = &harness.manager.state.config;
        let prefix = bucket(config).join(cluster.to_string());
        fs::create_dir(&prefix).unwrap();
        fs::write(prefix.join("key"), config.fleet_key.wrap(cluster, &BACKUP_KEY).unwrap()).unwrap();
        backups::back_up(&harness.manager.state).await.unwrap();
        RotatingFleet { files, managers, operator, admin, organization, cluster, dir }
    }

    async fn post(&self, action: &str, body: serde_json::Value) -> TestResponse {
        self.managers[0]
            .send(&self.operator, "POST", &format!("/api/v1/fleet/key/{action}"), Some(body))
            .await
    }

    /// Does at once what each manager does within seconds.
    async fn refresh_managers(&self) {
        for harness in &self.managers {
            settings::reload(&harness.manager.state).await.unwrap();
            fleet_key::report(&harness.manager.state).await.unwrap();
        }
    }

    /// Returns the values that must never change, as the second manager computes them.
    async fn stable_values(&self, cell: CellId) -> (String, ClusterId) {
        let harness = &self.managers[1];
        let setup =
            harness.send(&self.admin, "GET", "/api/v1/organizations/red/cloud-account-setup", None).await;
        (setup.text("external_id"), canary_id(&harness.manager.state.config.fleet_key, cell))
    }

    /// Recovers from nothing but the bucket and `key_file`, and reads one secret of each kind.
    async fn recover(&self, key_file: &Path) -> Result<(), RecoveryError> {
        let live = &self.managers[0].manager.state;
        journal::sync(live).await?;

        let scratch = tempfile::tempdir_in(self.dir.path()).unwrap();
        let database = DatabaseUrl::Sqlite(scratch.path().join("recovered.db"));
        let key = FleetKey::load(key_file).unwrap();
        let config =
            ManagerConfig { database: database.clone(), fleet_key: key.clone(), ..live.config.clone() };
        recover_fleet(&config, RecoverOptions::default(), live.now()).await?;

        authority::init_fleet(&database, &key, None).await.unwrap();
        let db = ManagerDb::open(&database).await.unwrap();
        ReceiptSigner::open(&db, &key).await.unwrap();
        let owner = DocumentOwner::Organization(self.organization);
        let webhook = db.document::<StoredWebhook>(owner, "hook").await.unwrap().unwrap().value;
        webhook.secret.decrypt(&key, &secret_context(self.organization)).unwrap();
        db.close().await;

        let wrapped = fs::read(bucket(&config).join(format!("{}/key", self.cluster))).unwrap();
        assert_eq!(*key.unwrap(self.cluster, &wrapped).unwrap().key, BACKUP_KEY);
        Ok(())
    }
}

async fn the_bucket_can_be_recovered_after_each_step_of_a_rotation(site: &mut Site) {
    let fleet = Box::pin(RotatingFleet::start(site)).await;
    let state = &fleet.managers[0].manager.state;
    let [key_file, second_file] = &fleet.files;
    let recover = async |file: &Path| Box::pin(fleet.recover(file)).await;
    let cell = CellId::generate();
    let stable_values = fleet.stable_values(cell).await;
    let outdated_copy = fleet.dir.path().join("outdated.key");
    fs::copy(key_file, &outdated_copy).unwrap();

    // A key that one manager lacks is not used.
    let key_id = add_fleet_key(key_file).unwrap();
    let refusal = fleet.post("rotate", json!({"key_id": key_id})).await.expect_status(409);
    assert!(refusal.text("detail").contains(fleet.managers[1].manager.state.config.name.as_str()));
    recover(&outdated_copy).await.unwrap();

    fs::copy(key_file, second_file).unwrap();
    fleet.refresh_managers().await;
    fleet.post("rotate", json!({"key_id": key_id})).await.expect_status(202);
    fleet.refresh_managers().await;
    // The holder of the lease may take some of the steps.
    loop {
        recover(key_file).await.unwrap();
        if !fleet_key::advance(state).await.unwrap() {
            break;
        }
    }
    assert_eq!(fleet.managers[0].metric("roadstead_fleet_key_rotation_running").await.to_string(), "0");
    assert!(recover(&outdated_copy).await.is_err(), "an outdated key must not recover an outdated state");
    let outdated = FleetKey::load(&outdated_copy).unwrap();
    let followed = manager_core::fleet_key::follow(&state.db, &outdated).await;
    assert_matches!(followed, Err(ManagerError::WrongFleetKey));

    let refusal = fleet.post("retire", json!({})).await.expect_status(409).text("detail");
    assert!(refusal.contains("dumps of the database") && refusal.contains("signed record: 1"), "{refusal}");
    assert!(refusal.contains("old versions in the bucket"), "{refusal}");
    let generation = state.db.cluster_row(fleet.cluster).await.unwrap().unwrap().generation;
    state.db.confirm_assignment(fleet.cluster, generation, state.now()).await.unwrap();

    // A rollback of the cluster's prefix brings back a key that the rotation has passed.
    let key_object = bucket(&state.config).join(format!("{}/key", fleet.cluster));
    fs::write(key_object, outdated.wrap(fleet.cluster, &BACKUP_KEY).unwrap()).unwrap();
    fleet.post("retire", json!({"delete_old_dumps": true})).await.expect_status(200);
    recover(key_file).await.unwrap();

    assert_eq!(remove_old_fleet_keys(key_file, &key_id).unwrap().len(), 1);
    recover(key_file).await.unwrap();
    fs::copy(key_file, second_file).unwrap();
    fleet.refresh_managers().await;
    let status = fleet.managers[1].send(&fleet.operator, "GET", "/api/v1/fleet/key", None).await;
    assert_eq!((status.body["keys"].as_array().unwrap().len(), status.text("active_key")), (1, key_id));
    assert_eq!(fleet.stable_values(cell).await, stable_values);

    for harness in fleet.managers {
        harness.stop().await;
    }
}
