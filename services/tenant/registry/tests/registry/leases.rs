//! Tests the records from which a copy creates the Leases of a manifest.

use serde_json::json;
use store_mvcc::StoreKey;
use tenant_client::DeleteOptions;
use tenant_registry::DECLARED_LEASES;

use crate::registry::support::cluster;

const LEASES: &str = "coordination.k8s.io/v1/leases";

#[tokio::test]
async fn only_a_declared_lease_has_a_record_and_renewals_do_not_change_it() {
    let cluster = cluster().await;
    let recorded_at = |name: &str| {
        let key = StoreKey::new(DECLARED_LEASES, format!("default/{name}"));
        cluster.registry.group().space().get(&key).map(|entry| entry.modified)
    };

    cluster.create(LEASES, json!({"metadata": {"name": "elected"}, "spec": {}})).await.unwrap();
    assert_eq!(recorded_at("elected"), None);

    let metadata = json!({"name": "declared", "annotations": {"meta.helm.sh/release-name": "mesh"}});
    let mut lease = cluster.create(LEASES, json!({"metadata": metadata, "spec": {}})).await.unwrap();
    let created_at = recorded_at("declared");
    assert!(created_at.is_some());

    lease.set("spec", json!({"holderIdentity": "pod-1", "renewTime": "2026-11-30T21:00:00.000000Z"}));
    cluster.update(LEASES, lease).await.unwrap();
    assert_eq!(recorded_at("declared"), created_at);

    cluster.delete(LEASES, "default/declared", DeleteOptions::default()).await.unwrap();
    assert_eq!(recorded_at("declared"), None);
}
