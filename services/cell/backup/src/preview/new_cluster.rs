//! Builds the state in which a fork starts, so that its preview plans against the same objects as the fork itself.
//! [`RestoreGate`](crate::RestoreGate) keeps the fork's controllers from adding to them.

use api_machinery::Object;
use base_clock::Timestamp;
use store_mvcc::{EntryMap, KeySpace, KeySpaceLimits, StoreKey, Term};
use tenant_registry::bootstrap::{self, BootstrapOptions};

/// Returns a cluster with only the default objects, and with the Service range of `source`. It has no keys, because no
/// plan reads them.
pub(super) fn like(source: &EntryMap, limits: KeySpaceLimits, now: Timestamp) -> KeySpace {
    let options = BootstrapOptions {
        now,
        keys: Vec::new(),
        client_ca_pem: String::new(),
        front_proxy_ca_pem: String::new(),
        defaults: tenant_auth::policy::default_objects(),
        dual_stack: false,
    };
    let command = match service_range(source).and_then(|range| range.parse().ok()) {
        Some(range) => bootstrap::command_with_service_range(&options, range),
        None => bootstrap::command(&options),
    };
    let command = command.expect("the default objects are of built-in resources");

    // As in a real cluster, the default objects are written before the plan's limit applies.
    let space = KeySpace::new(KeySpaceLimits::DEFAULT);
    space.apply(Term::default(), &command).expect("an empty cluster accepts the default objects");
    KeySpace::from_entries(limits, space.revision(), space.entries())
}

fn service_range(source: &EntryMap) -> Option<String> {
    let entry = source.get(&StoreKey::new("servicecidrs", "kubernetes"))?;
    let object = Object::from_stored(entry.value.body.clone(), &entry.value.stamp, entry.modified.0).ok()?;
    Some(object.field("spec.cidrs")?.get(0)?.as_str()?.to_owned())
}
