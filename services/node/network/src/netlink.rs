//! Reads links, addresses, routes and neighbors from the kernel through netlink.
//!
//! A netlink socket belongs to the network namespace of the thread that opens it. Every query therefore opens
//! its own socket and spawns no task, so it reads the namespace in which a command of the caller would run.
//!
//! Not here: changes, which are made with `ip` and `bridge`.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use futures::{Stream, TryStreamExt};
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope};
use rtnetlink::packet_route::link::{InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric};

use crate::{CommandError, Subnet};

/// Each pod that starts or stops can interrupt a dump, which takes a few milliseconds.
const MAX_DUMP_ATTEMPTS: usize = 100;

/// A network interface with its addresses.
#[derive(Debug, Default)]
pub struct NetworkLink {
    pub index: u32,
    pub name: String,
    pub mtu: u32,
    /// The link-layer address in the notation of [`format_mac`].
    pub mac: String,
    /// True if the link is administratively up.
    pub is_up: bool,
    /// The source address of a VXLAN device.
    pub vxlan_local: Option<IpAddr>,
    pub addresses: Vec<LinkAddress>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct LinkAddress {
    pub local: IpAddr,
    pub subnet: Subnet,
    pub metric: Option<u32>,
    /// True if the address has global scope and is neither temporary (RFC 8981) nor deprecated.
    pub is_stable: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub struct KernelRoute {
    pub destination: Subnet,
    pub gateway: Option<IpAddr>,
    /// The index of the outgoing link.
    pub link: Option<u32>,
    pub mtu: Option<u32>,
}

impl NetworkLink {
    pub fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|one| one.local == address)
    }

    /// Returns the lowest stable global IPv6 address, so that every start picks the same one. Temporary
    /// addresses (RFC 8981) expire within days.
    pub fn stable_ipv6(&self) -> Option<IpAddr> {
        self.addresses
            .iter()
            .filter(|address| address.is_stable)
            .map(|address| address.local)
            .filter(IpAddr::is_ipv6)
            .min()
    }

    pub fn subnets(&self) -> Vec<Subnet> {
        self.addresses.iter().map(|address| address.subnet).collect()
    }
}

/// Returns all links with their addresses, like `ip -details address show`.
pub async fn links() -> Result<Vec<NetworkLink>, CommandError> {
    let mut links: Vec<NetworkLink> =
        dump(|handle| handle.link().dump().execute()).await?.iter().map(parse_link).collect();
    for message in dump(|handle| handle.address().dump().execute()).await? {
        if let Some(link) = links.iter_mut().find(|link| link.index == message.header.index) {
            link.addresses.extend(parse_address(&message));
        }
    }
    Ok(links)
}

/// Returns the IPv4 and IPv6 routes of `protocol` in all tables, except default routes.
pub async fn routes(protocol: u8) -> Result<Vec<KernelRoute>, CommandError> {
    let messages = dump(|handle| handle.route().dump().execute()).await?;
    Ok(messages.iter().filter_map(|message| parse_route(message, protocol)).collect())
}

/// Returns the permanent neighbor entries of the link with index `link`, from IP address to MAC address.
pub async fn permanent_neighbors(link: u32) -> Result<BTreeMap<IpAddr, String>, CommandError> {
    let mut messages = dump(|handle| handle.neighbour().dump().execute()).await?;
    messages.retain(|message| {
        message.header.ifindex == link && message.header.state == NeighbourState::Permanent
    });
    Ok(messages.iter().filter_map(parse_neighbor).collect())
}

/// Returns the forwarding database of the VXLAN device with index `link`, from MAC address to remote address.
pub async fn vxlan_remotes(link: u32) -> Result<BTreeMap<String, IpAddr>, CommandError> {
    let messages =
        dump(|handle| handle.neighbour().dump().match_family(AddressFamily::Bridge).execute()).await?;
    let entries = messages.iter().filter(|message| message.header.ifindex == link).filter_map(parse_neighbor);
    Ok(entries.map(|(remote, mac)| (mac, remote)).collect())
}

/// Formats a link-layer address as lowercase hexadecimal bytes separated by colons.
pub fn format_mac(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

/// Sends a dump request on a new socket and collects the responses. Repeats it if the list has changed meanwhile.
async fn dump<T, S>(request: impl Fn(&Handle) -> S) -> Result<Vec<T>, CommandError>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    for _ in 0..MAX_DUMP_ATTEMPTS {
        let (connection, handle, _notifications) =
            rtnetlink::new_connection().map_err(CommandError::Netlink)?;
        let responses = request(&handle).try_collect::<Vec<T>>();
        let result = tokio::select! {
            // The connection is polled first: its end also ends the responses, which would look like success.
            biased;
            end = connection => Err(end.map_or_else(io::Error::other, |()| io::ErrorKind::UnexpectedEof.into())),
            responses = responses => match responses {
                Err(rtnetlink::Error::IncompleteDump) => continue,
                responses => responses.map_err(io::Error::other),
            },
        };
        return result.map_err(CommandError::Netlink);
    }
    Err(CommandError::Netlink(io::Error::other(rtnetlink::Error::IncompleteDump)))
}

fn parse_link(message: &LinkMessage) -> NetworkLink {
    let mut link = NetworkLink {
        index: message.header.index,
        is_up: message.header.flags.contains(LinkFlags::Up),
        ..NetworkLink::default()
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Address(bytes) => link.mac = format_mac(bytes),
            LinkAttribute::LinkInfo(infos) => link.vxlan_local = infos.iter().find_map(parse_vxlan_local),
            _ => {}
        }
    }
    link
}

fn parse_vxlan_local(info: &LinkInfo) -> Option<IpAddr> {
    let LinkInfo::Data(InfoData::Vxlan(settings)) = info else { return None };
    settings.iter().find_map(|setting| match *setting {
        InfoVxlan::Local(address) => Some(address.into()),
        InfoVxlan::Local6(address) => Some(address.into()),
        _ => None,
    })
}

fn parse_address(message: &AddressMessage) -> Option<LinkAddress> {
    let mut local = None;
    let mut address = None;
    let mut metric = None;
    for attribute in &message.attributes {
        match *attribute {
            AddressAttribute::Local(value) => local = Some(value),
            AddressAttribute::Address(value) => address = Some(value),
            AddressAttribute::RoutePriority(value) => metric = Some(value),
            _ => {}
        }
    }
    // `Address` is the peer's address on a point-to-point link. IPv6 omits `Local` on all other links.
    let local = local.or(address)?;
    let header = &message.header;
    // For IPv6, the `Secondary` bit marks a temporary address.
    let is_expiring = header.flags.intersects(AddressHeaderFlags::Secondary | AddressHeaderFlags::Deprecated);
    Some(LinkAddress {
        local,
        subnet: Subnet::new(local, header.prefix_len)?,
        metric,
        is_stable: header.scope == AddressScope::Universe && !is_expiring,
    })
}

fn parse_route(message: &RouteMessage, protocol: u8) -> Option<KernelRoute> {
    let header = &message.header;
    // The dump includes cached path MTU exceptions, which can inherit the protocol of their route.
    if u8::from(header.protocol) != protocol || header.flags.contains(RouteFlags::Cloned) {
        return None;
    }

    let ip = |address: &RouteAddress| match *address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(address)),
        _ => None,
    };

    let mut destination = None;
    let mut gateway = None;
    let mut link = None;
    let mut mtu = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => destination = ip(address),
            RouteAttribute::Gateway(address) => gateway = ip(address),
            RouteAttribute::Oif(index) => link = Some(*index),
            RouteAttribute::Metrics(metrics) => {
                mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }

    let destination = Subnet::new(destination?, header.destination_prefix_length)?;
    Some(KernelRoute { destination, gateway, link, mtu })
}

/// Returns the IP address and the MAC address of a neighbor entry or a forwarding database entry.
fn parse_neighbor(message: &NeighbourMessage) -> Option<(IpAddr, String)> {
    let mut address = None;
    let mut mac = String::new();
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => address = Some(IpAddr::V4(*ip)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => address = Some(IpAddr::V6(*ip)),
            // Forwarding database entries have the bridge family, so only the length identifies the IP version.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                let ipv4 = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
                address = ipv4.or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from)).ok();
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = format_mac(bytes),
            _ => {}
        }
    }
    Some((address?, mac))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn lists_the_loopback_link() {
        let links = links().await.unwrap();
        let loopback = links.iter().find(|link| link.name == "lo").expect("the loopback link");
        assert_eq!((loopback.index, loopback.mac.as_str()), (1, "00:00:00:00:00:00"));
        assert!(loopback.is_up && loopback.mtu > 0 && loopback.has_address(ip("127.0.0.1")), "{loopback:?}");
    }

    #[test]
    fn point_to_point_address_is_the_local_one() {
        let mut message = AddressMessage::default();
        message.header.prefix_len = 24;
        message.attributes = vec![
            AddressAttribute::Address(ip("10.0.0.2")),
            AddressAttribute::Local(ip("10.1.0.1")),
            AddressAttribute::RoutePriority(82),
        ];
        let subnet = "10.1.0.0/24".parse().unwrap();
        let expected = LinkAddress { local: ip("10.1.0.1"), subnet, metric: Some(82), is_stable: true };
        assert_eq!(parse_address(&message), Some(expected));
    }

    #[test]
    fn only_lasting_global_addresses_are_stable() {
        for (scope, flags, expected) in [
            (AddressScope::Universe, AddressHeaderFlags::Permanent, true),
            (AddressScope::Universe, AddressHeaderFlags::Secondary, false),
            (AddressScope::Universe, AddressHeaderFlags::Deprecated, false),
            (AddressScope::Link, AddressHeaderFlags::Permanent, false),
        ] {
            let mut message = AddressMessage::default();
            (message.header.scope, message.header.flags) = (scope, flags);
            message.attributes = vec![AddressAttribute::Address(ip("2001:db8::1"))];
            assert_eq!(parse_address(&message).unwrap().is_stable, expected, "{scope:?} {flags:?}");
        }
    }

    #[test]
    fn skips_cached_routes_and_other_protocols() {
        let mut message = RouteMessage::default();
        (message.header.protocol, message.header.destination_prefix_length) = (82.into(), 24);
        message.attributes = vec![
            RouteAttribute::Destination(RouteAddress::Inet([10, 244, 2, 0].into())),
            RouteAttribute::Gateway(RouteAddress::Inet([192, 0, 2, 2].into())),
            RouteAttribute::Oif(7),
            RouteAttribute::Metrics(vec![RouteMetric::Mtu(1340)]),
        ];
        let expected = KernelRoute {
            destination: "10.244.2.0/24".parse().unwrap(),
            gateway: Some(ip("192.0.2.2")),
            link: Some(7),
            mtu: Some(1340),
        };
        assert_eq!(parse_route(&message, 82), Some(expected));
        assert_eq!(parse_route(&message, 83), None);
        message.header.flags = RouteFlags::Cloned;
        assert_eq!(parse_route(&message, 82), None);
    }

    #[test]
    fn forwarding_entries_have_either_ip_version() {
        for (bytes, expected) in [
            (vec![192, 0, 2, 2], Some("192.0.2.2")),
            (Ipv6Addr::LOCALHOST.octets().to_vec(), Some("::1")),
            (vec![1, 2], None),
        ] {
            let mut message = NeighbourMessage::default();
            message.attributes = vec![
                NeighbourAttribute::LinkLayerAddress(vec![2, 0, 0xab, 0, 0, 1]),
                NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)),
            ];
            let expected = expected.map(|text| (ip(text), "02:00:ab:00:00:01".to_owned()));
            assert_eq!(parse_neighbor(&message), expected);
        }
    }
}
