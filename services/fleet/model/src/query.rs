//! Typed requests from the manager to a cluster's replicas, which share the gRPC method `QueryCluster`.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A request about one cluster. It may be sent more than once, and must finish within 10 s. Both types must tolerate
/// the fields of the previous and the next release.
pub trait ClusterQuery: Serialize + DeserializeOwned + Send + Sync {
    /// Identifies the request on the wire. It must never change.
    const NAME: &'static str;
    type Response: Serialize + DeserializeOwned + Send;
}
