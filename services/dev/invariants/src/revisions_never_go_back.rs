//! Revisions only grow: from event to event, on a running replica, and from one response to a later request's,
//! whichever replicas gave them.
//!
//! A replica that restarts may be behind where it was until it has heard of its leader; it answers no
//! linearizable read meanwhile.

use crate::{History, Response};

pub(crate) fn check(history: &History) -> Result<(), String> {
    if let Some(pair) = history.committed.windows(2).find(|pair| pair[0].revision >= pair[1].revision) {
        return Err(format!("event revisions do not increase: {pair:?}"));
    }
    for (replica, revisions) in &history.applied {
        if let Some(pair) = revisions.windows(2).find(|pair| pair[0] > pair[1]) {
            return Err(format!("{replica} went from {} to {}", pair[0], pair[1]));
        }
    }
    let mut told: Vec<_> = history
        .operations
        .iter()
        .filter_map(|operation| match operation.response {
            Response::Put { revision } | Response::Listed { revision, .. } => Some((revision, operation)),
            _ => None,
        })
        .collect();
    told.sort_by_key(|(revision, operation)| (*revision, operation.invoked));
    let mut last_invoked = 0;
    for (_, operation) in told {
        if operation.completed < last_invoked {
            return Err(format!("the request invoked at {last_invoked} got a revision below {operation:?}"));
        }
        last_invoked = last_invoked.max(operation.invoked);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::example::{ask, rejects};
    use crate::{Request, Response, State};

    #[test]
    fn a_step_back_is_noticed_in_events_replicas_and_responses() {
        rejects("revisions", |history| history.committed[2].revision = 2);
        rejects("revisions", |history| history.applied.insert("b".to_owned(), vec![2, 1]));
        rejects("revisions", |history| {
            for revision in [4, 3] {
                ask(history, Request::List, Response::Listed { revision, state: State::new() });
            }
        });
    }
}
