//! How many seats a request takes.
//!
//! One, unless it lists much. Upstream also widens writes by the number of watchers; here each watcher takes its
//! own turn, and what is sent to all of them is made once.

use store_mvcc::Snapshot;
use tenant_registry::Registry;

use crate::query::Query;
use crate::request::RequestInfo;
use crate::resources;

/// Upstream's figures for lists that are answered from memory (`list_work_estimator.go`).
const BYTES_PER_SEAT: usize = 100_000;
const MOST_BYTES: usize = 1_000_000;

/// Objects that are looked at to know how large the others are.
const SAMPLE: usize = 16;

pub fn width(registry: &Registry, info: &RequestInfo, query: &Query) -> u32 {
    let Some(at) = info.resource.as_ref().filter(|at| at.name.is_empty() && at.subresource.is_empty()) else {
        return 1;
    };
    let everything = match info.verb.as_str() {
        "list" => true,
        // A watch begins with a list unless it says from where it goes on.
        "watch" => {
            query.flag("sendInitialEvents") || matches!(query.text("resourceVersion"), None | Some("0"))
        }
        _ => false,
    };
    if !everything {
        return 1;
    }
    let Some(resource) = resources::lookup(registry, at) else { return 1 };
    let limit = query.int("limit").ok().flatten().and_then(|limit| usize::try_from(limit).ok());
    let snapshot = registry.group().space().snapshot(&resource.collection);
    let bytes = about_bytes(&snapshot, limit.filter(|limit| *limit > 0));
    // At most MOST_BYTES / BYTES_PER_SEAT.
    bytes.min(MOST_BYTES).div_ceil(BYTES_PER_SEAT).max(1) as u32
}

/// What `limit` objects of a collection, or all, come to: about.
pub fn about_bytes(collection: &Snapshot, limit: Option<usize>) -> usize {
    let entries = &collection.entries;
    let sample = entries.len().min(SAMPLE);
    let sum: usize = entries.values().take(SAMPLE).map(|entry| entry.value.len()).sum();
    let listed = limit.map_or(entries.len(), |limit| limit.min(entries.len()));
    (sum / sample.max(1)).saturating_mul(listed)
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Command, Expect, Key, Limits, Op, Space, Term, Value};

    use super::*;

    #[test]
    fn a_list_weighs_what_it_sends() {
        let space = Space::new(Limits::default());
        let ops = (0..1000).map(|number| Op::Put {
            key: Key::new("pods", format!("{number}")),
            value: Value { body: vec![b'x'; 500].into(), stamp: Default::default() },
            expect: Expect::Any,
            expires_at_ms: None,
            shared: false,
        });
        space.apply(Term(1), &Command { ops: ops.collect(), ..Command::default() }).unwrap();
        for (collection, limit, wanted) in [
            ("pods", None, 500_000),
            ("pods", Some(10), 5000),
            ("pods", Some(5000), 500_000),
            ("secrets", None, 0),
        ] {
            assert_eq!(about_bytes(&space.snapshot(collection), limit), wanted, "{collection} {limit:?}");
        }
    }
}
