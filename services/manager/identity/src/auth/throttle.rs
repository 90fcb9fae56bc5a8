//! Rate limits for password attempts: per account and address, per address, and per account across all
//! addresses.
//!
//! An attacker must not be able to lock out an account's owner. The attacker's attempts count mainly against
//! their own address, and the account-wide bucket is much larger. If many addresses drain even that bucket,
//! it is skipped for an address that has supplied the correct password before.
//!
//! Each limit is a token bucket. An attempt takes a token and a correct password refunds it, so only failures
//! count. The token is taken before the password is checked. A hundred concurrent guesses therefore take a
//! hundred tokens, and a correct guess without a token looks like a wrong one.
//!
//! The buckets are held in memory: a restart resets them, and each manager counts separately. This multiplies
//! an attacker's few attempts by a small factor, and avoids a database write per attempt.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use manager_core::rate_limit::{BucketKey, MAX_BUCKETS, RateLimit, bucket_key, evict_half, spend};
use parking_lot::Mutex;

/// Limit for one account from one address: a burst of 10, then one attempt every 30 seconds.
const PAIR_LIMIT: RateLimit = RateLimit { burst: 10, refill_interval: Duration::from_secs(30) };

/// Limit for one account from all addresses: under 9,000 guesses a day, too few to find any 12-character
/// password except the most common ones.
const ACCOUNT_LIMIT: RateLimit = RateLimit { burst: 200, refill_interval: Duration::from_secs(10) };

/// Limit for one address, which may be a whole office: a burst of 50, then one attempt every 3 seconds.
const ADDRESS_LIMIT: RateLimit = RateLimit { burst: 50, refill_interval: Duration::from_secs(3) };

/// The buckets that one attempt was charged to.
#[derive(Debug)]
pub struct ChargedAttempt {
    /// The bucket for the account and address together.
    pair: BucketKey,
    /// The account-wide bucket. `None` if this address has signed in to the account before.
    account: Option<BucketKey>,
    address: Option<BucketKey>,
}

#[derive(Debug, Default)]
pub struct SignInRateLimiter {
    pairs: Mutex<HashMap<BucketKey, Duration>>,
    accounts: Mutex<HashMap<BucketKey, Duration>>,
    addresses: Mutex<HashMap<BucketKey, Duration>>,
    /// Account and address pairs that supplied the correct password, with the time of the last success.
    trusted_pairs: Mutex<HashMap<BucketKey, Duration>>,
}

impl SignInRateLimiter {
    /// Takes a token from each applicable bucket, or returns the time until one is available.
    pub fn take(
        &self,
        account: &str,
        address: Option<IpAddr>,
        now: Duration,
    ) -> Result<ChargedAttempt, Duration> {
        let account = bucket_key(account.to_lowercase().as_bytes());
        let address = address.map(address_key);
        let pair = bucket_key(&[account, address.unwrap_or_default()].concat());
        // These tokens stay spent if a later bucket rejects the attempt, so that probing many locked accounts
        // counts too.
        if let Some(address) = address {
            spend(&mut self.addresses.lock(), address, ADDRESS_LIMIT, now)?;
        }
        spend(&mut self.pairs.lock(), pair, PAIR_LIMIT, now)?;
        let account = (!self.trusted_pairs.lock().contains_key(&pair)).then_some(account);
        if let Some(account) = account {
            spend(&mut self.accounts.lock(), account, ACCOUNT_LIMIT, now)?;
        }
        Ok(ChargedAttempt { pair, account, address })
    }

    /// Refunds the tokens of an attempt with the correct password.
    pub fn refund(&self, attempt: &ChargedAttempt, now: Duration) {
        {
            let mut trusted_pairs = self.trusted_pairs.lock();
            if trusted_pairs.len() >= MAX_BUCKETS && !trusted_pairs.contains_key(&attempt.pair) {
                evict_half(&mut trusted_pairs);
            }
            trusted_pairs.insert(attempt.pair, now);
        }
        refund_token(&mut self.pairs.lock(), attempt.pair, PAIR_LIMIT);
        if let Some(account) = attempt.account {
            refund_token(&mut self.accounts.lock(), account, ACCOUNT_LIMIT);
        }
        if let Some(address) = attempt.address {
            refund_token(&mut self.addresses.lock(), address, ADDRESS_LIMIT);
        }
    }
}

/// Keys IPv6 addresses by their /64 prefix, because one host can use any address in it.
fn address_key(address: IpAddr) -> BucketKey {
    match address.to_canonical() {
        IpAddr::V4(ipv4) => bucket_key(&ipv4.octets()),
        IpAddr::V6(ipv6) => bucket_key(&ipv6.octets()[..8]),
    }
}

fn refund_token(buckets: &mut HashMap<BucketKey, Duration>, key: BucketKey, rate: RateLimit) {
    if let Some(full_at) = buckets.get_mut(&key) {
        *full_at = full_at.saturating_sub(rate.refill_interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(1000 + seconds)
    }
    fn ip(last: u8) -> Option<IpAddr> {
        Some(IpAddr::from([192, 0, 2, last]))
    }

    #[test]
    fn limits_account_and_address_to_ten_failures() {
        let throttle = SignInRateLimiter::default();
        for number in 0..10 {
            assert!(throttle.take("ann@example.com", ip(1), at(0)).is_ok(), "{number}");
        }
        assert_eq!(throttle.take("Ann@example.com", ip(1), at(0)).unwrap_err(), Duration::from_secs(30));
        assert!(throttle.take("bob@example.com", ip(1), at(0)).is_ok(), "other accounts are not held up");
        assert!(
            throttle.take("ann@example.com", ip(99), at(0)).is_ok(),
            "the owner can sign in from another address"
        );
        assert!(throttle.take("ann@example.com", ip(1), at(30)).is_ok());
        assert!(throttle.take("ann@example.com", ip(1), at(30)).is_err());
    }

    #[test]
    fn limits_distributed_guessing_but_admits_known_address() {
        let throttle = SignInRateLimiter::default();
        let attempt = throttle.take("ann@example.com", ip(200), at(0)).unwrap();
        throttle.refund(&attempt, at(0));
        let guesses = (0..60_u8).flat_map(|address| std::iter::repeat_n(address, 10));
        let tried =
            guesses.filter(|address| throttle.take("ann@example.com", ip(*address), at(1)).is_ok()).count();
        assert_eq!(tried, 200);
        assert!(throttle.take("ann@example.com", ip(201), at(1)).is_err(), "an unknown address is rejected");
        for number in 0..10 {
            assert!(throttle.take("ann@example.com", ip(200), at(1)).is_ok(), "{number}");
        }
        assert!(throttle.take("ann@example.com", ip(200), at(1)).is_err(), "known is not unlimited");
    }

    #[test]
    fn correct_passwords_are_not_limited() {
        let throttle = SignInRateLimiter::default();
        for _ in 0..1000 {
            let attempt = throttle.take("ann@example.com", ip(1), at(0)).unwrap();
            throttle.refund(&attempt, at(0));
        }
    }

    #[test]
    fn an_address_cannot_try_account_after_account() {
        let throttle = SignInRateLimiter::default();
        let tries = |throttle: &SignInRateLimiter, address: fn(u16) -> Option<IpAddr>| {
            (0..200).filter(|n| throttle.take(&format!("user{n}"), address(*n), at(0)).is_ok()).count()
        };
        assert_eq!(tries(&throttle, |_| ip(1)), 50);
        // One IPv6 host that uses many addresses.
        let same_prefix = |n| Some(IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n]));
        assert_eq!(tries(&SignInRateLimiter::default(), same_prefix), 50);
    }

    #[test]
    fn bucket_count_is_bounded() {
        let throttle = SignInRateLimiter::default();
        for number in 0..u32::try_from(3 * MAX_BUCKETS).unwrap() {
            let _ = throttle.take(&number.to_string(), None, at(0));
        }
        for number in 0..u32::try_from(2 * MAX_BUCKETS).unwrap() {
            let attempt = throttle.take(&number.to_string(), None, at(600)).unwrap();
            throttle.refund(&attempt, at(600 + u64::from(number)));
        }
        for map in [&throttle.accounts, &throttle.pairs, &throttle.trusted_pairs] {
            assert!(map.lock().len() <= MAX_BUCKETS);
        }
    }
}
