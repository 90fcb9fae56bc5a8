//! After a controller loop has written in one term, no write from an earlier term takes effect, however long
//! its process was paused or partitioned.

use std::collections::BTreeMap;

use crate::{ClientRequest, ClusterHistory};

pub(crate) fn check(history: &ClusterHistory) -> Result<(), String> {
    let fences: BTreeMap<u64, u64> = history
        .operations
        .iter()
        .filter_map(|operation| match operation.request {
            ClientRequest::Put { value, fence: Some(term), .. } => Some((value, term)),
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
    use crate::example::{event, put, record, rejects};
    use crate::{ClientResponse, WritePrecondition};

    #[test]
    fn rejects_write_from_an_old_term() {
        rejects("deposed leaders", |history| {
            record(history, put(40, WritePrecondition::Any, Some(1)), ClientResponse::Unknown);
            history.committed.push(event(6, Some(40)));
        });
    }
}
