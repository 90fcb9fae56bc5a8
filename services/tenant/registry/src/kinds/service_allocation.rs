//! Allocates and releases cluster IPs and node ports in the same command that writes the Service.
//!
//! An allocated address is an `IPAddress` object named after it. An allocated node port is an entry in the
//! internal collection `_nodeports`. Both are written with a must-be-absent precondition, so two Services
//! never share one, and the loser of a race retries.
//!
//! Upstream: `pkg/registry/core/service/storage/alloc.go`.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api_kinds::kinds;
use api_machinery::{Document, FieldPath, Gvr, Object, Status};
use ipnet::{IpAdd, IpNet};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use store_mvcc::{KeyPrecondition, StoreKey, WriteOp};
use uuid::Uuid;

use super::pod_defaults::objects_mut;
use super::service::{is_headless, needs_cluster_ip, needs_health_port, needs_node_ports, service_type};
use super::service_families::{self, CLUSTER_IPS, FAMILIES};
use crate::bootstrap::is_dual_stack;
use crate::registry::{key, stored_value};
use crate::strategy::WriteContext;

pub(crate) const NODE_PORTS: std::ops::RangeInclusive<u16> = 30000..=32767;
const ALLOCATED: &str = "provided port is already allocated";
const NODE_PORT_COLLECTION: &str = "_nodeports";
const IP_ADDRESSES: Gvr = Gvr::new("networking.k8s.io", "v1", "ipaddresses");
const SERVICE_CIDRS: Gvr = Gvr::new("networking.k8s.io", "v1", "servicecidrs");
/// Number of random attempts before the range is scanned in order.
const RANDOM_ATTEMPTS: usize = 64;
/// Maximum number of addresses at the start of a range that are kept for manual assignment.
const STATIC_BAND: u128 = 256;

pub(crate) fn allocate(
    write_ctx: &WriteContext<'_>,
    new: Option<&mut Document>,
    old: Option<&Document>,
) -> Result<Vec<WriteOp>, Status> {
    let mut ops = Vec::new();
    let old_ips = old.map(cluster_ips).unwrap_or_default();
    let old_ports = old.map(node_ports).unwrap_or_default();
    let mut desired_ips = BTreeSet::new();
    let mut desired_ports = BTreeSet::new();

    if let Some(new) = new {
        allocate_addresses(write_ctx, new, old)?;
        allocate_node_ports(write_ctx, new, old, &old_ports)?;
        desired_ips = cluster_ips(new);
        desired_ports = node_ports(new);
        for ip in desired_ips.difference(&old_ips) {
            ops.push(reserve_ip_op(write_ctx, new, *ip)?);
        }

        let owner = format!("{}/{}", new.namespace(), new.name());
        for port in desired_ports.difference(&old_ports) {
            ops.push(WriteOp::Put {
                key: port_key(*port),
                value: store_mvcc::StoredValue { body: owner.clone().into(), stamp: Default::default() },
                expect: KeyPrecondition::Absent,
                expires_at_ms: None,
                shared: false,
            });
        }
    }

    for ip in old_ips.difference(&desired_ips) {
        if let Some(resource) = kinds().resource(&IP_ADDRESSES) {
            ops.push(WriteOp::Delete {
                key: key(resource, "", &ip.to_string()),
                expect: KeyPrecondition::Any,
            });
        }
    }
    for port in old_ports.difference(&desired_ports) {
        ops.push(WriteOp::Delete { key: port_key(*port), expect: KeyPrecondition::Any });
    }
    Ok(ops)
}

/// Returns the store entries that reserve a Service's addresses and node ports. A restore uses this to
/// recreate them.
pub fn service_allocations(
    service: &Document,
    now: jiff::Timestamp,
) -> Vec<(StoreKey, store_mvcc::StoredValue)> {
    let namespace = service.namespace();
    let name = service.name();
    let addresses = cluster_ips(service)
        .into_iter()
        .filter_map(|ip| Some((address_key(ip)?, stored_value(&ip_address(ip, namespace, name, now)))));
    let owner =
        store_mvcc::StoredValue { body: format!("{namespace}/{name}").into(), stamp: Default::default() };
    addresses.chain(node_ports(service).into_iter().map(|port| (port_key(port), owner.clone()))).collect()
}

/// Returns the Service with free addresses and node ports in place of the `taken` ones, or `None` if a range is full.
/// The keys are those of [`service_allocations`]. `is_used` must also be true for the Service's other allocations.
pub fn reassign_service_allocations(
    mut service: Document,
    ranges: &[IpNet],
    taken: &BTreeSet<StoreKey>,
    is_used: &dyn Fn(&StoreKey) -> bool,
) -> Option<Document> {
    let is_free = |ip: IpAddr| address_key(ip).is_some_and(|key| !is_used(&key));
    let addresses = service.get_array(CLUSTER_IPS).to_vec();
    for (index, address) in addresses.iter().enumerate() {
        let ip = address.as_str().and_then(|text| text.parse::<IpAddr>().ok());
        let Some(ip) = ip.filter(|ip| address_key(*ip).is_some_and(|key| taken.contains(&key))) else {
            continue;
        };
        let mut of_family = ranges.iter().filter(|range| range.addr().is_ipv6() == ip.is_ipv6());
        // The preview of an undelete names the new address, so the undelete must choose the same one.
        let mut random = StdRng::seed_from_u64(match ip {
            IpAddr::V4(ip) => ip.to_bits().into(),
            IpAddr::V6(ip) => ip.to_bits() as u64,
        });
        let free = of_family.find_map(|range| find_free_address(range, &mut random, is_free))?;
        let address = Value::from(free.to_string());
        if index == 0 {
            service.set("spec.clusterIP", address.clone());
        }
        *service.get_mut(CLUSTER_IPS)?.get_mut(index)? = address;
    }

    let mut chosen = BTreeSet::new();
    let mut replacements = BTreeMap::new();
    for port in node_ports(&service).into_iter().filter(|port| taken.contains(&port_key(*port))) {
        let free = find_free_port(&chosen, &|port| is_used(&port_key(port))).ok()?;
        chosen.insert(free);
        replacements.insert(u64::from(port), free);
    }

    let replace = |port: &mut Value| {
        if let Some(free) = port.as_u64().and_then(|port| replacements.get(&port)) {
            *port = Value::from(*free);
        }
    };
    objects_mut(service.get_mut("spec.ports")).filter_map(|port| port.get_mut("nodePort")).for_each(replace);
    service.get_mut("spec.healthCheckNodePort").into_iter().for_each(replace);
    Some(service)
}

fn cluster_ips(service: &Document) -> BTreeSet<IpAddr> {
    if !needs_cluster_ip(service) {
        return BTreeSet::new();
    }
    service.get_array("spec.clusterIPs").iter().filter_map(|ip| ip.as_str()?.parse().ok()).collect()
}

fn node_ports(service: &Document) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    // A port stays allocated while it is in the spec, even if the type no longer needs it.
    for port in service.get_array("spec.ports") {
        ports.extend(port.get("nodePort").and_then(Value::as_i64).and_then(|port| u16::try_from(port).ok()));
    }
    if needs_health_port(service) {
        ports.extend(service.get_i64("spec.healthCheckNodePort").and_then(|port| u16::try_from(port).ok()));
    }
    ports.retain(|port| *port != 0);
    ports
}

fn address_key(ip: IpAddr) -> Option<StoreKey> {
    Some(key(kinds().resource(&IP_ADDRESSES)?, "", &ip.to_string()))
}

fn port_key(port: u16) -> StoreKey {
    StoreKey::new(NODE_PORT_COLLECTION, port.to_string())
}

// ---- addresses ----

/// Ensures that the Service has an address for each of its families.
fn allocate_addresses(
    write_ctx: &WriteContext<'_>,
    new: &mut Document,
    old: Option<&Document>,
) -> Result<(), Status> {
    if !needs_cluster_ip(new) {
        return Ok(());
    }

    service_families::init_ip_families(new, old, is_dual_stack(write_ctx.space))
        .map_err(|errors| Status::invalid("", "Service", new.name(), &errors))?;
    if is_headless(new) || old.is_some_and(is_headless) {
        return Ok(());
    }

    // Existing addresses are kept. Validation rejects attempts to change them.
    let existing = old.map_or(0, |old| old.get_array(CLUSTER_IPS).len());
    let mut addresses = new.get_array(CLUSTER_IPS).to_vec();
    for (index, family) in new.get_array(FAMILIES).iter().enumerate().skip(existing) {
        let mut ranges = service_ranges(&write_ctx.lookup.list(&SERVICE_CIDRS, None));
        ranges.retain(|range| range.addr().is_ipv6() == (family == "IPv6"));
        if let Some(text) = addresses.get(index).and_then(Value::as_str) {
            check_address(write_ctx, &ranges, text).map_err(|detail| {
                let detail = format!("failed to allocate IP {text}: {detail}");
                invalid(new, FieldPath::new(CLUSTER_IPS).invalid(json!(addresses), detail))
            })?;
        } else {
            let free = ranges
                .iter()
                .find_map(|range| find_free_address(range, &mut rand::rng(), |ip| !in_use(write_ctx, ip)));
            let free =
                free.ok_or_else(|| Status::internal("failed to allocate a serviceIP: range is full"))?;
            addresses.push(free.to_string().into());
        }
    }

    new.set("spec.clusterIP", addresses.first().cloned());
    new.set(CLUSTER_IPS, addresses);
    Ok(())
}

/// Checks that a user-chosen address is in range and free.
fn check_address(write_ctx: &WriteContext<'_>, ranges: &[IpNet], text: &str) -> Result<(), String> {
    match text.parse().ok().filter(|ip| ranges.iter().any(|range| is_allocatable(range, *ip))) {
        Some(ip) if in_use(write_ctx, ip) => Err("provided IP is already allocated".to_owned()),
        Some(_) => Ok(()),
        None => {
            let valid_ranges = ranges.iter().map(IpNet::to_string).collect::<Vec<_>>().join(", ");
            Err(format!(
                "the provided IP is not in the valid range. The range of valid IPs is {valid_ranges}"
            ))
        }
    }
}

fn invalid(service: &Document, error: api_machinery::FieldError) -> Status {
    Status::invalid("", "Service", service.name(), &[error])
}

fn in_use(write_ctx: &WriteContext<'_>, ip: IpAddr) -> bool {
    write_ctx.lookup.get(&IP_ADDRESSES, None, &ip.to_string()).is_some()
}

fn reserve_ip_op(write_ctx: &WriteContext<'_>, service: &Document, ip: IpAddr) -> Result<WriteOp, Status> {
    let resource = kinds().resource(&IP_ADDRESSES).ok_or_else(Status::no_route)?;
    let object = ip_address(ip, service.namespace(), service.name(), write_ctx.now);
    Ok(WriteOp::Put {
        key: key(resource, "", &ip.to_string()),
        value: stored_value(&object),
        expect: KeyPrecondition::Absent,
        expires_at_ms: None,
        shared: false,
    })
}

/// Builds the IPAddress object that records which Service holds an address.
pub(crate) fn ip_address(ip: IpAddr, namespace: &str, name: &str, now: jiff::Timestamp) -> Document {
    let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
    let value = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IPAddress",
        "metadata": {"name": ip.to_string(), "generation": 1,
            "uid": Uuid::new_v4().to_string(), "creationTimestamp": base_clock::rfc3339(now),
            "labels": {"ipaddress.kubernetes.io/ip-family": family,
                "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io"}},
        "spec": {"parentRef": {"resource": "services", "namespace": namespace, "name": name}}
    });
    Document::from_value(value).unwrap_or_default()
}

/// Returns the ranges of the ServiceCIDRs that are not being deleted.
pub fn service_ranges(service_cidrs: &[impl Borrow<Object>]) -> Vec<IpNet> {
    let mut ranges = Vec::new();
    for object in service_cidrs {
        let object: &Object = object.borrow();
        let cidrs = object.field("spec.cidrs").filter(|_| object.header.deleting_since.is_none());
        let cidrs = cidrs.iter().filter_map(Value::as_array).flatten();
        ranges.extend(cidrs.filter_map(|cidr| cidr.as_str()?.parse::<IpNet>().ok()));
    }
    ranges
}

/// Returns true if `ip` is in the range and is neither its network address nor its IPv4 broadcast address.
fn is_allocatable(range: &IpNet, ip: IpAddr) -> bool {
    range.contains(&ip) && ip != range.network() && (ip.is_ipv6() || ip != range.broadcast())
}

/// Finds a free address: first at random in the upper band, then by scanning it, and last in the static band
/// (KEP-3070). The scan is bounded by the number of addresses in use, regardless of the range's size.
fn find_free_address(
    range: &IpNet,
    random: &mut impl RngExt,
    is_free: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    let size = 1_u128 << (range.max_prefix_len() - range.prefix_len()).min(64);
    let band = (size / 16).clamp(16, STATIC_BAND).min(size / 2);
    let address_at = |offset: u128| match range.network() {
        IpAddr::V4(first) => IpAddr::V4(first.saturating_add(offset as u32)),
        IpAddr::V6(first) => IpAddr::V6(first.saturating_add(offset)),
    };
    let random_offsets = (0..RANDOM_ATTEMPTS).map(|_| random.random_range(band..size));
    random_offsets
        .chain(band..size)
        .chain(0..band)
        .map(address_at)
        .find(|ip| is_allocatable(range, *ip) && is_free(*ip))
}

// ---- node ports ----

fn allocate_node_ports(
    write_ctx: &WriteContext<'_>,
    new: &mut Document,
    old: Option<&Document>,
    old_ports: &BTreeSet<u16>,
) -> Result<(), Status> {
    let allocated = |port: u16| write_ctx.space.get(&port_key(port)).is_some();
    let requested: BTreeSet<u16> = node_ports(new);

    // Maps each port to its node port. A port that is listed for several protocols shares one node port.
    let mut node_port_by_port: BTreeMap<i64, i64> = BTreeMap::new();
    let number = |port: &Value, name: &str| port.get(name).and_then(Value::as_i64).unwrap_or(0);
    for (index, port) in new.get_array("spec.ports").iter().enumerate() {
        let service_port = number(port, "port");
        let node_port = number(port, "nodePort");
        if node_port == 0 {
            continue;
        }

        let field = FieldPath::new("spec.ports").index(index).child("nodePort");
        check_port(new, &field, node_port, old_ports, &allocated)?;
        if old.is_none()
            && node_port_by_port
                .iter()
                .any(|(other, allocated)| *other != service_port && *allocated == node_port)
        {
            return Err(invalid(new, field.invalid(node_port, ALLOCATED)));
        }
        node_port_by_port.entry(service_port).or_insert(node_port);
    }

    let mut chosen = requested;
    if needs_node_ports(new) {
        for port in objects_mut(new.get_mut("spec.ports")) {
            if port.get("nodePort").and_then(Value::as_i64).unwrap_or(0) != 0 {
                continue;
            }
            let service_port = port.get("port").and_then(Value::as_i64).unwrap_or(0);
            let node_port = match node_port_by_port.get(&service_port).filter(|_| old.is_none()) {
                Some(node_port) => *node_port,
                None => {
                    let free = find_free_port(&chosen, &allocated)?;
                    chosen.insert(free);
                    free.into()
                }
            };
            node_port_by_port.insert(service_port, node_port);
            port.insert("nodePort".to_owned(), node_port.into());
        }
    }

    if needs_health_port(new) && service_type(new) == "LoadBalancer" {
        match new.get_i64("spec.healthCheckNodePort").filter(|port| *port != 0) {
            Some(number) => {
                check_port(new, &FieldPath::new("spec.healthCheckNodePort"), number, old_ports, &allocated)?
            }
            None => new.set("spec.healthCheckNodePort", find_free_port(&chosen, &allocated)?),
        }
    }
    Ok(())
}

fn check_port(
    new: &Document,
    field: &FieldPath,
    number: i64,
    old_ports: &BTreeSet<u16>,
    is_allocated: &dyn Fn(u16) -> bool,
) -> Result<(), Status> {
    let port = u16::try_from(number).ok().filter(|port| NODE_PORTS.contains(port));
    match port {
        None => {
            let detail = "provided port is not in the valid range. The range of valid ports is 30000-32767";
            Err(invalid(new, field.invalid(number, detail)))
        }
        Some(port) if !old_ports.contains(&port) && is_allocated(port) => {
            Err(invalid(new, field.invalid(number, ALLOCATED)))
        }
        Some(_) => Ok(()),
    }
}

fn find_free_port(chosen: &BTreeSet<u16>, is_allocated: &dyn Fn(u16) -> bool) -> Result<u16, Status> {
    let is_free = |port: &u16| !chosen.contains(port) && !is_allocated(*port);
    let mut rng = rand::rng();
    (0..RANDOM_ATTEMPTS)
        .map(|_| rng.random_range(NODE_PORTS))
        .find(|port| is_free(port))
        .or_else(|| NODE_PORTS.into_iter().find(|port| is_free(port)))
        .ok_or_else(|| Status::internal("failed to allocate a nodePort: range is full"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_yields_exactly_its_usable_addresses() {
        for (range, usable) in [
            ("10.0.0.0/26", 62),
            ("10.0.0.0/31", 0),
            ("10.0.0.0/32", 0),
            ("fd00::/122", 63),
            ("fd00::/127", 1),
            ("fd00::/128", 0),
            ("0.0.0.0/0", 100),
            ("::/0", 100),
        ] {
            let mut allocated = BTreeSet::new();
            for _ in 0..100 {
                let free = find_free_address(&range.parse().unwrap(), &mut rand::rng(), |ip| {
                    !allocated.contains(&ip)
                });
                allocated.extend(free);
            }
            assert_eq!(allocated.len(), usable, "{range}");
        }
    }
}
