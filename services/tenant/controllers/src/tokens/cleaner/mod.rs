//! Invalidates a token that its account lists in `secrets` after a year without use, and deletes it after another.
//!
//! Those are the tokens that releases before 1.24 made unasked, and that come along with imported workloads. One that
//! is not listed, or that a pod refers to, is never touched. Use has been recorded for as long as a cluster has had
//! such tokens, so upstream's ConfigMap that says since when is not needed.

#[cfg(test)]
mod tests;

use std::time::Duration;

use api_reconcile::{Action, Deletion, PatchKind, Plan};
use base_clock::Timestamp;
use serde_json::json;

use super::{account_of, wake_secrets};
use crate::agenda::Timers;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, Controller, Key, Now};
use crate::convert;
use crate::draft::Draft;
use crate::references::{References, mentions};
use crate::world::World;

const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const DAY_SECONDS: i64 = 24 * 3600;
/// Upstream's `--legacy-service-account-token-clean-up-period`.
const PERIOD_SECONDS: i64 = 365 * DAY_SECONDS;

#[derive(Default)]
pub struct LegacyTokenCleaner {
    /// By account.
    secrets: References,
}

impl Controller for LegacyTokenCleaner {
    fn name(&self) -> &'static str {
        "legacy-service-account-token-cleaner"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::SECRETS, res::SERVICE_ACCOUNTS, res::PODS]
    }
    fn timers(&self, _world: &World, _now: Now) -> Timers {
        Timers::Stored
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        wake_secrets(&mut self.secrets, change, wake);
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let Some(secret) = world.at(key).filter(|secret| !world.is_deleting(secret)) else {
            return Plan::nothing();
        };
        let account = account_of(secret).and_then(|account| Draft::at(world, &account));
        if !account
            .is_some_and(|account| account.get_array("secrets").iter().any(|one| one["name"] == *key.name))
        {
            return Plan::nothing();
        }
        let wait = |seconds: i64| Plan {
            actions: Vec::new(),
            again_after: Some(Duration::from_secs(seconds.min(PERIOD_SECONDS).unsigned_abs())),
        };
        let end_of_day = |label: &str| {
            let start: Timestamp = format!("{}T00:00:00Z", secret.header.labels.get(label)?).parse().ok()?;
            Some(start.as_second() + DAY_SECONDS)
        };
        let invalid_since = end_of_day(INVALID_SINCE);
        let latest = end_of_day(LAST_USED)
            .into_iter()
            .chain(invalid_since)
            .fold(secret.header.created.as_second(), i64::max);
        let left = latest + PERIOD_SECONDS - now.wall.as_second();
        if left > 0 {
            return wait(left);
        }
        // By its name in any field: a pod has a dozen ways to refer to a Secret, and a false match only keeps it.
        let quoted = format!("\"{}\"", key.name);
        if world.within(res::PODS, &key.namespace).any(|pod| mentions(pod, &quoted)) {
            return wait(DAY_SECONDS);
        }
        // At this revision only, since a use changes it.
        let resource_version = Some(secret.header.revision.to_string());
        let today = now.wall.strftime("%F").to_string();
        Plan::of(vec![match invalid_since {
            Some(_) => Action::Delete(Deletion {
                resource_version,
                ..convert::deletion(world, res::SECRETS, secret)
            }),
            None => Action::Patch {
                of: world.catalog().get(res::SECRETS).gvr.clone(),
                subresource: None,
                namespace: Some(key.namespace.to_string()),
                name: key.name.to_string(),
                kind: PatchKind::Merge,
                patch: json!({"metadata": {"resourceVersion": resource_version, "labels": {INVALID_SINCE: today}}}),
            },
        }])
    }
}
