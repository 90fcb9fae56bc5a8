//! The largest packet that reaches another node's pod network, found by trying (as in RFC 8899).
//!
//! This is for paths that swallow large packets without a word. Where routers fragment or complain, the kernel
//! copes by itself, and nothing is found here.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use super::probe::Pinger;

/// No network that is fit for a cluster carries less.
const SMALLEST: u16 = 1000;
const ETHERNET: u16 = 1500;

/// The largest size up to `most` that was answered, if any was. Takes twice `patience` at most.
pub(super) async fn measure(
    from: IpAddr,
    to: IpAddr,
    most: u16,
    patience: Duration,
) -> io::Result<Option<u16>> {
    let pinger = Pinger::new(from)?;
    pinger.hear_only(to).await?;
    let mut largest = None;
    for sizes in [vec![most], ladder(most)] {
        let deadline = tokio::time::Instant::now() + patience;
        sizes.iter().for_each(|size| pinger.send(to, *size));
        while let Some((_, size)) = pinger.answer(deadline).await? {
            largest = largest.max(sizes.contains(&size).then_some(size));
            if largest == Some(most) {
                return Ok(largest);
            }
        }
    }
    Ok(largest)
}

/// Fine steps where tunnels' headers make the difference, and few enough for one socket's buffer. `most` is tried
/// again, since a packet can be lost for other reasons than its size.
fn ladder(most: u16) -> Vec<u16> {
    let sizes = (SMALLEST..1200).step_by(100).chain((1200..=ETHERNET).step_by(10)).chain([4000, 8000]);
    sizes.filter(|size| *size < most).chain([most]).collect()
}
