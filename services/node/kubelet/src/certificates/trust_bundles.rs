//! Reads the ClusterTrustBundles that a volume selects (KEP-3257).
//!
//! Upstream: `pkg/kubelet/clustertrustbundle`.

use std::collections::BTreeSet;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use kube::api::ListParams;
use kube::core::Selector;
use kube::{Api, Client};

use super::{describe, split_certificates};

/// Returns the distinct certificates of the selected bundles, in an order that depends only on their content.
pub async fn read(client: Client, source: &ClusterTrustBundleProjection) -> Result<String, String> {
    let signer = source.signer_name.as_deref().unwrap_or_default();
    // A list also serves for a name. It tells a missing bundle from a rollback, which must not empty the file.
    let query = match (&source.name, source.label_selector.clone()) {
        (Some(name), _) => Some(ListParams::default().fields(&format!("metadata.name={name}"))),
        (None, Some(labels)) => {
            let labels = Selector::try_from(labels).map_err(|error| describe(&error))?;
            Some(ListParams::default().fields(&format!("spec.signerName={signer}")).labels_from(&labels))
        }
        (None, None) => None,
    };

    let mut anchors = BTreeSet::new();
    if let Some(query) = query {
        let bundles = Api::<ClusterTrustBundle>::all(client).list(&query).await;
        for bundle in bundles.map_err(|error| format!("failed to list ClusterTrustBundles: {error}"))? {
            anchors.extend(split_certificates(&bundle.spec.trust_bundle)?);
        }
    }

    if !anchors.is_empty() || source.optional == Some(true) {
        return Ok(anchors.into_iter().collect());
    }
    Err(match &source.name {
        Some(name) => format!("clustertrustbundle {name:?} not found"),
        None => format!("no ClusterTrustBundle of the signer {signer:?} matches the label selector"),
    })
}
