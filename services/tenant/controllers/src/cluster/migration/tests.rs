use serde_json::json;

use super::*;
use crate::test_fixture::ControllerFixture;

/// Uses the name of a built-in resource, so that the fixture can store objects of this CRD.
const NAME: &str = "jobs.batch";
const MIGRATES: &str = "rewrite, patch customresourcedefinitions/status jobs.batch";

fn setup(requested: &str) -> ControllerFixture<StorageMigrationController> {
    let mut fixture = ControllerFixture::new(StorageMigrationController::default());
    let definition = json!({"metadata": {"annotations": {MIGRATE_ANNOTATION: requested}},
        "spec": {"versions": [{"name": "v0"}, {"name": "v1", "storage": true}]}, "status": {"storedVersions": ["v0", "v1"]}});
    fixture.put(res::DEFINITIONS, NAME, definition);
    fixture.put(res::JOBS, "a", json!({}));
    fixture.reconcile_until_idle();
    fixture
}

#[test]
fn migrates_on_request_after_delay() {
    for (requested, rounds) in [("true", ["again in 1s", MIGRATES, ""]), ("false", [""; 3])] {
        let mut fixture = setup(requested);
        for (seconds, expected) in [69, 1, 0].into_iter().zip(rounds) {
            fixture.advance(seconds);
            assert_eq!(fixture.reconcile_without_sync(res::DEFINITIONS, NAME), expected);
        }
    }
}

#[test]
fn keeps_stored_versions_if_migration_fails() {
    for code in [403, 409] {
        let mut fixture = setup("true");
        fixture.advance(70);
        match code {
            403 => fixture.reject_next("patch", res::JOBS),
            _ => fixture.edit_without_sync(
                res::DEFINITIONS,
                NAME,
                json!({"spec": {"versions": [{"name": "v0", "storage": true}]}}),
            ),
        }
        assert_eq!(fixture.reconcile(res::DEFINITIONS, NAME), format!("{MIGRATES}, failed {code}"));
        assert_eq!(fixture.reconcile(res::DEFINITIONS, NAME), "again in 70s");
        assert_eq!(fixture.read(res::DEFINITIONS, NAME)["status"]["storedVersions"], json!(["v0", "v1"]));
        assert!(fixture.events[0].starts_with("StorageVersionMigrationFailed"));
    }
}
