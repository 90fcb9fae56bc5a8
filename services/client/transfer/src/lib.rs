//! Copies the objects of one Kubernetes cluster to another.
//!
//! [`read_all`] lists the objects of a source, and only reads it. [`select`] decides which of them are copied, and
//! [`create_all`] creates those in the target. Both clusters are reached with a [`KubernetesClient`]. Only the CLI uses
//! this crate, so the service never receives the kubeconfig of a foreign cluster.
//!
//! Not here: the data in volumes.

mod api;
mod portable;
mod read;
mod write;

pub use api::KubernetesClient;
pub use portable::{TransferOutcome, TransferResult, caveat, select};
pub use read::read_all;
pub use write::create_all;
