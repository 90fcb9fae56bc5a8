//! An acknowledged write survives every fault, at the revision that its client received.
//!
//! A write without a response may or may not have taken effect, and is not checked here.

use crate::ClusterHistory;

pub(crate) fn check(history: &ClusterHistory) -> Result<(), String> {
    let states = history.states();
    for write in history.acknowledged() {
        if !history
            .committed
            .iter()
            .zip(&states)
            .any(|(event, state_before)| write.may_have_caused(event, state_before))
        {
            return Err(format!("{write:?} is lost"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::example::rejects;

    #[test]
    fn rejects_lost_put_lost_delete_and_replaced_write() {
        rejects("acknowledged writes", |history| history.committed.remove(0));
        rejects("acknowledged writes", |history| history.committed.remove(1));
        rejects("acknowledged writes", |history| history.committed[0].value = Some(20));
    }
}
