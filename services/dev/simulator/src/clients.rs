//! Requests and watches. They run in a cell's process, as the API server's do, and end with it.

use std::cell::RefMut;
use std::rc::Rc;

use dev_invariants::{Event, Expect, History, Key, Request, Response, State, Version};
use store_mvcc::{Command, Entry, EventKind, Op, ReadError, Rejected, Revision, Space, Term, Value};
use store_raft::{Group, WriteError};

use crate::cell::Cell;
use crate::world::Cluster;
use crate::{journal, random};

const COLLECTION: &str = "things";
const KEYS: usize = 4;

/// Any request. Fenced writes carry some term in which `cell` has led, as those of a loop that lags do.
pub fn choose(history: &History, cell: usize) -> Request {
    let key = random::below(KEYS) as Key;
    let put = |expect, fence| Request::Put { key, value: history.operations.len() as u64, expect, fence };
    match (random::below(10), history.last_seen(key)) {
        (0 | 1, _) => Request::Get { key },
        (2 | 3, _) => Request::List,
        (4, Some(revision)) => Request::Delete { key, revision },
        (5 | 6, Some(revision)) => put(Expect::At(revision), None),
        (4..=6, None) => put(Expect::Absent, None),
        (7, _) => {
            let led = history
                .leaders
                .iter()
                .rev()
                .filter(|(_, leader)| leader.starts_with(&format!("cell {cell}")));
            put(Expect::Any, led.map(|(term, _)| *term).nth(random::pick(&[0, 0, 1])))
        }
        _ => put(Expect::Any, None),
    }
}

/// Carries out the operation of this number in the cluster's history.
pub async fn request(cell: Rc<Cell>, cluster: usize, number: usize) {
    let history = &cell.world.clusters[cluster].history;
    let request = history.borrow().operations[number].request;
    let Some(group) = cell.group(cluster) else { return };
    let outcome = perform(&group, request).await;
    tracing::debug!(cluster, ?request, ?outcome);
    let response = match outcome {
        Ok(response) => response,
        Err(WriteError::Rejected(Rejected::Conflict { .. })) => Response::Conflict,
        Err(
            WriteError::Rejected(_)
            | WriteError::NoLeader
            | WriteError::NoSpace
            | WriteError::TooLarge { .. },
        ) => Response::Refused,
        Err(WriteError::Unavailable { .. } | WriteError::Closed) => Response::Unknown,
    };
    if cell.is_alive() {
        journal::count(match response {
            Response::Put { .. } | Response::Deleted => "writes",
            Response::Conflict | Response::Got(_) | Response::Listed { .. } => "reads",
            Response::Refused | Response::Unknown => "errors",
        });
        history.borrow_mut().complete(number, response);
    }
}

async fn perform(group: &Group, request: Request) -> Result<Response, WriteError> {
    match request {
        Request::Put { key, value, expect, fence } => {
            let command = put(key, value, expect, random::pick(&[0, 50, 400]));
            let applied = group.write(Command { fence: fence.map(Term), ..command }).await?;
            Ok(Response::Put { revision: applied[0].revision.0 })
        }
        Request::Delete { key, revision } => {
            let ops =
                vec![Op::Delete { key: stored(key), expect: store_mvcc::Expect::At(Revision(revision)) }];
            group.write(Command { ops, ..Command::default() }).await.map(|_| Response::Deleted)
        }
        Request::Get { key } => {
            group.read_index().await?;
            Ok(Response::Got(group.space().get(&stored(key)).map(|entry| decode(&entry).1)))
        }
        Request::List => {
            group.read_index().await?;
            Ok(Response::Listed { revision: group.space().revision().0, state: state(group.space()) })
        }
    }
}

/// Goes on here from the last event that `watcher` received anywhere.
pub async fn watch(cell: Rc<Cell>, cluster: usize, watcher: usize) {
    let Cluster { history, events, .. } = &cell.world.clusters[cluster];
    let received =
        || RefMut::map(history.borrow_mut(), |history| history.watches.entry(watcher).or_default());
    let Some(group) = cell.group(cluster) else { return };
    loop {
        let after = received().last().map_or(0, |event| event.revision);
        match next_events(&group, after).await {
            _ if !cell.is_alive() => return,
            Ok(batch) => received().extend(batch),
            // 410 Gone: a client lists anew, and is owed nothing up to there.
            Err(ReadError::Compacted { oldest, .. }) if cell.world.short_of_space.get() => {
                received().extend((after + 1..=oldest.0).map(|revision| events.borrow()[&revision]));
            }
            Err(error @ ReadError::Compacted { .. }) => {
                panic!("cluster {cluster}: a watch cannot resume: {error}")
            }
            // The watcher is sent to another replica.
            Err(ReadError::Future { .. } | ReadError::Closed) => return,
        }
    }
}

/// Notes every event that a replica has or applies, for the case that all replicas have compacted it by the end.
pub async fn note_events(cell: Rc<Cell>, cluster: usize, group: Group) {
    let mut after = 0;
    loop {
        match next_events(&group, after).await {
            Ok(batch) => {
                for event in batch {
                    after = event.revision;
                    let known = cell.world.clusters[cluster].events.borrow_mut().insert(after, event);
                    assert!(
                        known.is_none_or(|known| known == event),
                        "cluster {cluster}: violated: applied events never change: cell {} has {event:?} instead of {known:?}",
                        cell.number
                    );
                }
            }
            Err(ReadError::Compacted { oldest, .. }) => after = oldest.0,
            Err(ReadError::Future { .. } | ReadError::Closed) => return,
        }
    }
}

async fn next_events(group: &Group, after: u64) -> Result<Vec<Event>, ReadError> {
    let batch = group.space().watch(COLLECTION, Revision(after))?.next().await?;
    Ok(batch.events.iter().map(|one| event(one)).collect())
}

/// Notes each term in which a replica says that it leads, and the revisions that it goes through.
pub async fn observe(cell: Rc<Cell>, cluster: usize, group: Group) {
    let history = &cell.world.clusters[cluster].history;
    let (name, opened_ms) = (format!("cell {}", cell.number), journal::now_ms());
    let mut leadership = group.leadership();
    while cell.is_alive() {
        if let Some(Term(term)) = *leadership.borrow_and_update()
            && history.borrow_mut().leaders.insert((term, name.clone()))
        {
            tracing::info!(cluster, term, "became leader");
            journal::count("terms");
        }
        let replica = format!("{name}, opened at {opened_ms} ms");
        history.borrow_mut().applied.entry(replica).or_default().push(group.space().revision().0);
        // Whichever is first.
        let _ = tokio::time::timeout(random::millis(20..200), leadership.changed()).await;
    }
}

pub fn state(space: &Space) -> State {
    space.snapshot(COLLECTION).entries.values().map(|entry| decode(entry)).collect()
}

pub fn put(key: Key, value: u64, expect: Expect, padding_bytes: usize) -> Command {
    let expect = match expect {
        Expect::Any => store_mvcc::Expect::Any,
        Expect::Absent => store_mvcc::Expect::Absent,
        Expect::At(revision) => store_mvcc::Expect::At(Revision(revision)),
    };
    let value = Value { body: random::bytes(padding_bytes).into(), stamp: value.to_string().into() };
    let op = Op::Put { key: stored(key), value, expect, expires_at_ms: None, shared: false };
    Command { ops: vec![op], ..Command::default() }
}

fn stored(key: Key) -> store_mvcc::Key {
    store_mvcc::Key::new(COLLECTION, key.to_string())
}

fn decode(entry: &Entry) -> (Key, Version) {
    let value = String::from_utf8_lossy(&entry.value.stamp).parse().expect("a value that a client wrote");
    (
        entry.key.name.parse().expect("a key that a client wrote"),
        Version { value, revision: entry.modified.0 },
    )
}

fn event(event: &store_mvcc::Event) -> Event {
    let (key, version) = decode(&event.entry);
    Event { revision: event.revision.0, key, value: (event.kind == EventKind::Put).then_some(version.value) }
}
