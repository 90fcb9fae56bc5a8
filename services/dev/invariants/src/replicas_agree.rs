//! After the faults are healed, the state of every replica equals the result of the committed events.

use crate::ClusterHistory;

pub(crate) fn check(history: &ClusterHistory) -> Result<(), String> {
    if history.replicas.is_empty() {
        return Err("no replica was read".to_owned());
    }
    let expected = history.states().pop().unwrap_or_default();
    match history.replicas.iter().find(|(_, state)| **state != expected) {
        Some((replica, state)) => {
            Err(format!("{replica} holds {state:?}, but the events result in {expected:?}"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::KeyValueState;
    use crate::example::{FIRST, rejects};

    #[test]
    fn rejects_diverged_replica() {
        rejects("replicas agree", |history| history.replicas.insert("b".to_owned(), KeyValueState::new()));
        rejects("replicas agree", |history| history.replicas.insert("b".to_owned(), [(0, FIRST)].into()));
        rejects("replicas agree", |history| history.replicas.clear());
    }
}
