//! Building blocks for reconcilers: plans, work queues, backoff and Event correlation.
//!
//! A reconciler receives a key, reads the observed state and returns a [`ReconcilePlan`]: the writes to make,
//! and when to reconcile again without a new event. This crate defines those types and the pure state machines
//! that every control loop needs: the [`WorkQueue`] of keys, its backoff, the [`PlanLimiter`] for expensive
//! plans, and the [`EventCorrelator`] that rate-limits Events. Time is always passed in as a value. Start reading
//! at `plan`.
//!
//! Not here: caches, tasks and API calls (`tenant-controllers` and `tenant-scheduler` execute the plans).

mod backoff;
mod events;
mod limiter;
mod plan;
mod queue;
mod queue_stats;

pub use backoff::{CONTROLLER_BACKOFF, SCHEDULER_BACKOFF};
pub use events::{CorrelatedEvent, EventCorrelator, EventText, InvolvedObject};
pub use limiter::{MAX_PLAN_CPU_TIME, PlanLimiter};
pub use plan::{
    ActionWithEvents, DeleteRequest, PatchKind, ReconcileAction, ReconcilePlan, ReviewSubject, SlowStartBatch,
};
pub use queue::WorkQueue;
pub use queue_stats::{NamedQueueStats, QUEUE_DURATION_BUCKETS, QueueCounts, QueueStats};
