//! Which way leads to which node, and what is masqueraded. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::kernel::{Forwarding, Route, mac_of};
use super::{Mode, PORT, Peers, TABLE, Underlay, VNI};
use crate::{Family, Subnet, nft};

pub(super) struct Plan {
    pub forwarding: Forwarding,
    /// The whole table.
    pub rules: String,
}

impl Plan {
    /// `on_link` are the subnets of the interface that has the node's address.
    pub fn of(underlay: &Underlay, own: &[Subnet], on_link: &[Subnet], peers: &Peers) -> Plan {
        let Underlay { mode, cluster_cidr, address, .. } = *underlay;
        let mut forwarding = Forwarding::default();
        forwarding.routes.extend(own.iter().map(|cidr| (*cidr, Route::Unreachable)));
        // Whoever can answer a pod sees its address.
        let mut unmasked = [own, &[cluster_cidr]].concat();
        // A node may register with any range, and must not draw other traffic than pods' to itself by it.
        let is_plausible = |cidr: &&Subnet| {
            let Some(ours) = own.iter().find(|ours| ours.family() == cidr.family()) else { return false };
            !ours.overlaps(cidr)
                && !cidr.contains(address)
                && (cluster_cidr.covers(cidr) || !cluster_cidr.covers(ours))
        };
        for (name, peer) in peers {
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
                forwarding
                    .routes
                    .extend(tried.filter(|_| tried != taken).map(|route| (cidr.base().into(), route)));
                if let Some(node) = remote.filter(|_| [taken, tried].contains(&Some(Route::Vxlan))) {
                    let mac = mac_of(&peer.pod_cidrs[0]);
                    forwarding.neighbours.insert(cidr.base(), mac.clone());
                    forwarding.remotes.insert(mac, node);
                }
            }
        }
        let nodes = peers.values().flat_map(|peer| &peer.addresses).copied().collect();
        Plan { forwarding, rules: rules(own, &unmasked, &nodes) }
    }
}

fn rules(own: &[Subnet], unmasked: &[Subnet], nodes: &BTreeSet<IpAddr>) -> String {
    let (mut masquerade, mut from_nodes) = (String::new(), String::new());
    for family in Family::BOTH {
        let ip = family.keyword();
        let ranges = |all: &[Subnet]| {
            nft::list(Subnet::outermost(all.iter().copied().filter(|one| one.family() == family)))
        };
        if let (Some(pods), Some(unmasked)) = (ranges(own), ranges(unmasked)) {
            masquerade += &format!("{ip} saddr {pods} {ip} daddr != {unmasked} masquerade fully-random\n");
        }
        if let Some(nodes) = nft::list(nodes.iter().filter(|node| Family::of(**node) == family)) {
            from_nodes += &format!("{ip} saddr {nodes} fib saddr . iif oif exists accept\n");
        }
    }
    // Whoever reaches the VXLAN port can claim any pod's address. So only nodes may, and not the pods behind
    // them either, which would arrive masqueraded.
    format!(
        "{}table inet {TABLE} {{\n\
         chain postrouting {{ type nat hook postrouting priority srcnat;\n{masquerade}}}\n\
         chain from-nodes {{\n{from_nodes}drop\n}}\n\
         chain prerouting {{ type filter hook prerouting priority filter;\n\
         udp dport {PORT} @th,96,24 {VNI} goto from-nodes\n}}\n}}\n",
        nft::no_table(TABLE)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::underlay::Peer;

    #[test]
    fn the_way_to_a_node_follows_from_where_it_is() {
        for (mode, range, address, way) in [
            (Mode::Auto, "10.244.2.0/24", "192.0.2.2", "Some(Via(192.0.2.2))"),
            (Mode::Auto, "10.244.2.0/24", "198.51.100.2", "Some(Vxlan)"),
            (Mode::Vxlan, "10.244.2.0/24", "192.0.2.2", "Some(Vxlan)"),
            (Mode::Routes, "10.244.2.0/24", "198.51.100.2", "None"),
            (Mode::Auto, "10.244.2.0/24", "fd00::2", "None"),
            // This machine under an earlier name.
            (Mode::Auto, "10.244.2.0/24", "192.0.2.1", "None"),
            // Ranges that are not that node's to have.
            (Mode::Auto, "8.8.8.0/24", "192.0.2.2", "None"),
            (Mode::Auto, "10.244.1.128/25", "192.0.2.2", "None"),
        ] {
            let net = |text: &str| text.parse::<Subnet>().unwrap();
            let underlay = Underlay {
                address: [192, 0, 2, 1].into(),
                mode,
                pod_mtu: 1450,
                cluster_cidr: net("10.244.0.0/16"),
                reach: Default::default(),
                round: 0,
                rules: String::new(),
            };
            let peer =
                Peer { pod_cidrs: vec![net(range)], addresses: vec![address.parse().unwrap()], ready: true };
            let plan = Plan::of(
                &underlay,
                &[net("10.244.1.0/24")],
                &[net("192.0.2.0/24")],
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
