//! Restores the IPAddress of a Service, and deletes one that no Service holds.
//!
//! The two are written together, so they differ only when somebody has edited IPAddresses. Without the first repair
//! an address could be given out twice.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use api_machinery::Object;
use api_reconcile::{Action, Plan};
use serde_json::json;

use super::{ALLOCATOR, MANAGED_BY, is_allocated};
use crate::catalog::{ResourceId, res};
use crate::cluster::endpoint::API_SERVER;
use crate::controller::{Change, Controller, Key, Now};
use crate::convert;
use crate::draft::{Draft, create};
use crate::references::References;
use crate::world::World;

/// The two watches show one write at different moments; a difference counts once it has lasted this long.
const WATCH_LAG: Duration = Duration::from_secs(1);
/// Freeing an address in error is the worse mistake, and there is no hurry: upstream's minute.
const LEAKED_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct AddressRepair {
    /// By address.
    services: References,
    /// By address.
    differs_since: BTreeMap<Key, Duration>,
}

impl Controller for AddressRepair {
    fn name(&self) -> &'static str {
        API_SERVER
    }
    fn source(&self) -> &'static str {
        "ipallocator-repair-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::SERVICES, res::IP_ADDRESSES]
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        match change.of {
            res::SERVICES => self.services.follow(change, addresses_of).into_iter().for_each(wake),
            _ => wake(Key::of(change.of, change.object)),
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let since = self.differs_since.remove(key).unwrap_or(now.mono);
        let (patience, actions) = match (self.services.to(key).next(), world.at(key)) {
            (Some(service), None) => (WATCH_LAG, restore(world, &key.name, &service)),
            (None, Some(address)) if is_allocated(address) && !world.is_deleting(address) => {
                (LEAKED_AFTER, vec![Action::Delete(convert::deletion(world, key.of, address))])
            }
            _ => return Plan::nothing(),
        };
        self.differs_since.insert(key.clone(), since);
        // The short wait comes first in either case: a timer keeps the cluster awake, and mostly the watch just lags.
        match [since + WATCH_LAG, since + patience].into_iter().find(|due| now.mono < *due) {
            Some(due) => Plan::after(due - now.mono),
            None => Plan::of(actions),
        }
    }
}

fn addresses_of(service: &Object) -> Vec<Key> {
    let all = service.field("spec.clusterIPs").unwrap_or_default();
    let ips = all.as_array().into_iter().flatten().filter_map(|ip| ip.as_str()?.parse::<IpAddr>().ok());
    ips.map(|ip| Key::new(res::IP_ADDRESSES, "", &ip.to_string())).collect()
}

fn restore(world: &World, ip: &str, service: &Key) -> Vec<Action> {
    let family = if ip.contains(':') { "IPv6" } else { "IPv4" };
    let address = json!({
        "metadata": {"name": ip, "labels": {"ipaddress.kubernetes.io/ip-family": family, MANAGED_BY: ALLOCATOR}},
        "spec": {"parentRef": {"resource": "services", "namespace": service.namespace, "name": service.name}},
    });
    let message = format!("Cluster IP [{family}]: {ip} is not allocated; repairing");
    let event = Draft::at(world, service).map(|service| service.warning("ClusterIPNotAllocated", message));
    [create(world, res::IP_ADDRESSES, address)].into_iter().chain(event).collect()
}
