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

/// Creates the StorageVersionMigration `m`, and lets it start.
fn start_migration(group: &str, plural: &str) -> ControllerFixture<StorageMigrationController> {
    let mut fixture = setup("false").in_version(37);
    fixture.put(res::MIGRATIONS, "m", json!({"spec": {"resource": {"group": group, "resource": plural}}}));
    fixture.reconcile_until_idle();
    fixture
}

fn state(fixture: &ControllerFixture<StorageMigrationController>) -> String {
    let conditions = &fixture.read(res::MIGRATIONS, "m")["status"]["conditions"];
    let current = conditions.as_array().unwrap().iter().filter(|condition| condition["status"] == "True");
    current.filter_map(|condition| condition["type"].as_str()).collect()
}

#[test]
fn a_migration_drops_the_old_versions_only_if_it_succeeds() {
    for (outcome, stored) in [("Succeeded", json!(["v1"])), ("Failed", json!(["v0", "v1"]))] {
        let mut fixture = start_migration("batch", "jobs");
        assert_eq!(state(&fixture), "Running");
        if outcome == "Failed" {
            fixture.reject_next("patch", res::JOBS);
        }

        fixture.advance(70);
        assert!(fixture.reconcile(res::MIGRATIONS, "m").starts_with(MIGRATES));
        fixture.reconcile(res::MIGRATIONS, "m");
        assert_eq!(state(&fixture), outcome);
        assert_eq!(fixture.read(res::DEFINITIONS, NAME)["status"]["storedVersions"], stored);
    }
}

#[test]
fn a_built_in_resource_migrates_at_once_and_an_unknown_one_fails_after_a_minute() {
    assert_eq!(state(&start_migration("", "secrets")), "Succeeded");

    let mut fixture = start_migration("", "nothings");
    for (seconds, expected) in [(59, "Running"), (1, "Failed")] {
        fixture.advance(seconds);
        fixture.reconcile(res::MIGRATIONS, "m");
        assert_eq!(state(&fixture), expected);
    }
}
