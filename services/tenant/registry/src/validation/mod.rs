//! Validation shared by several kinds. The messages are copied from upstream and must not be reworded.
//!
//! Upstream: mostly `pkg/apis/core/validation/validation.go`. Each module names its own source.

pub(crate) mod addresses;
pub(crate) mod annotations;
pub(crate) mod conditions;
pub(crate) mod containers;
pub(crate) mod cursor;
pub(crate) mod diff;
mod handlers;
pub(crate) mod job;
pub(crate) mod job_status;
pub(crate) mod meta;
pub(crate) mod names;
pub(crate) mod pod;
pub(crate) mod pod_status;
pub(crate) mod pod_update;
pub(crate) mod pod_warnings;
pub(crate) mod resources;
pub(crate) mod scheduling;
pub(crate) mod security;
pub(crate) mod selector;
pub(crate) mod service;
pub(crate) mod time_zone;
pub(crate) mod volume_sources;
pub(crate) mod volume_warnings;
pub(crate) mod volumes;
