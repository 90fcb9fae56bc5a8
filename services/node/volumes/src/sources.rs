//! Where content comes from: the cluster, through whoever holds its client, and CSI drivers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    CSIVolumeSource, ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::Bound;

/// A token that a pod asks for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TokenWanted {
    pub namespace: String,
    pub service_account: String,
    pub pod_name: String,
    pub pod_uid: String,
    /// `None`: the API server's own.
    pub audience: Option<String>,
    pub lifetime_s: i64,
}

/// A token, and when it ends.
#[derive(Debug, Clone)]
pub struct Token {
    pub token: String,
    pub issued: Timestamp,
    pub expires: Timestamp,
}

impl Token {
    /// Old enough to be replaced: four fifths of its life, or a day, are over.
    pub fn is_stale(&self, now: Timestamp) -> bool {
        let life_s = self.expires.as_second() - self.issued.as_second();
        let age_s = now.as_second() - self.issued.as_second();
        age_s * 5 > life_s * 4 || age_s > 24 * 3600
    }
}

/// The cluster as volumes see it. Errors are sentences for an event.
#[async_trait]
pub trait Sources: Send + Sync {
    /// `None`: there is no such object.
    async fn config_map(&self, namespace: &str, name: &str) -> Result<Option<ConfigMap>, String>;
    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, String>;
    async fn token(&self, wanted: &TokenWanted) -> Result<Token, String>;
    async fn claim(&self, namespace: &str, name: &str) -> Result<PersistentVolumeClaim, String>;
    /// Fails for a volume whose node affinity excludes this node.
    async fn persistent_volume(&self, name: &str) -> Result<PersistentVolume, String>;
    /// What the node can give: the limit of a container that set none.
    fn allocatable(&self) -> BTreeMap<String, Quantity>;
}

/// The node's CSI drivers. Errors are sentences for an event.
#[async_trait]
pub trait Drivers: Send + Sync {
    /// Makes a volume appear below the pod's [`crate::CSI_FOLDER`]. Repeating it is harmless.
    async fn publish(&self, pod: &Pod, source: CsiSource<'_>) -> Result<Published, String>;
    /// Undoes all that was published for a pod, or was tried to, by this process or an earlier one.
    async fn unpublish(&self, pod_uid: &str) -> Result<(), String>;
}

/// A volume of a CSI driver.
#[derive(Debug, Clone, Copy)]
pub enum CsiSource<'a> {
    Claim(&'a Bound),
    /// Written into the pod, and gone with it (KEP-596).
    Inline {
        name: &'a str,
        source: &'a CSIVolumeSource,
    },
}

/// What a driver has published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    pub path: PathBuf,
    pub read_only: bool,
    /// The node is to apply the pod's `fsGroup`.
    pub takes_group: bool,
}
