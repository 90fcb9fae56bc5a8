//! Every operation takes effect at one moment between its invocation and its response: reads, writes, and writes
//! that found their precondition false.
//!
//! In general that takes a search through all orders. Here revisions say in which order the writes happened, so only
//! the reads have to be placed, and placing each as early as it can be is never wrong: it leaves the most room for
//! those invoked later. So the check is exact, and covers all keys together.
//!
//! Position `2n` is the state after `n` events, position `2n + 1` the event that follows it.

use std::collections::BTreeMap;

use crate::{History, Operation, Request, Response, State};

pub(crate) fn check(history: &History) -> Result<(), String> {
    let states = history.states();
    let writes = positions_of_writes(history, &states)?;
    // Positions of the operations placed so far, by the time of their responses.
    let mut running: BTreeMap<u64, usize> = BTreeMap::new();
    let mut floor = 0;
    for (number, operation) in history.operations.iter().enumerate() {
        while let Some(done) = running.first_entry().filter(|first| *first.key() < operation.invoked) {
            floor = done.remove().max(floor);
        }
        let position = match (writes.get(&number), &operation.response) {
            (Some(&position), _) => (position > floor).then_some(position),
            (None, Response::Refused | Response::Unknown) => continue,
            (None, _) => (floor.div_ceil(2)..states.len())
                .find(|events| observes(history, operation, *events, &states[*events]))
                .map(|events| 2 * events),
        };
        let Some(position) = position else {
            let seen = history.committed[..floor.div_ceil(2)].last();
            return Err(format!(
                "{operation:?} cannot be linearized after {seen:?}, which a client had already observed"
            ));
        };
        running.insert(operation.completed, position);
    }
    Ok(())
}

/// The position of each operation that caused an event. Every event needs an operation of its own.
fn positions_of_writes(history: &History, states: &[State]) -> Result<BTreeMap<usize, usize>, String> {
    let mut positions = BTreeMap::new();
    for (place, (event, before)) in history.committed.iter().zip(states).enumerate() {
        // Several may have tried the same delete: it was the one that was told so, or else the first will do.
        let causes = history.operations.iter().enumerate().filter(|(_, one)| one.explains(event, before));
        let Some((number, cause)) = causes.min_by_key(|(_, one)| one.completed) else {
            return Err(format!("no request that may have succeeded explains {event:?}"));
        };
        if positions.insert(number, 2 * place + 1).is_some() {
            return Err(format!("{cause:?} took effect a second time, as {event:?}"));
        }
    }
    Ok(positions)
}

/// Whether an operation that changed nothing gets its response in `state`, which is the one after so many `events`.
fn observes(history: &History, operation: &Operation, events: usize, state: &State) -> bool {
    match (operation.request, &operation.response) {
        (Request::Get { key }, Response::Got(found)) => state.get(&key) == found.as_ref(),
        (Request::List, Response::Listed { revision, state: found }) => {
            found == state && history.committed.partition_point(|event| event.revision <= *revision) == events
        }
        (write, Response::Conflict) => !write.succeeds_in(state),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use crate::example::{FIRST, LAST, accepts, ask, event, put, rejects};
    use crate::{Expect, Request, Response, State, Version};

    const GET: Request = Request::Get { key: 0 };
    const NAME: &str = "reads are linearizable";

    #[test]
    fn an_unanswered_write_may_happen_late_and_concurrent_reads_may_differ() {
        accepts(|history| {
            ask(history, GET, Response::Got(None));
            let slow = history.invoke(GET);
            ask(history, GET, Response::Got(Some(LAST)));
            history.complete(slow, Response::Got(None));
        });
    }

    #[test]
    fn reads_of_the_past_or_the_future_are_noticed() {
        rejects(NAME, |history| ask(history, GET, Response::Got(Some(FIRST))));
        rejects(NAME, |history| {
            ask(history, GET, Response::Got(Some(LAST)));
            ask(history, GET, Response::Got(None));
        });
        rejects(NAME, |history| {
            ask(history, GET, Response::Got(Some(Version { value: 40, revision: 6 })));
            ask(history, put(40, Expect::Any, None), Response::Unknown);
            history.committed.push(event(6, Some(40)));
        });
        rejects(NAME, |history| {
            ask(history, Request::List, Response::Listed { revision: 5, state: State::new() });
        });
    }

    #[test]
    fn writes_that_contradict_their_responses_are_noticed() {
        rejects(NAME, |history| history.complete(3, Response::Refused));
        rejects(NAME, |history| history.committed.push(event(6, Some(30))));
        rejects(NAME, |history| history.operations[3].request = put(30, Expect::At(1), None));
        rejects(NAME, |history| history.operations[1].request = put(20, Expect::Any, None));
        rejects(NAME, |history| ask(history, Request::Delete { key: 0, revision: 1 }, Response::Deleted));
    }
}
