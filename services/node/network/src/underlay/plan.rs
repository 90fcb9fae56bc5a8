//! Which way leads to which node, and what is masqueraded. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::kernel::{Forwarding, Route, mac_of};
use super::{Mode, PORT, Peer, Peers, TABLE, Underlay, VNI};
use crate::{Family, Subnet, nft};

/// IPv6 knows no narrower link (RFC 8200).
const IPV6_MTU_MIN: u32 = 1280;

pub(super) struct Plan {
    pub forwarding: Forwarding,
    /// The whole table.
    pub rules: String,
}

impl Plan {
    /// `on_link` are the subnets of the interface that has the node's address.
    pub fn of(underlay: &Underlay, own: &[Subnet], on_link: &[Subnet], peers: &Peers) -> Plan {
        let Underlay { mode, cluster_cidr, address, .. } = *underlay;
        let ipv6 = underlay.ipv6.filter(|_| own.iter().any(|cidr| !cidr.is_ipv4()));
        let cluster_cidrs: Vec<Subnet> =
            ipv6.iter().map(|ipv6| ipv6.pod_cidr).chain([cluster_cidr]).collect();
        let mut forwarding = Forwarding::default();
        forwarding.routes.extend(own.iter().map(|cidr| (*cidr, Route::Unreachable)));
        // Many machines have no default route for IPv6. Without any route, their own connections to a Service fail
        // before they can be translated.
        let services = ipv6.filter(|_| mode != Mode::Routes).map(|ipv6| ipv6.service_cidr);
        forwarding.routes.extend(services.map(|cidr| (cidr, Route::Vxlan)));
        // Whoever can answer a pod sees its address.
        let mut unmasked = [own, &cluster_cidrs].concat();
        // A node may register with any range, and must not draw other traffic than pods' to itself by it.
        let is_plausible = |cidr: &&Subnet| {
            let Some(ours) = own.iter().find(|ours| ours.family() == cidr.family()) else { return false };
            !ours.overlaps(cidr)
                && !cidr.contains(address)
                && cluster_cidrs.iter().all(|all| all.covers(cidr) || !all.covers(ours))
        };
        // Ranges whose packets have only one way to come by.
        let mut one_way = own.to_vec();
        for (name, peer) in rightful(peers, is_plausible) {
            let mtu = underlay.reach.get(name).and_then(|reach| reach.mtu);
            let is_near = peer.addresses.iter().any(|one| on_link.iter().any(|subnet| subnet.contains(*one)));
            let (by_vxlan, tries_vxlan) = match underlay.reach.get(name).filter(|_| mode == Mode::Auto) {
                Some(reach) => (reach.by_vxlan, reach.tries_vxlan),
                None => (mode == Mode::Vxlan, mode == Mode::Vxlan),
            };
            let of = |family| {
                peer.addresses
                    .iter()
                    .copied()
                    .filter(move |one| Family::of(*one) == family && *one != address)
            };
            for cidr in peer.pod_cidrs.iter().filter(is_plausible) {
                unmasked.push(*cidr);
                let beside = of(cidr.family()).find(|one| on_link.iter().any(|subnet| subnet.contains(*one)));
                unmasked.extend(beside.filter(|_| !by_vxlan).map(Subnet::from));
                let remote = of(Family::of(address)).next().filter(|_| mode != Mode::Routes);
                let way = |by_vxlan: bool| {
                    beside.filter(|_| !by_vxlan).map(Route::Via).or(remote.map(|_| Route::Vxlan))
                };
                let (taken, tried) = (way(by_vxlan), way(tries_vxlan));
                forwarding.routes.extend(taken.map(|route| (*cidr, route)));
                let least = if cidr.is_ipv4() { 0 } else { IPV6_MTU_MIN };
                forwarding.mtus.extend(taken.and(mtu).map(|mtu| (*cidr, mtu.max(least))));
                // Pings are not held to the MTU, or a path that has widened would never be noticed.
                let of_pings = tried.filter(|_| tried != taken || mtu.is_some());
                forwarding.routes.extend(of_pings.map(|route| (cidr.base().into(), route)));
                if taken == Some(Route::Vxlan) && (mode == Mode::Vxlan || !is_near) {
                    one_way.push(*cidr);
                }
                if let Some(node) = remote.filter(|_| [taken, tried].contains(&Some(Route::Vxlan))) {
                    let mac = mac_of(&peer.pod_cidrs[0]);
                    forwarding.neighbours.insert(cidr.base(), mac.clone());
                    forwarding.remotes.insert(mac, node);
                }
            }
        }
        let nodes = peers.values().flat_map(|peer| &peer.addresses).copied().collect();
        Plan { forwarding, rules: rules(own, &unmasked, &one_way, &nodes) }
    }
}

/// The peers that claim nothing of an older one's ranges.
fn rightful(peers: &Peers, is_plausible: impl Fn(&&Subnet) -> bool) -> Vec<(&String, &Peer)> {
    let mut peers = Vec::from_iter(peers);
    peers.sort_by_key(|(_, peer)| peer.created_s);
    let mut claimed = BTreeMap::<IpAddr, Subnet>::new();
    peers.retain(|(_, peer)| {
        let ranges = || peer.pod_cidrs.iter().filter(&is_plausible);
        let is_first = ranges().all(|cidr| {
            let around = [claimed.range(..cidr.base()).next_back(), claimed.range(cidr.base()..).next()];
            !around.into_iter().flatten().any(|(_, other)| other.overlaps(cidr))
        });
        if is_first {
            claimed.extend(ranges().map(|cidr| (cidr.base(), *cidr)));
        }
        is_first
    });
    peers
}

fn rules(own: &[Subnet], unmasked: &[Subnet], one_way: &[Subnet], nodes: &BTreeSet<IpAddr>) -> String {
    let (mut masquerade, mut from_nodes, mut forged) = (String::new(), String::new(), String::new());
    for family in Family::BOTH {
        let ip = family.keyword();
        let ranges = |all: &[Subnet]| {
            nft::list(Subnet::outermost(all.iter().copied().filter(|one| one.family() == family)))
        };
        if let (Some(pods), Some(unmasked)) = (ranges(own), ranges(unmasked)) {
            masquerade += &format!("{ip} saddr {pods} {ip} daddr != {unmasked} masquerade fully-random\n");
        }
        if let Some(pods) = ranges(one_way) {
            forged += &format!("iif != lo {ip} saddr {pods} fib saddr . iif oif missing counter drop\n");
        }
        if let Some(nodes) = nft::list(nodes.iter().filter(|node| Family::of(**node) == family)) {
            from_nodes += &format!("{ip} saddr {nodes} fib saddr . iif oif exists accept\n");
        }
    }
    // Whoever reaches the VXLAN port can claim any pod's address. So only nodes may, and not the pods behind
    // them either, which would arrive masqueraded: directly, or by a node port that leads there.
    //
    // A pod (`ptp` names its link veth…) sends under its own address only, and is held to that before its packet
    // can touch a tracked connection. Others are checked later, since an answer to a node may come another way.
    format!(
        "{}table inet {TABLE} {{\n\
         chain postrouting {{ type nat hook postrouting priority srcnat;\n{masquerade}}}\n\
         chain from-pods {{ type filter hook prerouting priority raw;\n\
         iifname \"veth*\" fib saddr . iif oif missing counter drop\n}}\n\
         chain from-nodes {{\nct status dnat drop\n{from_nodes}drop\n}}\n\
         chain prerouting {{ type filter hook prerouting priority filter;\n\
         udp dport {PORT} @th,96,24 {VNI} goto from-nodes\n\
         ct state established,related accept\n{forged}}}\n}}\n",
        nft::no_table(TABLE)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::underlay::Ipv6Ranges;

    #[test]
    fn a_newcomer_cannot_claim_the_range_of_another_node() {
        let peer = |range: &str, created_s| Peer {
            pod_cidrs: vec![range.parse().unwrap()],
            created_s,
            ..Peer::default()
        };
        for (range, kept) in [
            ("10.244.3.0/24", "old"),
            ("10.244.3.128/25", "old"),
            ("10.244.2.0/23", "old"),
            ("10.244.2.0/24", "old new"),
        ] {
            let peers =
                [("old".to_owned(), peer("10.244.3.0/24", 1)), ("new".to_owned(), peer(range, 2))].into();
            let names = Vec::from_iter(rightful(&peers, |_| true).into_iter().map(|(name, _)| name.as_str()));
            assert_eq!(names.join(" "), kept, "{range}");
        }
    }

    #[test]
    fn the_way_to_a_node_follows_from_where_it_is() {
        for (mode, range, address, way) in [
            (Mode::Auto, "10.244.2.0/24", "192.0.2.2", "Some(Via(192.0.2.2))"),
            (Mode::Auto, "10.244.2.0/24", "198.51.100.2", "Some(Vxlan)"),
            (Mode::Vxlan, "10.244.2.0/24", "192.0.2.2", "Some(Vxlan)"),
            (Mode::Routes, "10.244.2.0/24", "198.51.100.2", "None"),
            (Mode::Auto, "10.244.2.0/24", "fd00::2", "None"),
            (Mode::Auto, "fd52:0:0:2::/64", "fd00::2", "Some(Via(fd00::2))"),
            (Mode::Auto, "fd52:0:0:2::/64", "192.0.2.2", "Some(Vxlan)"),
            // This machine under an earlier name.
            (Mode::Auto, "10.244.2.0/24", "192.0.2.1", "None"),
            // Ranges that are not that node's to have.
            (Mode::Auto, "2000::/3", "192.0.2.2", "None"),
            (Mode::Auto, "8.8.8.0/24", "192.0.2.2", "None"),
            (Mode::Auto, "10.244.1.128/25", "192.0.2.2", "None"),
        ] {
            let net = |text: &str| text.parse::<Subnet>().unwrap();
            // Rows of IPv4 hold on a node with one family as on one with two.
            for families in 1 + usize::from(!net(range).is_ipv4())..=2 {
                let underlay = Underlay {
                    address: [192, 0, 2, 1].into(),
                    mode,
                    pod_mtu: 1450,
                    cluster_cidr: net("10.244.0.0/16"),
                    ipv6: (families == 2)
                        .then(|| Ipv6Ranges { pod_cidr: net("fd52::/56"), service_cidr: net("fd53::/112") }),
                    reach: Default::default(),
                    round: 0,
                    rules: String::new(),
                };
                let peer = Peer {
                    pod_cidrs: vec![net(range)],
                    addresses: vec![address.parse().unwrap()],
                    ready: true,
                    created_s: 0,
                };
                let plan = Plan::of(
                    &underlay,
                    &[net("10.244.1.0/24"), net("fd52::/64")][..families],
                    &[net("192.0.2.0/24"), net("fd00::/64")][..families],
                    &[("n".to_owned(), peer)].into(),
                );
                assert_eq!(
                    format!("{:?}", plan.forwarding.routes.get(&net(range))),
                    way,
                    "{mode:?} {range} {address}"
                );
            }
        }
    }
}
