//! Ends the exchanges that have expired or stalled, and closes idle connections to applications.
//!
//! One task visits the active links once a second, so that a request needs no timer.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::proxy::exchange::Exchange;
use crate::table::Admission;
use crate::{EdgeState, SharedState};

const INTERVAL: Duration = Duration::from_secs(1);

/// Time after which an exchange without data in either direction is abandoned. Applications that hold connections for
/// longer send heartbeats.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Data that has waited this long counts as stalled. A receiver that is merely slow takes a chunk more often.
const STALL_TIME: Duration = Duration::from_secs(2);

/// The edge keeps as many stalled exchanges as this many organizations may have.
const STALLED_ORGANIZATIONS: usize = 4;

/// Never returns.
pub(crate) async fn run(state: SharedState) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        sweep(&state);
    }
}

fn sweep(state: &EdgeState) {
    let now = Instant::now();
    let now_ms = state.now_ms();
    let mut links = std::mem::take(&mut *state.active_links.lock());
    let mut stalled = Vec::new();

    for link in &links {
        link.pool.remove_expired(now);
        let mut of_link: Vec<(Duration, Arc<Exchange>)> = Vec::new();
        for exchange in link.exchanges.list() {
            match check(&exchange, state.limits.stall_timeout, now_ms) {
                Verdict::End => exchange.end(),
                Verdict::Stalled(time) => of_link.push((time, exchange)),
                Verdict::Keep => {}
            }
        }
        of_link.sort_by_key(|(time, _)| *time);
        let organization = &link.cluster.organization.id;
        let ranked = of_link.into_iter().enumerate();
        stalled.extend(ranked.map(|(rank, (_, exchange))| Stalled { rank, organization, exchange }));
    }
    for exchange in excess(stalled, state.limits.max_stalled_per_organization) {
        exchange.end();
    }

    links.retain(|link| !link.exchanges.deactivate_if(|| link.pool.is_empty()));
    state.active_links.lock().append(&mut links);
}

enum Verdict {
    Keep,
    Stalled(Duration),
    End,
}

fn check(exchange: &Exchange, stall_timeout: Duration, now_ms: i64) -> Verdict {
    let inactivity = exchange.count_sweep();
    let silent_for = INTERVAL * inactivity.silent_sweeps.saturating_sub(1);
    let stalled_for = INTERVAL * inactivity.stalled_sweeps.saturating_sub(1);
    let has_expired =
        matches!(&exchange.admission, Admission::Session(session) if session.expires_at_ms <= now_ms);
    let silence_timeout =
        if exchange.awaits_upload.load(Ordering::Relaxed) { stall_timeout } else { SILENCE_TIMEOUT };

    if exchange.has_ended() || has_expired || stalled_for >= stall_timeout || silent_for >= silence_timeout {
        Verdict::End
    } else if stalled_for >= STALL_TIME {
        Verdict::Stalled(stalled_for)
    } else {
        Verdict::Keep
    }
}

struct Stalled<O, E> {
    /// The number of the link's exchanges that have stalled more recently.
    rank: usize,
    organization: O,
    exchange: E,
}

/// Returns the exchanges that do not fit. Links take turns in keeping one, so those with the most lose theirs.
fn excess<O: Eq + Hash, E>(mut stalled: Vec<Stalled<O, E>>, max_per_organization: usize) -> Vec<E> {
    stalled.sort_by_key(|entry| entry.rank);
    let mut kept_per_organization: HashMap<O, usize> = HashMap::new();
    let mut room = max_per_organization.saturating_mul(STALLED_ORGANIZATIONS);
    let mut excess = Vec::new();
    for Stalled { organization, exchange, .. } in stalled {
        let kept = kept_per_organization.entry(organization).or_default();
        if *kept < max_per_organization && room > 0 {
            *kept += 1;
            room -= 1;
        } else {
            excess.push(exchange);
        }
    }
    excess
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of exchanges that each link loses. A link is its organization and its stalled exchanges.
    fn losses(links: &[(char, usize)], max_per_organization: usize) -> Vec<usize> {
        let mut stalled = Vec::new();
        for (index, &(organization, count)) in links.iter().enumerate() {
            stalled.extend((0..count).map(|rank| Stalled { rank, organization, exchange: index }));
        }
        let ended = excess(stalled, max_per_organization);
        (0..links.len()).map(|index| ended.iter().filter(|link| **link == index).count()).collect()
    }

    #[test]
    fn the_links_with_the_most_stalled_exchanges_lose_them() {
        assert_eq!(losses(&[('a', 4), ('b', 4)], 4), [0, 0]);
        assert_eq!(losses(&[('a', 100), ('a', 1), ('b', 2)], 4), [97, 0, 0]);
        assert_eq!(
            losses(&[('a', 9), ('b', 9), ('c', 9), ('d', 9), ('e', 9), ('f', 1)], 4),
            [6, 6, 6, 6, 6, 0]
        );
    }
}
