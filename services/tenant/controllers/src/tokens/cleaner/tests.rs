use serde_json::{Value, json};

use super::*;
use crate::test_fixture::{ControllerFixture, timestamp_at};

/// Creates a three-year-old token. The current time is 2027-01-15 08:00.
fn setup(labels: Value) -> ControllerFixture<LegacyTokenCleaner> {
    let mut fixture = ControllerFixture::new(LegacyTokenCleaner::default());
    fixture.put(res::SERVICE_ACCOUNTS, "robot", json!({"secrets": [{"name": "s"}]}));
    let metadata = json!({"creationTimestamp": timestamp_at(-3 * PERIOD_SECONDS), "labels": labels,
        "annotations": {crate::tokens::ACCOUNT_NAME: "robot"}});
    fixture.put(res::SECRETS, "s", json!({"type": crate::tokens::TOKEN_SECRET_TYPE, "metadata": metadata}));
    fixture
}

#[test]
fn a_token_is_invalidated_after_a_year_and_deleted_after_another() {
    for (labels, expected) in [
        (json!({}), "patch secrets s"),
        (json!({LAST_USED: "2026-01-15"}), "again in 57600s"),
        (json!({LAST_USED: "2026-01-14"}), "patch secrets s"),
        (json!({INVALID_SINCE: "2026-01-15"}), "again in 57600s"),
        (json!({INVALID_SINCE: "2026-01-14"}), "delete secrets s"),
        (json!({INVALID_SINCE: "2025-01-01", LAST_USED: "2026-01-15"}), "again in 57600s"),
        (json!({INVALID_SINCE: "nonsense"}), "patch secrets s"),
    ] {
        assert_eq!(setup(labels.clone()).reconcile(res::SECRETS, "s"), expected, "{labels}");
    }
}

#[test]
fn a_token_that_is_used_mounted_or_not_listed_stays() {
    let mut used = setup(json!({}));
    used.edit_without_sync(res::SECRETS, "s", json!({"metadata": {"labels": {LAST_USED: "2027-01-15"}}}));
    assert_eq!(used.reconcile(res::SECRETS, "s"), "patch secrets s, failed 409");
    let mut fixture = setup(json!({}));
    fixture.put(res::PODS, "p", json!({"spec": {"volumes": [{"secret": {"secretName": "s"}}]}}));
    assert_eq!(fixture.reconcile(res::SECRETS, "s"), "again in 86400s");
    fixture.put(res::SERVICE_ACCOUNTS, "robot", json!({}));
    assert_eq!(fixture.reconcile(res::SECRETS, "s"), "");
}
