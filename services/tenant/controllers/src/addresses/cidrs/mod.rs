//! Marks a ServiceCIDR Ready, and keeps a deleted one while it has addresses in use that no other one covers.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use api_machinery::Object;
use api_reconcile::Plan;
use ipnet::IpNet;

use super::is_allocated;
use crate::agenda::Timers;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::draft::Draft;
use crate::world::World;

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// From the deletion until every replica has stopped allocating from the range: upstream's.
const GRACE_SECONDS: i64 = 10;

#[derive(Default)]
pub struct ServiceCidrs {
    /// The ranges of those that stay.
    live: BTreeMap<Key, Vec<IpNet>>,
    terminating: BTreeSet<Key>,
}

impl Controller for ServiceCidrs {
    fn name(&self) -> &'static str {
        "service-cidrs-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::SERVICE_CIDRS, res::IP_ADDRESSES]
    }
    fn timers(&self, _world: &World, _now: Now) -> Timers {
        Timers::Stored
    }
    /// Each of them is held against all addresses.
    fn takes_long(&self) -> bool {
        !self.terminating.is_empty()
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let mut may_free = change.kind == ChangeKind::Gone;
        if change.of == res::SERVICE_CIDRS {
            let key = Key::of(change.of, change.object);
            self.live.remove(&key);
            self.terminating.remove(&key);
            let Some(cidr) = world.at(&key) else { return };
            may_free = cidr.header.deleting_since.is_none();
            if may_free {
                self.live.insert(key.clone(), ranges(cidr));
            } else {
                self.terminating.insert(key.clone());
            }
            wake(key);
        }
        if may_free {
            self.terminating.iter().cloned().for_each(wake);
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let mut plan = Plan::nothing();
        let Some(mut cidr) = Draft::at(world, key) else { return plan };
        let deleting_since = cidr.object.header.deleting_since;
        let (ready, reason, message) = match deleting_since {
            None if cidr.set_finalizer(FINALIZER, true) => return Plan::of(vec![cidr.update()]),
            None => ("True", "", "Kubernetes Service CIDR is ready"),
            Some(_) if self.is_needed(world, cidr.object) => (
                "False",
                "Terminating",
                "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR",
            ),
            Some(since) => {
                let left = GRACE_SECONDS - convert::seconds_between(since, now.wall);
                if left > 0 {
                    plan.again(Duration::from_secs(left.unsigned_abs()));
                } else if cidr.set_finalizer(FINALIZER, false) {
                    plan.push(cidr.update());
                }
                return plan;
            }
        };
        let mut conditions = cidr.get_array("status.conditions").to_vec();
        if convert::condition(&conditions, "Ready").is_none_or(|known| known["status"] != ready) {
            convert::set_condition(&mut conditions, "Ready", ready, reason, message, now.wall, false);
            cidr.set("status.conditions", conditions);
            plan.push(cidr.update_status());
        }
        plan
    }
}

impl ServiceCidrs {
    fn is_needed(&self, world: &World, cidr: &Object) -> bool {
        let own = ranges(cidr);
        let others: HashSet<&IpNet> = self.live.values().flatten().collect();
        let is_covered = |ip: IpAddr| {
            let mut around = std::iter::successors(Some(IpNet::from(ip)), IpNet::supernet);
            around.any(|range| others.contains(&range) && allocates(&range, ip))
        };
        let used = world.all(res::IP_ADDRESSES).filter(|address| is_allocated(address));
        used.filter_map(|address| address.header.name.parse().ok())
            .any(|ip| own.iter().any(|range| allocates(range, ip)) && !is_covered(ip))
    }
}

fn ranges(cidr: &Object) -> Vec<IpNet> {
    let all = cidr.field("spec.cidrs").unwrap_or_default();
    all.as_array().into_iter().flatten().filter_map(|range| range.as_str()?.parse().ok()).collect()
}

/// Neither the network's address nor, in IPv4, that for broadcasts is given out.
fn allocates(range: &IpNet, ip: IpAddr) -> bool {
    range.contains(&ip) && ip != range.network() && (ip.is_ipv6() || ip != range.broadcast())
}
