//! A history in which every invariant holds, for their tests to spoil.

use crate::{Event, Expect, History, Request, Response, State, Version};

pub(crate) const FIRST: Version = Version { value: 10, revision: 1 };
pub(crate) const LAST: Version = Version { value: 30, revision: 5 };

/// Key 0 is put, deleted, and put again by a request that gets no answer. Revisions 3 and 4 are somebody else's.
fn sound() -> History {
    let mut history = History::default();
    ask(&mut history, put(10, Expect::Absent, Some(1)), Response::Put { revision: 1 });
    ask(&mut history, put(20, Expect::Absent, None), Response::Conflict);
    ask(&mut history, Request::Delete { key: 0, revision: 1 }, Response::Deleted);
    ask(&mut history, put(30, Expect::Any, Some(2)), Response::Unknown);
    history.committed = vec![event(1, Some(10)), event(2, None), event(5, Some(30))];
    history.watches.insert(0, history.committed.clone());
    history.leaders.extend([(1, "a".to_owned()), (2, "b".to_owned())]);
    history.applied.insert("a".to_owned(), vec![1, 1, 5]);
    history.replicas.insert("a".to_owned(), State::from([(0, LAST)]));
    history
}

pub(crate) fn put(value: u64, expect: Expect, fence: Option<u64>) -> Request {
    Request::Put { key: 0, value, expect, fence }
}

pub(crate) fn event(revision: u64, value: Option<u64>) -> Event {
    Event { revision, key: 0, value }
}

pub(crate) fn ask(history: &mut History, request: Request, response: Response) {
    let number = history.invoke(request);
    history.complete(number, response);
}

/// Every invariant holds after `change`.
#[track_caller]
pub(crate) fn accepts(change: impl FnOnce(&mut History)) {
    let mut history = sound();
    change(&mut history);
    assert_eq!(crate::check(&history), Ok(()));
}

/// The invariant of this name holds before `change`, and not after it.
#[track_caller]
pub(crate) fn rejects<T>(name: &str, change: impl FnOnce(&mut History) -> T) {
    accepts(|_| {});
    let mut history = sound();
    change(&mut history);
    let said = crate::check(&history).expect_err("no violation was detected");
    assert!(said.contains(&format!("violated: {name}")), "{said}");
}
