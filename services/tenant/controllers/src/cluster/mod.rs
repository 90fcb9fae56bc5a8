//! Cluster-wide controllers: default objects, CRDs, the `kubernetes` Service, garbage
//! collection, storage migration and namespace deletion.

pub(crate) mod accounts;
pub(crate) mod defaults;
pub(crate) mod definitions;
pub(crate) mod endpoint;
pub(crate) mod garbage;
pub(crate) mod migration;
pub(crate) mod namespaces;
pub(crate) mod network;
pub(crate) mod system;
