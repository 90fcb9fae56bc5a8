//! Shares a limited resource among clients that have not authenticated, by their addresses.
//!
//! One address may take many slots, because it may be a NAT or a load balancer. The last slots are reserved for
//! addresses that hold few, so a few addresses cannot lock out the others.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use base_net::limiter::{KeyedLimiter, KeyedPermit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// IPv6 addresses count by their prefix of this length, which is the most that one site normally has (RFC 6177).
const IPV6_PREFIX_BITS: u32 = 48;

#[derive(Debug, Clone, Copy)]
pub(crate) struct SlotLimits {
    pub(crate) total: usize,
    pub(crate) per_address: usize,
    /// While at most this many slots are free, `per_address_in_reserve` applies instead of `per_address`.
    pub(crate) reserve: usize,
    pub(crate) per_address_in_reserve: usize,
}

pub(crate) struct ClientSlots {
    limits: SlotLimits,
    free: Arc<Semaphore>,
    held: KeyedLimiter<IpAddr>,
}

/// One slot, which is released when dropped.
pub(crate) type ClientSlot = (OwnedSemaphorePermit, KeyedPermit<IpAddr>);

impl ClientSlots {
    pub(crate) fn new(limits: SlotLimits) -> ClientSlots {
        let (free, held) = (Arc::new(Semaphore::new(limits.total)), KeyedLimiter::new(limits.per_address));
        ClientSlots { limits, free, held }
    }

    /// Returns `None` if no slot is free, or if `address` holds its share.
    pub(crate) fn try_acquire(&self, address: IpAddr) -> Option<ClientSlot> {
        let SlotLimits { per_address, reserve, per_address_in_reserve, .. } = self.limits;
        let max = if self.free.available_permits() > reserve { per_address } else { per_address_in_reserve };
        let key = match address.to_canonical() {
            IpAddr::V6(ipv6) => Ipv6Addr::from(u128::from(ipv6) & !(u128::MAX >> IPV6_PREFIX_BITS)).into(),
            ipv4 => ipv4,
        };
        let held = self.held.try_acquire_up_to(key, max)?;
        Some((self.free.clone().try_acquire_owned().ok()?, held))
    }

    /// Waits until a slot is free, without taking it.
    pub(crate) async fn wait_for_free_slot(&self) {
        // The semaphore is never closed.
        let _ = self.free.acquire().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_addresses_leave_the_reserve_to_others() {
        let slots =
            ClientSlots::new(SlotLimits { total: 12, per_address: 5, reserve: 4, per_address_in_reserve: 2 });
        let take_all = |address: &str| -> Vec<ClientSlot> {
            std::iter::from_fn(|| slots.try_acquire(address.parse().unwrap())).collect()
        };
        let mut held = Vec::new();
        for (case, address, expected) in [
            ("the limit of one address", "192.0.2.1", 5),
            ("the same address in IPv6 form", "::ffff:192.0.2.1", 0),
            ("up to the reserve", "2001:db8:1:1::1", 3),
            ("the same site", "2001:db8:1:ff00::2", 0),
            ("another site", "2001:db8:2::1", 2),
            ("the last slots", "192.0.2.2", 2),
            ("all are taken", "192.0.2.3", 0),
        ] {
            let taken = take_all(address);
            assert_eq!(taken.len(), expected, "{case}");
            held.extend(taken);
        }
        drop(held);
        assert_eq!(take_all("192.0.2.1").len(), 5);
    }
}
