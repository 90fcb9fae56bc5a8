//! An acknowledged write outlives every fault, at the revision that its client was told.
//!
//! A write without an answer may or may not have happened, and is not judged here.

use crate::History;

pub(crate) fn check(history: &History) -> Result<(), String> {
    let states = history.states();
    for write in history.acknowledged() {
        if !history.committed.iter().zip(&states).any(|(event, before)| write.explains(event, before)) {
            return Err(format!("{write:?} is lost"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::example::rejects;

    #[test]
    fn a_lost_put_a_lost_delete_and_a_replaced_write_are_noticed() {
        rejects("acknowledged writes", |history| history.committed.remove(0));
        rejects("acknowledged writes", |history| history.committed.remove(1));
        rejects("acknowledged writes", |history| history.committed[0].value = Some(20));
    }
}
