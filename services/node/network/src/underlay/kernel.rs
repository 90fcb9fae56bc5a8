//! Links, routes and neighbours as `ip` and `bridge` print them, and the commands that change them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{DEVICE, PORT, UnderlayError, VNI};
use crate::{CommandError, Subnet, run};

/// The protocol number of our routes and the metric of our addresses: by it those of a killed run are found,
/// and everybody else's left alone. From the range of protocols that nobody has assigned.
const OURS: u32 = 82;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Link {
    ifname: String,
    pub mtu: u32,
    address: String,
    flags: Vec<String>,
    linkinfo: Value,
    addr_info: Vec<Address>,
}

#[derive(Debug, Deserialize)]
struct Address {
    local: Option<IpAddr>,
    prefixlen: Option<u8>,
    metric: Option<u32>,
    scope: Option<String>,
    temporary: Option<bool>,
    deprecated: Option<bool>,
}

impl Link {
    pub fn has(&self, address: IpAddr) -> bool {
        self.addr_info.iter().any(|one| one.local == Some(address))
    }
    /// The lowest, so that every start finds the same. Temporary ones (RFC 8981) are gone within days.
    pub fn lasting_ipv6(&self) -> Option<IpAddr> {
        let lasts = |one: &&Address| {
            one.scope.as_deref() == Some("global") && one.temporary.or(one.deprecated).is_none()
        };
        self.addr_info.iter().filter(lasts).filter_map(|one| one.local).filter(IpAddr::is_ipv6).min()
    }
    pub fn subnets(&self) -> Vec<Subnet> {
        self.addr_info.iter().filter_map(|one| Subnet::new(one.local?, one.prefixlen?)).collect()
    }
}

pub(super) async fn links() -> Result<Vec<Link>, CommandError> {
    show("ip", "-details address show").await
}

/// Switches IPv6 forwarding on. That alone would make the machine ignore its routers' advertisements, and so lose
/// its default route.
pub(super) fn forward_ipv6(links: &[Link]) -> std::io::Result<()> {
    let setting = |link: &str, name: &str| format!("/proc/sys/net/ipv6/conf/{link}/{name}");
    let is_on = |path: &str| std::fs::read_to_string(path).is_ok_and(|value| value.trim() == "1");
    let forwarding = setting("all", "forwarding");
    if is_on(&setting("default", "disable_ipv6")) {
        return Err(std::io::ErrorKind::Unsupported.into());
    }
    // For links made from now on: a pod's gateway has to answer from the pod's first packet.
    std::fs::write(setting("default", "accept_dad"), "0")?;
    if is_on(&forwarding) {
        return Ok(());
    }
    // A pod is no router.
    let uplinks = links.iter().filter(|link| !link.ifname.starts_with("veth") && link.ifname != DEVICE);
    for accept_ra in uplinks.map(|link| setting(&link.ifname, "accept_ra")).filter(|path| is_on(path)) {
        std::fs::write(accept_ra, "2")?;
    }
    std::fs::write(forwarding, "1")
}

/// Sees to it that there is a VXLAN device that sends from `local`, or none.
pub(super) async fn keep_device(links: &[Link], local: Option<IpAddr>) -> Result<(), UnderlayError> {
    let data = device(links).map(|link| &link.linkinfo["info_data"]);
    let present = data.and_then(|data| data["local"].as_str().or(data["local6"].as_str())?.parse().ok());
    if present == local {
        return Ok(());
    }
    remove_device(links).await?;
    let Some(local) = local else { return Ok(()) };
    let add = format!("link add {DEVICE} up type vxlan id {VNI} dstport {PORT} local {local} nolearning");
    match run("ip", &add.split(' ').collect::<Vec<_>>(), None).await {
        Err(CommandError::Failed { said, .. }) => Err(UnderlayError::NoVxlan(said)),
        other => Ok(other.map(drop)?),
    }
}

pub(super) async fn remove_device(links: &[Link]) -> Result<(), CommandError> {
    if device(links).is_some() {
        run("ip", &["link", "delete", DEVICE], None).await?;
    }
    Ok(())
}

fn device(links: &[Link]) -> Option<&Link> {
    links.iter().find(|link| link.ifname == DEVICE)
}

/// The hardware address of a node's device. It follows from its first pod range, so nobody has to be told it.
pub(super) fn mac_of(pod_cidr: &Subnet) -> String {
    let digest = Sha256::digest(pod_cidr.to_string());
    digest[..5].iter().fold("02".to_owned(), |mac, byte| format!("{mac}:{byte:02x}"))
}

/// What gives this node the first address of each of its pod ranges, and its device the right shape.
pub(super) fn own_end(links: &[Link], own: &[Subnet], has_vxlan: bool, mtu: u32) -> Commands {
    let mut commands = Commands::default();
    if let Some(mac) = own.first().filter(|_| has_vxlan).map(mac_of) {
        let is_right = |link: &Link| {
            link.address == mac && link.mtu == mtu && link.flags.iter().any(|flag| flag == "UP")
        };
        if !device(links).is_some_and(is_right) {
            commands.ip += &format!("link set {DEVICE} address {mac} mtu {mtu} up\n");
            commands.flushes_neighbours = true;
        }
    }
    let holder = if has_vxlan { DEVICE } else { "lo" };
    let mut missing: Vec<IpAddr> = own.iter().map(Subnet::base).collect();
    let mut removals = String::new();
    for link in links.iter().filter(|link| [DEVICE, "lo"].contains(&link.ifname.as_str())) {
        for address in
            link.addr_info.iter().filter(|one| one.metric == Some(OURS)).filter_map(|one| one.local)
        {
            if link.ifname == holder && missing.contains(&address) {
                missing.retain(|one| *one != address);
            } else {
                removals += &format!("address delete {} dev {}\n", Subnet::from(address), link.ifname);
            }
        }
    }
    for address in missing {
        let at_once = if address.is_ipv6() { " nodad" } else { "" };
        commands.ip += &format!("address replace {address} dev {holder} metric {OURS}{at_once}\n");
    }
    // Last, since a link's routes go with its last address.
    commands.last = removals;
    commands
}

/// The way to a pod range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Via(IpAddr),
    /// To the range's first address, over the device.
    Vxlan,
    /// This node's own: what is sent to a pod that is gone must not leave by the default route.
    Unreachable,
}

/// All that leads a packet to another node.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    pub routes: BTreeMap<Subnet, Route>,
    /// Of routes that carry less than their link. The kernel tells pods that send more.
    pub mtus: BTreeMap<Subnet, u32>,
    /// First addresses of pod ranges, to hardware addresses.
    pub neighbours: BTreeMap<IpAddr, String>,
    /// Hardware addresses, to nodes' addresses.
    pub remotes: BTreeMap<String, IpAddr>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    dst: String,
    gateway: Option<IpAddr>,
    dev: String,
    metrics: Value,
    #[serde(alias = "lladdr")]
    mac: String,
}

impl Forwarding {
    pub async fn read(has_vxlan: bool) -> Result<Forwarding, CommandError> {
        let mut present = Forwarding::default();
        for entry in show::<Entry>("ip", &format!("route show table all protocol {OURS}")).await? {
            let route = if entry.dev == DEVICE {
                Route::Vxlan
            } else {
                entry.gateway.map_or(Route::Unreachable, Route::Via)
            };
            let to = entry.dst.parse().or_else(|_| entry.dst.parse::<IpAddr>().map(Subnet::from));
            let Ok(to) = to else { continue };
            present.routes.insert(to, route);
            present
                .mtus
                .extend(entry.metrics[0]["mtu"].as_u64().and_then(|mtu| Some((to, mtu.try_into().ok()?))));
        }
        if has_vxlan {
            let neighbours =
                show::<Entry>("ip", &format!("neighbour show dev {DEVICE} nud permanent")).await?;
            present.neighbours =
                neighbours.into_iter().filter_map(|one| Some((one.dst.parse().ok()?, one.mac))).collect();
            let remotes = show::<Entry>("bridge", &format!("fdb show dev {DEVICE}")).await?;
            present.remotes =
                remotes.into_iter().filter_map(|one| Some((one.mac, one.dst.parse().ok()?))).collect();
        }
        Ok(present)
    }

    /// Adds the commands that turn this into `wanted`.
    pub fn lead_to(mut self, wanted: &Forwarding, commands: &mut Commands) {
        if commands.flushes_neighbours {
            self.neighbours.clear();
        }
        for (mac, node) in differences(&self.remotes, &wanted.remotes) {
            commands.bridge += &match node {
                Some(node) => format!("fdb replace {mac} dev {DEVICE} dst {node} self permanent\n"),
                None => format!("fdb delete {mac} dev {DEVICE} self\n"),
            };
        }
        for (address, mac) in differences(&self.neighbours, &wanted.neighbours) {
            commands.ip += &match mac {
                Some(mac) => format!("neighbour replace {address} lladdr {mac} dev {DEVICE} nud permanent\n"),
                None => format!("neighbour delete {address} dev {DEVICE}\n"),
            };
        }
        // One with another MTU is as good as missing.
        self.routes
            .retain(|to, _| self.mtus.get(to) == wanted.mtus.get(to) || !wanted.routes.contains_key(to));
        for (to, route) in differences(&self.routes, &wanted.routes) {
            let change = match route {
                Some(Route::Via(node)) => format!("replace {to} via {node}"),
                Some(Route::Vxlan) => format!("replace {to} via {} dev {DEVICE} onlink", to.base()),
                Some(Route::Unreachable) => format!("replace unreachable {to}"),
                None => format!("delete {to}"),
            };
            let mtu = wanted.mtus.get(to).map(|mtu| format!(" mtu {mtu}")).unwrap_or_default();
            commands.ip += &format!("route {change}{mtu} protocol {OURS}\n");
        }
    }
}

/// What goes (`None`), then what comes or changes.
fn differences<'a, K: Ord, V: PartialEq>(
    present: &'a BTreeMap<K, V>,
    wanted: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>)> {
    let gone = present.keys().filter(|key| !wanted.contains_key(key)).map(|key| (key, None));
    let changed = wanted.iter().filter(|(key, value)| present.get(key) != Some(value));
    gone.chain(changed.map(|(key, value)| (key, Some(value))))
}

/// Lines for `-batch`: one process however many nodes there are.
#[derive(Debug, Default)]
pub(super) struct Commands {
    bridge: String,
    ip: String,
    last: String,
    /// Setting a link's hardware address does.
    flushes_neighbours: bool,
}

impl Commands {
    /// A line that fails does not keep the others from being run.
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

async fn show<T: DeserializeOwned>(program: &str, what: &str) -> Result<Vec<T>, CommandError> {
    let arguments: Vec<&str> = ["-json"].into_iter().chain(what.split(' ')).collect();
    serde_json::from_str(&run(program, &arguments, None).await?).map_err(|error| CommandError::Failed {
        command: format!("{program} -json {what}"),
        said: error.to_string(),
    })
}
