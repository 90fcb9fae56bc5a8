//! Once a loop has written in a term, no write of a loop of an earlier term takes effect, however long its process
//! was paused or cut off.

use std::collections::BTreeMap;

use crate::{History, Request};

pub(crate) fn check(history: &History) -> Result<(), String> {
    let fences: BTreeMap<u64, u64> = history
        .operations
        .iter()
        .filter_map(|operation| match operation.request {
            Request::Put { value, fence: Some(term), .. } => Some((value, term)),
            _ => None,
        })
        .collect();
    let mut newest = 0;
    for event in &history.committed {
        let Some(&term) = event.value.and_then(|value| fences.get(&value)) else { continue };
        if term < newest {
            return Err(format!("{event:?} of term {term} follows a write of term {newest}"));
        }
        newest = term;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::example::{ask, event, put, rejects};
    use crate::{Expect, Response};

    #[test]
    fn a_write_of_an_old_term_is_noticed() {
        rejects("deposed leaders", |history| {
            ask(history, put(40, Expect::Any, Some(1)), Response::Unknown);
            history.committed.push(event(6, Some(40)));
        });
    }
}
