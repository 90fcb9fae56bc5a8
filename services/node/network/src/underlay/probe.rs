//! Whether another node's pod network answers, and what follows if not.
//!
//! ICMP echo (RFC 792, RFC 4443), because the other kernel answers that by itself: an agent that restarts or
//! is busy does not look like a broken network.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

/// Tells our pings from others'.
const IDENTIFIER: u16 = 82;
/// Of a ping that only asks whether anybody is there.
const SMALL_BYTES: u16 = 64;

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
    /// What the path carries, if that is less than pods send.
    pub mtu: Option<u32>,
    /// The round from which that is to be measured again.
    pub measure_at: u64,
    /// This way has worked, and is not given up for a short silence.
    proven: bool,
    misses: u32,
}

impl Reach {
    pub fn new(by_vxlan: bool) -> Reach {
        Reach {
            by_vxlan,
            tries_vxlan: by_vxlan,
            round: 0,
            mtu: None,
            measure_at: 0,
            proven: by_vxlan,
            misses: 0,
        }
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
    let pinger = Pinger::new(source)?;
    targets.iter().for_each(|target| pinger.send(*target, SMALL_BYTES));
    let deadline = Instant::now() + patience;
    while !targets.is_empty()
        && let Some((from, _)) = pinger.answer(deadline).await?
    {
        targets.remove(&from);
    }
    Ok(targets)
}

/// A raw socket, which sends and receives by the same calls as one of UDP.
pub(super) struct Pinger(UdpSocket);

impl Pinger {
    pub fn new(source: IpAddr) -> io::Result<Pinger> {
        let (family, protocol) = match source {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(family, SocketType::RAW, flags, Some(protocol))?;
        rustix::net::bind(&socket, &SocketAddr::new(source, 0))?;
        UdpSocket::from_std(socket.into()).map(Pinger)
    }

    pub async fn hear_only(&self, from: IpAddr) -> io::Result<()> {
        self.0.connect((from, 0)).await
    }

    /// Sends a packet of `size` bytes in all, with that as its sequence number.
    pub fn send(&self, to: IpAddr, size: u16) {
        let (kind, header_bytes) = if to.is_ipv4() { (8 << 8, 20) } else { (128 << 8, 40) };
        // IPv6's checksum is the kernel's to make.
        let (sum, carry) = size.overflowing_add(kind + IDENTIFIER);
        let mut request = [kind, !(sum + u16::from(carry)), IDENTIFIER, size].map(u16::to_be_bytes).concat();
        request.resize(usize::from(size.max(SMALL_BYTES)) - header_bytes, 0);
        // No route is one more kind of silence.
        let _ = rustix::net::sendto(&self.0, &request, SendFlags::empty(), &SocketAddr::new(to, 0));
    }

    /// Who answers next, and to a ping of which size; `None` at the deadline, however much else keeps coming.
    pub async fn answer(&self, deadline: Instant) -> io::Result<Option<(IpAddr, u16)>> {
        let mut packet = [0u8; 68];
        while let Ok(received) = timeout_at(deadline, self.0.recv_from(&mut packet)).await {
            let from = received?.1.ip();
            let (reply, start) =
                if from.is_ipv4() { (0, usize::from(packet[0] & 0x0f) * 4) } else { (129, 0) };
            let word = |at: usize| u16::from_be_bytes([packet[start + at], packet[start + at + 1]]);
            if packet[start] == reply && word(4) == IDENTIFIER {
                return Ok(Some((from, word(6))));
            }
        }
        Ok(None)
    }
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
