use serde_json::json;

use super::*;
use crate::scene::Scene;

/// The definition's objects are ones that a scene can hold.
const NAME: &str = "jobs.batch";
const MIGRATES: &str = "rewrite, patch customresourcedefinitions/status jobs.batch";

fn scene(asked: &str) -> Scene<StorageMigration> {
    let mut scene = Scene::new(StorageMigration::default());
    let definition = json!({"metadata": {"annotations": {MIGRATE: asked}},
        "spec": {"versions": [{"name": "v0"}, {"name": "v1", "storage": true}]}, "status": {"storedVersions": ["v0", "v1"]}});
    scene.put(res::DEFINITIONS, NAME, definition);
    scene.put(res::JOBS, "a", json!({}));
    scene.settle();
    scene
}

#[test]
fn a_migration_is_made_when_asked_for_and_old_writes_have_ended() {
    for (asked, rounds) in [("true", ["again in 1s", MIGRATES, ""]), ("false", [""; 3])] {
        let mut scene = scene(asked);
        for (seconds, wanted) in [69, 1, 0].into_iter().zip(rounds) {
            scene.advance(seconds);
            assert_eq!(scene.round_unseen(res::DEFINITIONS, NAME), wanted);
        }
    }
}

#[test]
fn old_versions_stay_listed_unless_all_went_well() {
    for code in [403, 409] {
        let mut scene = scene("true");
        scene.advance(70);
        match code {
            403 => scene.refuse("patch", res::JOBS),
            _ => scene.edit_unseen(
                res::DEFINITIONS,
                NAME,
                json!({"spec": {"versions": [{"name": "v0", "storage": true}]}}),
            ),
        }
        assert_eq!(scene.round(res::DEFINITIONS, NAME), format!("{MIGRATES}, failed {code}"));
        assert_eq!(scene.round(res::DEFINITIONS, NAME), "again in 70s");
        assert_eq!(scene.read(res::DEFINITIONS, NAME)["status"]["storedVersions"], json!(["v0", "v1"]));
        assert!(scene.events[0].starts_with("StorageVersionMigrationFailed"));
    }
}
