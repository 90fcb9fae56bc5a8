//! Node controllers: health monitoring, taints, pod CIDRs, and the removal of pods from failed nodes.

pub(crate) mod eviction;
pub(crate) mod lifecycle;
pub(crate) mod pod_gc;
pub(crate) mod ranges;
pub(crate) mod taints;
