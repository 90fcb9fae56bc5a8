//! Parses links, routes and neighbors from the output of `ip` and `bridge`, and builds the commands that
//! change them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{DEVICE, PORT, UnderlayError, VNI};
use crate::{CommandError, Subnet, run};

/// The protocol number of our routes and the metric of our addresses. It identifies the entries left by a
/// killed run, so that other software's entries are not touched. The number is from the unassigned range of
/// route protocols.
const OWNER_TAG: u32 = 82;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct NetworkLink {
    ifname: String,
    pub mtu: u32,
    address: String,
    flags: Vec<String>,
    linkinfo: Value,
    addr_info: Vec<LinkAddress>,
}

#[derive(Debug, Deserialize)]
struct LinkAddress {
    local: Option<IpAddr>,
    prefixlen: Option<u8>,
    metric: Option<u32>,
    scope: Option<String>,
    temporary: Option<bool>,
    deprecated: Option<bool>,
}

impl NetworkLink {
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.addr_info.iter().any(|one| one.local == Some(address))
    }
    /// Returns the lowest stable global IPv6 address, so that every start picks the same one. Temporary
    /// addresses (RFC 8981) expire within days.
    pub fn stable_ipv6(&self) -> Option<IpAddr> {
        let is_stable = |one: &&LinkAddress| {
            one.scope.as_deref() == Some("global") && one.temporary.or(one.deprecated).is_none()
        };
        self.addr_info.iter().filter(is_stable).filter_map(|one| one.local).filter(IpAddr::is_ipv6).min()
    }
    pub fn subnets(&self) -> Vec<Subnet> {
        self.addr_info.iter().filter_map(|one| Subnet::new(one.local?, one.prefixlen?)).collect()
    }
}

pub(super) async fn links() -> Result<Vec<NetworkLink>, CommandError> {
    show("ip", "-details address show").await
}

/// Enables IPv6 forwarding and sets `accept_ra` to 2 on the uplinks. Otherwise the machine would ignore
/// router advertisements and lose its default route.
pub(super) fn enable_ipv6_forwarding(links: &[NetworkLink]) -> std::io::Result<()> {
    let setting = |link: &str, name: &str| format!("/proc/sys/net/ipv6/conf/{link}/{name}");
    let is_on = |path: &str| std::fs::read_to_string(path).is_ok_and(|value| value.trim() == "1");
    let forwarding = setting("all", "forwarding");
    if is_on(&setting("default", "disable_ipv6")) {
        return Err(std::io::ErrorKind::Unsupported.into());
    }
    // Disable duplicate address detection on new links, because a pod's gateway must respond to the pod's
    // first packet.
    std::fs::write(setting("default", "accept_dad"), "0")?;
    if is_on(&forwarding) {
        return Ok(());
    }
    // Never accept router advertisements from pods.
    let uplinks = links.iter().filter(|link| !link.ifname.starts_with("veth") && link.ifname != DEVICE);
    for accept_ra in uplinks.map(|link| setting(&link.ifname, "accept_ra")).filter(|path| is_on(path)) {
        std::fs::write(accept_ra, "2")?;
    }
    std::fs::write(forwarding, "1")
}

/// Ensures that a VXLAN device with the source address `local` exists. Removes the device if `local` is
/// `None`.
pub(super) async fn ensure_device(links: &[NetworkLink], local: Option<IpAddr>) -> Result<(), UnderlayError> {
    let data = device(links).map(|link| &link.linkinfo["info_data"]);
    let observed = data.and_then(|data| data["local"].as_str().or(data["local6"].as_str())?.parse().ok());
    if observed == local {
        return Ok(());
    }
    remove_device(links).await?;
    let Some(local) = local else { return Ok(()) };
    let add = format!("link add {DEVICE} up type vxlan id {VNI} dstport {PORT} local {local} nolearning");
    match run("ip", &add.split(' ').collect::<Vec<_>>(), None).await {
        Err(CommandError::Failed { message, .. }) => Err(UnderlayError::NoVxlan(message)),
        other => Ok(other.map(drop)?),
    }
}

pub(super) async fn remove_device(links: &[NetworkLink]) -> Result<(), CommandError> {
    if device(links).is_some() {
        run("ip", &["link", "delete", DEVICE], None).await?;
    }
    Ok(())
}

fn device(links: &[NetworkLink]) -> Option<&NetworkLink> {
    links.iter().find(|link| link.ifname == DEVICE)
}

/// Returns the MAC address of a node's VXLAN device. It is derived from the node's first pod CIDR, so nodes
/// do not need to exchange it.
pub(super) fn mac_of(pod_cidr: &Subnet) -> String {
    let digest = Sha256::digest(pod_cidr.to_string());
    digest[..5].iter().fold("02".to_owned(), |mac, byte| format!("{mac}:{byte:02x}"))
}

/// Returns the commands that assign the first address of each pod CIDR to this node and set the MAC and MTU
/// of its device.
pub(super) fn local_endpoint_commands(
    links: &[NetworkLink],
    own: &[Subnet],
    has_vxlan: bool,
    mtu: u32,
) -> CommandBatch {
    let mut commands = CommandBatch::default();
    if let Some(mac) = own.first().filter(|_| has_vxlan).map(mac_of) {
        let is_right = |link: &NetworkLink| {
            link.address == mac && link.mtu == mtu && link.flags.iter().any(|flag| flag == "UP")
        };
        if !device(links).is_some_and(is_right) {
            commands.ip += &format!("link set {DEVICE} address {mac} mtu {mtu} up\n");
            commands.flushes_neighbors = true;
        }
    }
    let holder = if has_vxlan { DEVICE } else { "lo" };
    let mut missing: Vec<IpAddr> = own.iter().map(Subnet::base).collect();
    let mut removals = String::new();
    for link in links.iter().filter(|link| [DEVICE, "lo"].contains(&link.ifname.as_str())) {
        for address in
            link.addr_info.iter().filter(|one| one.metric == Some(OWNER_TAG)).filter_map(|one| one.local)
        {
            if link.ifname == holder && missing.contains(&address) {
                missing.retain(|one| *one != address);
            } else {
                removals += &format!("address delete {} dev {}\n", Subnet::from(address), link.ifname);
            }
        }
    }
    for address in missing {
        let nodad = if address.is_ipv6() { " nodad" } else { "" };
        commands.ip += &format!("address replace {address} dev {holder} metric {OWNER_TAG}{nodad}\n");
    }
    // Remove addresses last, because the kernel deletes a link's routes together with its last address.
    commands.last = removals;
    commands
}

/// The route to a pod CIDR.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PodRoute {
    Via(IpAddr),
    /// Through the VXLAN device, via the first address of the CIDR.
    Vxlan,
    /// This node's own CIDR. Packets for a deleted pod must not leave through the default route.
    Unreachable,
}

/// The kernel state that forwards packets to other nodes: routes, neighbor entries and FDB entries.
#[derive(Debug, Default)]
pub(super) struct ForwardingState {
    pub routes: BTreeMap<Subnet, PodRoute>,
    /// MTUs of routes whose path MTU is below the link MTU. The kernel returns an ICMP error to pods that
    /// send larger packets.
    pub mtus: BTreeMap<Subnet, u32>,
    /// Maps the first address of each pod CIDR to a MAC address.
    pub neighbors: BTreeMap<IpAddr, String>,
    /// Maps MAC addresses to node addresses (the VXLAN forwarding database).
    pub remotes: BTreeMap<String, IpAddr>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct KernelEntry {
    dst: String,
    gateway: Option<IpAddr>,
    dev: String,
    metrics: Value,
    #[serde(alias = "lladdr")]
    mac: String,
}

impl ForwardingState {
    pub async fn read(has_vxlan: bool) -> Result<ForwardingState, CommandError> {
        let mut observed = ForwardingState::default();
        for entry in show::<KernelEntry>("ip", &format!("route show table all protocol {OWNER_TAG}")).await? {
            let route = if entry.dev == DEVICE {
                PodRoute::Vxlan
            } else {
                entry.gateway.map_or(PodRoute::Unreachable, PodRoute::Via)
            };
            let to = entry.dst.parse().or_else(|_| entry.dst.parse::<IpAddr>().map(Subnet::from));
            let Ok(to) = to else { continue };
            observed.routes.insert(to, route);
            observed
                .mtus
                .extend(entry.metrics[0]["mtu"].as_u64().and_then(|mtu| Some((to, mtu.try_into().ok()?))));
        }
        if has_vxlan {
            let neighbors =
                show::<KernelEntry>("ip", &format!("neighbour show dev {DEVICE} nud permanent")).await?;
            observed.neighbors =
                neighbors.into_iter().filter_map(|one| Some((one.dst.parse().ok()?, one.mac))).collect();
            let remotes = show::<KernelEntry>("bridge", &format!("fdb show dev {DEVICE}")).await?;
            observed.remotes =
                remotes.into_iter().filter_map(|one| Some((one.mac, one.dst.parse().ok()?))).collect();
        }
        Ok(observed)
    }

    /// Appends the commands that change this state into `desired`.
    pub fn append_diff(mut self, desired: &ForwardingState, commands: &mut CommandBatch) {
        if commands.flushes_neighbors {
            self.neighbors.clear();
        }
        for (mac, node) in differences(&self.remotes, &desired.remotes) {
            commands.bridge += &match node {
                Some(node) => format!("fdb replace {mac} dev {DEVICE} dst {node} self permanent\n"),
                None => format!("fdb delete {mac} dev {DEVICE} self\n"),
            };
        }
        for (address, mac) in differences(&self.neighbors, &desired.neighbors) {
            commands.ip += &match mac {
                Some(mac) => format!("neighbour replace {address} lladdr {mac} dev {DEVICE} nud permanent\n"),
                None => format!("neighbour delete {address} dev {DEVICE}\n"),
            };
        }
        // Treat a route with a different MTU as missing, so that it is replaced.
        self.routes
            .retain(|to, _| self.mtus.get(to) == desired.mtus.get(to) || !desired.routes.contains_key(to));
        for (to, route) in differences(&self.routes, &desired.routes) {
            let change = match route {
                Some(PodRoute::Via(node)) => format!("replace {to} via {node}"),
                Some(PodRoute::Vxlan) => format!("replace {to} via {} dev {DEVICE} onlink", to.base()),
                Some(PodRoute::Unreachable) => format!("replace unreachable {to}"),
                None => format!("delete {to}"),
            };
            let mtu = desired.mtus.get(to).map(|mtu| format!(" mtu {mtu}")).unwrap_or_default();
            commands.ip += &format!("route {change}{mtu} protocol {OWNER_TAG}\n");
        }
    }
}

/// Returns the removed keys (with `None`), followed by the added and changed entries.
fn differences<'a, K: Ord, V: PartialEq>(
    observed: &'a BTreeMap<K, V>,
    desired: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>)> {
    let removed = observed.keys().filter(|key| !desired.contains_key(key)).map(|key| (key, None));
    let changed = desired.iter().filter(|(key, value)| observed.get(key) != Some(value));
    removed.chain(changed.map(|(key, value)| (key, Some(value))))
}

/// Input for `ip -batch` and `bridge -batch`, so that the number of processes does not depend on the number
/// of nodes.
#[derive(Debug, Default)]
pub(super) struct CommandBatch {
    bridge: String,
    ip: String,
    last: String,
    /// True if the batch sets the link's MAC address, which flushes its neighbor entries.
    flushes_neighbors: bool,
}

impl CommandBatch {
    /// Runs all commands, even if some of them fail.
    pub async fn run(self) -> Result<(), CommandError> {
        let mut result = Ok(());
        for (program, lines) in [("bridge", self.bridge), ("ip", self.ip + &self.last)] {
            if !lines.is_empty() {
                result = result.and(run(program, &["-force", "-batch", "-"], Some(&lines)).await.map(drop));
            }
        }
        result
    }
}

async fn show<T: DeserializeOwned>(program: &str, subcommand: &str) -> Result<Vec<T>, CommandError> {
    let arguments: Vec<&str> = ["-json"].into_iter().chain(subcommand.split(' ')).collect();
    serde_json::from_str(&run(program, &arguments, None).await?).map_err(|error| CommandError::Failed {
        command: format!("{program} -json {subcommand}"),
        message: error.to_string(),
    })
}
