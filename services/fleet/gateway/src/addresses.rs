//! Finds the cluster that owns the IP address which a client dialed. See [`fleet_model::AddressRange`].

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use base_ids::ClusterId;
use fleet_model::AddressRange;
use fleet_model::fleet::FleetSettings;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::routes::{RouteMap, RouteTable};

/// Maps the clusters' own addresses to their IDs. It is rebuilt at the first look-up after a change of the routes, so
/// it costs nothing while all clients send a server name.
pub(crate) struct AddressIndex {
    settings: watch::Receiver<FleetSettings>,
    cache: Mutex<CachedOwners>,
}

struct CachedOwners {
    /// Has seen the routes from which `owners` was built.
    routes: watch::Receiver<RouteMap>,
    range: Option<AddressRange>,
    owners: HashMap<IpAddr, ClusterId>,
}

/// Returns the cluster that the first label of `server_name` identifies.
pub(crate) fn cluster_of(server_name: &str) -> Option<ClusterId> {
    server_name.split('.').next().and_then(ClusterId::from_dns_label)
}

impl AddressIndex {
    pub(crate) fn new(routes: &RouteTable, settings: watch::Receiver<FleetSettings>) -> AddressIndex {
        let cache = CachedOwners { routes: routes.subscribe(), range: None, owners: HashMap::new() };
        AddressIndex { settings, cache: Mutex::new(cache) }
    }

    /// Returns the owner of `address`. If the address is in the fleet's range, waits up to `timeout` for its route.
    pub(crate) async fn wait_for(&self, address: IpAddr, timeout: Duration) -> Option<ClusterId> {
        let range = self.settings.borrow().clusters.address_range.filter(|range| range.contains(address))?;
        let mut routes = self.cache.lock().routes.clone();
        let found = async {
            loop {
                if let Some(owner) = self.owner(range, address) {
                    return Some(owner);
                }
                routes.changed().await.ok()?;
            }
        };
        tokio::time::timeout(timeout, found).await.ok().flatten()
    }

    fn owner(&self, range: AddressRange, address: IpAddr) -> Option<ClusterId> {
        let mut guard = self.cache.lock();
        let cache = &mut *guard;
        let routes = cache.routes.borrow_and_update();
        if routes.has_changed() || cache.range != Some(range) {
            cache.range = Some(range);
            cache.owners = HashMap::new();
            for id in routes.keys().filter_map(|name| cluster_of(name)) {
                let owner = cache.owners.entry(range.address_of(id)).or_insert(id);
                *owner = id.min(*owner);
            }
        }
        cache.owners.get(&address).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn oldest_cluster_owns_a_shared_address() {
        let [older, newer] =
            ["1", "2"].map(|time| cluster_of(&format!("c{time}1938f5e7c1a7c3b9d1f2b7e00000000")).unwrap());
        let mut settings = FleetSettings::default();
        settings.clusters.address_range = Some(AddressRange::LOOPBACK);
        let routes = RouteTable::load(std::path::Path::new("/nowhere/routes.json")).unwrap();
        let index = AddressIndex::new(&routes, watch::channel(settings).1);
        for (clusters, expected) in
            [(vec![newer], Some(newer)), (vec![newer, older], Some(older)), (vec![], None)]
        {
            routes.replace(clusters.iter().map(|id| (fleet_model::server_name(id), Vec::new())).collect());
            assert_eq!(index.wait_for([127, 128, 0, 1].into(), Duration::from_secs(1)).await, expected);
        }
    }
}
