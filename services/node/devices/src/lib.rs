//! Devices on one node, through both Kubernetes mechanisms: device [`plugins`] (KEP-3573), whose devices the
//! node counts and allocates, and Dynamic Resource Allocation drivers ([`dra`], KEP-4381), whose devices the
//! scheduler allocates.
//!
//! Both result in [`edits`] to a container's configuration. Errors are messages suitable for an Event,
//! because a caller can only report them to the pod's owner.
//!
//! Not here: choosing the devices for a container (`node-pinning`), watching `plugins_registry` (`node-csi`),
//! and the contents of pod statuses and PodResources responses (`node-kubelet`).

mod checkpoint;
pub mod dra;
pub mod edits;
mod health;
pub mod plugins;
pub mod socket;

pub use checkpoint::Checkpoint;
pub use health::{DeviceHealth, HealthTable};

/// The generated protocols.
pub mod proto {
    /// The device plug-in API.
    pub mod plugin {
        tonic::include_proto!("v1beta1");
    }
    /// The DRA driver API.
    pub mod dra {
        tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
    }
    /// The health API of DRA drivers and the Pods API, whose packages have the same name.
    pub mod v1alpha1 {
        tonic::include_proto!("v1alpha1");
    }
    /// The PodResources API.
    pub mod pod_resources {
        tonic::include_proto!("v1");
    }
}

/// Awaits an RPC for at most 45 seconds, which is upstream's timeout for preparing a claim.
async fn call_with_timeout<T>(
    call: impl Future<Output = tonic::Result<tonic::Response<T>>>,
) -> anyhow::Result<T> {
    match tokio::time::timeout(std::time::Duration::from_secs(45), call).await? {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => anyhow::bail!("rpc error: code = {:?} desc = {}", status.code(), status.message()),
    }
}
