//! The devices of one node, by both of Kubernetes' ways: device [`plugins`] (KEP-3573), whose devices the node counts
//! and chooses, and drivers of Dynamic Resource Allocation ([`dra`], KEP-4381), whose devices the scheduler chose.
//!
//! Either way ends in [`edits`] of a container's configuration. Errors are sentences for an event: all that a caller
//! can do is tell the pod's owner.
//!
//! Not here: which device a container gets (`node-pinning`), watching `plugins_registry` (`node-csi`), the
//! PodResources API, and devices' health in pods' statuses.

mod checkpoint;
pub mod dra;
pub mod edits;
pub mod plugins;
mod registration;

pub use checkpoint::Checkpoint;

/// The generated protocols.
pub mod proto {
    /// Of device plug-ins.
    pub mod plugin {
        tonic::include_proto!("v1beta1");
    }
    /// Of DRA drivers.
    pub mod dra {
        tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
    }
}

/// The answer to a call, within upstream's bound for preparing a claim.
async fn answer<T>(call: impl Future<Output = tonic::Result<tonic::Response<T>>>) -> anyhow::Result<T> {
    match tokio::time::timeout(std::time::Duration::from_secs(45), call).await? {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => anyhow::bail!("rpc error: code = {:?} desc = {}", status.code(), status.message()),
    }
}
