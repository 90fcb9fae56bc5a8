//! Workload controllers, which create and delete pods.

pub(crate) mod cron;
pub(crate) mod daemon;
pub(crate) mod deployment;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod hash;
pub(crate) mod job;
mod owners;
pub(crate) mod pods;
pub(crate) mod replicas;
mod revisions;
pub(crate) mod stateful;
pub(crate) mod ttl;
