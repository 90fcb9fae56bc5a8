use serde_json::{Value, json};

use super::*;
use crate::scene::{Scene, at};

/// On 2027-01-15 at 08:00, with a token of some years.
fn scene(labels: Value) -> Scene<LegacyTokenCleaner> {
    let mut scene = Scene::new(LegacyTokenCleaner::default());
    scene.put(res::SERVICE_ACCOUNTS, "robot", json!({"secrets": [{"name": "s"}]}));
    let metadata = json!({"creationTimestamp": at(-3 * PERIOD_SECONDS), "labels": labels,
        "annotations": {crate::tokens::ACCOUNT_NAME: "robot"}});
    scene.put(res::SECRETS, "s", json!({"type": crate::tokens::TYPE, "metadata": metadata}));
    scene
}

#[test]
fn a_token_is_invalidated_after_a_year_and_deleted_after_another() {
    for (labels, wanted) in [
        (json!({}), "patch secrets s"),
        (json!({LAST_USED: "2026-01-15"}), "again in 57600s"),
        (json!({LAST_USED: "2026-01-14"}), "patch secrets s"),
        (json!({INVALID_SINCE: "2026-01-15"}), "again in 57600s"),
        (json!({INVALID_SINCE: "2026-01-14"}), "delete secrets s"),
        (json!({INVALID_SINCE: "2025-01-01", LAST_USED: "2026-01-15"}), "again in 57600s"),
        (json!({INVALID_SINCE: "nonsense"}), "patch secrets s"),
    ] {
        assert_eq!(scene(labels.clone()).round(res::SECRETS, "s"), wanted, "{labels}");
    }
}

#[test]
fn a_token_that_is_used_mounted_or_not_listed_stays() {
    let mut used = scene(json!({}));
    used.edit_unseen(res::SECRETS, "s", json!({"metadata": {"labels": {LAST_USED: "2027-01-15"}}}));
    assert_eq!(used.round(res::SECRETS, "s"), "patch secrets s, failed 409");
    let mut scene = scene(json!({}));
    scene.put(res::PODS, "p", json!({"spec": {"volumes": [{"secret": {"secretName": "s"}}]}}));
    assert_eq!(scene.round(res::SECRETS, "s"), "again in 86400s");
    scene.put(res::SERVICE_ACCOUNTS, "robot", json!({}));
    assert_eq!(scene.round(res::SECRETS, "s"), "");
}
