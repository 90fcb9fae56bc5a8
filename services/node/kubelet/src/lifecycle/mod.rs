//! One pod's life on this node, from its admission to its last status.
//!
//! Start at [`worker`]: it looks at the runtime ([`observed`]), decides with a pure function ([`plan`]), acts
//! ([`execute`]) and tells the cluster ([`status`]). The rules are those of "Pod Lifecycle" in Kubernetes'
//! documentation.

pub mod backoff;
pub mod execute;
pub mod memory;
pub mod observed;
pub mod plan;
pub mod probing;
pub mod recall;
pub mod restart;
pub mod status;
pub mod worker;
