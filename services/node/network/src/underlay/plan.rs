//! Computes the desired routes to other nodes and the masquerade rules. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::kernel::{ForwardingState, PodRoute, mac_of};
use super::{PORT, PeerNode, Peers, TABLE, Underlay, UnderlayMode, VNI};
use crate::{IpFamily, Subnet, nft};

/// The minimum link MTU that IPv6 requires (RFC 8200).
const IPV6_MTU_MIN: u32 = 1280;

pub(super) struct UnderlayPlan {
    pub forwarding: ForwardingState,
    /// The nft script that replaces the whole table.
    pub rules: String,
}

impl UnderlayPlan {
    /// Computes the plan. `on_link` holds the subnets of the interface that has the node's address.
    pub fn compute(
        underlay: &Underlay,
        local_cidrs: &[Subnet],
        on_link: &[Subnet],
        peers: &Peers,
    ) -> UnderlayPlan {
        let Underlay { mode, cluster_cidr, address, .. } = *underlay;
        let ipv6 = underlay.ipv6.filter(|_| local_cidrs.iter().any(|cidr| !cidr.is_ipv4()));
        let cluster_cidrs: Vec<Subnet> =
            ipv6.iter().map(|ipv6| ipv6.pod_cidr).chain([cluster_cidr]).collect();
        let mut forwarding = ForwardingState::default();
        forwarding.routes.extend(local_cidrs.iter().map(|cidr| (*cidr, PodRoute::Unreachable)));
        // Many machines have no IPv6 default route. Without a route, their own connections to a Service fail
        // before DNAT is applied.
        let services = ipv6.filter(|_| mode != UnderlayMode::Routes).map(|ipv6| ipv6.service_cidr);
        forwarding.routes.extend(services.map(|cidr| (cidr, PodRoute::Vxlan)));
        // Traffic is not masqueraded if the destination can reply directly to a pod's address.
        let mut no_masquerade = [local_cidrs, &cluster_cidrs].concat();
        // A node can register with any CIDR. It must not use that to attract traffic that is not meant for
        // pods.
        let is_plausible = |cidr: &&Subnet| {
            let Some(local_cidr) = local_cidrs.iter().find(|local_cidr| local_cidr.family() == cidr.family())
            else {
                return false;
            };
            !local_cidr.overlaps(cidr)
                && !cidr.contains(address)
                && cluster_cidrs.iter().all(|range| range.covers(cidr) || !range.covers(local_cidr))
        };
        // CIDRs whose packets can arrive on only one interface, so that a strict reverse-path check applies.
        let mut single_path = local_cidrs.to_vec();
        for (name, peer) in non_conflicting_peers(peers, is_plausible) {
            let mtu = underlay.reachability.get(name).and_then(|reachability| reachability.mtu);
            let is_on_link = peer
                .addresses
                .iter()
                .any(|peer_address| on_link.iter().any(|subnet| subnet.contains(*peer_address)));
            let (uses_vxlan, probes_vxlan) =
                match underlay.reachability.get(name).filter(|_| mode == UnderlayMode::Auto) {
                    Some(reachability) => (reachability.uses_vxlan, reachability.probes_vxlan),
                    None => (mode == UnderlayMode::Vxlan, mode == UnderlayMode::Vxlan),
                };
            let addresses_of = |family| {
                peer.addresses.iter().copied().filter(move |peer_address| {
                    IpFamily::from_address(*peer_address) == family && *peer_address != address
                })
            };
            for cidr in peer.pod_cidrs.iter().filter(is_plausible) {
                no_masquerade.push(*cidr);
                let direct_hop = addresses_of(cidr.family())
                    .find(|peer_address| on_link.iter().any(|subnet| subnet.contains(*peer_address)));
                no_masquerade.extend(direct_hop.filter(|_| !uses_vxlan).map(Subnet::from));
                let remote = addresses_of(IpFamily::from_address(address))
                    .next()
                    .filter(|_| mode != UnderlayMode::Routes);
                let route_for = |uses_vxlan: bool| {
                    direct_hop.filter(|_| !uses_vxlan).map(PodRoute::Via).or(remote.map(|_| PodRoute::Vxlan))
                };
                let (pod_route, probe_route) = (route_for(uses_vxlan), route_for(probes_vxlan));
                forwarding.routes.extend(pod_route.map(|route| (*cidr, route)));
                let min_mtu = if cidr.is_ipv4() { 0 } else { IPV6_MTU_MIN };
                forwarding.mtus.extend(pod_route.and(mtu).map(|mtu| (*cidr, mtu.max(min_mtu))));
                // Pings use a route without the MTU limit. Otherwise an increase of the path MTU would never
                // be detected.
                let ping_route = probe_route.filter(|_| probe_route != pod_route || mtu.is_some());
                forwarding.routes.extend(ping_route.map(|route| (cidr.base().into(), route)));
                if pod_route == Some(PodRoute::Vxlan) && (mode == UnderlayMode::Vxlan || !is_on_link) {
                    single_path.push(*cidr);
                }
                if let Some(node) =
                    remote.filter(|_| [pod_route, probe_route].contains(&Some(PodRoute::Vxlan)))
                {
                    let mac = mac_of(&peer.pod_cidrs[0]);
                    forwarding.neighbors.insert(cidr.base(), mac.clone());
                    forwarding.remotes.insert(mac, node);
                }
            }
        }
        let nodes = peers.values().flat_map(|peer| &peer.addresses).copied().collect();
        UnderlayPlan { forwarding, rules: render_rules(local_cidrs, &no_masquerade, &single_path, &nodes) }
    }
}

/// Returns the peers whose CIDRs do not overlap those of an older peer.
fn non_conflicting_peers(
    peers: &Peers,
    is_plausible: impl Fn(&&Subnet) -> bool,
) -> Vec<(&String, &PeerNode)> {
    let mut peers = Vec::from_iter(peers);
    peers.sort_by_key(|(_, peer)| peer.created_s);
    let mut claimed = BTreeMap::<IpAddr, Subnet>::new();
    peers.retain(|(_, peer)| {
        let ranges = || peer.pod_cidrs.iter().filter(&is_plausible);
        let is_unclaimed = ranges().all(|cidr| {
            let adjacent = [claimed.range(..cidr.base()).next_back(), claimed.range(cidr.base()..).next()];
            !adjacent.into_iter().flatten().any(|(_, other)| other.overlaps(cidr))
        });
        if is_unclaimed {
            claimed.extend(ranges().map(|cidr| (cidr.base(), *cidr)));
        }
        is_unclaimed
    });
    peers
}

fn render_rules(
    local_cidrs: &[Subnet],
    no_masquerade: &[Subnet],
    single_path: &[Subnet],
    nodes: &BTreeSet<IpAddr>,
) -> String {
    let (mut masquerade, mut from_nodes, mut forged) = (String::new(), String::new(), String::new());
    for family in IpFamily::BOTH {
        let ip = family.keyword();
        let ranges = |cidrs: &[Subnet]| {
            nft::list(Subnet::outermost(cidrs.iter().copied().filter(|cidr| cidr.family() == family)))
        };
        if let (Some(pods), Some(no_masquerade)) = (ranges(local_cidrs), ranges(no_masquerade)) {
            masquerade +=
                &format!("{ip} saddr {pods} {ip} daddr != {no_masquerade} masquerade fully-random\n");
        }
        if let Some(pods) = ranges(single_path) {
            forged += &format!("iif != lo {ip} saddr {pods} fib saddr . iif oif missing counter drop\n");
        }
        if let Some(nodes) = nft::list(nodes.iter().filter(|node| IpFamily::from_address(**node) == family)) {
            from_nodes += &format!("{ip} saddr {nodes} fib saddr . iif oif exists accept\n");
        }
    }
    // Any host that reaches the VXLAN port can spoof any pod's address, so only nodes may reach it. This
    // excludes their pods, whose packets would arrive masqueraded, either directly or through a node port.
    //
    // A pod (`ptp` names its link `veth*`) may send only from its own address. This is checked before the
    // packet can affect a tracked connection. Other sources are checked later, because a reply to a node may
    // arrive on another path.
    format!(
        "{}table inet {TABLE} {{\n\
         chain postrouting {{ type nat hook postrouting priority srcnat;\n{masquerade}}}\n\
         chain from-pods {{ type filter hook prerouting priority raw;\n\
         iifname \"veth*\" fib saddr . iif oif missing counter drop\n}}\n\
         chain from-nodes {{\nct status dnat drop\n{from_nodes}drop\n}}\n\
         chain prerouting {{ type filter hook prerouting priority filter;\n\
         udp dport {PORT} @th,96,24 {VNI} goto from-nodes\n\
         ct state established,related accept\n{forged}}}\n}}\n",
        nft::delete_table(TABLE)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::underlay::Ipv6Ranges;

    #[test]
    fn newer_node_cannot_claim_the_cidr_of_another_node() {
        let peer = |range: &str, created_s| PeerNode {
            pod_cidrs: vec![range.parse().unwrap()],
            created_s,
            ..PeerNode::default()
        };
        for (range, expected) in [
            ("10.244.3.0/24", "old"),
            ("10.244.3.128/25", "old"),
            ("10.244.2.0/23", "old"),
            ("10.244.2.0/24", "old new"),
        ] {
            let peers =
                [("old".to_owned(), peer("10.244.3.0/24", 1)), ("new".to_owned(), peer(range, 2))].into();
            let names = Vec::from_iter(
                non_conflicting_peers(&peers, |_| true).into_iter().map(|(name, _)| name.as_str()),
            );
            assert_eq!(names.join(" "), expected, "{range}");
        }
    }

    #[test]
    fn route_depends_on_mode_and_peer_address() {
        for (mode, range, address, expected) in [
            (UnderlayMode::Auto, "10.244.2.0/24", "192.0.2.2", "Some(Via(192.0.2.2))"),
            (UnderlayMode::Auto, "10.244.2.0/24", "198.51.100.2", "Some(Vxlan)"),
            (UnderlayMode::Vxlan, "10.244.2.0/24", "192.0.2.2", "Some(Vxlan)"),
            (UnderlayMode::Routes, "10.244.2.0/24", "198.51.100.2", "None"),
            (UnderlayMode::Auto, "10.244.2.0/24", "fd00::2", "None"),
            (UnderlayMode::Auto, "fd52:0:0:2::/64", "fd00::2", "Some(Via(fd00::2))"),
            (UnderlayMode::Auto, "fd52:0:0:2::/64", "192.0.2.2", "Some(Vxlan)"),
            // This machine under an earlier name.
            (UnderlayMode::Auto, "10.244.2.0/24", "192.0.2.1", "None"),
            // CIDRs that the peer is not allowed to claim.
            (UnderlayMode::Auto, "2000::/3", "192.0.2.2", "None"),
            (UnderlayMode::Auto, "8.8.8.0/24", "192.0.2.2", "None"),
            (UnderlayMode::Auto, "10.244.1.128/25", "192.0.2.2", "None"),
        ] {
            let net = |text: &str| text.parse::<Subnet>().unwrap();
            // The IPv4 cases apply to single-stack and dual-stack nodes.
            for families in 1 + usize::from(!net(range).is_ipv4())..=2 {
                let underlay = Underlay {
                    address: [192, 0, 2, 1].into(),
                    mode,
                    pod_mtu: 1450,
                    cluster_cidr: net("10.244.0.0/16"),
                    ipv6: (families == 2)
                        .then(|| Ipv6Ranges { pod_cidr: net("fd52::/56"), service_cidr: net("fd53::/112") }),
                    reachability: Default::default(),
                    round: 0,
                    rules: String::new(),
                };
                let peer = PeerNode {
                    pod_cidrs: vec![net(range)],
                    addresses: vec![address.parse().unwrap()],
                    ready: true,
                    created_s: 0,
                };
                let plan = UnderlayPlan::compute(
                    &underlay,
                    &[net("10.244.1.0/24"), net("fd52::/64")][..families],
                    &[net("192.0.2.0/24"), net("fd00::/64")][..families],
                    &[("n".to_owned(), peer)].into(),
                );
                assert_eq!(
                    format!("{:?}", plan.forwarding.routes.get(&net(range))),
                    expected,
                    "{mode:?} {range} {address}"
                );
            }
        }
    }
}
