//! A watcher that resumes at its last revision, on any replica, receives the committed events and no others: each
//! once, and in order.

use crate::History;

pub(crate) fn check(history: &History) -> Result<(), String> {
    for (watcher, received) in &history.watches {
        for place in 0..received.len().max(history.committed.len()) {
            let (received, committed) = (received.get(place), history.committed.get(place));
            if received != committed {
                return Err(format!("watcher {watcher} received {received:?} instead of {committed:?}"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::example::{event, rejects};

    #[test]
    fn a_gap_a_repeat_a_swap_an_early_end_and_an_uncommitted_event_are_noticed() {
        for places in [&[0, 2][..], &[0, 1, 1, 2], &[1, 0, 2], &[0, 1]] {
            rejects("watches", |history| {
                history.watches.insert(1, places.iter().map(|place| history.committed[*place]).collect())
            });
        }
        rejects("watches", |history| history.watches.entry(0).or_default().push(event(6, None)));
    }
}
