//! Tests the claims that a restore or a fork has given another volume, and the volumes that they have left.

use api_copy::{ORIGINAL_VOLUME_ANNOTATION, RETAINED_ANNOTATION, request_empty_volume};
use api_machinery::Document;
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

#[tokio::test]
async fn a_manifest_may_ask_for_the_fields_that_only_a_copy_has_changed() {
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "seed"});
    let provisioner_of = |class: &str| match class {
        "cloud" => Some("disk.roadstead.dev".to_owned()),
        "other" => Some("example.com".to_owned()),
        _ => None,
    };

    for (class, field, value) in
        [("", "selector", json!({"matchLabels": {"disk": "one"}})), ("other", "dataSource", source)]
    {
        let mut declared = manifest("declared");
        declared["spec"]["storageClassName"] = json!(class);
        declared["spec"][field] = value;
        let mut claim = Document::from_value(declared.clone()).unwrap();
        if let Some(source) = claim.get("spec.dataSource").cloned() {
            claim.set("spec.dataSourceRef", source);
        }
        request_empty_volume(&mut claim, "disk.roadstead.dev", provisioner_of);

        // The second claim has the same spec, but no annotation.
        let ordinary = json!({"metadata": {"name": "data"}, "spec": claim.spec()});
        for (claim, is_accepted) in [(claim.into_value(), true), (ordinary, false)] {
            let cluster = cluster().await;
            let created = cluster.create(CLAIMS, claim).await.unwrap();
            let patched = cluster.patch(CLAIMS, "default/data", PatchRequest::Merge(declared.clone())).await;

            assert_eq!(patched.is_ok(), is_accepted, "{field}: {patched:?}");
            assert_eq!(cluster.get(CLAIMS, "default/data").await.unwrap().spec(), created.spec(), "{field}");
        }
    }
}

#[tokio::test]
async fn only_an_admin_by_hand_changes_the_policy_of_a_volume_that_a_copy_retains() {
    const POLICY: &str = "spec.persistentVolumeReclaimPolicy";
    let retained = || json!({RETAINED_ANNOTATION: "true"});

    // The columns are the stored annotations, the request's manager and annotations, and the policy afterward.
    for (annotations, manager, patched, expected) in [
        (retained(), "kubectl-client-side-apply", json!({}), "Retain"),
        (retained(), "helm", json!({}), "Retain"),
        (retained(), "kubectl-patch", json!({}), "Delete"),
        (retained(), "kubectl-replace", json!({RETAINED_ANNOTATION: null}), "Retain"),
        (json!({}), "helm", json!({}), "Delete"),
    ] {
        let mut cluster = cluster().await;
        let spec = json!({
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "persistentVolumeReclaimPolicy": "Retain",
            "csi": {"driver": "disk.roadstead.dev", "volumeHandle": "vol-1"},
        });
        let volume = json!({"metadata": {"name": "v", "annotations": annotations}, "spec": spec});
        cluster.create("persistentvolumes", volume).await.unwrap();

        cluster.ctx.field_manager = manager.to_owned();
        let patch = json!({"metadata": {"annotations": patched}, "spec": {"persistentVolumeReclaimPolicy": "Delete"}});
        let volume = cluster.patch("persistentvolumes", "v", PatchRequest::Merge(patch)).await.unwrap();
        assert_eq!(volume.get_str(POLICY), Some(expected), "{manager}");
        assert!(expected == "Delete" || volume.annotation(RETAINED_ANNOTATION).is_some(), "{manager}");
    }
}
