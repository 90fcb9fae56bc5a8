//! Wire formats of the Kubernetes API: YAML, protobuf and server-side tables.

pub mod protobuf;
pub mod table;
pub mod yaml;
