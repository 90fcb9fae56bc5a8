//! Tests the claims that a restore or a fork has given another volume.

use api_copy::ORIGINAL_VOLUME_ANNOTATION;
use serde_json::{Value, json};
use tenant_client::PatchRequest;

use crate::registry::support::cluster;

const CLAIMS: &str = "persistentvolumeclaims";

fn manifest(volume: &str) -> Value {
    let spec = json!({
        "volumeName": volume, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
    });
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": spec})
}

#[tokio::test]
async fn a_manifest_may_name_the_original_volume_of_its_claim() {
    let cluster = cluster().await;
    let mut claim = manifest("");
    claim["spec"].as_object_mut().unwrap().remove("volumeName");
    claim["metadata"]["annotations"] = json!({ORIGINAL_VOLUME_ANNOTATION: "declared"});
    cluster.create(CLAIMS, claim).await.unwrap();

    let apply =
        || PatchRequest::Apply { document: manifest("declared"), manager: "helm".to_owned(), force: false };
    let merge = |volume: &str| PatchRequest::Merge(json!({"spec": {"volumeName": volume}}));
    let bind = PatchRequest::Merge(json!({
        "metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}, "spec": {"volumeName": "new"},
    }));
    for (step, patch, expected) in [
        ("applied before the binding", apply(), None),
        ("bound", bind, Some("new")),
        ("applied on the server", apply(), Some("new")),
        ("applied by the client", merge("declared"), Some("new")),
    ] {
        let claim = cluster.patch(CLAIMS, "default/data", patch).await.expect(step);
        assert_eq!(claim.get_str("spec.volumeName"), expected, "{step}");
    }

    let status = cluster.patch(CLAIMS, "default/data", merge("other")).await.unwrap_err();
    assert!(status.message.contains("spec is immutable"), "{status}");
}
