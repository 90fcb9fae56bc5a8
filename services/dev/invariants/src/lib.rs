//! Checks the store's guarantees against a recorded history.
//!
//! The simulator and the tests with real processes both record one [`ClusterHistory`] per cluster and pass it
//! to [`check`]. Each invariant is a pure function in its own file, together with tests for the histories
//! that it must reject.
//!
//! Not here: injecting faults, sending requests, and liveness, which the caller checks with a deadline.

mod acknowledged_writes_survive;
mod deposed_leaders_write_nothing;
#[cfg(test)]
mod example;
mod history;
mod one_leader_per_term;
mod reads_are_linearizable;
mod replicas_agree;
mod revisions_never_go_back;
mod watches_see_every_event;

pub use history::{
    ClientOperation, ClientRequest, ClientResponse, ClusterHistory, HistoryKey, KeyValueState, MutationEvent,
    VersionedValue, WritePrecondition,
};

/// An invariant returns a counterexample if the history violates it.
type InvariantCheck = fn(&ClusterHistory) -> Result<(), String>;

const INVARIANTS: [(&str, InvariantCheck); 7] = [
    ("acknowledged writes survive", acknowledged_writes_survive::check),
    ("revisions never go back", revisions_never_go_back::check),
    ("one leader per term", one_leader_per_term::check),
    ("watches see every event once and in order", watches_see_every_event::check),
    ("reads are linearizable", reads_are_linearizable::check),
    ("replicas agree", replicas_agree::check),
    ("deposed leaders write nothing", deposed_leaders_write_nothing::check),
];

/// Checks every invariant. Call it after all faults are healed and the committed events and replica states
/// are recorded.
///
/// # Errors
/// Returns one line per violated invariant, with its name and a counterexample.
pub fn check(history: &ClusterHistory) -> Result<(), String> {
    let violations: Vec<String> = INVARIANTS
        .iter()
        .filter_map(|(name, check)| {
            check(history).err().map(|counterexample| format!("violated: {name}: {counterexample}"))
        })
        .collect();
    if violations.is_empty() { Ok(()) } else { Err(violations.join("\n")) }
}
