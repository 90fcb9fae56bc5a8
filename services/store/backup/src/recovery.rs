//! Recognizes recoveries by their revisions. The backup stores no epoch, but every recovery skips more revisions than
//! a Raft group can lose or lag by.

use store_mvcc::Revision;

/// Number of revisions that `RaftHost::force_new_group` skips. A recovery from the backup skips more.
pub(crate) const MIN_REVISIONS_SKIPPED: u64 = 1_000_000_000;

/// Returns true if a recovery lies between the revisions `earlier` and `later`. Half of the gap allows for the
/// revisions that only the old group has.
pub fn is_from_later_recovery(later: Revision, earlier: Revision) -> bool {
    later.0.saturating_sub(earlier.0) > MIN_REVISIONS_SKIPPED / 2
}
