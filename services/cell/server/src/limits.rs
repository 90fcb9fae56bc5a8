//! Limits that several parts of the cell share.

use std::time::Duration;

/// Maximum number of clusters opened concurrently at startup: enough to keep two cores and the disk busy.
pub(crate) const MAX_CONCURRENT_OPENS: usize = 8;

/// Time that clusters get to close their connections when the cell stops.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that a joining replica waits for the group's first command. It is shorter than the manager's request
/// timeout.
pub(crate) const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(8);
