//! EventRateLimit: refuses Events above a rate. Unlike upstream, it also counts those of `events.k8s.io`.
//!
//! Upstream: `plugin/pkg/admission/eventratelimit`.

use std::collections::HashMap;
use std::hash::BuildHasher;

use api_machinery::{Document, Status};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use crate::attributes::AdmissionAttributes;

/// Keys that one limit remembers, as upstream's default `cacheSize`. They take about 200 KiB.
const MAX_BUCKETS: usize = 4096;

/// The Events that share one token bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventScope {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

/// One limit with its token buckets. Limiters are equal if their configuration is.
#[derive(Debug)]
pub struct EventRateLimiter {
    scope: EventScope,
    qps: u32,
    burst: u32,
    /// The tokens that were missing from a full bucket at a time, by the hash of the bucket's key.
    buckets: Mutex<HashMap<u64, (f64, Timestamp)>>,
}

impl PartialEq for EventRateLimiter {
    fn eq(&self, other: &EventRateLimiter) -> bool {
        (self.scope, self.qps, self.burst) == (other.scope, other.qps, other.burst)
    }
}

impl EventRateLimiter {
    /// Creates a limit of `qps` Events per second, of which `burst` may arrive at once.
    pub fn new(scope: EventScope, qps: u32, burst: u32) -> EventRateLimiter {
        EventRateLimiter { scope, qps, burst, buckets: Mutex::default() }
    }

    pub(super) fn try_take(&self, key: &str, now: Timestamp) -> bool {
        // A clock that has jumped back refills nothing.
        let missing_now = |(missing, since): (f64, Timestamp)| {
            (missing - now.duration_since(since).as_secs_f64().max(0.0) * f64::from(self.qps)).max(0.0)
        };
        let mut buckets = self.buckets.lock();
        let hash = buckets.hasher().hash_one(key);
        if buckets.len() >= MAX_BUCKETS {
            // The buckets that limit a client are kept, unless there are too many of them.
            buckets.retain(|_, bucket| missing_now(*bucket) > 1.0);
            if buckets.len() >= MAX_BUCKETS / 2 {
                buckets.clear();
            }
        }
        let missing = buckets.get(&hash).copied().map_or(0.0, missing_now);
        let has_token = missing + 1.0 <= f64::from(self.burst);
        buckets.insert(hash, (if has_token { missing + 1.0 } else { missing }, now));
        has_token
    }
}

/// Takes a token from each limit if the request writes an Event.
pub(super) fn check(
    limits: &[EventRateLimiter],
    attributes: &AdmissionAttributes<'_>,
    event: &Document,
) -> Result<(), Status> {
    let is_event = attributes.is_resource("", "events") || attributes.is_resource("events.k8s.io", "events");
    if !is_event || attributes.dry_run {
        return Ok(());
    }
    let mut refusal = None;
    for limit in limits {
        let key = match limit.scope {
            EventScope::Server => String::new(),
            EventScope::Namespace => attributes.namespace.to_owned(),
            EventScope::User => attributes.user.name.clone(),
            EventScope::SourceAndObject => source_and_object(event),
        };
        if !limit.try_take(&key, attributes.lookup.now()) {
            refusal = Some(format!("limit reached on type {:?} for key {key}", limit.scope));
        }
    }
    refusal.map_or(Ok(()), |message| Err(Status::too_many_requests(message, 1)))
}

fn source_and_object(event: &Document) -> String {
    let object = event.get("involvedObject").or_else(|| event.get("regarding")).unwrap_or(&Value::Null);
    let source = ["source.component", "source.host"].into_iter().filter_map(|path| event.get_str(path));
    let names = ["kind", "namespace", "name", "uid", "apiVersion"];
    source.chain(names.into_iter().filter_map(|name| object[name].as_str())).collect()
}
