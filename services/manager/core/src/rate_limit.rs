//! Token buckets in a bounded map, for limits on anything that a client can name.
//!
//! Not here: the limits themselves, which their users define.

use std::collections::HashMap;
use std::time::Duration;

use sha2::{Digest, Sha256};

/// Maximum number of buckets per map. Beyond it, the fullest buckets are evicted first, because resetting
/// them grants the fewest extra attempts.
pub const MAX_BUCKETS: usize = 20_000;

/// The size and the refill rate of a token bucket.
#[derive(Debug, Clone, Copy)]
pub struct RateLimit {
    pub burst: u32,
    pub refill_interval: Duration,
}

pub type BucketKey = [u8; 16];

pub fn bucket_key(text: &[u8]) -> BucketKey {
    let mut key = BucketKey::default();
    key.copy_from_slice(&Sha256::digest(text)[..16]);
    key
}

/// Takes one token, or returns the time until one is available. A bucket is stored as the time at which it will
/// be full again, so it needs no refill step.
pub fn spend(
    buckets: &mut HashMap<BucketKey, Duration>,
    key: BucketKey,
    rate: RateLimit,
    now: Duration,
) -> Result<(), Duration> {
    let full_at = buckets.get(&key).copied().unwrap_or(now).max(now);
    let new_full_at = full_at + rate.refill_interval;
    let max_full_at = now + rate.refill_interval * rate.burst;
    if new_full_at > max_full_at {
        return Err(new_full_at - max_full_at);
    }
    if buckets.len() >= MAX_BUCKETS && !buckets.contains_key(&key) {
        evict(buckets, now);
    }
    buckets.insert(key, new_full_at);
    Ok(())
}

/// Evicts the full buckets, and then the fuller half if the map is still at its limit.
fn evict(buckets: &mut HashMap<BucketKey, Duration>, now: Duration) {
    buckets.retain(|_, full_at| *full_at > now);
    if buckets.len() >= MAX_BUCKETS {
        evict_half(buckets);
    }
}

/// Evicts the half of the entries with the earliest times.
pub fn evict_half(times: &mut HashMap<BucketKey, Duration>) {
    let mut sorted: Vec<Duration> = times.values().copied().collect();
    let middle = sorted.len() / 2;
    let (_, median, _) = sorted.select_nth_unstable(middle);
    let median = *median;
    times.retain(|_, time| *time > median);
}
