//! Publishes the cluster's CA as the only ClusterTrustBundle of the API server's signer (KEP-3257).
//!
//! Upstream: `pkg/controller/certificates/clustertrustbundlepublisher`.

use api_kinds::FeatureGate;
use api_reconcile::{ReconcileAction, ReconcilePlan};
use aws_lc_rs::digest::{SHA256, digest};
use serde_json::json;

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::draft::{self, ObjectDraft};

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
/// The start of the name of the ClusterTrustBundle that has the cluster's CA.
pub const SERVING_BUNDLE_PREFIX: &str = "kubernetes.io:kube-apiserver-serving:";

pub struct TrustBundlePublisher {
    name: String,
    ca_pem: String,
}

impl TrustBundlePublisher {
    pub fn new(ca_pem: &str) -> TrustBundlePublisher {
        let hash = hex::encode(&digest(&SHA256, ca_pem.as_bytes()).as_ref()[..12]);
        TrustBundlePublisher { name: format!("{SERVING_BUNDLE_PREFIX}{hash}"), ca_pem: ca_pem.to_owned() }
    }
}

impl Controller for TrustBundlePublisher {
    fn name(&self) -> &'static str {
        "kube-apiserver-serving-clustertrustbundle-publisher"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::TRUST_BUNDLES, res::NAMESPACES]
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        // The namespace always exists, so it causes the first plan.
        let name = &*change.object.header.name;
        if cache.version.has(FeatureGate::ClusterTrustBundle)
            && (name == "kube-system" || name.starts_with(SERVING_BUNDLE_PREFIX))
        {
            enqueue(ObjectKey::new(res::TRUST_BUNDLES, "", &self.name));
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        let mut plan = ReconcilePlan::empty();
        let spec = json!({"signerName": SIGNER, "trustBundle": self.ca_pem});
        match ObjectDraft::load(cache, key) {
            None => plan.push(draft::create(
                cache,
                key.resource,
                json!({"metadata": {"name": self.name}, "spec": spec}),
            )),
            Some(bundle) if bundle.spec() == Some(&spec) => {}
            Some(mut bundle) => {
                bundle.set("spec", spec);
                plan.push(bundle.update());
            }
        }

        // The old bundles go last, so that pods always find one.
        for bundle in cache.all(res::TRUST_BUNDLES) {
            let name = &*bundle.header.name;
            if name.starts_with(SERVING_BUNDLE_PREFIX) && name != self.name && !cache.is_deleting(bundle) {
                plan.push(ReconcileAction::Delete(convert::delete_request(cache, key.resource, bundle)));
            }
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixture::ControllerFixture;

    #[test]
    fn the_current_ca_replaces_the_signers_other_bundles() {
        let retired = format!("{SERVING_BUNDLE_PREFIX}retired");
        let current = TrustBundlePublisher::new("CA").name;
        for (minor, name, content) in [(36, &retired, "changed"), (37, &current, "CA")] {
            let mut fixture = ControllerFixture::new(TrustBundlePublisher::new("CA")).in_version(minor);
            fixture.put(res::TRUST_BUNDLES, &retired, json!({}));
            fixture.put(res::TRUST_BUNDLES, "own", json!({}));
            fixture.reconcile_until_idle();
            assert_eq!(fixture.names(res::TRUST_BUNDLES), [name, "own"]);

            fixture.edit(res::TRUST_BUNDLES, name, json!({"spec": {"trustBundle": "changed"}}));
            fixture.reconcile_until_idle();
            assert_eq!(fixture.read(res::TRUST_BUNDLES, name)["spec"]["trustBundle"], content);
        }
    }
}
