//! What the store promises, checked against a recorded history.
//!
//! The simulator and the tests on real processes both record a [`History`] per cluster and hand it to [`check`].
//! Each invariant is a pure function in a file of its own, beside the histories that it has to reject.
//!
//! Not here: making faults or requests, and liveness, which is a deadline of whoever runs the cluster.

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

pub use history::{Event, Expect, History, Key, Operation, Request, Response, State, Version};

/// An invariant says what is wrong with a history, if anything is.
type Invariant = fn(&History) -> Result<(), String>;

const INVARIANTS: [(&str, Invariant); 7] = [
    ("acknowledged writes survive", acknowledged_writes_survive::check),
    ("revisions never go back", revisions_never_go_back::check),
    ("one leader per term", one_leader_per_term::check),
    ("watches see every event once and in order", watches_see_every_event::check),
    ("reads are linearizable", reads_are_linearizable::check),
    ("replicas agree", replicas_agree::check),
    ("deposed leaders write nothing", deposed_leaders_write_nothing::check),
];

/// Checks every invariant. The error has a line for each that does not hold: its name and a counterexample.
pub fn check(history: &History) -> Result<(), String> {
    let violations: Vec<String> = INVARIANTS
        .iter()
        .filter_map(|(name, check)| check(history).err().map(|why| format!("violated: {name}: {why}")))
        .collect();
    if violations.is_empty() { Ok(()) } else { Err(violations.join("\n")) }
}
