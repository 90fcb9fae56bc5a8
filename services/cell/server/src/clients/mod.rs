//! The port on which the cell serves the clusters' clients.

pub(crate) mod accept;
mod damaged;
pub(crate) mod probes;
pub(crate) mod readiness;
pub(crate) mod requests;
