//! Interfaces to the sources of volume content: the API server and CSI drivers.

use std::collections::BTreeMap;
use std::path::PathBuf;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    CSIVolumeSource, ClusterTrustBundleProjection, ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod,
    PodCertificateProjection, Secret,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::BoundClaim;

/// Parameters of a service account token for a pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TokenParams {
    pub namespace: String,
    pub service_account: String,
    pub pod_name: String,
    pub pod_uid: String,
    /// `None` selects the API server's default audience.
    pub audience: Option<String>,
    pub lifetime_s: i64,
}

/// A service account token and its validity period.
#[derive(Debug, Clone)]
pub struct ServiceAccountToken {
    pub token: String,
    pub issued: Timestamp,
    pub expires: Timestamp,
}

impl ServiceAccountToken {
    /// Returns true if the token should be refreshed: it is older than 80% of its lifetime, or than 24 hours.
    pub fn is_stale(&self, now: Timestamp) -> bool {
        let life_s = self.expires.as_second() - self.issued.as_second();
        let age_s = now.as_second() - self.issued.as_second();
        age_s * 5 > life_s * 4 || age_s > 24 * 3600
    }
}

/// A pod's private key and its certificate chain, both as PEM. The key is in PKCS #8 form.
#[derive(Clone)]
pub struct PodCredential {
    pub key: String,
    pub chain: String,
}

/// Reads the API objects that volumes need. Implemented by the kubelet. Errors are messages suitable for an
/// Event.
#[async_trait]
pub trait VolumeSources: Send + Sync {
    /// Returns `None` if the object does not exist.
    async fn config_map(&self, namespace: &str, name: &str) -> Result<Option<ConfigMap>, String>;
    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>, String>;
    async fn token(&self, request: &TokenParams) -> Result<ServiceAccountToken, String>;
    /// Returns the certificates of the selected ClusterTrustBundles as PEM.
    async fn trust_anchors(&self, source: &ClusterTrustBundleProjection) -> Result<String, String>;
    /// Returns the current credential of a source, and requests a new one when that is due. `id` tells the pod's sources apart.
    async fn pod_credential(
        &self,
        pod: &Pod,
        id: &str,
        source: &PodCertificateProjection,
    ) -> Result<PodCredential, String>;
    async fn claim(&self, namespace: &str, name: &str) -> Result<PersistentVolumeClaim, String>;
    /// Fails for a volume whose node affinity excludes this node.
    async fn persistent_volume(&self, name: &str) -> Result<PersistentVolume, String>;
    /// Returns the node's allocatable resources, which are the default for unset container limits.
    fn allocatable(&self) -> BTreeMap<String, Quantity>;
}

/// Publishes volumes through the node's CSI drivers. Errors are messages suitable for an Event.
#[async_trait]
pub trait CsiMounter: Send + Sync {
    /// Publishes a volume below the pod's [`crate::CSI_DIR`]. Idempotent.
    async fn publish(&self, pod: &Pod, source: CsiSource<'_>) -> Result<PublishedVolume, PublishError>;
    /// Unpublishes all of a pod's volumes, including failed attempts and volumes published by an earlier
    /// process.
    async fn unpublish(&self, pod_uid: &str) -> Result<(), String>;
}

/// A failure to publish a volume.
#[derive(Debug)]
pub struct PublishError {
    pub reason: String,
    /// True if the driver reports that no further volume can be attached to this node (KEP-4876).
    pub is_attachment_limit: bool,
}

/// A volume of a CSI driver.
#[derive(Debug, Clone, Copy)]
pub enum CsiSource<'a> {
    Claim(&'a BoundClaim),
    /// An inline ephemeral volume, which is deleted with the pod (KEP-596).
    Inline {
        name: &'a str,
        source: &'a CSIVolumeSource,
    },
}

/// A volume published by a CSI driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishedVolume {
    pub path: PathBuf,
    pub read_only: bool,
    /// True if the kubelet must apply the pod's `fsGroup`.
    pub needs_fs_group: bool,
}
