//! No two replicas are leader in the same term (Raft's election safety). Fencing uses terms and depends on
//! this.

use crate::ClusterHistory;

pub(crate) fn check(history: &ClusterHistory) -> Result<(), String> {
    for ((term, leader), (next_term, next_leader)) in
        history.leaders.iter().zip(history.leaders.iter().skip(1))
    {
        if term == next_term {
            return Err(format!("{leader} and {next_leader} both led term {term}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::example::rejects;

    #[test]
    fn rejects_second_leader_in_one_term() {
        rejects("one leader", |history| history.leaders.insert((1, "c".to_owned())));
    }
}
