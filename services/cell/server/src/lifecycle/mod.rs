//! The operations that change a replica's state, each under the cluster lock. Start at `assign` and `open`.

pub(crate) mod access;
pub(crate) mod assign;
pub(crate) mod backups;
pub(crate) mod divergence;
pub(crate) mod hibernate;
pub(crate) mod history;
pub(crate) mod holds;
pub(crate) mod keys;
pub(crate) mod membership;
pub(crate) mod open;
pub(crate) mod recovery;
pub(crate) mod repair;
pub(crate) mod wake;
