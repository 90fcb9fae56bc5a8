//! Wire formats of the Kubernetes API: YAML, protobuf, server-side tables, and the pages `/statusz` and `/flagz`.

pub mod protobuf;
pub mod table;
pub mod yaml;
pub mod zpages;
