//! Tests the store with real processes and real faults: signals, packet filters, full file systems, clock
//! skew and corrupt files. Histories are checked against the same invariants as in the simulator.
//!
//! Not here: event orders that take thousands of attempts to occur (`dev/simulator`), and the gateway's role
//! in a failover (`replicas.rs`).

mod cells;
mod clients;
mod fsync;
mod lag;
mod pause;
mod refusals;
mod rounds;
mod soak;
mod tenancy;

use std::time::Duration;

use base_poll::Wait;

pub use clients::{revision, version};

/// Time limit for any wait. It is far longer than a busy machine needs.
const LONG_TIMEOUT: Duration = Duration::from_secs(90);
const WAIT: Wait = Wait::up_to(LONG_TIMEOUT).every_ms(100);
