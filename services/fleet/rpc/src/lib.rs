//! gRPC types for communication between the manager, cells and gateways, generated from `proto/fleet/v1`.
//!
//! Not here: any implementation of the services.

#![allow(clippy::all)]

tonic::include_proto!("roadstead.fleet.v1");

/// Metadata key on a cell's `UNAVAILABLE` status. It means that the cluster's data is intact but its
/// encryption key is unavailable.
pub const KEY_UNAVAILABLE: &str = "roadstead-key-unavailable";
