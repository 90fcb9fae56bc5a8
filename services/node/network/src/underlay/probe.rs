//! Whether another node's pod network answers, and what follows if not.
//!
//! ICMP echo (RFC 792, RFC 4443), because the other kernel answers that by itself: an agent that restarts or
//! is busy does not look like a broken network.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};

/// Misses on a plain route before VXLAN is tried.
const MISSES_ON_ROUTES: u32 = 3;
/// Misses after which both ways have had their chance, and the search begins again.
const MISSES_PER_SEARCH: u32 = 12;

/// What is known of the way to one node.
#[derive(Debug)]
pub(super) struct Reach {
    /// The way of pods' packets. It changes only to one that has answered: silence may be a firewall's dislike
    /// of pings, on a network where all else works.
    pub by_vxlan: bool,
    /// The way of the pings.
    pub tries_vxlan: bool,
    /// When it was last pinged.
    pub round: u64,
    /// This way has worked, and is not given up for a short silence.
    proven: bool,
    misses: u32,
}

impl Reach {
    pub fn new(by_vxlan: bool) -> Reach {
        Reach { by_vxlan, tries_vxlan: by_vxlan, round: 0, proven: by_vxlan, misses: 0 }
    }

    /// An answer takes both nodes' ways. The search of the `lower` one is a round longer, so that two searches
    /// cannot stay out of step for ever.
    pub fn record(&mut self, answered: bool, lower: bool) {
        self.misses = if answered { 0 } else { self.misses.wrapping_add(1) };
        self.proven = answered || (self.proven && !self.is_lost());
        if answered {
            self.by_vxlan = self.tries_vxlan;
        } else if !self.proven {
            self.tries_vxlan = self.misses % (MISSES_PER_SEARCH + u32::from(lower)) >= MISSES_ON_ROUTES;
        }
    }

    /// The node is not expected to answer.
    pub fn excuse(&mut self) {
        self.misses = 0;
    }
    pub fn is_in_doubt(&self) -> bool {
        self.misses > 0
    }
    pub fn is_lost(&self) -> bool {
        self.misses >= MISSES_PER_SEARCH
    }
}

/// Those of `targets` that do not answer one ping from `source`.
pub(super) async fn silent(
    source: IpAddr,
    mut targets: BTreeSet<IpAddr>,
    patience: Duration,
) -> io::Result<BTreeSet<IpAddr>> {
    if targets.is_empty() {
        return Ok(targets);
    }
    // Type, code, checksum (IPv6's is the kernel's to make), identifier, sequence number.
    let (family, protocol, request, reply) = match source {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, [8, 0, !8, !82, 0, 82, 0, 0], 0),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, [128, 0, 0, 0, 0, 82, 0, 0], 129),
    };
    let socket = rustix::net::socket_with(
        family,
        SocketType::RAW,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        Some(protocol),
    )?;
    rustix::net::bind(&socket, &SocketAddr::new(source, 0))?;
    // A raw socket sends and receives by the same calls.
    let socket = std::net::UdpSocket::from(socket);
    for target in &targets {
        // No route is one more kind of silence.
        let _ = socket.send_to(&request, (*target, 0));
    }
    let socket = tokio::net::UdpSocket::from_std(socket)?;
    let (deadline, mut packet) = (tokio::time::Instant::now() + patience, [0u8; 64]);
    while !targets.is_empty() {
        let Ok(received) = tokio::time::timeout_at(deadline, socket.recv_from(&mut packet)).await else {
            break;
        };
        let from = received?.1.ip();
        let header_bytes = if from.is_ipv4() { usize::from(packet[0] & 0x0f) * 4 } else { 0 };
        if packet[header_bytes] == reply {
            targets.remove(&from);
        }
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_find_the_one_way_that_works_however_far_apart_they_began() {
        for (works, head_start) in (0..30).flat_map(|head_start| [(true, head_start), (false, head_start)]) {
            let (mut low, mut high) = (Reach::new(false), Reach::new(false));
            (0..head_start).for_each(|_| low.record(false, true));
            for _ in 0..200 {
                low.record(low.tries_vxlan == works && high.tries_vxlan == works, true);
                high.record(low.tries_vxlan == works && high.tries_vxlan == works, false);
            }
            assert!(
                [low, high].iter().all(|one| !one.is_in_doubt() && one.by_vxlan == works),
                "{works} {head_start}"
            );
        }
    }
}
