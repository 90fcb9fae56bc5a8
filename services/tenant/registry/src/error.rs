//! Converts store errors to Kubernetes `Status` errors.

use api_machinery::{Status, StatusOrigin, StatusReason};
use store_mvcc::{ApplyError, ReadError};
use store_raft::WriteError;

const NO_LEADER: &str = "the cluster's store has no leader at the moment";
const NO_RESPONSE: &str =
    "the cluster's store did not respond in time; the write may or may not have happened";
const NO_BARRIER: &str = "the cluster's store did not respond in time; nothing was changed";

/// Returns true if `status` says that the store has failed. A tenant cannot cause that, unlike most other 5xx errors.
pub fn is_store_failure(status: &Status) -> bool {
    matches!(status.origin, Some(StatusOrigin::Store | StatusOrigin::ReadBarrier))
}

/// Converts a write error. Callers handle conflicts themselves where they know which operation failed.
pub fn write_status(cause: &WriteError) -> Status {
    match cause {
        WriteError::Rejected(ApplyError::Conflict { .. }) => Status::failure(
            409,
            StatusReason::Conflict,
            "the object has been modified; please apply your changes to the latest version and try again",
        ),
        WriteError::Rejected(ApplyError::Fenced { .. }) => Status::failure(
            409,
            StatusReason::Conflict,
            "the component that sent this write is no longer the leader; nothing was changed",
        ),
        WriteError::Rejected(ApplyError::OverQuota { used, quota }) => Status::failure(
            403,
            StatusReason::Forbidden,
            format!(
                "the cluster's store is full: it holds {used} bytes and its quota is {quota}; deleting still works"
            ),
        ),
        WriteError::Rejected(ApplyError::OverKeyQuota { used, quota }) => Status::failure(
            403,
            StatusReason::Forbidden,
            format!(
                "the cluster's store is full: it holds {used} objects and its quota is {quota}; deleting still works"
            ),
        ),
        WriteError::NoLeader => {
            Status::unavailable(NO_LEADER).retry_after(1).with_origin(StatusOrigin::Store)
        }
        // With `Retry-After`, client-go would send the write again, and `generateName` would create a second object.
        WriteError::Unavailable { .. } => Status::timeout(NO_RESPONSE).with_origin(StatusOrigin::Store),
        WriteError::NoSpace => {
            Status::unavailable("the disk below the cluster's store is full; reads and deletes go on")
                .retry_after(5)
        }
        WriteError::StoreGone => Status::unavailable(
            "the cluster's store has lost its disk, and takes no writes until it has moved",
        )
        .retry_after(5),
        WriteError::TooLarge { length, limit } => {
            Status::too_large(format!("the request writes {length} bytes, but the limit is {limit}"))
        }
        WriteError::Closed => Status::unavailable("the cluster is being moved or shut down").retry_after(1),
    }
}

/// Converts the error of a read barrier, which can always be repeated.
pub(crate) fn barrier_status(cause: &WriteError) -> Status {
    match cause {
        WriteError::Unavailable { retry_after_ms, .. } => {
            let seconds = u32::try_from(retry_after_ms.div_ceil(1000)).unwrap_or(u32::MAX).max(1);
            Status::timeout(NO_BARRIER).retry_after(seconds).with_origin(StatusOrigin::ReadBarrier)
        }
        _ => write_status(cause),
    }
}

/// Returns the error for a request that has failed after a write that may have been applied. It neither invites a retry,
/// nor has the code 429, which tells clients that nothing has happened.
pub fn after_possible_write(mut status: Status) -> Status {
    if let Some(details) = &mut status.details {
        details.retry_after_seconds = 0;
    }
    match status.code {
        429 => Status::timeout(format!("the write may or may not have happened: {}", status.message)),
        _ if status.origin == Some(StatusOrigin::ReadBarrier) => {
            Status::timeout(NO_RESPONSE).with_origin(StatusOrigin::Store)
        }
        _ => status,
    }
}

/// Converts the error of a read at a revision.
pub(crate) fn read_status(cause: &ReadError) -> Status {
    match cause {
        ReadError::Compacted { requested, oldest } => {
            Status::expired(format!("too old resource version: {requested} ({oldest})"))
        }
        ReadError::Future { requested, current } => {
            Status::too_large_resource_version(requested.0, current.0)
        }
        ReadError::Closed => Status::unavailable("the cluster is being moved or shut down").retry_after(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_says_whether_something_may_have_changed() {
        let barrier =
            || barrier_status(&WriteError::Unavailable { retry_after_ms: 1, reason: String::new() });
        assert!(is_store_failure(&barrier()) && barrier().message.ends_with("nothing was changed"));
        assert!(after_possible_write(barrier()).message.ends_with("may or may not have happened"));
    }

    #[test]
    fn only_a_request_without_an_effect_invites_a_retry() {
        let unknown = WriteError::Unavailable { retry_after_ms: 1000, reason: String::new() };
        for (status, expected) in [
            (write_status(&unknown), (504, 0)),
            (barrier_status(&unknown), (504, 1)),
            (write_status(&WriteError::NoLeader), (503, 1)),
            (after_possible_write(write_status(&WriteError::NoLeader)), (503, 0)),
            (after_possible_write(Status::too_many_requests("no memory", 1)), (504, 0)),
        ] {
            let seconds = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
            assert_eq!((status.code, seconds), expected, "{}", status.message);
        }
    }

    #[test]
    fn errors_that_a_tenant_can_cause_are_not_failures_of_the_store() {
        assert!(is_store_failure(&write_status(&WriteError::NoLeader)));
        let unknown = WriteError::Unavailable { retry_after_ms: 1, reason: String::new() };
        assert!(is_store_failure(&write_status(&unknown)));
        for status in [
            Status::unavailable(NO_LEADER),
            Status::internal(format!("failed calling webhook \"check\": {NO_LEADER}")),
            Status::unavailable(format!("error trying to reach service: {NO_LEADER}")),
            Status::timeout("request did not complete within requested timeout"),
            Status::insufficient_storage("the memory budget is used up"),
            write_status(&WriteError::Closed),
        ] {
            assert!(!is_store_failure(&status), "{}", status.message);
        }
    }
}
