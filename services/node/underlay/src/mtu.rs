//! Discovers the path MTU to another node's pod network by probing, as in RFC 8899.
//!
//! This handles paths that drop large packets silently. If routers fragment packets or return ICMP errors,
//! the kernel adapts by itself and this module finds no limit.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use super::probe::PingSocket;

/// The smallest size that is probed. Every network that is suitable for a cluster carries at least this many
/// bytes.
const MIN_PROBE_SIZE: u16 = 1000;
const ETHERNET_MTU: u16 = 1500;

/// Returns the largest packet size up to `max_size` that got a reply, if any. Takes at most twice `timeout`.
pub(super) async fn measure(
    from: IpAddr,
    to: IpAddr,
    max_size: u16,
    timeout: Duration,
) -> io::Result<Option<u16>> {
    let pinger = PingSocket::new(from)?;
    pinger.connect(to).await?;
    let mut largest = None;
    for sizes in [vec![max_size], probe_sizes(max_size)] {
        let deadline = tokio::time::Instant::now() + timeout;
        sizes.iter().for_each(|size| pinger.send(to, *size));
        while let Some((_, size)) = pinger.recv_reply(deadline).await? {
            largest = largest.max(sizes.contains(&size).then_some(size));
            if largest == Some(max_size) {
                return Ok(largest);
            }
        }
    }
    Ok(largest)
}

/// Returns the sizes to probe. Steps are small in the range where tunnel headers matter, and all probes fit
/// in one socket buffer. `max_size` is retried because a packet can be lost for reasons other than its size.
fn probe_sizes(max_size: u16) -> Vec<u16> {
    let sizes =
        (MIN_PROBE_SIZE..1200).step_by(100).chain((1200..=ETHERNET_MTU).step_by(10)).chain([4000, 8000]);
    sizes.filter(|size| *size < max_size).chain([max_size]).collect()
}
