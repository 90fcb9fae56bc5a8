//! Recreates missing IPAddresses of Services, and deletes IPAddresses that no Service uses.
//!
//! A Service and its IPAddresses are written together, so they only disagree after a user has edited
//! IPAddresses. If a missing IPAddress were not recreated, the address could be allocated twice.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use api_machinery::Object;
use api_reconcile::{ReconcileAction, ReconcilePlan};
use serde_json::json;

use super::{ALLOCATOR, MANAGED_BY, is_allocated};
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::cluster::endpoint::API_SERVER;
use crate::controller::{ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::draft::{ObjectDraft, create};
use crate::references::ReferenceIndex;

/// The two watches deliver the same write at different times, so a mismatch is repaired only after it has
/// lasted this long.
const WATCH_LAG: Duration = Duration::from_secs(1);
/// Time before an unused IPAddress is deleted. Freeing an address by mistake is worse than leaking it for a
/// while. Same value as upstream.
const LEAKED_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct IpAddressRepairController {
    /// The Services that use each address.
    services: ReferenceIndex,
    /// Monotonic time at which the mismatch was first observed, by address.
    mismatch_since: BTreeMap<ObjectKey, Duration>,
}

impl Controller for IpAddressRepairController {
    fn name(&self) -> &'static str {
        API_SERVER
    }
    fn event_source(&self) -> &'static str {
        "ipallocator-repair-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::SERVICES, res::IP_ADDRESSES]
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        match change.resource {
            res::SERVICES => self.services.update(change, addresses_of).into_iter().for_each(enqueue),
            _ => enqueue(ObjectKey::for_object(change.resource, change.object)),
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let since = self.mismatch_since.remove(key).unwrap_or(now.mono);
        let (delay, actions) = match (self.services.referrers(key).next(), cache.get_by_key(key)) {
            (Some(service), None) => (WATCH_LAG, recreate_address(cache, &key.name, &service)),
            (None, Some(address)) if is_allocated(address) && !cache.is_deleting(address) => (
                LEAKED_AFTER,
                vec![ReconcileAction::Delete(convert::delete_request(cache, key.resource, address))],
            ),
            _ => return ReconcilePlan::empty(),
        };
        self.mismatch_since.insert(key.clone(), since);
        // Always use the short delay first: a timer keeps the cluster active, and usually the watch is only
        // lagging.
        match [since + WATCH_LAG, since + delay].into_iter().find(|due| now.mono < *due) {
            Some(due) => ReconcilePlan::after(due - now.mono),
            None => ReconcilePlan::from_actions(actions),
        }
    }
}

fn addresses_of(service: &Object) -> Vec<ObjectKey> {
    let cluster_ips = service.field("spec.clusterIPs").unwrap_or_default();
    let ips =
        cluster_ips.as_array().into_iter().flatten().filter_map(|ip| ip.as_str()?.parse::<IpAddr>().ok());
    ips.map(|ip| ObjectKey::new(res::IP_ADDRESSES, "", &ip.to_string())).collect()
}

fn recreate_address(cache: &InformerCache, ip: &str, service: &ObjectKey) -> Vec<ReconcileAction> {
    let family = if ip.contains(':') { "IPv6" } else { "IPv4" };
    let address = json!({
        "metadata": {"name": ip, "labels": {"ipaddress.kubernetes.io/ip-family": family, MANAGED_BY: ALLOCATOR}},
        "spec": {"parentRef": {"resource": "services", "namespace": service.namespace, "name": service.name}},
    });
    let message = format!("Cluster IP [{family}]: {ip} is not allocated; repairing");
    let event = ObjectDraft::load(cache, service)
        .map(|service| service.warning_event("ClusterIPNotAllocated", message));
    [create(cache, res::IP_ADDRESSES, address)].into_iter().chain(event).collect()
}
