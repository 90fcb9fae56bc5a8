//! Computes the desired routes to other nodes and the masquerade rules. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::kernel::{ForwardingState, PodRoute, mac_of};
use super::wireguard::{self, WireGuardPeer, WireGuardPeers};
use super::{DEVICE, PORT, PeerNode, Peers, TABLE, Underlay, UnderlayMode, VNI, relay, relay_cipher};
use node_network::{IpFamily, Subnet, cni, nft};

/// The minimum link MTU that IPv6 requires (RFC 8200).
const IPV6_MTU_MIN: u32 = 1280;
/// The VXLAN remote of relayed nodes, which is translated to 127.0.0.1. The kernel would deliver frames for a local
/// remote only to another VXLAN device. No host has this address (RFC 7600).
const RELAY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8));

pub(super) struct UnderlayPlan {
    pub forwarding: ForwardingState,
    pub wireguard_peers: WireGuardPeers,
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
        let tunnel = underlay.tunnel();
        forwarding.routes.extend(ipv6.map(|ipv6| ipv6.service_cidr).zip(tunnel));

        let mut wireguard_peers = WireGuardPeers::new();
        let mut encrypted = Vec::new();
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
        // CIDRs whose packets arrive through either tunnel device, because the two nodes do not switch at the same moment.
        let mut tunneled = Vec::new();
        for (name, peer) in non_conflicting_peers(peers, is_plausible) {
            // A node can publish any key. The older of two nodes with the same key keeps it.
            let has_wireguard = match underlay.is_encrypted {
                true => tunnel == Some(PodRoute::WireGuard),
                false => underlay.wireguard.is_configured() && underlay.is_public_pair(peer),
            };
            let key = peer.wireguard_key.filter(|key| has_wireguard && !wireguard_peers.contains_key(key));
            let reachability = underlay.reachability.get(name);
            let prefers_wireguard = key.is_some()
                && reachability.is_some_and(|reachability| reachability.encryption.uses_wireguard);

            let relay_port = underlay.relay.as_ref().and_then(|relay| relay.local_port(name));
            let relay_port = relay_port.filter(|_| !prefers_wireguard);
            // The relay sends nothing until it knows whether the peer can encrypt.
            let awaits_encryption = !prefers_wireguard
                && relay_port.is_none()
                && reachability.is_some_and(|reachability| reachability.encryption.forbids_clear_text());
            let cipher_bytes = if underlay.is_encrypted { 0 } else { relay_cipher::OVERHEAD_BYTES };
            let relay_mtu =
                relay_port.map(|_| underlay.pod_mtu().saturating_sub(relay::OVERHEAD_BYTES + cipher_bytes));
            let measured_mtu = reachability.and_then(|reachability| reachability.mtu);
            let mtu = measured_mtu.into_iter().chain(relay_mtu).min();

            let is_on_link = peer
                .addresses
                .iter()
                .any(|peer_address| on_link.iter().any(|subnet| subnet.contains(*peer_address)));
            let (uses_vxlan, probes_vxlan) = match reachability.filter(|_| mode == UnderlayMode::Auto) {
                _ if relay_port.is_some() || prefers_wireguard || underlay.is_encrypted => (true, true),
                Some(reachability) => (reachability.uses_vxlan, reachability.probes_vxlan),
                None => (mode == UnderlayMode::Vxlan, mode == UnderlayMode::Vxlan),
            };

            let addresses_of = |family| {
                peer.addresses.iter().copied().filter(move |peer_address| {
                    IpFamily::from_address(*peer_address) == family && *peer_address != address
                })
            };
            let node_address = underlay.address_of(peer);

            if let Some(key) = key {
                let endpoint = match relay_port.filter(|_| underlay.is_encrypted) {
                    Some(port) => Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port))),
                    None => node_address.map(|node| SocketAddr::new(node, wireguard::PORT)),
                };
                let pod_cidrs = peer.pod_cidrs.iter().filter(is_plausible).copied().collect();
                wireguard_peers.insert(key, WireGuardPeer { endpoint, pod_cidrs });
            }

            for cidr in peer.pod_cidrs.iter().filter(is_plausible) {
                no_masquerade.push(*cidr);
                let direct_hop = addresses_of(cidr.family())
                    .find(|peer_address| on_link.iter().any(|subnet| subnet.contains(*peer_address)));
                no_masquerade.extend(direct_hop.filter(|_| !uses_vxlan).map(Subnet::from));

                let remote = relay_port
                    .map(|_| RELAY_ADDRESS)
                    .or(node_address)
                    .filter(|_| tunnel == Some(PodRoute::Vxlan));
                let route_for = |uses_vxlan: bool| {
                    if underlay.is_encrypted || prefers_wireguard {
                        return Some(if key.is_some() { PodRoute::WireGuard } else { PodRoute::Unreachable });
                    }
                    direct_hop.filter(|_| !uses_vxlan).map(PodRoute::Via).or(remote.map(|_| PodRoute::Vxlan))
                };

                let pod_route = route_for(uses_vxlan);
                let probe_route = route_for(probes_vxlan);
                let allowed_route =
                    pod_route.map(|route| if awaits_encryption { PodRoute::Unreachable } else { route });
                forwarding.routes.extend(allowed_route.map(|route| (*cidr, route)));
                let min_mtu = if cidr.is_ipv4() { 0 } else { IPV6_MTU_MIN };
                forwarding.mtus.extend(pod_route.and(mtu).map(|mtu| (*cidr, mtu.max(min_mtu))));
                // Pings use a route without the MTU limit. Otherwise an increase of the path MTU would never
                // be detected.
                let ping_route = probe_route.filter(|_| probe_route != allowed_route || mtu.is_some());
                forwarding.routes.extend(ping_route.map(|route| (cidr.base().into(), route)));

                if underlay.is_encrypted {
                    encrypted.push(*cidr);
                } else if tunnel.is_some()
                    && matches!(pod_route, Some(PodRoute::Vxlan | PodRoute::WireGuard))
                    && (mode == UnderlayMode::Vxlan || !is_on_link)
                {
                    if key.is_some() { &mut tunneled } else { &mut single_path }.push(*cidr);
                }

                if let Some(node) =
                    remote.filter(|_| [pod_route, probe_route].contains(&Some(PodRoute::Vxlan)))
                {
                    let mac = mac_of(&peer.pod_cidrs[0]);
                    forwarding.neighbors.insert(cidr.base(), mac.clone());
                    forwarding.relay_ports.extend(relay_port.map(|port| (mac.clone(), port)));
                    forwarding.remotes.insert(mac, node);
                }
            }
        }

        let nodes = peers.values().flat_map(|peer| &peer.addresses).copied().collect();
        let mut rules = render_rules(local_cidrs, &no_masquerade, &single_path, &tunneled, &nodes);
        rules += &render_encryption_rules(&encrypted);

        if !forwarding.relay_ports.is_empty() {
            // The address needs some route that is not local, even on a node without a default route.
            forwarding.routes.insert(RELAY_ADDRESS.into(), PodRoute::Via(address));
            // The kernel's NAT corrupts the checksum of a tunnel's packets. For UDP over IPv4, 0 means none.
            rules += &format!(
                "table inet {TABLE} {{\n\
                 chain relay-checksum {{ type filter hook output priority raw;\n\
                 ip daddr {RELAY_ADDRESS} udp checksum set 0\n}}\n\
                 chain to-relay {{ type nat hook output priority -100;\n\
                 ip daddr {RELAY_ADDRESS} meta l4proto udp dnat ip to 127.0.0.1\n}}\n}}\n"
            );
        }

        UnderlayPlan { forwarding, wireguard_peers, rules }
    }
}

/// Returns the rules that drop all packets to or from `cidrs` that do not use WireGuard, whatever the routes are.
fn render_encryption_rules(cidrs: &[Subnet]) -> String {
    let mut rules = String::new();
    let device = wireguard::DEVICE;
    for family in IpFamily::BOTH {
        let ranges = Subnet::outermost(cidrs.iter().copied().filter(|cidr| cidr.family() == family));
        let (ip, Some(pods)) = (family.keyword(), nft::list(ranges)) else { continue };
        rules += &format!(
            "table inet {TABLE} {{\n\
             chain unencrypted-in-{ip} {{ type filter hook prerouting priority raw;\n\
             iifname != \"{device}\" iif != lo {ip} saddr {pods} counter drop\n}}\n\
             chain unencrypted-out-{ip} {{ type filter hook postrouting priority filter;\n\
             oifname != \"{device}\" {ip} daddr {pods} counter drop\n}}\n}}\n"
        );
    }
    rules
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
    tunneled: &[Subnet],
    nodes: &BTreeSet<IpAddr>,
) -> String {
    let mut masquerade = String::new();
    let mut from_nodes = String::new();
    let mut forged = String::new();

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
        if let Some(pods) = ranges(tunneled) {
            let devices = format!("{{ \"lo\", \"{DEVICE}\", \"{}\" }}", wireguard::DEVICE);
            forged += &format!("iifname != {devices} {ip} saddr {pods} counter drop\n");
        }
        if let Some(nodes) = nft::list(nodes.iter().filter(|node| IpFamily::from_address(**node) == family)) {
            from_nodes += &format!("{ip} saddr {nodes} fib saddr . iif oif exists accept\n");
        }
    }

    // The IPv4 source address of links is the broadcast address of this node's pods, so they get the gateway's address
    // instead. Policies have seen the packet by then. Since they take the address for a pod, it accepts no connection:
    // a rule that allows egress to `kube-system` would otherwise open the node's ports.
    let mut to_link_sources = String::new();
    for cidr in local_cidrs {
        let Some(source) = cni::link_source(cidr) else { continue };
        let ip = cidr.family().keyword();
        masquerade += &format!("{ip} saddr {source} {ip} daddr {cidr} masquerade\n");
        to_link_sources += &format!("{ip} daddr {source} counter drop\n");
    }

    // Any host that reaches the VXLAN port can spoof any pod's address, so only nodes may reach it. This
    // excludes their pods, whose packets would arrive masqueraded, either directly or through a node port.
    // The relay delivers frames over the loopback interface.
    //
    // A pod (`ptp` names its link `veth*`) may send only from its own address. This is checked before the
    // packet can affect a tracked connection. Other sources are checked later, because a reply to a node may
    // arrive on another path.
    //
    // For a pod with a host port, `portmap` sets `route_localnet`, with which the pod could reach the node's loopback
    // addresses (CVE-2020-8558). Replies to the node get such an address only after this chain.
    format!(
        "{}table inet {TABLE} {{\n\
         chain postrouting {{ type nat hook postrouting priority srcnat;\n{masquerade}}}\n\
         chain from-pods {{ type filter hook prerouting priority raw;\n\
         iifname \"veth*\" ip daddr 127.0.0.0/8 counter drop\n\
         iifname \"veth*\" fib saddr . iif oif missing counter drop\n}}\n\
         chain from-nodes {{\nct status dnat drop\niif lo accept\n{from_nodes}drop\n}}\n\
         chain prerouting {{ type filter hook prerouting priority filter;\n\
         udp dport {PORT} @th,96,24 {VNI} goto from-nodes\n\
         ct state established,related accept\n{to_link_sources}{forged}}}\n}}\n",
        nft::delete_table(TABLE)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Ipv6Ranges;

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
    fn a_public_peer_is_routed_through_wireguard_only_after_a_handshake() {
        let net = |text: &str| text.parse::<Subnet>().unwrap();
        for (address, handshake, expected) in [
            ("198.51.100.2", None, (1, PodRoute::Vxlan)),
            ("198.51.100.2", Some(1), (1, PodRoute::WireGuard)),
            ("10.0.0.2", None, (0, PodRoute::Vxlan)),
        ] {
            let mut underlay = underlay(UnderlayMode::Auto);
            underlay.wireguard.inherit(&[]);
            let mut reachability = crate::PeerReachability::new(true);
            reachability.choose_encryption(handshake, None);
            underlay.reachability.insert("n".to_owned(), reachability);
            let peer = PeerNode {
                pod_cidrs: vec![net("10.244.2.0/24")],
                addresses: vec![address.parse().unwrap()],
                wireguard_key: Some([1; 32]),
                ..PeerNode::default()
            };

            let plan = UnderlayPlan::compute(
                &underlay,
                &[net("10.244.1.0/24")],
                &[],
                &[("n".to_owned(), peer)].into(),
            );
            assert_eq!((plan.wireguard_peers.len(), plan.forwarding.routes[&net("10.244.2.0/24")]), expected);
        }
    }

    #[test]
    fn only_pings_use_clear_text_while_a_public_peer_may_still_encrypt() {
        let net = |text: &str| text.parse::<Subnet>().unwrap();
        for (allows_clear_text, handshake, expected) in [
            (false, None, [Some(PodRoute::Unreachable), Some(PodRoute::Vxlan)]),
            (false, Some(1), [Some(PodRoute::WireGuard), None]),
            (true, None, [Some(PodRoute::Vxlan), None]),
        ] {
            let mut underlay = underlay(UnderlayMode::Auto);
            underlay.wireguard.inherit(&[]);
            let mut reachability = crate::PeerReachability::new(false);
            reachability.encryption.is_public = true;
            reachability.encryption.allows_clear_text = allows_clear_text;
            reachability.choose_encryption(handshake, None);
            underlay.reachability.insert("n".to_owned(), reachability);
            let peer = PeerNode {
                pod_cidrs: vec![net("10.244.2.0/24")],
                addresses: vec!["198.51.100.2".parse().unwrap()],
                wireguard_key: Some([1; 32]),
                ..PeerNode::default()
            };

            let peers: Peers = [("n".to_owned(), peer)].into();
            let plan = UnderlayPlan::compute(&underlay, &[net("10.244.1.0/24")], &[], &peers);
            let routes = ["10.244.2.0/24", "10.244.2.0/32"]
                .map(|cidr| plan.forwarding.routes.get(&net(cidr)).copied());
            assert_eq!(routes, expected, "{allows_clear_text} {handshake:?}");
        }
    }

    fn underlay(mode: UnderlayMode) -> Underlay {
        Underlay {
            address: [192, 0, 2, 1].into(),
            mode,
            pod_mtu: 1450,
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            ipv6: None,
            reachability: Default::default(),
            round: 0,
            rules: String::new(),
            identity: None,
            relay: None,
            is_encrypted: false,
            wireguard: Default::default(),
            encryption_error: None,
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
                let ipv6 = Ipv6Ranges { pod_cidr: net("fd52::/56"), service_cidr: net("fd53::/112") };
                let underlay = Underlay { ipv6: (families == 2).then_some(ipv6), ..underlay(mode) };

                let peer = PeerNode {
                    pod_cidrs: vec![net(range)],
                    addresses: vec![address.parse().unwrap()],
                    ready: true,
                    created_s: 0,
                    ..PeerNode::default()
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
