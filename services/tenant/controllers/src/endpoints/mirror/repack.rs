//! Regroups the subsets of an Endpoints object, so that ports with the same addresses share a subset.
//!
//! Upstream: `RepackSubsets` in `pkg/api/v1/endpoints`.

use std::collections::{BTreeMap, HashSet};

use serde_json::{Value, json};

/// The result can have a copy of an address for each of its ports. This limits the size of those copies.
const MAX_COPIED_BYTES: usize = 1 << 20;

/// An IP address, and the UID of its target.
type AddressKey<'a> = (Option<&'a str>, Option<&'a str>);

/// Says of each address whether it is ready.
type AddressSet<'a> = BTreeMap<AddressKey<'a>, bool>;

/// Returns the regrouped subsets. Returns `None` if they could be too large, or if two ports of one subset would have
/// the same name, which a slice does not allow. The original subsets describe the same endpoints.
pub(super) fn repack(subsets: &[Value]) -> Option<Vec<Value>> {
    let mut addresses: BTreeMap<AddressKey<'_>, (&Value, usize)> = BTreeMap::new();
    let mut by_port: BTreeMap<String, (&Value, AddressSet<'_>)> = BTreeMap::new();
    let mut bytes_left = MAX_COPIED_BYTES;
    for subset in subsets {
        // The null of a subset without ports takes the place of a port.
        let ports = subset["ports"].as_array().map_or(std::slice::from_ref(&subset["ports"]), Vec::as_slice);
        for port in ports {
            let (_, set) = by_port.entry(port.to_string()).or_insert((port, AddressSet::new()));
            for (address, is_ready) in super::addresses(subset) {
                let key = (address["ip"].as_str(), address["targetRef"]["uid"].as_str());
                let (_, bytes) = addresses.entry(key).or_insert_with(|| (address, address.to_string().len()));
                bytes_left = bytes_left.checked_sub(*bytes)?;
                *set.entry(key).or_insert(true) &= is_ready;
            }
        }
    }

    let mut by_addresses: BTreeMap<AddressSet<'_>, Vec<&Value>> = BTreeMap::new();
    for (port, set) in by_port.into_values() {
        by_addresses.entry(set).or_default().extend(port.is_object().then_some(port));
    }

    let regrouped = by_addresses.into_iter().map(|(set, ports)| {
        let with_readiness = |ready: bool| -> Vec<&Value> {
            set.iter().filter(|(_, is_ready)| **is_ready == ready).map(|(key, _)| addresses[key].0).collect()
        };
        let names: HashSet<Option<&str>> = ports.iter().map(|port| port["name"].as_str()).collect();
        (names.len() == ports.len()).then(|| {
            json!({"ports": ports, "addresses": with_readiness(true), "notReadyAddresses": with_readiness(false)})
        })
    });
    regrouped.collect()
}
