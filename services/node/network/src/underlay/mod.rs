//! How the pods of this node reach those of the others: plain routes, or VXLAN (RFC 7348).
//!
//! [`Underlay::apply`] reads what the kernel has (`kernel`), decides what it should have (`plan`) and makes the
//! difference. [`Underlay::probe`] finds out whether that works: every node holds the first address of its pod
//! range, which no pod is given, and pings the others' from there (`probe`). A network that drops packets with
//! pods' addresses, as clouds do, is thereby noticed and crossed by VXLAN. One that drops large packets
//! is noticed too (`mtu`), and the route says what it carries.
//!
//! Not here: encryption, and nodes that cannot reach one another's InternalIP. Those are reported, not relayed.

mod kernel;
mod mtu;
mod plan;
mod probe;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use self::kernel::{Forwarding, Link, Route};
use self::plan::Plan;
use self::probe::Reach;
use crate::{CommandError, Subnet, nft};

/// The VXLAN device, its network identifier and its UDP port (IANA's).
const DEVICE: &str = "roadstead-vx";
const VNI: u32 = 82;
const PORT: u16 = 4789;
/// The nftables table that masquerades, and guards the VXLAN port.
const TABLE: &str = "roadstead-pods";

/// Nodes pinged in one round, so that a cluster's probes grow with its size and not with the square of it.
const PROBES_PER_ROUND: usize = 128;
/// Paths whose MTU is measured in one round, and the rounds for which a measurement holds.
const MEASURES_PER_ROUND: usize = 32;
const MEASURE_EVERY_ROUNDS: u64 = 20;

/// What carries packets between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Mode {
    /// Routes to nodes of the same subnet, if they prove to work; VXLAN otherwise.
    #[default]
    Auto,
    /// Routes to nodes of the same subnet; others are left to the network's routers. Pods get the whole MTU.
    Routes,
    /// VXLAN to every node.
    Vxlan,
}

/// Another node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    pub pod_cidrs: Vec<Subnet>,
    /// Its InternalIPs.
    pub addresses: Vec<IpAddr>,
    /// Only a node that is Ready is expected to answer.
    pub ready: bool,
    /// When it registered, in seconds of Unix time. Of two that claim one range, the older has it.
    pub created_s: i64,
}

/// Nodes by name.
pub type Peers = BTreeMap<String, Peer>;

/// Why the way to other nodes' pods is not as it should be.
#[derive(Debug, thiserror::Error)]
pub enum UnderlayError {
    #[error("no interface has this node's address {0}")]
    NoUplink(IpAddr),
    #[error(
        "failed to create the VXLAN device: this kernel lacks CONFIG_VXLAN, or UDP port {PORT} is in use \
     ({0})"
    )]
    NoVxlan(String),
    #[error("this node has an IPv6 pod CIDR, but its kernel does not support IPv6 (CONFIG_IPV6)")]
    NoIpv6,
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// The second family of a dual-stack cluster. They matter only to a node that is given an IPv6 pod range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Ipv6Ranges {
    pub service_cidr: Subnet,
    pub pod_cidr: Subnet,
}

/// This node's side of the network between nodes.
#[derive(Debug)]
pub struct Underlay {
    address: IpAddr,
    mode: Mode,
    pod_mtu: u32,
    cluster_cidr: Subnet,
    ipv6: Option<Ipv6Ranges>,
    reach: BTreeMap<String, Reach>,
    round: u64,
    /// What the table was last made from.
    rules: String,
}

impl Underlay {
    /// For the node at `address`. Finds the MTU, and whether there is VXLAN.
    pub async fn new(
        address: IpAddr,
        mut mode: Mode,
        cluster_cidr: Subnet,
    ) -> Result<Underlay, UnderlayError> {
        let links = kernel::links().await?;
        let mtu = uplink(&links, address)?.mtu;
        match kernel::keep_device(&links, (mode != Mode::Routes).then_some(address)).await {
            Err(error) if mode == Mode::Auto => {
                warn!("{error}; pods reach other nodes by plain routes only");
                mode = Mode::Routes;
            }
            other => other?,
        }
        // Also where routes would do today: a pod keeps its MTU for life, and the next node may be far away.
        let overhead = match (mode, address) {
            (Mode::Routes, _) => 0,
            (Mode::Auto | Mode::Vxlan, IpAddr::V4(_)) => 50,
            (Mode::Auto | Mode::Vxlan, IpAddr::V6(_)) => 70,
        };
        let pod_mtu = mtu.min(u16::MAX.into()).saturating_sub(overhead);
        Ok(Underlay {
            address,
            mode,
            pod_mtu,
            cluster_cidr,
            ipv6: None,
            reach: BTreeMap::new(),
            round: 0,
            rules: String::new(),
        })
    }

    /// The same in a cluster that may have these ranges too.
    pub fn with_ipv6(self, ranges: Ipv6Ranges) -> Underlay {
        Underlay { ipv6: Some(ranges), ..self }
    }

    /// The largest packet of a pod that reaches every node in one piece.
    pub fn pod_mtu(&self) -> u32 {
        self.pod_mtu
    }

    /// Makes the kernel's state that of a node with the pod ranges `own` among `peers`, whatever it was.
    pub async fn apply(&mut self, own: &[Subnet], peers: &Peers) -> Result<(), UnderlayError> {
        let links = kernel::links().await?;
        if own.iter().any(|cidr| !cidr.is_ipv4()) {
            kernel::forward_ipv6(&links).map_err(|_| UnderlayError::NoIpv6)?;
        }
        let has_vxlan = self.mode != Mode::Routes;
        kernel::keep_device(&links, has_vxlan.then_some(self.address)).await?;
        let present = Forwarding::read(has_vxlan).await?;
        self.reach.retain(|name, _| peers.contains_key(name));
        for (name, peer) in peers {
            // What an earlier run found out holds: trying again would cut the pods off meanwhile.
            let route = peer.pod_cidrs.first().and_then(|cidr| present.routes.get(cidr));
            self.reach.entry(name.clone()).or_insert_with(|| {
                let mut reach = Reach::new(route == Some(&Route::Vxlan));
                reach.mtu = peer.pod_cidrs.first().and_then(|cidr| present.mtus.get(cidr)).copied();
                reach
            });
        }
        let plan = Plan::of(self, own, &uplink(&links, self.address)?.subnets(), peers);
        if plan.rules != self.rules || !nft::has_chain(TABLE, "postrouting").await {
            nft::apply(&plan.rules).await?;
            self.rules = plan.rules;
        }
        let mut commands = kernel::own_end(&links, own, has_vxlan, self.pod_mtu);
        present.lead_to(&plan.forwarding, &mut commands);
        Ok(commands.run().await?)
    }

    /// One round of pings, which waits for three times `patience` at most. True if the way to some node is to
    /// change, which takes an [`Underlay::apply`].
    pub async fn probe(&mut self, own: &[Subnet], peers: &Peers, patience: Duration) -> io::Result<bool> {
        let Some(own) = own.first() else { return Ok(false) };
        let mut due = Vec::new();
        for (name, reach) in &mut self.reach {
            let ranges =
                peers.get(name).filter(|peer| peer.ready).into_iter().flat_map(|peer| &peer.pod_cidrs);
            match ranges.copied().find(|cidr| cidr.family() == own.family()) {
                Some(cidr) => due.push((name, cidr.base(), reach)),
                None => reach.excuse(),
            }
        }
        due.sort_by_key(|(_, _, reach)| reach.round);
        due.truncate(PROBES_PER_ROUND);
        let silent = probe::silent(own.base(), due.iter().map(|(_, to, _)| *to).collect(), patience).await?;
        self.round += 1;
        let (mut changed, mut unmeasured) = (false, Vec::new());
        for (name, to, reach) in due {
            let before = (reach.by_vxlan, reach.tries_vxlan);
            reach.record(!silent.contains(&to), own.base() < to);
            reach.round = self.round;
            changed |= self.mode == Mode::Auto && (reach.by_vxlan, reach.tries_vxlan) != before;
            if self.mode == Mode::Auto && reach.by_vxlan != before.0 {
                info!(node = name, vxlan = reach.by_vxlan, "changed the transport to a node's pods");
                reach.measure_at = 0;
            }
            if !silent.contains(&to) && reach.measure_at <= self.round {
                unmeasured.push((name, to, reach));
            }
        }
        unmeasured.sort_by_key(|(_, _, reach)| reach.measure_at);
        unmeasured.truncate(MEASURES_PER_ROUND);
        let most = u16::try_from(self.pod_mtu).unwrap_or(u16::MAX);
        let sizes =
            join_all(unmeasured.iter().map(|(_, to, _)| mtu::measure(own.base(), *to, most, patience))).await;
        for ((name, _, reach), size) in unmeasured.into_iter().zip(sizes) {
            reach.measure_at = self.round + MEASURE_EVERY_ROUNDS;
            let Ok(Some(size)) = size else { continue };
            let mtu = (size < most).then_some(size.into());
            if std::mem::replace(&mut reach.mtu, mtu) != mtu {
                info!(node = name, mtu = size, "measured the path MTU to a node's pods");
                changed = true;
            }
        }
        Ok(changed)
    }

    /// Whether some node missed its last ping, so that the next round should come soon.
    pub fn is_in_doubt(&self) -> bool {
        self.reach.values().any(Reach::is_in_doubt)
    }

    /// Ready nodes whose pod network answers in neither way.
    pub fn unreachable(&self) -> Vec<&str> {
        self.reach.iter().filter(|(_, reach)| reach.is_lost()).map(|(name, _)| name.as_str()).collect()
    }

    /// Removes the device, routes, addresses and rules, of whichever run they are.
    pub async fn remove() -> Result<(), CommandError> {
        let links = kernel::links().await?;
        let mut commands = kernel::own_end(&links, &[], false, 0);
        Forwarding::read(false).await?.lead_to(&Forwarding::default(), &mut commands);
        commands.run().await?;
        kernel::remove_device(&links).await?;
        nft::remove(TABLE).await
    }
}

/// A lasting IPv6 address of the interface that has `address`, if there is one.
pub async fn ipv6_beside(address: IpAddr) -> Result<Option<IpAddr>, UnderlayError> {
    Ok(uplink(&kernel::links().await?, address)?.lasting_ipv6())
}

fn uplink(links: &[Link], address: IpAddr) -> Result<&Link, UnderlayError> {
    links.iter().find(|link| link.has(address)).ok_or(UnderlayError::NoUplink(address))
}
