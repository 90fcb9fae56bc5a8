//! A history that satisfies every invariant. The tests of the invariants modify it.

use crate::{
    ClientRequest, ClientResponse, ClusterHistory, KeyValueState, MutationEvent, VersionedValue,
    WritePrecondition,
};

pub(crate) const FIRST: VersionedValue = VersionedValue { value: 10, revision: 1 };
pub(crate) const LAST: VersionedValue = VersionedValue { value: 30, revision: 5 };

/// Key 0 is put, deleted, and put again by a request that gets no response. Revisions 3 and 4 belong to
/// unrelated writes.
fn valid_history() -> ClusterHistory {
    let mut history = ClusterHistory::default();
    record(&mut history, put(10, WritePrecondition::Absent, Some(1)), ClientResponse::Put { revision: 1 });
    record(&mut history, put(20, WritePrecondition::Absent, None), ClientResponse::Conflict);
    record(&mut history, ClientRequest::Delete { key: 0, revision: 1 }, ClientResponse::Deleted);
    record(&mut history, put(30, WritePrecondition::Any, Some(2)), ClientResponse::Unknown);
    history.committed = vec![event(1, Some(10)), event(2, None), event(5, Some(30))];
    history.watches.insert(0, history.committed.clone());
    history.leaders.extend([(1, "a".to_owned()), (2, "b".to_owned())]);
    history.applied.insert("a".to_owned(), vec![1, 1, 5]);
    history.replicas.insert("a".to_owned(), KeyValueState::from([(0, LAST)]));
    history
}

pub(crate) fn put(value: u64, expect: WritePrecondition, fence: Option<u64>) -> ClientRequest {
    ClientRequest::Put { key: 0, value, expect, fence }
}

pub(crate) fn event(revision: u64, value: Option<u64>) -> MutationEvent {
    MutationEvent { revision, key: 0, value }
}

pub(crate) fn record(history: &mut ClusterHistory, request: ClientRequest, response: ClientResponse) {
    let number = history.invoke(request);
    history.complete(number, response);
}

/// Asserts that every invariant holds after `change`.
#[track_caller]
pub(crate) fn accepts(change: impl FnOnce(&mut ClusterHistory)) {
    let mut history = valid_history();
    change(&mut history);
    assert_eq!(crate::check(&history), Ok(()));
}

/// Asserts that the invariant `name` holds before `change` and is violated after it.
#[track_caller]
pub(crate) fn rejects<T>(name: &str, change: impl FnOnce(&mut ClusterHistory) -> T) {
    accepts(|_| {});
    let mut history = valid_history();
    change(&mut history);
    let violations = crate::check(&history).expect_err("no violation was detected");
    assert!(violations.contains(&format!("violated: {name}")), "{violations}");
}
