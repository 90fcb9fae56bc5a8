//! Once the faults are healed, every replica holds exactly what the committed events come to.

use crate::History;

pub(crate) fn check(history: &History) -> Result<(), String> {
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
    use crate::State;
    use crate::example::{FIRST, rejects};

    #[test]
    fn a_replica_that_differs_is_noticed() {
        rejects("replicas agree", |history| history.replicas.insert("b".to_owned(), State::new()));
        rejects("replicas agree", |history| history.replicas.insert("b".to_owned(), [(0, FIRST)].into()));
        rejects("replicas agree", |history| history.replicas.clear());
    }
}
