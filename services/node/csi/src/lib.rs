//! Volumes of CSI drivers on one node (the Container Storage Interface, and kubernetes-csi.github.io/docs).
//!
//! [`Csi::run`] finds drivers by their sockets (`registration`) and tells the cluster of them (`announce`).
//! A pod's volume is then waited for until it is attached, staged, published and grown (`publish`); what to ask
//! of the driver for that is decided in `volume`. Each publication is written down before a driver hears of it
//! (`records`), so it can be undone after any crash, without the pod's document.
//!
//! Not here: provisioning and attaching (the driver's controller), SELinux mount options, volume health, device
//! and DRA plug-ins (see [`OtherPlugins`]), and upstream's translation of in-tree volumes.

mod announce;
mod driver;
mod publish;
mod records;
mod registration;
mod volume;

/// The generated protocols.
pub mod proto {
    tonic::include_proto!("csi.v1");
    tonic::include_proto!("pluginregistration");
}

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, Pod};
use node_volumes::{CsiSource, Drivers, Published, Sources};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use crate::driver::Connection;
use crate::driver::Driver;
use crate::records::Records;
pub use crate::registration::OtherPlugins;

/// Why a volume is not there, or not gone. The text is for an event, and so includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum CsiError {
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    NotRegistered(String),
    #[error("{call}: rpc error: code = {:?} desc = {}", status.code(), status.message())]
    Driver { call: &'static str, status: tonic::Status },
    #[error("{0}")]
    Api(Box<kube::Error>),
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: io::Error },
    /// Something in the cluster is missing, or does not allow it.
    #[error("{0}")]
    Unmet(String),
}

/// The CSI drivers of a node, and what they have published.
pub struct Csi {
    root: PathBuf,
    node_name: String,
    client: kube::Client,
    node: watch::Receiver<Option<Arc<Node>>>,
    sources: Arc<dyn Sources>,
    /// By the socket that they registered with.
    drivers: Mutex<BTreeMap<PathBuf, Arc<Driver>>>,
    records: Records,
    /// The uid of the Node that has heard of all drivers: one that is made anew has lost its labels and its CSINode.
    /// Held while drivers come, go or are announced.
    announced_to: tokio::sync::Mutex<Option<String>>,
    /// `status.volumesInUse` as the cluster last took it. Held while it is written, so that writes keep their order.
    reported: tokio::sync::Mutex<Option<Vec<String>>>,
}

impl Csi {
    /// Reads what an earlier run has published below `root`, the kubelet's folder. `node` follows the Node object.
    pub fn open(
        root: &Path,
        node_name: &str,
        client: kube::Client,
        node: watch::Receiver<Option<Arc<Node>>>,
        sources: Arc<dyn Sources>,
    ) -> io::Result<Csi> {
        for folder in ["plugins", registration::FOLDER] {
            std::fs::create_dir_all(root.join(folder))?;
        }
        let root = root.canonicalize()?;
        Ok(Csi {
            records: Records::load(&root)?,
            root,
            node_name: node_name.to_owned(),
            client,
            node,
            sources,
            drivers: Mutex::default(),
            announced_to: tokio::sync::Mutex::default(),
            reported: tokio::sync::Mutex::default(),
        })
    }

    fn driver(&self, name: &str) -> Result<Arc<Driver>, CsiError> {
        let found = self.drivers.lock().values().find(|driver| driver.name == name).cloned();
        found.ok_or_else(|| CsiError::NotRegistered(name.to_owned()))
    }
}

#[async_trait]
impl Drivers for Csi {
    async fn publish(&self, pod: &Pod, source: CsiSource<'_>) -> Result<Published, String> {
        self.set_up(pod, source).await.map_err(|error| error.to_string())
    }

    async fn unpublish(&self, pod_uid: &str) -> Result<(), String> {
        self.tear_down(pod_uid).await.map_err(|error| error.to_string())
    }
}

impl From<kube::Error> for CsiError {
    fn from(error: kube::Error) -> CsiError {
        CsiError::Api(Box::new(error))
    }
}

impl CsiError {
    fn of_call(call: &'static str) -> impl FnOnce(tonic::Status) -> CsiError {
        move |status| CsiError::Driver { call, status }
    }

    fn of_file(path: &Path) -> impl FnOnce(io::Error) -> CsiError {
        move |cause| CsiError::File { path: path.to_owned(), cause }
    }
}

/// Upstream's names of attachments, staging folders and inline volumes are made of this.
fn digest(parts: &[&str]) -> String {
    use sha2::Digest;
    hex::encode(sha2::Sha256::digest(parts.concat()))
}
