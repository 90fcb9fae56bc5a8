//! gRPC between the manager, its cells and its gateways, and among cells; generated from `proto/fleet/v1`.
//!
//! Not here: anything that does something.

#![allow(clippy::all)]

tonic::include_proto!("roadstead.fleet.v1");

/// In the metadata of a cell's UNAVAILABLE: the cluster's data is whole, and a key to it is not to be had.
pub const KEY_UNAVAILABLE: &str = "roadstead-key-unavailable";
