//! A pool with equal shares, in which the parties of one share take turns too.

use base_net::limiter::{KeyedLimiter, KeyedPermit};

use crate::{Party, Share};

/// A party may hold this fraction of a share that it divides with others, but at least one permit.
const PARTY_DIVISOR: usize = 8;
/// The same in the second half of the share, so that over a hundred greedy parties are needed to fill a large one.
const SCARCE_PARTY_DIVISOR: usize = 256;

/// Limits the permits that each [`Share`] holds, and optionally their total. [`Party::System`] is neither limited nor
/// counted. Clones share the permits.
#[derive(Debug, Clone)]
pub struct ShareLimiter {
    shares: KeyedLimiter<Share>,
    sign_up: KeyedLimiter<Party>,
    anonymous: KeyedLimiter<Party>,
}

/// One permit of a [`ShareLimiter`], released when dropped.
#[derive(Debug, Default)]
pub struct SharePermit {
    _share: Option<KeyedPermit<Share>>,
    _party: Option<KeyedPermit<Party>>,
}

impl ShareLimiter {
    pub fn new(max_per_share: usize) -> ShareLimiter {
        let divided_share = || {
            KeyedLimiter::new(max_per_share.div_ceil(PARTY_DIVISOR))
                .with_total(max_per_share)
                .with_reserve(max_per_share / 2, max_per_share.div_ceil(SCARCE_PARTY_DIVISOR))
        };
        ShareLimiter {
            shares: KeyedLimiter::new(max_per_share),
            sign_up: divided_share(),
            anonymous: divided_share(),
        }
    }

    /// Limits the permits of all shares together.
    pub fn with_total(self, total: usize) -> ShareLimiter {
        ShareLimiter { shares: self.shares.with_total(total), ..self }
    }

    /// Keeps the last `reserve` permits for shares that hold fewer than `max_per_share`. It does not apply to
    /// [`ShareLimiter::acquire`].
    pub fn with_reserve(self, reserve: usize, max_per_share: usize) -> ShareLimiter {
        ShareLimiter { shares: self.shares.with_reserve(reserve, max_per_share), ..self }
    }

    /// Returns `None` if the party or its share holds its maximum, or if the pool is empty.
    pub fn try_acquire(&self, party: Party) -> Option<SharePermit> {
        let Some(share) = party.share() else { return Some(SharePermit::default()) };
        let own = match self.parties_of(share) {
            Some(parties) => Some(parties.try_acquire(party)?),
            None => None,
        };
        Some(SharePermit { _share: Some(self.shares.try_acquire(share)?), _party: own })
    }

    /// Waits for a permit. Shares take turns, and so do the parties of one share, however long their queues are.
    pub async fn acquire(&self, party: Party) -> SharePermit {
        let Some(share) = party.share() else { return SharePermit::default() };
        let own = match self.parties_of(share) {
            Some(parties) => Some(parties.acquire(party).await),
            None => None,
        };
        SharePermit { _share: Some(self.shares.acquire(share).await), _party: own }
    }

    fn parties_of(&self, share: Share) -> Option<&KeyedLimiter<Party>> {
        match share {
            Share::Organization(_) => None,
            Share::SignUp => Some(&self.sign_up),
            Share::Anonymous => Some(&self.anonymous),
        }
    }
}

#[cfg(test)]
mod tests {
    use base_ids::OrgId;
    use futures::FutureExt;

    use super::*;

    #[test]
    fn shares_take_turns_and_so_do_the_parties_of_one() {
        let limiter = ShareLimiter::new(1).with_total(1);
        let [eve, mallory, ann] = [(); 3].map(|()| Party::SignUp(OrgId::generate()));
        let red = Party::Organization(OrgId::generate());
        let arrivals = [eve, eve, mallory, mallory, ann, red, red];

        let mut running = limiter.try_acquire(eve);
        let mut waiting = Vec::from(arrivals.map(|party| (party, Box::pin(limiter.acquire(party)))));
        assert!(limiter.acquire(Party::System).now_or_never().is_some(), "the system never waits");

        // A waiter passes up to three queues, so it may need as many polls.
        let mut order = Vec::new();
        while !waiting.is_empty() {
            for _ in 0..3 {
                waiting.retain_mut(|(party, waiter)| {
                    let Some(permit) = waiter.now_or_never() else { return true };
                    assert!(running.replace(permit).is_none());
                    order.push(*party);
                    false
                });
            }
            running = None;
        }
        assert_eq!(order, [red, mallory, red, ann, eve, mallory, eve]);
    }

    #[test]
    fn any_number_of_strangers_hold_one_share_and_leave_room_in_it() {
        let limiter = ShareLimiter::new(512).with_total(2048);
        let take_all = |party| -> Vec<_> { std::iter::from_fn(|| limiter.try_acquire(party)).collect() };
        let held: Vec<_> = (0..200).map(|_| take_all(Party::SignUp(OrgId::generate()))).collect();

        let counts: Vec<usize> = held.iter().map(Vec::len).collect();
        assert_eq!(counts[..6], [64, 64, 64, 64, 2, 2]);
        assert_eq!(counts.iter().filter(|count| **count > 0).count(), 132);
        assert_eq!(counts.iter().sum::<usize>(), 512);
        assert_eq!(take_all(Party::Organization(OrgId::generate())).len(), 512);
    }
}
