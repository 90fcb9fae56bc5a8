//! No two replicas lead in the same term (Raft's election safety). Fences carry terms, and rest on this.

use crate::History;

pub(crate) fn check(history: &History) -> Result<(), String> {
    for ((term, one), (next, other)) in history.leaders.iter().zip(history.leaders.iter().skip(1)) {
        if term == next {
            return Err(format!("{one} and {other} both led term {term}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::example::rejects;

    #[test]
    fn a_second_leader_is_noticed() {
        rejects("one leader", |history| history.leaders.insert((1, "c".to_owned())));
    }
}
