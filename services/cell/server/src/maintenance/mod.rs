//! Background loops that serve all clusters of the cell with one timer each.

pub(crate) mod leadership;
pub(crate) mod memory;
pub(crate) mod metrics;
pub(crate) mod rollout;
pub(crate) mod serving;
pub(crate) mod share_access;
pub(crate) mod store;
