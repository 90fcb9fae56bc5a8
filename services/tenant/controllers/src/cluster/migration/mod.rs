//! Moves custom objects to their definition's storage version, and then takes the others off `storedVersions`.
//!
//! This is the work of KEP-4192, whose API 1.36 does not serve by default. It is asked for by the annotation
//! `roadstead.dev/migrate-storage: "true"` on the definition and never done unasked: a conversion may lose fields, and
//! the old version may be the owner's way back.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::{Gvr, Status};
use api_reconcile::{Action, PatchKind, Plan};
use serde_json::json;

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, Controller, Key, Now};
use crate::draft::Draft;
use crate::references::mentions;
use crate::world::World;

const MIGRATE: &str = "roadstead.dev/migrate-storage";
/// Longer than a request may take: none that would still store the former version is under way after it.
const SETTLE: Duration = Duration::from_secs(70);

#[derive(Default)]
pub struct StorageMigration {
    /// By definition: its revision, and when that was first seen.
    seen: BTreeMap<Key, (u64, Duration)>,
    /// By definition: why the last attempt failed.
    failures: BTreeMap<Key, String>,
}

impl Controller for StorageMigration {
    fn name(&self) -> &'static str {
        "storage-version-migrator-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::DEFINITIONS]
    }
    fn workers(&self) -> usize {
        1
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        if mentions(change.object, MIGRATE) {
            wake(Key::of(change.of, change.object));
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let (seen, failure) = (self.seen.remove(key), self.failures.remove(key));
        let mut plan = Plan::nothing();
        let Some(definition) = Draft::at(world, key) else { return plan };
        let Some(of) = target(&definition) else { return plan };
        let revision = definition.object.header.revision;
        // After a failure the wait begins anew, since each attempt goes through all objects.
        let since =
            seen.filter(|(seen, _)| *seen == revision && failure.is_none()).map_or(now.mono, |(_, at)| at);
        self.seen.insert(key.clone(), (revision, since));
        plan.actions.extend(failure.map(|why| definition.warning("StorageVersionMigrationFailed", why)));
        if now.mono < since + SETTLE {
            plan.again(since + SETTLE - now.mono);
            return plan;
        }
        plan.push(Action::Rewrite { of: of.clone() });
        // At this revision only: the storage version may have changed while objects were written.
        plan.push(Action::Patch {
            of: world.catalog().get(key.of).gvr.clone(),
            subresource: Some("status"),
            namespace: None,
            name: key.name.to_string(),
            kind: PatchKind::Merge,
            patch: json!({"metadata": {"resourceVersion": revision.to_string()}, "status": {"storedVersions": [of.version]}}),
        });
        plan.push(
            definition.normal(
                "StorageVersionMigrationSucceeded",
                format!("all objects are stored as {}", of.version),
            ),
        );
        plan
    }

    fn failed(&mut self, key: &Key, status: &Status) {
        self.failures.insert(key.clone(), status.message.clone());
    }
}

/// The resource in its storage version, if a migration is asked for and there is something to migrate.
fn target(definition: &Draft<'_>) -> Option<Gvr> {
    let storage = definition.get_array("spec.versions").iter().find(|version| version["storage"] == true)?;
    let version = storage["name"].as_str()?;
    let (plural, group) = definition.name().split_once('.')?;
    let is_due = definition.annotation(MIGRATE) == Some("true")
        && !definition.is_deleting()
        && definition.get_array("status.storedVersions").iter().any(|stored| stored != version);
    is_due.then(|| Gvr {
        group: group.to_owned().into(),
        version: version.to_owned().into(),
        resource: plural.to_owned().into(),
    })
}
