//! Deletes old PodCertificateRequests. A kubelet that still needs a certificate then asks again.
//!
//! Upstream: `pkg/controller/certificates/cleaner/pcrcleaner.go`.

use std::time::Duration;

use api_reconcile::{ReconcileAction, ReconcilePlan};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::pending_work::TimerKind;

const MAX_AGE_S: i64 = 15 * 60;

pub struct PodCertificateRequestCleaner;

impl Controller for PodCertificateRequestCleaner {
    fn name(&self) -> &'static str {
        "podcertificaterequestcleaner"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::POD_CERTIFICATE_REQUESTS]
    }
    fn timer_kind(&self, _cache: &InformerCache, _now: ClockReading) -> TimerKind {
        TimerKind::Stored
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        enqueue(ObjectKey::for_object(change.resource, change.object));
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let Some(request) = cache.get_by_key(key).filter(|request| !cache.is_deleting(request)) else {
            return ReconcilePlan::empty();
        };
        match MAX_AGE_S - convert::seconds_between(request.header.created, now.wall) {
            left @ 1.. => ReconcilePlan::after(Duration::from_secs(left.unsigned_abs())),
            _ => ReconcilePlan::from_actions(vec![ReconcileAction::Delete(convert::delete_request(
                cache,
                key.resource,
                request,
            ))]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixture::ControllerFixture;

    #[test]
    fn a_request_is_deleted_after_15_minutes() {
        let mut fixture = ControllerFixture::new(PodCertificateRequestCleaner);
        fixture.put(res::POD_CERTIFICATE_REQUESTS, "a", serde_json::json!({}));
        for (seconds, expected) in [(899, "again in 1s"), (1, "delete podcertificaterequests a")] {
            fixture.advance(seconds);
            assert_eq!(fixture.reconcile(res::POD_CERTIFICATE_REQUESTS, "a"), expected);
        }
    }
}
