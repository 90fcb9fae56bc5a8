//! The lifecycle of one pod on this node, from admission to its final status.
//!
//! Start at [`worker`]. It observes the runtime ([`observed`]), plans with a pure function ([`plan`]),
//! executes the plan ([`execute`]) and reports status ([`status`]). The rules follow "Pod Lifecycle" in the
//! Kubernetes documentation.

pub mod backoff;
pub mod execute;
pub mod observed;
pub mod plan;
pub mod probing;
pub mod recovery;
pub mod restart;
pub mod status;
pub mod worker;
pub mod worker_state;
