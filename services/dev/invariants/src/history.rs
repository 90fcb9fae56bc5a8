//! What clients asked of one cluster, what they were told, and what it held once every fault was healed.
//!
//! Two rules for clients let every event be traced to its request: no value is put twice, and a delete names the
//! revision that it deletes.

use std::collections::{BTreeMap, BTreeSet};

/// Keys are few, so that clients contend for them. All are absent when a history begins.
pub type Key = u8;

/// What the keys hold.
pub type State = BTreeMap<Key, Version>;

/// A value, and the revision that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Version {
    pub value: u64,
    pub revision: u64,
}

/// One mutation, as a watch reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Event {
    pub revision: u64,
    pub key: Key,
    /// `None` for a delete.
    pub value: Option<u64>,
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Expect {
    Any,
    Absent,
    At(u64),
}

/// What a client asks. `fence` is the term of a loop that writes as the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    Put { key: Key, value: u64, expect: Expect, fence: Option<u64> },
    Delete { key: Key, revision: u64 },
    Get { key: Key },
    List,
}

/// What it is told.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    Put {
        revision: u64,
    },
    Deleted,
    /// The precondition did not hold.
    Conflict,
    Got(Option<Version>),
    Listed {
        revision: u64,
        state: State,
    },
    /// An error which promises that nothing happened.
    Refused,
    /// No answer, or one that promises nothing: the request may take effect at any later time.
    Unknown,
}

/// A request and its response. Times count calls of [`History::invoke`] and [`History::complete`], so they depend
/// on no clock.
#[derive(Clone, Debug, Hash)]
pub struct Operation {
    pub request: Request,
    pub response: Response,
    pub invoked: u64,
    pub completed: u64,
}

/// All that is known of one cluster in one run.
#[derive(Clone, Debug, Default, Hash)]
pub struct History {
    /// In the order in which they were invoked.
    pub operations: Vec<Operation>,
    /// What each watcher received from the beginning to the end, over all its reconnections.
    pub watches: BTreeMap<usize, Vec<Event>>,
    /// Terms, each with a replica that said it led in it.
    pub leaders: BTreeSet<(u64, String)>,
    /// The revisions at which a replica was seen, in order, within one run of its process.
    pub applied: BTreeMap<String, Vec<u64>>,
    /// Every event that the cluster has applied, in order.
    pub committed: Vec<Event>,
    /// What each replica of the healed cluster holds.
    pub replicas: BTreeMap<String, State>,
    time: u64,
}

impl History {
    /// Call before the request is sent. Its response is unknown until the number is given to [`History::complete`].
    pub fn invoke(&mut self, request: Request) -> usize {
        self.time += 1;
        let (invoked, completed) = (self.time, u64::MAX);
        self.operations.push(Operation { request, response: Response::Unknown, invoked, completed });
        self.operations.len() - 1
    }

    /// Call after the response has arrived.
    pub fn complete(&mut self, number: usize, response: Response) {
        if response != Response::Unknown {
            self.time += 1;
            self.operations[number].completed = self.time;
            self.operations[number].response = response;
        }
    }

    /// The writes of which clients were told that they happened.
    pub fn acknowledged(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().filter(|one| matches!(one.response, Response::Put { .. } | Response::Deleted))
    }

    /// The revision at which clients last saw `key`, `None` if they saw it absent: a precondition likely to hold.
    pub fn last_seen(&self, key: Key) -> Option<u64> {
        self.operations.iter().rev().find_map(|one| match (one.request, &one.response) {
            (Request::Put { key: of, .. }, Response::Put { revision }) if of == key => Some(Some(*revision)),
            (Request::Delete { key: of, .. }, Response::Deleted) if of == key => Some(None),
            (_, Response::Listed { state, .. }) => Some(state.get(&key).map(|version| version.revision)),
            _ => None,
        })?
    }

    /// The state before each committed event, and the one after the last.
    pub(crate) fn states(&self) -> Vec<State> {
        let mut state = State::new();
        let mut states = vec![state.clone()];
        for event in &self.committed {
            match event.value {
                Some(value) => state.insert(event.key, Version { value, revision: event.revision }),
                None => state.remove(&event.key),
            };
            states.push(state.clone());
        }
        states
    }
}

impl Request {
    /// Whether this is a write whose precondition holds in `state`.
    pub(crate) fn succeeds_in(self, state: &State) -> bool {
        match self {
            Request::Put { expect: Expect::Any, .. } => true,
            Request::Put { key, expect: Expect::Absent, .. } => !state.contains_key(&key),
            Request::Put { key, expect: Expect::At(revision), .. } | Request::Delete { key, revision } => {
                state.get(&key).is_some_and(|version| version.revision == revision)
            }
            Request::Get { .. } | Request::List => false,
        }
    }
}

impl Operation {
    /// Whether `event`, which happened to the state `before`, can be this operation's effect.
    pub(crate) fn explains(&self, event: &Event, before: &State) -> bool {
        let asked = match self.request {
            Request::Put { key, value, .. } => key == event.key && Some(value) == event.value,
            Request::Delete { key, .. } => key == event.key && event.value.is_none(),
            Request::Get { .. } | Request::List => false,
        };
        let told = match self.response {
            Response::Put { revision } => revision == event.revision,
            Response::Deleted | Response::Unknown => true,
            Response::Conflict | Response::Got(_) | Response::Listed { .. } | Response::Refused => false,
        };
        asked && told && self.request.succeeds_in(before)
    }
}
